//! Today's daemons start on what released versions have stored.
//!
//! An archive has `--root` of each node, and a backup of their swarm, which no longer exists. Its image lacks the programs and the
//! packed layer: this machine's busybox stands in.

use std::fs;
use std::path::Path;

use harness::Testbed;
use harness::nodes::{Node, NodeOptions, Nodes};

use super::access::until_line;
use super::slots::docker;
use super::{image, plan, turn, until_ready};

/// A day after the last archive was written. The certificates of all are good then.
const THEN: i64 = 1_799_204_400;

/// Nodes outside a swarm whose daemons are stopped, and the directory with the archive's content.
pub(super) fn unpack(version: &str, count: u8) -> (Nodes, std::path::PathBuf) {
    let bed = Testbed::new(&plan(count)).unwrap();
    let folder = bed.folder("released").unwrap();
    let archive = format!("{}/cluster/released/{version}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    bed.wire.run(["tar", "-xf", &archive, "-C", &folder.display().to_string()]).unwrap();
    let options = |_| NodeOptions { own_clock: true, ..NodeOptions::default() };
    let mut nodes = Nodes::start_on(bed, &image().unwrap(), options).unwrap();
    for node in &mut nodes.nodes {
        node.terminate().unwrap();
        node.set_clock(THEN - jiff::Timestamp::now().as_second()).unwrap();
    }
    (nodes, folder)
}

fn directories(below: &Path) -> impl Iterator<Item = std::path::PathBuf> {
    fs::read_dir(below).into_iter().flatten().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir())
}

/// Gives a node its files. The records of containers name the default directories, which are not the test's to use.
pub(super) fn place(node: &mut Node, folder: &Path) {
    mesh_daemon::tree::remove(&node.root()).unwrap();
    fs::rename(folder.join(&node.host.name), node.root()).unwrap();
    for layer in directories(&node.images_dir().join("layers")) {
        fs::copy("/bin/busybox", layer.join("bin/busybox")).unwrap();
    }
    let [root, run] = [node.root(), node.socket().with_file_name("")].map(|path| path.display().to_string());
    for container in directories(&node.root().join("containers/containers")) {
        for file in ["record.json", "shim.json", "bundle/config.json"].map(|name| container.join(name)) {
            let text = fs::read_to_string(&file).unwrap();
            fs::write(file, text.replace("/run/mesh/", &run).replace("/var/lib/mesh", &root)).unwrap();
        }
    }
}

fn started(version: &str, count: u8) -> Nodes {
    let (mut nodes, folder) = unpack(version, count);
    // The workers start first, so that no manager gives one up and moves its tasks.
    for node in nodes.nodes.iter_mut().rev() {
        place(node, &folder);
        node.start().unwrap();
    }
    until_ready(&nodes, count.into());
    nodes
}

fn restored(version: &str) -> Nodes {
    let (mut nodes, folder) = unpack(version, 1);
    nodes.nodes[0].start().unwrap();
    let backup = folder.join("backup").display().to_string();
    nodes.nodes[0].meshctl(&["swarm", "restore", "--advertise-addr", "192.0.2.1", &backup]).unwrap();
    nodes
}

#[track_caller]
fn assert_names(nodes: &Nodes, kind: &str, wanted: &[&str]) {
    let listed = docker(nodes, &format!("{kind} ls --format {{{{.Name}}}}"));
    assert!(wanted.iter().all(|name| listed.lines().any(|line| line == *name)), "{kind}: {listed}");
}

fn assert_objects_of_0_2(nodes: &Nodes) {
    assert_names(nodes, "service", &["shop_everywhere", "shop_migrate", "shop_web"]);
    assert_names(nodes, "network", &["ingress", "shop_default", "shop_dual", "shop_front"]);
    assert_names(nodes, "secret", &["shop_password"]);
    assert_names(nodes, "config", &["shop_settings-2c488782"]);
    let web = nodes.ask(0, "/services/shop_web").unwrap();
    assert!(web["PreviousSpec"].is_object() && web["Endpoint"]["Ports"].as_array().unwrap().len() == 101, "{web}");
    assert!(nodes.nodes[0].meshctl(&["firewall", "ls"]).unwrap().contains("198.51.100.77"));
}

#[test]
fn the_nodes_of_0_1_run_their_services_again() {
    let _turn = turn();
    let nodes = started("0.1", 2);
    assert_names(&nodes, "service", &["everywhere", "job", "web"]);
    assert_eq!(
        fs::read_to_string(nodes.nodes[1].root().join("containers/volumes/data/_data/seen")).unwrap().trim(),
        "top secret"
    );
    assert_eq!(nodes.nodes[1].docker(&["volume", "ls", "-q"]).unwrap(), "data");
    let has_secret = |nodes: &Nodes| {
        let task = nodes.nodes[1].docker(&["ps", "-lq", "--filter", "name=^web", "--filter", "status=running"])?;
        Ok(nodes.nodes[1].docker(&["exec", &task, "cat", "/run/secrets/password"])? == "top secret")
    };
    nodes.until("a task of web has its secret", has_secret).unwrap();
}

#[test]
fn a_backup_of_0_1_is_restored() {
    let _turn = turn();
    let nodes = restored("0.1");
    assert_names(&nodes, "service", &["everywhere", "job", "web"]);
    assert_names(&nodes, "network", &["dual", "front", "ingress"]);
    assert_names(&nodes, "secret", &["password"]);
}

