//! A node completes the change of membership that it has begun, and stops its tasks only if a user has asked for that.

use std::fs;
use std::time::{Duration, Instant};

use harness::clients::ask;
use harness::nodes::Nodes;

use super::slots::{SLOW_TO_STOP, assert_log, create, docker};
use super::{IMAGE, TARGET, swarm, turn};

#[track_caller]
fn until_state(nodes: &Nodes, at: usize, state: &str) {
    nodes.until(state, |nodes| Ok(nodes.docker(at, &["info", "-f", "{{.Swarm.LocalNodeState}}"])? == state)).unwrap();
}

fn backups(nodes: &Nodes, at: usize) -> usize {
    let swarms = fs::read_dir(nodes.nodes[at].root().join("backups")).into_iter().flatten().flatten();
    let files = swarms.flat_map(|swarm| fs::read_dir(swarm.path()).into_iter().flatten().flatten());
    files.filter(|file| file.path().extension().is_some_and(|it| it == "backup")).count()
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_manager_that_crashes_twice_in_its_leave_gives_up_its_vote_and_keeps_its_backups() {
    let _turn = turn();
    let mut nodes = swarm(2, 2);
    let (out, folder) = (nodes.bed.folder("out").unwrap(), nodes.nodes[1].state_dir());
    let held = SLOW_TO_STOP.replace("sleep 2", "echo stopping >/out/signal; until test -e /out/go; do sleep 1; done");
    create(&nodes, "--name db --stop-grace-period 5m --constraint node.hostname==node2", &out, &held);
    assert_log(&nodes, &out, "start");
    nodes.until("it has a backup", |nodes| Ok(backups(nodes, 1) > 0)).unwrap();

    // Just after it has stored its intent.
    nodes.nodes[1].kill().unwrap();
    fs::rename(folder.join("intent.settled"), folder.join("intent.resigning")).unwrap();
    nodes.nodes[1].start().unwrap();
    nodes.until("it stops its task", |_| Ok(out.join("signal").exists())).unwrap();
    nodes.nodes[1].kill().unwrap();
    nodes.nodes[1].start().unwrap();
    assert!(nodes.docker(1, &["info", "-f", "{{.Swarm.Error}}"]).unwrap().contains("is leaving"));
    fs::write(out.join("go"), "").unwrap();
    until_state(&nodes, 1, "inactive");

    assert!(fs::read_to_string(out.join("log")).unwrap().starts_with("start\nend\n"));
    let left: Vec<_> = fs::read_dir(&folder).unwrap().map(|file| file.unwrap().file_name()).collect();
    assert_eq!((left, backups(&nodes, 1) > 0), (vec!["intent.settled".into()], true));
    // The other of two managers still has a quorum.
    docker(&nodes, "network create -d overlay after");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_promotion_completes_if_the_daemon_dies_while_it_creates_the_log() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    let folder = nodes.nodes[1].state_dir();
    let has_log = || ["raft.redb", "staged/raft.redb"].iter().any(|name| folder.join(name).exists());
    let promotion = nodes.nodes[0].command(&["node", "promote", "node2"]);
    std::thread::scope(|scope| {
        // It may or may not outlast its wait for the vote.
        scope.spawn(|| promotion.attempt().unwrap());
        // Without a pause, because the log has no header for only a moment.
        let deadline = Instant::now() + Duration::from_secs(60);
        while !has_log() {
            assert!(Instant::now() < deadline, "it creates no log");
            std::thread::yield_now();
        }
        nodes.nodes[1].kill().unwrap();
    });
    nodes.nodes[1].start().unwrap();
    nodes.until("it manages", |nodes| nodes.docker(1, &["node", "ls"]).map(|_| true)).unwrap();
}

#[test]
fn node_rm_stops_a_node_s_tasks_and_a_new_cluster_does_not() {
    let _turn = turn();
    let mut nodes = swarm(3, 2);
    let [left_out, removed] = ["left-out", "removed"].map(|name| nodes.bed.folder(name).unwrap());
    fs::write(removed.join("secret"), "hunter2").unwrap();
    docker(&nodes, &format!("secret create key {}", removed.join("secret").display()));
    create(&nodes, "--name web --constraint node.hostname==node2", &left_out, SLOW_TO_STOP);
    docker(
        &nodes,
        &format!("service create -d --name shop -p 8080:{TARGET} --constraint node.hostname==node2 {IMAGE}"),
    );
    nodes.until_running(0, "shop", 1).unwrap();
    let options = "--name db --secret key --mount src=data,dst=/data --constraint node.hostname==node3";
    create(&nodes, options, &removed, SLOW_TO_STOP);
    [&left_out, &removed].into_iter().for_each(|out| assert_log(&nodes, out, "start"));

    docker(&nodes, "node rm --force node3");
    assert_log(&nodes, &removed, "start end");
    nodes
        .until_safe("its container is gone, with its secret", |nodes| Ok(nodes.docker(2, &["ps", "-aq"])?.is_empty()))
        .unwrap();
    assert_eq!(nodes.docker(2, &["volume", "ls", "-q"]).unwrap(), "data");
    nodes.nodes[2].kill().unwrap();
    nodes.nodes[2].start().unwrap();
    until_state(&nodes, 2, "error");
    nodes.docker(2, &["swarm", "leave"]).unwrap();

    docker(&nodes, "swarm init --force-new-cluster");
    until_state(&nodes, 1, "error");
    // Longer than a node takes to act on its removal, and its task to stop.
    std::thread::sleep(Duration::from_secs(5));
    assert_log(&nodes, &left_out, "start");
    ask(&nodes.bed.clients[0].ns, harness::Transport::Tcp, nodes.nodes[1].host.ip4, 8080).unwrap();
    assert!(backups(&nodes, 1) > 0 && nodes.nodes[1].state_dir().join("raft.redb").exists());
}
