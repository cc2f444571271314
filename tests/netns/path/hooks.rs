//! The choice between XDP and TC, for the uplink and for a public card.

use std::net::IpAddr;

use harness::clients::ask;
use harness::meshd::{Cluster, State, TaskSpec};
use harness::{Capture, Host, Plan, Transport, XdpPass, describe, servers};
use mesh_daemon::datapath::features::Feature;
use serde_json::Value;

use super::mtu::{PORT, SERVICES};
use super::{TC, addresses, assert_no_drops, cluster};

const VETH: &str = "with XDP, veth would copy each frame and give up segmentation offload";

/// The service has its task on the first node.
fn state() -> State {
    State { services: SERVICES.to_owned(), tasks: vec![TaskSpec::new("web1", 0, 2).of("web")], ..State::default() }
}

fn has_xdp(host: &Host, link: &str) -> bool {
    host.ns.run(["ip", "-d", "link", "show", link]).unwrap().stdout.contains("prog/xdp")
}

fn assert_served(from: &harness::Netns, addresses: impl IntoIterator<Item = IpAddr>) {
    for address in addresses {
        for transport in [Transport::Tcp, Transport::Udp] {
            let seen = ask(from, transport, address, PORT).unwrap();
            assert_eq!((seen.name.as_str(), Some(seen.peer)), ("web1", seen.sent_from), "{address}");
        }
    }
}

#[test]
fn a_veth_gets_tc_by_default_and_a_restart_changes_the_hook_either_way() {
    let mut cluster = cluster(&Plan::default(), state(), TC);
    let _server = servers::whoami(&cluster.tasks[0].ns, "web1", PORT).unwrap();
    for (arguments, hook, reason) in [
        ("--xdp=auto", "tc", VETH),
        ("--xdp=off,eth0=on", "xdp", "XDP is switched on"),
        ("--xdp=on --disable-feature=xdp", "tc", "the kernel feature xdp is missing or disabled"),
    ] {
        let meshd = &mut cluster.meshd[0];
        meshd.terminate().unwrap();
        meshd.arguments = arguments.split(' ').map(str::to_owned).collect();
        meshd.start().unwrap();
        assert_eq!(meshd.hook("eth0").unwrap(), (hook.to_owned(), reason.to_owned()));
        assert_eq!(has_xdp(&cluster.bed.nodes[0], "eth0"), hook == "xdp");
        assert_served(&cluster.bed.clients[0].ns, cluster.bed.nodes.iter().flat_map(addresses));
    }
    assert_no_drops(&cluster);
}

#[test]
fn clients_of_a_public_card_meet_xdp_there() {
    let mut cluster = Cluster::prepare(&Plan::default(), state(), &["--xdp=on"]).unwrap();
    let (bed, public) = (&cluster.bed, |host: &Host| host.public().map(|ip| format!("\"{ip}\", ")).concat());
    for port in bed.nodes.iter().map(|node| node.port.as_str()).chain(["lan"]) {
        bed.outside.run(["ethtool", "-K", port, "tx", "off"]).unwrap();
    }
    let _ports = XdpPass::on(bed, bed.nodes.iter().map(|node| (&bed.outside, node.port.as_str()))).unwrap();
    for (at, meshd) in cluster.meshd.iter_mut().enumerate() {
        let own = format!("addresses = [{}\"192.0.2.", public(&bed.nodes[at]));
        meshd.write(&cluster.state.file(&bed.nodes, at).replacen("addresses = [\"192.0.2.", &own, 1)).unwrap();
        meshd.start().unwrap();
        meshd.wait_for_neighbours(1).unwrap();
    }
    let _server = servers::whoami(&cluster.tasks[0].ns, "web1", PORT).unwrap();
    // Before Linux 6.3 no driver says what it can do.
    let can_ask = Feature::XdpJumbo.is_present();
    for (node, meshd) in bed.nodes.iter().zip(&cluster.meshd) {
        assert_eq!(has_xdp(node, "eth1"), can_ask, "{:?}", meshd.hook("eth1"));
        let mut card = Capture::start(&node.ns, "eth1", &format!("dst port {PORT}")).unwrap();
        assert_served(&bed.outside, node.public());
        assert_eq!(card.stop().unwrap().is_empty(), can_ask, "whether XDP took them before the stack saw them");
    }
    assert_no_drops(&cluster);

    let meshd = &mut cluster.meshd[1];
    meshd.terminate().unwrap();
    meshd.arguments = vec!["--xdp=eth1=on".to_owned()];
    meshd.start().unwrap();
    assert_eq!(meshd.hook("eth1").unwrap().1, "tunnels leave by eth0, which has no XDP");
    assert_served(&bed.outside, bed.nodes[1].public());
}

