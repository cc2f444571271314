//! A restored swarm leads no client to a database's outdated copy.

use harness::Transport;
use harness::clients::ask;
use harness::nodes::Nodes;

use super::slots::{create, docker};
use super::{IMAGE, TARGET, swarm, turn, until_ready};

const PORT: u16 = 8080;
const MOVE: &str = "service update -d -q --no-resolve-image --label-add mesh.volumes=move \
    --constraint-rm node.hostname==node2 --constraint-add node.hostname==node3 db";
const FORCE: [&str; 7] = ["service", "update", "-d", "-q", "--no-resolve-image", "--force", "db"];

/// Starts a database on node2 that answers with its node's name, and returns the path of a backup.
fn backup_with_database(nodes: &Nodes) -> String {
    let out = nodes.bed.folder("out").unwrap();
    let options = "--name db --no-resolve-image -l mesh.volumes=wait --mount src=data,dst=/data \
        --constraint node.hostname==node2 --stop-grace-period 1s --hostname {{.Node.Hostname}}";
    create(nodes, &format!("{options} -p {PORT}:{TARGET}"), &out, "date >/data/file; exec /whoami");
    until_served_by(nodes, "node2");
    let file = out.join("backup").display().to_string();
    nodes.nodes[0].meshctl(&["swarm", "backup", &file]).unwrap();
    file
}

fn restore(nodes: &Nodes, file: &str) {
    let address = nodes.nodes[0].host.ip4.to_string();
    let restore = nodes.nodes[0].meshctl_command(&["swarm", "restore", file, "--advertise-addr", &address]);
    let said = restore.unwrap().attempt().unwrap();
    assert!(said.status.success() && said.stderr.contains("waits unless its task has run on"), "{said:?}");
}

/// The node whose task answers a client of this node.
fn server(nodes: &Nodes, entry: usize) -> Option<String> {
    ask(&nodes.bed.clients[0].ns, Transport::Tcp, nodes.nodes[entry].host.ip4, PORT).ok().map(|seen| seen.name)
}

#[track_caller]
fn until_served_by(nodes: &Nodes, node: &str) {
    nodes.until_safe(&format!("{node} serves"), |nodes| Ok(server(nodes, 0).as_deref() == Some(node))).unwrap();
}

fn waits(nodes: &Nodes) -> bool {
    docker(nodes, "service ps --no-trunc db").contains("waits after a restore")
}

