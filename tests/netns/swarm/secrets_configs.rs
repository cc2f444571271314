//! A service with more configs than a message holds, and a node that loses its assignments.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use harness::nodes::Nodes;

use super::{IMAGE, NAMED, TARGET, agree, identities, is_served, names, swarm, turn};

const PORT: u16 = 8080;
/// Just under what a config may have.
const BYTES: usize = 999_000;
/// Together more than the 4 MiB of a message.
const CONFIGS: usize = 6;
/// What a node that was told wrong things would do, it does within this time.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(2);

/// How many bytes each container has of these configs.
fn seen(nodes: &Nodes) -> Vec<u64> {
    let (_, processes) = identities(nodes, 0, "web");
    let config = |pid: i32, number| fs::metadata(PathBuf::from(format!("/proc/{pid}/root/c{number}")));
    let size = |pid| (0..CONFIGS).filter_map(|number| Some(config(pid, number).ok()?.len())).sum();
    processes.into_iter().map(size).collect()
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn megabytes_of_configs_reach_their_tasks_and_a_torn_file_of_the_node_costs_no_task() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    let folder = tempfile::tempdir().unwrap();
    let content = folder.path().join("config");
    fs::write(&content, "0123456789".repeat(BYTES / 10)).unwrap();
    let content = content.display().to_string();
    let publish = format!("{PORT}:{TARGET}");
    let fixed = ["service", "create", "-d", "-q", "--name", "web", "--replicas", "4", "-p", &publish];
    let mut create: Vec<_> = fixed.into_iter().chain(NAMED).map(str::to_owned).collect();
    for number in 0..CONFIGS {
        nodes.docker(0, &["config", "create", &format!("c{number}"), &content]).unwrap();
        create.extend(["--config".to_owned(), format!("source=c{number},target=/c{number}")]);
    }
    create.push(IMAGE.to_owned());
    nodes.docker(0, &create.iter().map(String::as_str).collect::<Vec<_>>()).unwrap();
    nodes.until_running(0, "web", 4).unwrap();
    nodes.until("all are reached", |nodes| Ok(is_served(nodes, &[0, 1], PORT, &names(4)))).unwrap();
    assert_eq!(seen(&nodes), [(BYTES * CONFIGS) as u64; 4]);

    // Power is lost while the file is written, and no manager is there to ask.
    let before = identities(&nodes, 0, "web");
    nodes.nodes[0].kill().unwrap();
    nodes.nodes[1].kill().unwrap();
    let told = nodes.nodes[1].state_dir().join("assignments.json");
    let kept = fs::read_to_string(&told).unwrap();
    assert!(kept.len() < BYTES, "{} bytes are kept of what the node was told", kept.len());
    fs::write(&told, &kept[..kept.len() / 2]).unwrap();
    nodes.nodes[1].start().unwrap();
    std::thread::sleep(OBSERVATION_PERIOD);
    assert!(is_served(&nodes, &[1], PORT, &names(4)), "packets flow as before");
    nodes.nodes[0].start().unwrap();
    nodes.until_running(0, "web", 4).unwrap();
    agree(&nodes, 0);
    assert_eq!(identities(&nodes, 0, "web"), before, "tasks were touched");
}