#[test]
fn a_comparison_runs_its_command_with_each_hook_and_restores_the_choice() {
    let cluster = cluster(&Plan::default(), state(), TC);
    let (meshd, peer) = (&cluster.meshd[0], cluster.bed.nodes[1].ip4);
    let script = format!("ip -d link show eth0 | grep -c prog/xdp; ping -qf -c 1000 -s 1400 {peer} >/dev/null");
    let compare = |more: &[&str]| meshd.meshctl_datapath(&[&["compare"], more].concat()).unwrap().attempt().unwrap();
    let output = compare(&["--rounds", "2", "-o", "json", "--", "sh", "-c", &script]);
    assert_eq!(output.stderr.lines().filter(|line| line.len() == 1).collect::<String>(), "1010", "{output}");
    let rows: Vec<Value> = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(rows.iter().map(|row| &row["hook"]).collect::<Vec<_>>(), ["tc", "xdp", "xdp/tc"]);
    assert!(
        rows[..2].iter().all(|row| row["seconds"].as_f64() > Some(0.0) && row["rx_packets_per_s"].as_f64() > Some(0.0)),
        "{output}"
    );
    let idle = compare(&["--rounds", "1", "--", "sleep", "1"]);
    assert!(idle.stderr.contains("round 1: xdp on eth0\nround 1: tc on eth0\n"), "{idle}");
    assert!(idle.stderr.contains("WARNING: eth0 has received few packets"), "{idle}");
    for (arguments, expected) in [(&["--", "false"][..], "false failed"), (&["-i", "lo", "--", "true"], "no clients")] {
        let output = compare(arguments);
        assert!(!output.status.success() && output.stderr.contains(expected), "{output}");
    }
    meshd.wait_until("restore its choice", |meshd| Ok(meshd.hook("eth0")?.1 == VETH)).unwrap();
    assert!(!has_xdp(&cluster.bed.nodes[0], "eth0"));
}

#[test]
fn a_comparison_names_a_shaper_that_xdp_bypasses_even_if_it_is_new() {
    let cluster = cluster(&Plan::default(), state(), &["--xdp=on"]);
    cluster.bed.nodes[0].ns.run("tc qdisc add dev eth0 root tbf rate 1gbit burst 1m latency 20ms".split(' ')).unwrap();
    let said = cluster.meshd[0].meshctl_datapath(&["compare", "--rounds", "1", "--", "true"]).unwrap().run().unwrap();
    assert!(said.stderr.contains("WARNING: on eth0, what XDP forwards bypasses the qdisc tbf"), "{said}");
}

#[test]
fn a_task_sees_and_counts_what_skips_the_host_side_of_its_veth() {
    for more in [&[][..], &["--disable-feature=redirect-peer"]] {
        let cluster = cluster(&Plan::default(), state(), &[TC, more].concat());
        let (node, task) = (&cluster.bed.nodes[0], &cluster.tasks[0]);
        let _server = servers::whoami(&task.ns, "web1", PORT).unwrap();
        let captures = [(&task.ns, "eth0"), (&node.ns, task.host_link.as_str())];
        let mut captures = captures.map(|(ns, link)| Capture::start(ns, link, &format!("dst port {PORT}")).unwrap());
        assert_served(&cluster.bed.clients[0].ns, cluster.bed.nodes.iter().flat_map(addresses));
        let [inside, outside] = captures.each_mut().map(|capture| capture.stop().unwrap());
        let described: Vec<_> = inside.iter().map(|frame| describe(frame)).collect();
        assert!(inside.len() >= 16, "{described:?}");
        assert_eq!(outside.is_empty(), more.is_empty() && Feature::RedirectPeer.is_present(), "{more:?}");
        let link: Value =
            serde_json::from_str(&task.ns.run(["ip", "-j", "-s", "link", "show", "eth0"]).unwrap().stdout).unwrap();
        assert!(link[0]["stats64"]["rx"]["packets"].as_u64() >= Some(inside.len() as u64), "{link}");
    }
}
