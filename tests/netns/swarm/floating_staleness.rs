//! A node with outdated backends leaves the clients of a floating address to the others.

use std::time::Duration;

use harness::floating::{FLOATING, FLOATING6};
use harness::nodes::{Direction, Node, Nodes};

use super::floating::{connections, publish, separate, talk, until_answers};
use super::slots::docker;
use super::{IMAGE, TARGET, agree, swarm, turn};

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_holder_that_returns_from_a_minority_leaves_the_connections_of_its_successor_alone() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    publish(&nodes);
    for _ in 0..3 {
        nodes.move_address(FLOATING, 2).unwrap();
        nodes.nodes[2].cut(&nodes.bed, Direction::Out).unwrap();
        nodes.until("it is down", |nodes| Ok(nodes.docker(0, &["node", "ls"])?.contains("Down"))).unwrap();
        let is_alone = |nodes: &Nodes| Ok(nodes.ask(2, "/mesh/addresses")?[0]["Standby"][0].is_null());
        nodes.until("it takes the others for dead", is_alone).unwrap();
        until_answers(&nodes, FLOATING);
        let streams = connections(&nodes, FLOATING, "node1");
        std::thread::scope(|scope| {
            let healing = scope.spawn(|| Node::heal(&nodes.bed).and_then(|()| nodes.until_standby(2)).unwrap());
            while !healing.is_finished() {
                streams.iter().for_each(|stream| assert_eq!(talk(stream).unwrap(), "node1"));
            }
        });
        nodes.until_running(0, "web", 3).unwrap();
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_holder_that_loses_the_leader_hands_over_unless_a_service_is_bound_to_it() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    publish(&nodes);
    docker(&nodes, &format!("service create -d --name db --constraint node.hostname==node3 {IMAGE}"));
    nodes.until_running(0, "db", 1).unwrap();
    agree(&nodes, 0);
    nodes.move_address(FLOATING, 1).unwrap();
    nodes.move_address(FLOATING6, 2).unwrap();
    let chain = "add table bridge cut; add chain bridge cut frames { type filter hook forward priority 0; }";
    nodes.bed.wire.run(["nft", &format!("{chain}; add rule bridge cut frames tcp dport 2377 drop")]).unwrap();
    nodes.until("the address has moved", |nodes| Ok(!nodes.having(FLOATING)?.contains(&1))).unwrap();
    until_answers(&nodes, FLOATING);
    // The workers have noticed their loss within one heartbeat period.
    std::thread::sleep(Duration::from_secs(6));
    assert_eq!(nodes.having(FLOATING6).unwrap(), [2]);
}

/// Waits until a node takes all others for dead, and then for longer than it needs to take an address.
fn until_alone(nodes: &Nodes, at: usize) {
    let is_alone = |nodes: &Nodes| Ok(nodes.ask(at, "/mesh/addresses")?[0]["Holders"][0].is_null());
    nodes.until("it knows no holder", is_alone).unwrap();
    std::thread::sleep(Duration::from_secs(4));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_minority_leaves_the_address_to_a_majority_that_answers_for_it() {
    let _turn = turn();
    let mut nodes = swarm(3, 1);
    publish(&nodes);
    let isolate = |nodes: &Nodes| [0, 1].into_iter().for_each(|other| separate(nodes, 2, other));
    nodes.move_address(FLOATING, 1).unwrap();
    nodes.until_standby(2).unwrap();
    isolate(&nodes);
    until_alone(&nodes, 2);
    assert!(!nodes.nodes[2].log().unwrap().contains("taking a floating address"));
    Node::heal(&nodes.bed).unwrap();
    nodes.until_standby(2).unwrap();
    assert_eq!(nodes.having(FLOATING).unwrap(), [1]);

    nodes.until_running(0, "web", 3).unwrap();
    nodes.move_address(FLOATING, 2).unwrap();
    isolate(&nodes);
    nodes.until("only the majority has it", |nodes| Ok(matches!(nodes.having(FLOATING)?[..], [0 | 1]))).unwrap();
    [0, 1].into_iter().for_each(|at| nodes.nodes[at].power_off(&nodes.bed).unwrap());
    nodes.until("the survivor has it", |nodes| Ok(nodes.having(FLOATING)?.contains(&2))).unwrap();
    until_answers(&nodes, FLOATING);
}

#[test]
fn of_two_hosts_that_lose_each_other_the_one_with_the_database_has_the_address() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    docker(&nodes, "network create -d overlay back");
    let services = [
        ("web", format!("--mode global -p 8080:{TARGET}"), 2),
        ("db", "--constraint node.role==worker".to_owned(), 1),
        ("backup", "--constraint node.role==manager".to_owned(), 1),
        ("monitor", format!("--constraint node.role==manager -p 9090:{TARGET}"), 1),
    ];
    for (name, options, _) in &services {
        docker(&nodes, &format!("service create -d --name {name} --network back {options} {IMAGE}"));
    }
    let until_whole = |nodes: &Nodes| {
        services.iter().for_each(|(name, _, count)| drop(nodes.until_running(0, name, *count).unwrap()));
        agree(nodes, 0);
    };
    until_whole(&nodes);
    for at in [0, 1] {
        let web = nodes.docker(at, &["ps", "-q", "-f", "name=^web"]).unwrap();
        nodes.docker(at, &["exec", &web, "sh", "-c", &format!("echo | nc -w 5 db {TARGET}")]).unwrap();
    }
    // The node with the database must remember that call.
    nodes.nodes[1].terminate().unwrap();
    nodes.nodes[1].start().unwrap();
    until_whole(&nodes);
    nodes.move_address(FLOATING, 1).unwrap();
    let takes = || nodes.nodes[0].log().unwrap().matches("taking a floating address").count();
    let before = takes();
    separate(&nodes, 0, 1);
    until_alone(&nodes, 0);
    nodes.until("it is down", |nodes| Ok(nodes.docker(0, &["node", "ls"])?.contains("Down"))).unwrap();
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(takes(), before);

    Node::heal(&nodes.bed).unwrap();
    until_whole(&nodes);
    nodes.move_address(FLOATING, 0).unwrap();
    separate(&nodes, 0, 1);
    nodes.until("only the database's host has it", |nodes| Ok(nodes.having(FLOATING)? == [1])).unwrap();
    std::thread::sleep(Duration::from_secs(8));
    assert_eq!(nodes.having(FLOATING).unwrap(), [1]);
}
