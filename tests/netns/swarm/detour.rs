//! A node that is cut off from the leader alone keeps its session through a follower.

use std::time::Duration;

use harness::nodes::{Node, Nodes};

use super::floating::{publish, separate};
use super::slots::docker;
use super::{IMAGE, TARGET, Traffic, agree, swarm, turn};

const PORT: u16 = 8080;

/// The leader once all nodes have loaded their programs. Loading them all on one machine can delay heartbeats, and cause an election.
fn settled_leader(nodes: &Nodes) -> usize {
    publish(nodes);
    docker(nodes, "service rm web");
    nodes.leader(0).unwrap()
}

/// Cuts node `lost` off from the leader. `other` is a follower that reaches both.
fn check_detour(nodes: &Nodes, leader: usize, other: usize, lost: usize) {
    let there = format!("--constraint node.hostname=={}", nodes.nodes[lost].host.name);
    docker(nodes, &format!("service create -d --name db {there} -p {PORT}:{TARGET} {IMAGE}"));
    let tasks = nodes.until_running(other, "db", 1).unwrap();
    agree(nodes, other);
    let traffic = Traffic::begin(nodes, &[other], PORT);
    separate(nodes, leader, lost);
    // Beyond the three heartbeat periods after which it would be down.
    std::thread::sleep(Duration::from_secs(20));
    assert_eq!(nodes.leader(other).unwrap(), leader);
    assert_eq!(nodes.running(other, "db").unwrap(), tasks);

    // A secret and a log take the same way.
    let run = |line: &str| nodes.nodes[other].command(&Vec::from_iter(line.split(' ')));
    run("secret create key -").input(b"through a follower").run().unwrap();
    let create = format!("service create -d --name reader {there} --secret key --entrypoint sh {IMAGE} -c");
    let script = "cat /run/secrets/key; echo; exec /whoami";
    nodes.docker(other, &Vec::from_iter(create.split(' ').chain([script]))).unwrap();
    nodes.until_running(other, "reader", 1).unwrap();
    let has_log = |_: &Nodes| Ok(run("service logs reader").run()?.stdout.contains("through a follower"));
    nodes.until("its log has the secret", has_log).unwrap();

    Node::heal(&nodes.bed).unwrap();
    let is_direct = |nodes: &Nodes| Ok(nodes.nodes[lost].log()?.contains("the leader answers directly again"));
    nodes.until("it returns to the leader", is_direct).unwrap();
    agree(nodes, other);
    traffic.assert_whole();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_worker_that_loses_only_the_leader_keeps_its_tasks_and_gets_new_ones() {
    let _turn = turn();
    let nodes = swarm(4, 3);
    let leader = settled_leader(&nodes);
    check_detour(&nodes, leader, (leader + 1) % 3, 3);
}

#[test]
fn a_manager_that_loses_only_the_leader_keeps_its_tasks_and_gets_new_ones() {
    let _turn = turn();
    let nodes = swarm(3, 3);
    let leader = settled_leader(&nodes);
    check_detour(&nodes, leader, (leader + 1) % 3, (leader + 2) % 3);
}
