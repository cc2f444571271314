//! Fault injection: clock jumps, one-way partitions, an interrupted drain. All nodes converge after each.

use std::time::{Duration, Instant};

use harness::Testbed;
use harness::nodes::{Direction, Node, NodeOptions, Nodes};

use super::failure::{spread, with_service};
use super::{agree, identities, plan, swarm_on, turn};

const WORKER: usize = 3;
/// Longer than a session that broke is waited for, and than any time of membership.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(4);
const DAY: i64 = 24 * 3600;

/// Three managers and a worker, each with a wall clock of its own, and a service of four tasks.
fn cluster() -> Nodes {
    let bed = Testbed::new(&plan(4)).unwrap_or_else(|error| panic!("{error:#}"));
    let nodes = with_service(swarm_on(bed, 3, |_| NodeOptions { own_clock: true, ..NodeOptions::default() }));
    spread(&nodes);
    nodes
}

#[track_caller]
fn leader(nodes: &Nodes, at: usize) -> usize {
    let mut leader = 0;
    nodes.until("somebody is said to lead", |nodes| nodes.leader(at).map(|at| leader = at).map(|()| true)).unwrap();
    leader
}

/// Nothing has happened to any node or task, and changes are taken.
#[track_caller]
fn check_unmoved(nodes: &Nodes, before: &(Vec<String>, Vec<i32>), what: &str) {
    std::thread::sleep(OBSERVATION_PERIOD);
    let states = nodes.docker(0, &["node", "ls", "--format", "{{.Status}}"]).unwrap();
    assert!(states.lines().all(|state| state == "Ready"), "{what}: {states}");
    nodes.docker(0, &["node", "update", "--label-add", &format!("after={}", what.len()), "node4"]).unwrap();
    assert_eq!(identities(nodes, 0, "web"), *before, "{what}: tasks were touched");
    agree(nodes, 0);
}

/// The process of a task of this node is killed; another takes its place, after the five seconds of its policy.
/// `meanwhile` happens while it waits.
#[track_caller]
fn check_replaced(nodes: &Nodes, on: usize, what: &str, meanwhile: impl FnOnce()) {
    let (tasks, _) = identities(nodes, 0, "web");
    let inside = harness::nodes::inside(&nodes.nodes[on].spaces().unwrap()).unwrap();
    let pid = nix::unistd::Pid::from_raw(*inside.first().expect("a task runs there"));
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    let begun = Instant::now();
    nodes.until_safe("another task waits", |nodes| Ok(identities(nodes, 0, "web").0 != tasks)).unwrap();
    meanwhile();
    nodes.until_running(0, "web", 4).unwrap();
    println!("{what}: a task is replaced after {:?}", begun.elapsed());
    agree(nodes, 0);
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn clocks_jump_and_a_node_cannot_send() {
    let _turn = turn();
    let nodes = cluster();
    let before = identities(&nodes, 0, "web");

    let first = leader(&nodes, 0);
    nodes.nodes[first].set_clock(DAY).unwrap();
    nodes.docker(first, &["node", "update", "--label-add", "clock=set", "node4"]).unwrap();
    let written = nodes.docker(first, &["node", "inspect", "node4", "--format", "{{json .UpdatedAt}}"]).unwrap();
    let written: jiff::Timestamp = written.trim_matches('"').parse().unwrap();
    assert!(written.duration_since(jiff::Timestamp::now()).as_secs() > DAY - 600, "the clock was not set: {written}");
    check_unmoved(&nodes, &before, "the leader's clock is a day ahead");
    check_replaced(&nodes, WORKER, "its clock goes back a day meanwhile", || nodes.nodes[first].set_clock(0).unwrap());
    // Certificates bear an hour.
    nodes.nodes[WORKER].set_clock(-3000).unwrap();
    check_replaced(&nodes, WORKER, "the worker's clock is behind", || {});
    let before = identities(&nodes, 0, "web");
    check_unmoved(&nodes, &before, "a worker's clock is behind");
    nodes.nodes[WORKER].set_clock(0).unwrap();
    check_one_way(&nodes, Direction::Out);
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn a_node_receives_nothing_and_a_leader_dies_in_a_drain() {
    let _turn = turn();
    let mut nodes = cluster();
    check_one_way(&nodes, Direction::In);
    check_drain_without_its_leader(&mut nodes);
}

/// A link that fails one way is a link that fails: the worker's tasks run elsewhere, and end there when it is back.
#[track_caller]
fn check_one_way(nodes: &Nodes, way: Direction) {
    let state = |nodes: &Nodes| nodes.docker(0, &["node", "inspect", "node4", "--format", "{{.Status.State}}"]);
    nodes.nodes[WORKER].cut(&nodes.bed, way).unwrap();
    let took = nodes.until("the worker is given up", |nodes| Ok(state(nodes)? == "down")).unwrap();
    println!("{way:?} is cut: the worker is down after {took:?}");
    nodes
        .until("its tasks run elsewhere", |nodes| {
            let running = nodes.running(0, "web")?;
            Ok(running.len() == 4 && running.iter().all(|(_, node)| node != "node4"))
        })
        .unwrap();
    Node::heal(&nodes.bed).unwrap();
    nodes.until("the worker is ready", |nodes| Ok(state(nodes)? == "ready")).unwrap();
    agree(nodes, 0);
}

/// The next leader goes on with what the one before began.
#[track_caller]
fn check_drain_without_its_leader(nodes: &mut Nodes) {
    spread(nodes);
    let dies = leader(nodes, 0);
    let other = usize::from(dies == 0);
    nodes.docker(dies, &["node", "update", "--availability", "drain", "node4"]).unwrap();
    nodes.nodes[dies].kill_all().unwrap();
    nodes
        .until("the tasks run on the two that are left", |nodes| {
            let running = nodes.running(other, "web")?;
            let gone = ["node4", nodes.nodes[dies].host.name.as_str()];
            Ok(running.len() == 4 && running.iter().all(|(_, node)| !gone.contains(&node.as_str())))
        })
        .unwrap();
    agree(nodes, other);
    nodes.nodes[dies].start().unwrap();
    nodes
        .until("the former leader is back", |nodes| {
            let states = nodes.docker(dies, &["node", "ls", "--format", "{{.Status}}"])?;
            Ok(states.lines().filter(|state| *state == "Ready").count() == 4)
        })
        .unwrap();
    agree(nodes, other);
}
