//! A node with outdated backends leaves the clients of a floating address to the others.

use std::time::Duration;

use harness::floating::{FLOATING, FLOATING6};
use harness::nodes::{Direction, Node, Nodes};

use super::floating::{connections, publish, talk, until_answers};
use super::slots::docker;
use super::{IMAGE, agree, swarm, turn};

#[test]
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
