//! Tunnel TSO as an operator meets it: the default, the comparison, a closed port, and the setting.

use harness::nodes::Nodes;
use harness::{Plan, Wire, image, servers};
use serde_json::Value;

use super::turns;

const IMAGE: &str = "localhost/shell:1";

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn bulk_data_travels_plain_without_a_setting_and_a_closed_port_is_no_warning() {
    let _turns = turns::<1>();
    let plan = Plan { wire: Wire::Virtio, ..Plan::default() };
    let nodes = Nodes::start(&plan, &image::shell(IMAGE).unwrap()).unwrap();
    nodes.form(1).unwrap();
    let words = |line: &str| Vec::from_iter(line.split(' ').map(str::to_owned));
    let command = |line: &str| nodes.nodes[0].meshctl_command(&Vec::from_iter(line.split(' '))).unwrap();
    let meshctl = |line: &str| command(line).run().unwrap().stdout;
    meshctl("network create -d overlay --subnet 10.9.0.0/24 net");
    for node in ["node1", "node2"] {
        let options = format!("--name {node} --network net --constraint node.hostname=={node} --stop-signal KILL");
        meshctl(&format!("service create -d {options} --entrypoint sleep {IMAGE} 9999"));
        nodes.until_running(0, node, 1).unwrap();
    }
    let task = nodes.docker(1, &["ps", "-q"]).unwrap();
    let inspect = |format| nodes.docker(1, &["inspect", "-f", format, task.trim()]).unwrap().trim().to_owned();
    let (peer, address) = (&nodes.bed.nodes[1], inspect("{{.NetworkSettings.Networks.net.IPAddress}}"));
    let task_ns = peer.adopt("task", inspect("{{.State.Pid}}").parse().unwrap()).unwrap();
    let _servers = [&peer.ns, &task_ns].map(|ns| servers::iperf3(ns, 5201).unwrap());

    let peers = format!("--host-peer {} --task-peer {address}", peer.ip4);
    let compare = |task| format!("datapath compare --rounds 1 -o json --task {task} {peers} -- iperf3 -n 20M -c {{}}");
    let sent = || {
        let rows: Vec<Value> = serde_json::from_str(&meshctl(&compare("node1.1"))).unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|it| &it["from"])), ["host", "task", "task/host"]);
        assert!(rows.iter().all(|it| it["tx_gbit_per_s"].as_f64() > Some(0.0)), "{rows:?}");
        let counters = nodes.nodes[0].dump("COUNTERS").unwrap();
        counters.iter().find(|it| it["name"] == "TsoSent").unwrap()["count"].as_u64().unwrap()
    };
    assert!(command(&compare("node2.1")).attempt().unwrap().stderr.contains("does not run on this node"));

    nodes.until("frames leave plain", |_| Ok(sent() > 100)).unwrap();
    assert!(meshctl("doctor").contains("so bulk transfers use plain TCP"));
    nodes.bed.filter_wire().unwrap();
    nodes.bed.wire.run(words("iptables -A FORWARD -p tcp --dport 4789 -j DROP")).unwrap();
    let is_named = |_: &Nodes| Ok(sent() > 0 && meshctl("doctor").contains("plain TCP does not reach 192.0.2.2"));
    nodes.until("doctor names the closed port", is_named).unwrap();
    assert!(meshctl("datapath status --interval-ms 10").contains("plain TCP does not reach 192.0.2.2"));
    let said = meshctl("doctor");
    assert!(said.lines().any(|line| line.contains(" ok ") && line.contains("does not reach")), "{said}");

    meshctl("swarm update --tunnel-tso=false");
    nodes.until("doctor forgets it", |_| Ok(!meshctl("doctor").contains("does not reach"))).unwrap();
    assert_eq!(sent(), sent());
    for report in ["doctor", "datapath status --interval-ms 10"] {
        let said = command(report).attempt().unwrap().stdout;
        assert!(said.contains("try `meshctl swarm update --tunnel-tso`, or raise its MTU from 1500"), "{said}");
    }
}
