//! Nodes that lose each other but not their clients, and a node that can send but not receive.

use std::time::Duration;

use harness::Transport;
use harness::clients::ask;
use harness::floating::{FLOATING, FLOATING6};
use harness::nodes::{Direction, Node, Nodes};

use super::floating::{PORT, publish, separate, until_answers};
use super::slots::docker;
use super::{IMAGE, TARGET, agree, swarm, turn};

/// Lets the first task of a service on a node call another service, and returns the answer.
fn call(nodes: &Nodes, at: usize, caller: &str, called: &str) -> anyhow::Result<String> {
    let tasks = nodes.docker(at, &["ps", "-q", "-f", &format!("name=^{caller}")])?;
    let task = tasks.lines().next().unwrap_or_default();
    nodes.docker(at, &["exec", task, "sh", "-c", &format!("echo | nc -w 2 {called} {TARGET}")])
}

#[test]
fn the_callers_of_a_database_that_their_node_has_lost_move_or_are_avoided() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    docker(&nodes, "network create -d overlay back");
    let services = [
        ("db", "--constraint node.hostname==node3".to_owned(), 1),
        ("app", "--replicas 3".to_owned(), 3),
        ("writer", "--replicas 3 --mount src=files,dst=/files --label mesh.volumes=move".to_owned(), 3),
        ("idle", "--replicas 3".to_owned(), 3),
        ("web", format!("--mode global --hostname {{{{.Node.Hostname}}}} -p {PORT}:{TARGET}"), 3),
    ];
    for (name, options, count) in &services {
        docker(&nodes, &format!("service create -d --name {name} --network back {options} {IMAGE}"));
        nodes.until_running(0, name, *count).unwrap();
    }
    agree(&nodes, 0);
    ["app", "writer", "web"].iter().for_each(|caller| drop(call(&nodes, 1, caller, "db").unwrap()));
    nodes.move_address(FLOATING, 1).unwrap();
    let staying = || ["db", "writer", "idle", "web"].map(|name| nodes.running(0, name).unwrap());
    let before = staying();

    separate(&nodes, 1, 2);
    let has_left = |nodes: &Nodes| Ok(nodes.docker(1, &["ps", "-q", "-f", "name=^app"])?.is_empty());
    nodes.until("the application leaves the node", has_left).unwrap();
    nodes.until_running(0, "app", 3).unwrap();
    nodes.until("the address leaves it", |nodes| Ok(nodes.holder(FLOATING)? != 1)).unwrap();
    let answering = |nodes: &Nodes| -> anyhow::Result<Vec<String>> {
        let (client, node) = (&nodes.bed.clients[0].ns, nodes.nodes[0].host.ip4);
        (0..60).map(|_| Ok(ask(client, Transport::Tcp, node, PORT)?.name)).collect()
    };
    assert!(!answering(&nodes).unwrap().contains(&"node2".to_owned()));
    // A new task does not go there either, although the node has the fewest.
    docker(&nodes, "service scale -d app=4");
    nodes.until_running(0, "app", 4).unwrap();
    assert!(has_left(&nodes).unwrap());
    assert_eq!(staying(), before);

    Node::heal(&nodes.bed).unwrap();
    nodes.until("its task serves again", |nodes| Ok(answering(nodes)?.contains(&"node2".to_owned()))).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_address_leaves_a_node_that_has_lost_the_only_task_of_a_published_service() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    docker(
        &nodes,
        &format!("service create -d --name web --constraint node.hostname==node3 -p {PORT}:{TARGET} {IMAGE}"),
    );
    nodes.until_running(0, "web", 1).unwrap();
    nodes.move_address(FLOATING, 1).unwrap();
    separate(&nodes, 1, 2);
    until_answers(&nodes, FLOATING);
    assert_ne!(nodes.holder(FLOATING).unwrap(), 1);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_holder_takes_its_clients_back_from_a_deaf_node_without_a_gateway() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    publish(&nodes);
    let addresses = [FLOATING, FLOATING6];
    addresses.iter().for_each(|address| nodes.move_address(*address, 0).unwrap());
    addresses.iter().for_each(|address| until_answers(&nodes, *address));
    // The holder's own first announcements are over then.
    std::thread::sleep(Duration::from_secs(6));
    nodes.nodes[2].cut(&nodes.bed, Direction::In).unwrap();
    let mac = harness::netns::mac_text(nodes.nodes[0].host.mac);
    for address in addresses {
        nodes.until("the deaf node takes it", |nodes| Ok(nodes.having(address)?.contains(&2))).unwrap();
    }
    // After its last announcement, and long before the holder would repeat its own.
    std::thread::sleep(Duration::from_secs(4));
    for address in addresses {
        let known = nodes.bed.clients[0].ns.run(["ip", "neighbour", "show", &address.to_string()]).unwrap().stdout;
        assert!(known.contains(&mac), "{known}");
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_node_asks_for_its_neighbours_as_soon_as_its_carrier_is_back() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let (node, peer) = (&nodes.nodes[0], nodes.bed.clients[0].ip4);
    // The kernel would ask only once.
    node.ns().sysctl("net.ipv4.neigh.eth0.retrans_time_ms", "3600000").unwrap();
    node.unplug(&nodes.bed).unwrap();
    let has = |command: &str, text: &str| Ok(node.ns().run(command.split(' '))?.stdout.contains(text));
    nodes.until("the carrier is gone", |_| has("ip link show eth0", "NO-CARRIER")).unwrap();
    let entry = format!("ip neighbour show {peer}");
    let call = || std::net::UdpSocket::bind("0.0.0.0:0")?.send_to(b"", (peer, 9));
    nodes.until("the kernel has asked", |_| node.ns().enter(call).and_then(|_| has(&entry, "INCOMPLETE"))).unwrap();
    node.plug(&nodes.bed).unwrap();
    nodes.until("the neighbour is known", |_| has(&entry, "lladdr")).unwrap();
}

