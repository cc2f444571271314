//! A small node has small maps, and the memory of managers does not grow with the number of past deployments.

use std::ops::Range;

use anyhow::{Context as _, Result};
use harness::Testbed;
use harness::footprint::Footprint;
use harness::nodes::{Node, NodeOptions, Nodes};

use super::{IMAGE, plan, swarm, swarm_on, turn};

/// Deployments that fill what is bounded: the cache of the Raft log, the event history, the allocator's free lists.
const WARM_UP: usize = 100;
/// Deployments between two measurements.
const ROUND: usize = 50;
/// Stacks at a time.
const PARALLEL: usize = 4;
/// The growth after the warm-up that counts as flat, in KiB.
const MAX_GROWTH: u64 = 3 << 10;

const STACK: &str = r#"
version: "3.8"
services:
  web:
    image: ${IMAGE}
    environment: {VERSION: "${VERSION}"}
    secrets: [password]
    volumes: [/data]
    healthcheck: {test: "true", interval: 500ms}
    deploy: {replicas: 2, update_config: {parallelism: 2}}
secrets:
  password: {file: stack.yml}
"#;

/// Deploys a stack, updates it, reads its logs and removes it, all at the leader.
fn deploy(nodes: &Nodes, file: &str, number: usize) -> Result<()> {
    let (stack, service) = (format!("s{number}"), format!("s{number}_web"));
    let tasks = format!("/tasks?{}", harness::api::filters(&[("service", &service)]));
    for version in ["1", "2"] {
        let deploy = nodes.nodes[0].command(&["stack", "deploy", "--resolve-image", "never", "-c", file, &stack]);
        deploy.env("IMAGE", IMAGE).env("VERSION", version).run()?;
        nodes.until("the version runs", |nodes| {
            let tasks = nodes.ask(0, &tasks)?;
            let running = tasks.as_array().into_iter().flatten().filter(|task| task["Status"]["State"] == "running");
            Ok(running.filter(|task| task["Spec"]["ContainerSpec"]["Env"][0] == format!("VERSION={version}")).count()
                == 2)
        })?;
    }
    nodes.docker(0, &["service", "logs", &service])?;
    nodes.docker(0, &["stack", "rm", &stack]).map(drop)
}

fn deploy_all(nodes: &Nodes, file: &str, numbers: Range<usize>) {
    std::thread::scope(|scope| {
        for first in 0..PARALLEL {
            let own = numbers.clone().skip(first).step_by(PARALLEL);
            scope.spawn(move || own.for_each(|number| deploy(nodes, file, number).unwrap()));
        }
    });
    nodes.until("no task is left", |nodes| Ok(nodes.ask(0, "/tasks")?.as_array().is_some_and(Vec::is_empty))).unwrap();
}

/// The resident memory of a daemon without the pages of its program, in KiB.
fn anonymous(node: &Node) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid().context("no daemon")?))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).context("no RssAnon")?;
    Ok(line.trim().trim_end_matches(" kB").parse()?)
}

/// `MESH_DEPLOYMENTS` sets their number.
#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn the_memory_of_managers_is_flat_over_many_deployments() {
    let _turn = turn();
    let deployments: usize = std::env::var("MESH_DEPLOYMENTS").map_or(200, |number| number.parse().unwrap());
    let nodes = swarm(2, 2);
    let file = nodes.bed.folder("stack").unwrap().join("stack.yml");
    std::fs::write(&file, STACK).unwrap();
    let mut warm = Vec::new();
    println!("| deployments | leader, KiB resident | anonymous | follower, KiB resident | anonymous |");
    for done in (ROUND..=deployments).step_by(ROUND) {
        deploy_all(&nodes, file.to_str().unwrap(), done - ROUND..done);
        let [leader, follower] =
            [0, 1].map(|at| (nodes.nodes[at].resident().unwrap(), anonymous(&nodes.nodes[at]).unwrap()));
        println!("| {done} | {} | {} | {} | {} |", leader.0, leader.1, follower.0, follower.1);
        warm.extend((done >= WARM_UP).then_some([leader.1, follower.1]));
    }
    assert_eq!(nodes.leader(0).unwrap(), 0, "the leader has changed");
    let [first, .., last] = warm[..] else { panic!("too few deployments") };
    for (name, (first, last)) in ["leader", "follower"].into_iter().zip(first.into_iter().zip(last)) {
        assert!(last < first + MAX_GROWTH, "the {name} has grown from {first} to {last} KiB");
    }
}

#[test]
fn the_maps_of_a_small_swarm_on_a_host_of_2_gib_take_30_mib_at_most() {
    let _turn = turn();
    let options = |_| NodeOptions { memory: Some(2048), ..NodeOptions::default() };
    let nodes = swarm_on(Testbed::new(&plan(1)).unwrap(), 1, options);
    nodes
        .docker(0, &["service", "create", "-d", "-q", "--name", "web", "--replicas", "10", "-p", "80:7000", IMAGE])
        .unwrap();
    nodes.until_running(0, "web", 10).unwrap();
    // Each further CPU has counters of its own.
    let most = (30 + aya::util::nr_cpus().unwrap().saturating_sub(2) as u64) << 10;
    let maps = Footprint::of(nodes.nodes[0].ns()).unwrap().maps;
    assert!((16 << 10..=most).contains(&maps), "{maps} KiB");
}
