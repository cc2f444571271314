//! Clients do not wait for a task that cannot answer: its tunnel is closed, or it has gone with its node.

use std::io::{ErrorKind, Read as _};

use harness::floating::FLOATING;
use harness::nodes::{Node, Nodes};

use super::floating::{PORT, publish, talk, until_answers, until_said};
use super::planned_stops::{open, resolve, visitor};
use super::slots::docker;
use super::{IMAGE, TARGET, agree, is_served, swarm, turn};

#[test]
fn nodes_avoid_a_closed_tunnel_and_name_its_ends() {
    let _turn = turn();
    let mut nodes = swarm(3, 1);
    publish(&nodes);
    nodes.move_address(FLOATING, 1).unwrap();
    let mut events = nodes.nodes[0].command(&["events", "--filter", "type=node"]).spawn().unwrap();
    let chain = "add table bridge cut; add chain bridge cut frames { type filter hook forward priority 0; }";
    nodes
        .bed
        .wire
        .run(["nft", &format!("{chain}; add rule bridge cut frames oifname p-node2 udp dport 4789 drop")])
        .unwrap();
    events
        .wait_line("name=node1, tunnel.new=no VXLAN passes between it and node2", std::time::Duration::from_secs(60))
        .unwrap();
    super::access::until_line(&nodes, "doctor", &["node1", "no VXLAN passes between it and node2"]);
    nodes.until("the address has left", |nodes| Ok(matches!(nodes.having(FLOATING)?[..], [0 | 2]))).unwrap();
    for (entries, tasks) in [(&[0, 2][..], &["node1", "node3"][..]), (&[1], &["node2"])] {
        let tasks = tasks.iter().map(|name| (*name).to_owned()).collect();
        nodes.until("all clients are answered", |nodes| Ok(is_served(nodes, entries, PORT, &tasks))).unwrap();
    }
    nodes
        .until("the managers know", |nodes| {
            Ok(nodes.docker(0, &["info", "--format", "{{json .}}"])?.contains("new tasks avoid it"))
        })
        .unwrap();
    docker(&nodes, &format!("service create -d --name later --replicas 3 {IMAGE}"));
    assert!(nodes.until_running(0, "later", 3).unwrap().iter().all(|(_, node)| node != "node2"));
    nodes.nodes[1].kill().unwrap();
    nodes.nodes[1].start().unwrap();
    for _ in 0..6 {
        assert!(is_served(&nodes, &[1], PORT, &["node2".to_owned()].into()), "the new daemon uses the tunnels");
        std::thread::sleep(std::time::Duration::from_millis(500));
    }
    // It gets the address while only it serves all ports, and no longer.
    for (node, port, holds) in [("node2", 9002, true), ("node3", 9003, false)] {
        docker(&nodes, &format!("service create -d --constraint node.hostname=={node} -p {port}:{TARGET} {IMAGE}"));
        nodes
            .until("the address moves", |nodes| Ok(matches!(nodes.having(FLOATING)?[..], [at] if (at == 1) == holds)))
            .unwrap();
    }
    Node::heal(&nodes.bed).unwrap();
    agree(&nodes, 0);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn readers_get_an_error_once_their_task_is_replaced_and_its_host_is_silent() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    let visitor = visitor(&nodes);
    docker(&nodes, &format!("service create -d --name db --network net -p {PORT}:{TARGET} {IMAGE} --idle-ms 600000"));
    assert_eq!(nodes.until_running(0, "db", 1).unwrap()[0].1, "node2");
    agree(&nodes, 0);
    let streams = ["db", "tasks.db"].map(|name| open(&visitor, resolve(&nodes, &visitor, name, 1)[0], TARGET));
    let entries = [nodes.nodes[0].host.ip4.into(), nodes.nodes[0].host.ip6.into()];
    let streams = Vec::from_iter(streams.into_iter().chain(entries.map(|at| open(&nodes.bed.clients[0].ns, at, PORT))));
    streams.iter().for_each(|stream| drop(talk(stream).unwrap()));
    nodes.nodes[1].power_off(&nodes.bed).unwrap();
    nodes.until("it is replaced", |nodes| Ok(nodes.running(0, "db")?.iter().any(|(_, node)| node == "node1"))).unwrap();
    for mut stream in streams {
        assert_eq!(harness::uninterrupted(|| stream.read(&mut [0])).unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn an_address_goes_to_the_node_that_has_more_ports_in_host_mode_and_stays_if_none_has_all() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let create = |nodes: &Nodes, node: &str, port: u16| {
        let options = format!("--constraint node.hostname=={node} -p mode=host,published={port},target={TARGET}");
        docker(nodes, &format!("service create -d --name on-{node} {options} {IMAGE}"));
    };
    nodes.move_address(FLOATING, 0).unwrap();
    create(&nodes, "node2", PORT);
    until_answers(&nodes, FLOATING);
    create(&nodes, "node1", 9090);
    until_said(&nodes, 1, "doctor", "port 9090 is closed at 192.0.2.200");
    assert_eq!(nodes.having(FLOATING).unwrap(), [1]);
}