/// A swarm with a published task on each node, which has called a database on the last.
fn with_database(count: u8) -> Nodes {
    let (nodes, count) = (swarm(count, 1), usize::from(count));
    docker(&nodes, "network create -d overlay back");
    for (name, options, count) in [
        ("db", format!("--constraint node.hostname==node{count}"), 1),
        ("web", format!("--mode global -p {PORT}:{TARGET}"), count),
    ] {
        docker(&nodes, &format!("service create -d --name {name} --network back {options} {IMAGE}"));
        nodes.until_running(0, name, count).unwrap();
    }
    agree(&nodes, 0);
    (0..count).for_each(|at| drop(call(&nodes, at, "web", "db").unwrap()));
    nodes
}

#[track_caller]
fn assert_clients_go_to(nodes: &Nodes, at: usize) {
    let known = nodes.bed.clients[0].ns.run(["ip", "neighbour", "show", &FLOATING.to_string()]).unwrap().stdout;
    assert!(known.contains(&harness::netns::mac_text(nodes.nodes[at].host.mac)), "{known}");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn where_no_side_has_a_majority_the_one_with_the_database_gets_the_address() {
    let _turn = turn();
    let nodes = with_database(3);
    nodes.move_address(FLOATING, 1).unwrap();
    until_answers(&nodes, FLOATING);
    [(0, 1), (0, 2), (1, 2)].into_iter().for_each(|(one, other)| separate(&nodes, one, other));
    nodes.until("only the database's host has it", |nodes| Ok(nodes.having(FLOATING)? == [2])).unwrap();
    std::thread::sleep(Duration::from_secs(8));
    assert_eq!(nodes.having(FLOATING).unwrap(), [2]);
    assert_clients_go_to(&nodes, 2);
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn of_two_holders_that_cannot_even_ask_each_other_the_one_with_the_database_has_the_clients() {
    let _turn = turn();
    for first_holder in [1, 0] {
        let nodes = with_database(2);
        nodes.move_address(FLOATING, first_holder).unwrap();
        until_answers(&nodes, FLOATING);
        // The holder's own first announcements are over then.
        std::thread::sleep(Duration::from_secs(6));
        let isolate = |node: &Node| format!("link set {} type bridge_slave isolated on", node.host.port);
        nodes.bed.wire.ip(&Vec::from_iter(nodes.nodes.iter().map(isolate))).unwrap();
        nodes.until("both have it", |nodes| Ok(nodes.having(FLOATING)? == [0, 1])).unwrap();
        // After the last announcement of the node without the database, and beyond the time at which a holder repeats its own.
        std::thread::sleep(Duration::from_secs(4));
        for _ in 0..32 {
            assert_clients_go_to(&nodes, 1);
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}
