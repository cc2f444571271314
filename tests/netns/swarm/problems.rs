//! A component that fails on a node is reported to the managers, and its impact stays limited.

use std::time::Duration;

use harness::Transport;
use harness::clients::ask;
use harness::nodes::Nodes;

use super::failure::with_service;
use super::{IMAGE, agree, swarm, swarm_on_small_disks, turn};

fn metrics(nodes: &Nodes) -> anyhow::Result<String> {
    let socket = nodes.nodes[0].socket().display().to_string();
    Ok(nodes.nodes[0].ns().run(["curl", "-s", "--unix-socket", &socket, "http://localhost/metrics"])?.stdout)
}

fn warnings(nodes: &Nodes) -> anyhow::Result<String> {
    nodes.docker(0, &["info", "--format", "{{.Warnings}}"])
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_node_whose_tasks_die_with_its_daemon_is_not_waited_for() {
    let _turn = turn();
    let mut nodes = with_service(swarm(4, 1));
    // Longer than anything here waits.
    nodes.nodes[3].restart_grace = Some(Duration::from_secs(120));
    nodes.nodes[3].install(None).unwrap();
    agree(&nodes, 0);
    nodes.nodes[3].kill().unwrap();
    nodes
        .until("it is missed", |nodes| Ok(warnings(nodes)?.contains("node4: does not answer: its daemon is stopped")))
        .unwrap();
    assert_eq!(nodes.nodes[3].holders().unwrap().len(), 1, "its task runs");
    nodes.nodes[3].kill_tasks().unwrap();
    let are_elsewhere =
        |nodes: &Nodes| Ok(nodes.running(0, "web")?.iter().filter(|(_, at)| at != "node4").count() == 4);
    println!("replaced after {:?}", nodes.until("its task runs elsewhere", are_elsewhere).unwrap());
}

#[test]
fn managers_write_on_when_all_disks_are_full_and_say_whose() {
    let _turn = turn();
    let nodes = swarm_on_small_disks(2, 1, 64);
    let ballast = |at: usize| nodes.nodes[at].state_dir().join("ballast");
    (0..2).for_each(|at| drop(std::fs::write(ballast(at), vec![0; 65 << 20]).unwrap_err()));
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, vec![b'x'; 16_000]).unwrap();
    for number in 0..30 {
        nodes.docker(0, &["config", "create", &format!("c{number}"), config.path().to_str().unwrap()]).unwrap();
    }
    nodes
        .until("the manager has said it", |nodes| {
            Ok(metrics(nodes)?.contains(r#"{node="node1",problem="disk_full"} 1"#))
        })
        .unwrap();
    let is_named = |nodes: &Nodes| anyhow::Ok(warnings(nodes)?.contains("node node2: "));
    nodes.until("the worker is named", is_named).unwrap();
    assert!(metrics(&nodes).unwrap().contains(r#"mesh_node_problem{node="node2",problem="disk_full"} 1"#));
    std::fs::write(&config, vec![b'x'; 17_000]).unwrap();
    let refused = nodes.nodes[0].refused(&["config", "create", "large", config.path().to_str().unwrap()]).unwrap();
    assert!(refused.contains("the disk is full on node1"), "{refused}");
    std::fs::remove_file(ballast(1)).unwrap();
    nodes.until("it is named no more", |nodes| Ok(!is_named(nodes)?)).unwrap();
}

#[test]
fn a_node_without_a_packet_path_is_named_and_gets_no_task_that_needs_one() {
    let _turn = turn();
    let nodes = super::nodes(2);
    // Nothing can be pinned there.
    std::os::unix::fs::symlink(nodes.bed.folder("no-bpffs").unwrap(), &nodes.nodes[1].pins).unwrap();
    let nodes = super::formed(nodes, 1);
    nodes
        .until("it is named", |nodes| Ok(warnings(nodes)?.contains("node node2: the data path is not working")))
        .unwrap();
    nodes.docker(0, &["service", "create", "-d", "--name", "web", "--mode", "global", "-p", "80:7000", IMAGE]).unwrap();
    let errors = ["service", "ps", "--no-trunc", "--format", "{{.Error}}", "web"];
    nodes
        .until_safe("its task waits", |nodes| Ok(nodes.docker(0, &errors)?.contains("data path not working on 1 node")))
        .unwrap();
    std::fs::remove_file(&nodes.nodes[1].pins).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    // Its programs go with their pins.
    mesh_daemon::tree::remove(&nodes.nodes[1].pins).unwrap();
    agree(&nodes, 0);
    let (client, node) = (&nodes.bed.clients[0].ns, nodes.nodes[1].host.ip4);
    nodes
        .until("it answers again", |_| {
            (0..10).try_for_each(|_| ask(client, Transport::Tcp, node, 80).map(drop)).map(|()| true)
        })
        .unwrap();
}