#[test]
fn a_database_that_has_stayed_serves_throughout_a_restore() {
    serves_throughout_a_restore(|_, _| {});
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_database_that_has_restarted_since_the_backup_serves_throughout_a_restore() {
    serves_throughout_a_restore(|nodes, _| drop(docker(nodes, "service update -q --no-resolve-image --force db")));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_database_that_was_restarting_in_the_backup_serves_throughout_a_restore() {
    serves_throughout_a_restore(|nodes, file| {
        std::fs::remove_file(file).unwrap();
        nodes.docker(1, &["kill", &nodes.docker(1, &["ps", "-q"]).unwrap()]).unwrap();
        let is_ready =
            |nodes: &Nodes| Ok(docker(nodes, "service ps --format {{.CurrentState}} db").starts_with("Ready"));
        nodes.until("the next task is prepared", is_ready).unwrap();
        nodes.nodes[0].meshctl(&["swarm", "backup", file]).unwrap();
        nodes.until_running(0, "db", 1).unwrap();
    });
}

fn serves_throughout_a_restore(after_backup: fn(&Nodes, &str)) {
    let _turn = turn();
    let nodes = swarm(3, 1);
    let file = backup_with_database(&nodes);
    after_backup(&nodes, &file);
    nodes.until("node3 leads clients to it", |nodes| Ok(server(nodes, 2).is_some())).unwrap();
    docker(&nodes, "swarm leave --force");
    restore(&nodes, &file);
    let is_verified = |nodes: &Nodes| {
        assert_eq!(server(nodes, 2).as_deref(), Some("node2"));
        Ok(server(nodes, 0).is_some())
    };
    nodes.until("the new manager leads clients to it", is_verified).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_database_that_has_stayed_needs_no_release() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let file = backup_with_database(&nodes);
    docker(&nodes, "swarm leave --force");
    nodes.nodes[1].unplug(&nodes.bed).unwrap();
    restore(&nodes, &file);
    let has_state =
        |nodes: &Nodes, state: &str| Ok(nodes.ask(0, "/mesh/volumes?recorded=1")?.to_string().contains(state));
    nodes.until("only the backup knows the home", |nodes| has_state(nodes, "\"unverified\"")).unwrap();
    nodes.nodes[1].plug(&nodes.bed).unwrap();
    // These waits end before the two minutes after which any running task confirms its home.
    nodes.until("the home is confirmed", |nodes| has_state(nodes, "\"bound\"")).unwrap();
    docker(&nodes, "service update -d -q --no-resolve-image --hostname next db");
    until_served_by(&nodes, "next");
}

#[test]
fn no_client_returns_to_the_task_of_a_removed_node() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    let file = backup_with_database(&nodes);
    nodes.nodes[1].unplug(&nodes.bed).unwrap();
    docker(&nodes, "node rm --force node2");
    docker(&nodes, MOVE);
    until_served_by(&nodes, "node3");
    docker(&nodes, "swarm leave --force");
    nodes.nodes[1].plug(&nodes.bed).unwrap();
    restore(&nodes, &file);
    let is_held = |nodes: &Nodes| {
        for entry in [0, 2] {
            assert_ne!(server(nodes, entry).as_deref(), Some("node2"), "through node {entry}");
        }
        Ok(waits(nodes))
    };
    nodes.until_safe("the slot waits", is_held).unwrap();
}

#[test]
fn a_release_needs_the_volume_that_has_replaced_that_of_the_backup() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let file = backup_with_database(&nodes);
    let change = "service update -d -q --no-resolve-image --mount-add src=next,dst=/data --hostname next db";
    docker(&nodes, change);
    until_served_by(&nodes, "next");
    docker(&nodes, "swarm leave --force");
    restore(&nodes, &file);
    until_ready(&nodes, 2);
    nodes.until_safe("the slot waits", |nodes| Ok(waits(nodes))).unwrap();
    let refusal = nodes.nodes[0].refused(&FORCE).unwrap();
    assert!(refusal.contains("changed to volume next on node node2"), "{refusal}");
    docker(&nodes, change);
    nodes.docker(0, &FORCE).unwrap();
    until_served_by(&nodes, "next");
    let previous = nodes.ask(0, "/services/db").unwrap()["PreviousSpec"].to_string();
    assert!(!previous.contains(r#""Source":"data""#), "a rollback would mount the older volume: {previous}");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_release_outlasts_an_automatic_rollback() {
    outlasts_a_rollback("rollback", |_| {});
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_release_outlasts_a_manual_rollback() {
    outlasts_a_rollback("pause", |nodes| {
        let is_paused = |nodes: &Nodes| Ok(nodes.ask(0, "/services/db")?["UpdateStatus"]["State"] == "paused");
        nodes.until("the update has failed", is_paused).unwrap();
        docker(nodes, "service rollback -d -q db");
    });
}

fn outlasts_a_rollback(failure_action: &str, after_release: fn(&Nodes)) {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let file = backup_with_database(&nodes);
    docker(&nodes, "service update -d -q --no-resolve-image --hostname next db");
    until_served_by(&nodes, "next");
    docker(&nodes, "swarm leave --force");
    restore(&nodes, &file);
    until_ready(&nodes, 2);
    nodes.until_safe("the slot waits", |nodes| Ok(waits(nodes))).unwrap();
    let mistyped = "service update -d -q --no-resolve-image --force --entrypoint /missing";
    docker(&nodes, &format!("{mistyped} --update-failure-action {failure_action} db"));
    after_release(&nodes);
    until_served_by(&nodes, "node2");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_release_waits_for_a_node_that_is_newer_than_the_backup() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    let join = || {
        let (token, manager) = (docker(&nodes, "swarm join-token -q worker"), nodes.nodes[0].host.ip4);
        nodes.docker(2, &["swarm", "join", "--token", &token, &format!("{manager}:2377")]).unwrap();
        until_ready(&nodes, 3);
    };
    nodes.docker(2, &["swarm", "leave"]).unwrap();
    docker(&nodes, "node rm --force node3");
    let file = backup_with_database(&nodes);
    join();
    docker(&nodes, MOVE);
    until_served_by(&nodes, "node3");
    docker(&nodes, "swarm leave --force");
    restore(&nodes, &file);
    let is_refused = |nodes: &Nodes| Ok(nodes.docker(2, &["info"])?.contains("was removed from the swarm"));
    nodes.until("the newer node has called", is_refused).unwrap();
    nodes.until_safe("the slot waits", |nodes| Ok(waits(nodes))).unwrap();
    let refusal = nodes.nodes[0].refused(&FORCE).unwrap();
    assert!(refusal.contains(&format!("backup: {}.", nodes.nodes[2].host.ip4)), "{refusal}");
    let said = nodes.nodes[0].meshctl_command(&["doctor"]).unwrap().attempt().unwrap();
    assert!(said.stdout.contains(&format!("{} did not join", nodes.nodes[2].host.ip4)), "{said}");
    let newer = format!("service create -d --no-resolve-image -l mesh.volumes=wait --mount src=new,dst=/data {IMAGE}");
    let refusal = nodes.nodes[0].refused(&Vec::from_iter(newer.split(' '))).unwrap();
    assert!(refusal.contains(&format!("node.ip!={}", nodes.nodes[2].host.ip4)), "{refusal}");

    nodes.docker(2, &["swarm", "leave"]).unwrap();
    join();
    let doctor = |nodes: &Nodes| nodes.nodes[0].meshctl_command(&["doctor"])?.attempt();
    nodes.until("doctor names the later copy", |nodes| Ok(doctor(nodes)?.stdout.contains("keep that copy"))).unwrap();
    nodes.docker(0, &FORCE).unwrap();
    docker(&nodes, "service update -d -q --no-resolve-image --constraint-rm node.hostname==node2 db");
    until_served_by(&nodes, "node3");
}
