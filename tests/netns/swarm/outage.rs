//! Short outages move nothing that has data, and a manager's old disk does not go unnoticed.

use std::time::Duration;

use harness::Transport;
use harness::clients::ask;
use harness::nodes::{Direction, Node, Nodes};

use super::{IMAGE, TARGET, swarm, turn, until_ready};
use crate::path::clients::LongConnection;

const PORT: u16 = 8080;

/// The switch passes nothing from or to these nodes.
fn cut_off(nodes: &Nodes, which: &[usize]) {
    for (node, way) in which.iter().flat_map(|node| [Direction::In, Direction::Out].map(|way| (*node, way))) {
        nodes.nodes[node].cut(&nodes.bed, way).unwrap();
    }
}

/// The ids of all tasks that these services have had.
fn tasks(nodes: &Nodes, services: &[&str]) -> String {
    nodes.docker(0, &[&["service", "ps", "-q"], services].concat()).unwrap()
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_blink_replaces_only_the_stateless_replicas_of_a_single_node() {
    const KEPT: [&str; 4] = ["db", "single", "job", "scratch"];
    let _turn = turn();
    let nodes = swarm(3, 1);
    let docker = |line: &str| nodes.docker(0, &Vec::from_iter(line.split(' '))).unwrap();
    docker("node update --availability pause node1");
    docker("node update --availability pause node3");
    for (options, count) in [
        (format!("db -p {PORT}:{TARGET} --mount source=data,target=/data"), 1),
        ("single".to_owned(), 1),
        ("job --mode replicated-job".to_owned(), 0),
        ("scratch --replicas 2 --mount target=/data".to_owned(), 2),
        ("web --replicas 2".to_owned(), 2),
    ] {
        docker(&format!("service create -d -q --name {options} {IMAGE} --idle-ms 600000"));
        nodes.until_running(0, options.split(' ').next().unwrap(), count).unwrap();
    }
    docker("node update --availability active node1");
    docker("node update --availability active node3");
    let (client, entry) = (&nodes.bed.clients[0].ns, nodes.nodes[0].host.ip4);
    nodes.until("db answers", |_| Ok(ask(client, Transport::Tcp, entry, PORT).is_ok())).unwrap();
    let mut connection = LongConnection::open(client, entry.into(), PORT);
    let (kept, web) = (tasks(&nodes, &KEPT), tasks(&nodes, &["web"]));

    cut_off(&nodes, &[1, 2]);
    let is_braked = |nodes: &Nodes| {
        Ok(nodes.nodes[0].meshctl_command(&["doctor"])?.attempt()?.stdout.contains("the tasks of 2 of 3 nodes stay"))
    };
    nodes.until("doctor shows the brake", is_braked).unwrap();
    std::thread::sleep(Duration::from_secs(12));
    Node::heal(&nodes.bed).unwrap();
    until_ready(&nodes, 3);
    assert_eq!((tasks(&nodes, &KEPT), tasks(&nodes, &["web"])), (kept.clone(), web));
    connection.ask().unwrap();

    cut_off(&nodes, &[1]);
    std::thread::sleep(Duration::from_secs(12));
    Node::heal(&nodes.bed).unwrap();
    until_ready(&nodes, 3);
    assert!(nodes.until_running(0, "web", 2).unwrap().iter().all(|(_, node)| node != "node2"));
    assert_eq!(tasks(&nodes, &KEPT), kept);
    connection.ask().unwrap();
}

#[test]
fn a_manager_that_has_writes_which_the_others_have_forgotten_saves_them_and_stops() {
    let _turn = turn();
    let mut nodes = swarm(3, 3);
    let create = |nodes: &Nodes, at: usize, name: &str| {
        let made = |nodes: &Nodes| nodes.docker(at, &["secret", "create", name, "/proc/version"]).map(drop);
        let is_there = |nodes: &Nodes| {
            Ok(made(nodes).or_else(|_| nodes.docker(at, &["secret", "inspect", name]).map(drop)).is_ok())
        };
        nodes.until("a secret is stored", is_there).unwrap();
    };
    let secrets = |nodes: &Nodes, at| nodes.docker(at, &["secret", "ls", "--format", "{{.Name}}"]);
    create(&nodes, 2, "common");
    let (log, image) = (nodes.nodes[1].state_dir().join("raft.redb"), tempfile::NamedTempFile::new().unwrap());
    [2, 1].into_iter().for_each(|node| drop(nodes.nodes[node].terminate().unwrap()));
    std::fs::copy(&log, image.path()).unwrap();
    nodes.nodes[1].start().unwrap();
    create(&nodes, 0, "forgotten");
    [0, 1].into_iter().for_each(|node| drop(nodes.nodes[node].terminate().unwrap()));
    std::fs::copy(image.path(), &log).unwrap();
    [1, 2].into_iter().for_each(|node| nodes.nodes[node].start().unwrap());
    create(&nodes, 1, "later");

    nodes.nodes[0].start().unwrap();
    let refusal = |nodes: &Nodes| nodes.nodes[0].refused(&["secret", "ls"]);
    nodes.until_safe("the manager stops", |nodes| Ok(refusal(nodes)?.contains("Its state is saved in"))).unwrap();
    let said = refusal(&nodes).unwrap();
    let backup = said.split(' ').find(|word| word.ends_with(".backup.")).unwrap().trim_end_matches('.');
    nodes.nodes[0].install(None).unwrap();
    assert_eq!(refusal(&nodes).unwrap(), said);

    for (command, role) in [("demote", "false"), ("promote", "true")] {
        nodes.until(command, |nodes| Ok(nodes.docker(1, &["node", command, "node1"]).is_ok())).unwrap();
        let state = ["info", "--format", "{{.Swarm.LocalNodeState}} {{.Swarm.ControlAvailable}}"];
        nodes.until("it has its role", |nodes| Ok(nodes.docker(0, &state)? == format!("active {role}"))).unwrap();
    }
    nodes.until("it serves the leader's state", |nodes| Ok(secrets(nodes, 0)? == "common\nlater")).unwrap();
    let saved = mesh_daemon::cluster::backup::read(&std::fs::read(backup).unwrap(), None).unwrap().replica.view();
    assert!(saved.secrets().named("forgotten").is_some() && saved.secrets().named("later").is_none());
}
