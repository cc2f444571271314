//! Names outside the cluster, as containers resolve them: the host's settings, `--dns` and `host-gateway`.

use std::net::Ipv4Addr;
use std::sync::Arc;

use harness::nodes::{Node, NodeOptions, Nodes};
use harness::{Netns, Testbed, servers};
use mesh_daemon::dns::{Host, NetworkKey, Owner, View, Zone};

use super::{IMAGE, plan, swarm_on, turn};
use crate::names::{Running, names, resolver, sockets};

/// The port of a process on the node. All names of this test lead to it.
const PORT: u16 = 9001;

/// Removes the containers of a node whose mounts the testbed does not see.
struct LeaveGuard<'a>(&'a Node);

impl Drop for LeaveGuard<'_> {
    fn drop(&mut self) {
        let _left = self.0.docker(&["swarm", "leave", "--force"]);
    }
}

#[test]
fn a_task_that_may_change_its_routes_asks_its_own_server_by_them_and_by_no_other_way() {
    let _turn = turn();
    let nodes = super::swarm(1, 1);
    let (node, lan) = (&nodes.nodes[0], &nodes.bed.clients[0]);
    let _listener = servers::whoami(node.ns(), "listener", PORT).unwrap();
    let _outside = name_server(&lan.ns, &["outside.test"], node.host.ip4);
    let line = format!("run -d --stop-signal KILL --cap-add net_admin --dns {} --dns-search . {IMAGE}", lan.ip4);
    let client = node.docker(&Vec::from_iter(line.split(' '))).unwrap();
    until_reached(&nodes, &client, "outside.test");
    // An address on its own `lo` stands for the tunnel of a VPN.
    let task = Netns::at(&node.spaces().unwrap()[0]);
    task.ip(&[format!("address add {}/32 dev lo", lan.ip4)]).unwrap();
    assert!(connect(node, &client, "outside.test").is_err());
    let _inside = name_server(&task, &["inside.test"], node.host.ip4);
    until_reached(&nodes, &client, "inside.test");
}

#[test]
fn containers_resolve_the_lan_the_host_and_the_names_of_a_server_in_the_overlay() {
    let _turn = turn();
    let bed = Testbed::new(&plan(1)).unwrap();
    let resolv_conf = bed.folder("dns").unwrap().join("resolv.conf");
    std::fs::write(&resolv_conf, "").unwrap();
    let nodes = swarm_on(bed, 1, |_| NodeOptions { resolv_conf: Some(resolv_conf.clone()), ..NodeOptions::default() });
    let (node, lan) = (&nodes.nodes[0], &nodes.bed.clients[0]);
    let _leave = LeaveGuard(node);
    let docker = |line: &str| node.docker(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let _listener = servers::whoami(node.ns(), "listener", PORT).unwrap();
    let office = name_server(&lan.ns, &["db01.corp.test", "nas", "example.net"], node.host.ip4);
    docker("network create -d overlay --attachable net");
    docker(&format!(
        "service create -d --no-resolve-image --name early --stop-signal KILL --network net --host gate:host-gateway {IMAGE}"
    ));
    nodes.until_running(0, "early", 1).unwrap();
    until_reached(&nodes, "early.1", "gate");
    assert!(connect(node, "early.1", "example.net").is_err());

    std::fs::write(&resolv_conf, format!("nameserver {}\nsearch corp.test\noptions anything\n", lan.ip4)).unwrap();
    until_reached(&nodes, "early.1", "example.net");
    let run = |options: &str| docker(&format!("run -d --stop-signal KILL {options} {IMAGE}"));
    let late = run("--add-host gate:host-gateway --dns 127.0.0.11");
    for name in ["gate", "db01", "nas"] {
        until_reached(&nodes, &late, name);
    }

    // A name server on port 53 of a container, which is also its own upstream server.
    let server = run("--network net --dns 127.0.0.1");
    let pid = docker(&format!("inspect -f {{{{.State.Pid}}}} {server}"));
    let inside = name_server(&Netns::at(format!("/proc/{pid}/ns/net").as_ref()), &["db.consul"], node.host.ip4);
    until_reached(&nodes, &server, "db.consul");
    let address = docker(&format!("inspect -f {{{{.NetworkSettings.Networks.net.IPAddress}}}} {server}"));
    let client = run(&format!("--network net --dns {address} --dns {}", lan.ip4));
    // The first server answers the second name with SERVFAIL.
    for name in ["db.consul", "example.net"] {
        until_reached(&nodes, &client, name);
    }
    inside.end();
    office.end();
}

/// Serves `known` on port 53 of all addresses.
fn name_server(ns: &Netns, known: &[&str], address: Ipv4Addr) -> Running {
    let (zone, key) = (Arc::new(Zone::default()), NetworkKey(1));
    zone.put_network(key, "zone", vec![]);
    zone.put_host(key, Owner(1), &Host { names: names(known), addresses: vec![address.into()] }).unwrap();
    let sockets = sockets(ns, (Ipv4Addr::UNSPECIFIED, 53).into());
    Running::start(resolver(&zone), vec![(sockets, Arc::new(View::new(vec![key])))])
}

fn connect(node: &Node, container: &str, name: &str) -> anyhow::Result<String> {
    node.docker(&["exec", container, "/bin/sh", "-c", &format!("echo hello | nc -w 5 {name} {PORT}")])
}

#[track_caller]
fn until_reached(nodes: &Nodes, container: &str, name: &str) {
    let is_reached = |nodes: &Nodes| Ok(connect(&nodes.nodes[0], container, name)?.contains("listener"));
    nodes.until(&format!("{container} reaches {name}"), is_reached).unwrap();
}