#[test]
fn the_nodes_of_0_2_return_whole_from_a_power_cut() {
    let _turn = turn();
    let nodes = started("0.2", 3);
    assert_objects_of_0_2(&nodes);
    let (client, worker) = (&nodes.bed.clients[0].ns, &nodes.nodes[2]);
    let url = format!("http://{}:8080/", worker.host.ip4);
    nodes.until("the shop answers", |_| client.run(["curl", "-fsm", "2", &url]).map(|_| true)).unwrap();
    let read = ["exec", "byhand", "cat", "/written", "/notes/n"];
    nodes.until_safe("a container has restarted", |_| Ok(worker.docker(&read)? == "layer\nnote")).unwrap();
    assert_eq!(worker.docker(&["logs", "byhand"]).unwrap(), "hello\nhello");
    assert_eq!(worker.docker(&["logs", "ended"]).unwrap(), "bye");
    assert!(worker.meshctl(&["firewall", "ls"]).unwrap().contains("198.51.100.78"));
    assert!(nodes.nodes[0].meshctl(&["audit"]).unwrap().contains("shop_migrate"));
    for node in &nodes.nodes {
        let starts = fs::read_to_string(node.root().join("containers/volumes/shop_data/_data/starts")).unwrap();
        assert!(starts.starts_with("kept\nkept\n"), "{starts}");
    }
}

#[test]
fn a_backup_of_0_2_is_restored() {
    let _turn = turn();
    assert_objects_of_0_2(&restored("0.2"));
}

/// What the tasks have written to a volume of one node.
fn rows(nodes: &Nodes, at: usize, volume: &str) -> String {
    fs::read_to_string(nodes.nodes[at].root().join(format!("containers/volumes/{volume}/_data/rows"))).unwrap()
}

/// The sample of 0.4 has these too.
fn assert_objects_of_0_3(nodes: &Nodes) {
    assert_names(nodes, "service", &["moved", "shop_db", "shop_web"]);
    for kind in ["secret", "config"] {
        assert_eq!(docker(nodes, &format!("{kind} ls -q")).lines().count(), 2, "versions of the {kind}");
    }
    let meshctl = |line: &str| nodes.nodes[0].meshctl(&line.split(' ').collect::<Vec<_>>()).unwrap();
    assert_eq!(meshctl("stack history shop").matches("succeeded").count(), 2);
    assert!(meshctl("service inspect shop_web").contains("mesh.autoscale"));
    let labels = &nodes.ask(0, "/services/shop_db").unwrap()["Spec"]["Labels"];
    assert!(labels["mesh.volumes"] == "wait" && labels["mesh.allow-from"] == "shop_web", "{labels}");
    until_line(nodes, "address ls", &["192.0.2.200"]);
}

#[test]
fn the_nodes_of_0_3_return_to_their_data_and_roll_back() {
    let _turn = turn();
    let nodes = started("0.3", 3);
    assert_objects_of_0_3(&nodes);
    until_line(&nodes, "firewall ls --egress", &["198.51.100.9"]);
    let answers = |text: &str| {
        let ask = || nodes.bed.clients[0].ns.run(["curl", "-fsm", "2", "http://192.0.2.200:8080/"]);
        nodes.until(text, |_| Ok(ask()?.stdout.trim() == text)).unwrap();
    };
    answers("two");
    let go_on =
        |_: &Nodes| Ok(rows(&nodes, 2, "db-data") == "row\nrow\n" && rows(&nodes, 2, "moved") == "node3\nnode3\n");
    nodes.until_safe("both services add to their current volumes", go_on).unwrap();
    assert_eq!([rows(&nodes, 1, "moved"), rows(&nodes, 1, "removed")], ["node2\n", "first\n"]);
    nodes.nodes[0].meshctl(&["stack", "rollback", "--detach", "shop", "1"]).unwrap();
    answers("one");
}

#[test]
fn a_backup_of_0_3_is_restored() {
    let _turn = turn();
    assert_objects_of_0_3(&restored("0.3"));
}

fn assert_objects_of_0_4(nodes: &Nodes) {
    assert_objects_of_0_3(nodes);
    assert_names(nodes, "service", &["carried", "plain", "shop_tick"]);
    assert_eq!(nodes.ask(0, "/services/shop_tick").unwrap()["Spec"]["Labels"]["mesh.schedule"], "* * * * *");
}

#[test]
fn the_nodes_of_0_4_return_to_their_data() {
    let _turn = turn();
    let nodes = started("0.4", 3);
    assert_objects_of_0_4(&nodes);
    let ask = || nodes.bed.clients[0].ns.run(["curl", "-fsm", "2", "http://192.0.2.200:8080/"]);
    nodes.until("the shop answers", |_| Ok(ask()?.stdout.trim() == "two")).unwrap();
    let current = [
        (1, "db-data", "row\nrow\n"),
        (2, "moved", "node3\nnode3\n"),
        (2, "plain", "node3\nnode3\n"),
        (2, "carried", "node2\nnode3\nnode3\n"),
    ];
    let go_on = |nodes: &Nodes| Ok(current.iter().all(|(at, volume, written)| rows(nodes, *at, volume) == *written));
    nodes.until_safe("all services add to their current volumes", go_on).unwrap();
    let left = ["moved", "removed", "carried.moved-2e9409ca"].map(|volume| rows(&nodes, 1, volume));
    assert_eq!(left, ["node2\n", "first\n", "node2\n"]);
}

#[test]
fn a_backup_of_0_4_is_restored() {
    let _turn = turn();
    assert_objects_of_0_4(&restored("0.4"));
}
