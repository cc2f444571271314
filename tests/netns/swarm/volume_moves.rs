//! Services start where their volumes are, and `meshctl volume move` takes both to another node.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use harness::nodes::{NodeOptions, Nodes};
use harness::process::Output;
use harness::{Testbed, disk};

use super::slots::docker;
use super::{IMAGE, formed, plan, swarm, swarm_on, turn};

/// Appends its name to the volume's log when it starts, and again when it has stopped.
const WRITER: &str = "trap 'sleep 1; echo -$0 >>/data/log; exit' TERM; echo +$0 >>/data/log; sleep 999 & wait";

#[track_caller]
pub(super) fn create(nodes: &Nodes, name: &str, options: &str) {
    let line = format!("service create -d -q --no-resolve-image --name {name} --entrypoint sh {options}");
    nodes.docker(0, &Vec::from_iter(line.split(' ').chain([IMAGE, "-c", WRITER, name]))).unwrap();
}

#[track_caller]
pub(super) fn meshctl(nodes: &Nodes, line: &str) -> Output {
    nodes.nodes[0].meshctl_command(&Vec::from_iter(line.split(' '))).unwrap().attempt().unwrap()
}

#[track_caller]
pub(super) fn assert_said(said: &Output, is_success: bool, text: &str) {
    assert!(said.status.success() == is_success && said.to_string().contains(text), "{text}: {said}");
}

#[track_caller]
pub(super) fn node_of(nodes: &Nodes, service: &str) -> String {
    nodes.until_running(0, service, 1).unwrap().remove(0).1
}

#[track_caller]
pub(super) fn data(nodes: &Nodes, at: usize, volume: &str) -> PathBuf {
    nodes.docker(at, &["volume", "inspect", "-f", "{{.Mountpoint}}", volume]).unwrap().into()
}

/// Creates a volume on a node and gives it a file, as `scp` would.
#[track_caller]
pub(super) fn copy_by_hand(nodes: &Nodes, at: usize, volume: &str) -> PathBuf {
    nodes.docker(at, &["volume", "create", "--label", "team=shop", volume]).unwrap();
    let data = data(nodes, at, volume);
    fs::write(data.join("copied"), "by hand").unwrap();
    data
}

#[track_caller]
pub(super) fn until_logged(nodes: &Nodes, data: &Path, expected: &str) {
    let log = || fs::read_to_string(data.join("log")).unwrap_or_default().replace('\n', " ");
    nodes.until(expected, |_| Ok(log().trim_end() == expected)).unwrap_or_else(|error| panic!("{}: {error:#}", log()));
}

#[test]
fn a_volume_moves_with_all_that_it_has() {
    let _turn = turn();
    check_there_and_back(&swarm(2, 1));
}

/// Also run with a Docker Engine on the second node.
pub(super) fn check_there_and_back(nodes: &Nodes) {
    let (first, outside) = (copy_by_hand(nodes, 1, "data"), nodes.bed.folder("outside").unwrap());
    fs::write(outside.join("secret"), "stays").unwrap();
    let script = "truncate -s 1G sparse; ln copied linked; ln -s $0 out; chown 999:998 copied; chmod 2640 copied";
    nodes.bed.wire.command(["sh", "-ec", script, &outside.display().to_string()]).dir(&first).run().unwrap();
    create(nodes, "db", "--mount src=data,dst=/data");
    until_logged(nodes, &first, "+db");
    for (from, to, log) in [(1, 0, "+db -db +db"), (0, 1, "+db -db +db -db +db")] {
        assert_said(
            &meshctl(nodes, &format!("volume move data --to node{}", to + 1)),
            true,
            "Its old copy stays until",
        );
        let (data, names) = (data(nodes, to, "data"), nodes.docker(from, &["volume", "ls", "-q"]).unwrap());
        assert_eq!(node_of(nodes, "db"), format!("node{}", to + 1));
        until_logged(nodes, &data, log);
        let [copied, linked, sparse] =
            ["copied", "linked", "sparse"].map(|name| fs::metadata(data.join(name)).unwrap());
        assert_eq!(
            (copied.uid(), copied.gid(), copied.mode() & 0o7777, copied.ino()),
            (999, 998, 0o2640, linked.ino())
        );
        assert_eq!(
            (sparse.len(), sparse.blocks(), fs::read_link(data.join("out")).unwrap()),
            (1 << 30, 0, outside.clone())
        );
        let old = names.lines().find(|it| it.starts_with("data.moved-")).unwrap();
        assert!(self::data(nodes, from, old).join("copied").exists(), "{names}");
        assert_eq!(nodes.docker(to, &["volume", "inspect", "-f", "{{.Labels.team}}", "data"]).unwrap(), "shop");
        check_old_node_refuses(nodes, from, to);
    }
    assert!(!docker(nodes, "service ps --no-trunc db").contains("data"), "a move leaves no notice");
}

/// A script that saves the volume on its former node must not save an empty directory.
fn check_old_node_refuses(nodes: &Nodes, from: usize, to: usize) {
    for prune in [["container", "prune", "-f"], ["volume", "prune", "-f"]] {
        nodes.docker(from, &prune).unwrap();
    }
    let backup = ["run", "--rm", "--network=none", "-v", "data:/data:ro", "--entrypoint=sh", IMAGE, "-c", "true"];
    let refusal = nodes.nodes[from].refused(&backup).unwrap();
    assert!(refusal.contains(&format!("volume data has moved to node node{}", to + 1)), "{refusal}");
}

#[test]
fn what_a_move_leaves_empty_is_no_permission_to_start_without_the_data() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let first = copy_by_hand(&nodes, 1, "data");
    create(&nodes, "db", "--mount src=data,dst=/data");
    until_logged(&nodes, &first, "+db");
    assert_said(&meshctl(&nodes, "volume move data --to node1"), true, "Its old copy stays until");
    for at in [1, 0] {
        nodes.docker(at, &["swarm", "leave", "--force"]).unwrap();
    }
    let nodes = formed(nodes, 1);
    assert_eq!(fs::read_dir(data(&nodes, 1, "data")).unwrap().count(), 0);

    let options = "--mount src=data,dst=/data --constraint node.hostname==node2";
    let line = format!("service create -d --no-resolve-image --name db {options} {IMAGE}");
    assert_said(&meshctl(&nodes, &line), false, "has data on node node1");
    nodes.docker(1, &["volume", "create", "data"]).unwrap();
    create(&nodes, "db", options);
    until_logged(&nodes, &first, "+db");
}

#[test]
fn a_move_is_refused_before_anything_stops() {
    let _turn = turn();
    let options = |at| NodeOptions { root_disk: (at == 0).then_some(256), ..NodeOptions::default() };
    let nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    let data = copy_by_hand(&nodes, 1, "data");
    create(&nodes, "db", "--mount src=data,dst=/data --constraint node.role==worker");
    until_logged(&nodes, &data, "+db");
    let refuses = |text| assert_said(&meshctl(&nodes, "volume move data --to node1"), false, text);
    refuses("the constraints of service db exclude node node1");
    docker(&nodes, "service update -d -q --no-resolve-image --constraint-rm node.role==worker db");
    copy_by_hand(&nodes, 0, "data");
    refuses("it has another volume data");
    docker(&nodes, "volume rm data");
    disk::fill(&nodes.nodes[0].root().join("ballast")).unwrap();
    fs::File::options()
        .write(true)
        .open(nodes.nodes[0].root().join("ballast"))
        .and_then(|it| it.set_len(it.metadata()?.len() - (80 << 20)))
        .unwrap();
    fs::write(data.join("large"), vec![1; 100 << 20]).unwrap();
    refuses("too little room");
    assert_said(&meshctl(&nodes, "volume move data --to node2"), false, "has it already");
    assert_said(&meshctl(&nodes, "volume move nothing --to node1"), false, "nothing");
    until_logged(&nodes, &data, "+db");
    assert_eq!(docker(&nodes, "volume ls -q"), "");
}

#[test]
fn services_and_jobs_run_beside_their_volume_and_a_drain_takes_all_along() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    let first = copy_by_hand(&nodes, 2, "data");
    copy_by_hand(&nodes, 2, "other");
    for (name, volume) in [("db", "data"), ("web", "data"), ("cache", "other")] {
        create(&nodes, name, &format!("--mount src={volume},dst=/data"));
        assert_eq!(node_of(&nodes, name), "node3");
    }
    let job = "service create -d -q --no-resolve-image --name dump --mode replicated-job --mount src=data,dst=/data --entrypoint sh";
    nodes.docker(0, &Vec::from_iter(job.split(' ').chain([IMAGE, "-c", "cp /data/copied /data/dumped"]))).unwrap();
    nodes.until("the job has seen the data", |_| Ok(first.join("dumped").exists())).unwrap();

    assert_said(&meshctl(&nodes, "node drain --move-volumes node3"), true, "Node node3 is drained");
    let [db, web, cache] = ["db", "web", "cache"].map(|name| node_of(&nodes, name));
    assert!(db == web && db != "node3" && cache != "node3", "{db} {web} {cache}");
    let at = usize::from(db == "node2");
    assert!(data(&nodes, at, "data").join("dumped").exists());
    assert!(!docker(&nodes, "service ps --no-trunc db web cache").contains("stayed"));
    assert_said(&meshctl(&nodes, &format!("node drain {db}")), true, "this data stays on the node: data (db, web)");
}

#[test]
fn a_database_leaves_a_lost_node_only_by_the_command_that_it_names() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    let first = copy_by_hand(&nodes, 1, "data");
    create(&nodes, "db", "--mount src=data,dst=/data");
    until_logged(&nodes, &first, "+db");
    assert_said(&meshctl(&nodes, "volume choose db --node node1"), false, "db.1 runs on node node2");
    nodes.nodes[1].kill_all().unwrap();
    let command = "meshctl volume choose db.1 --node NODE";
    nodes.until(command, |nodes| Ok(docker(nodes, "service ps --no-trunc db").contains(command))).unwrap();
    assert_said(&meshctl(&nodes, "volume choose db.1 --node node1"), true, "has no files in volume data");
    assert_eq!(node_of(&nodes, "db"), "node1");
    nodes.nodes[1].start().unwrap();
    nodes
        .until("the old copy is outdated", |nodes| Ok(meshctl(nodes, "volume ls").stdout.contains("outdated")))
        .unwrap();
    docker(&nodes, "service rm db");
    create(&nodes, "pg", "--mount src=data,dst=/data");
    assert_eq!(node_of(&nodes, "pg"), "node1");
}

#[test]
fn a_prune_on_the_target_spares_what_a_move_brings() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let first = copy_by_hand(&nodes, 1, "data");
    create(&nodes, "db", "--mount src=data,dst=/data");
    until_logged(&nodes, &first, "+db");
    std::thread::scope(|scope| {
        let moved = scope.spawn(|| meshctl(&nodes, "volume move data --to node1"));
        while !moved.is_finished() {
            // At this API version it takes named volumes too.
            docker(&nodes, "volume prune -f");
        }
        assert_said(&moved.join().unwrap(), true, "is on node node1");
    });
    until_logged(&nodes, &data(&nodes, 0, "data"), "+db -db +db");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn two_hosts_that_are_retired_at_once_keep_no_data() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    // The manager is the busiest node, so each of the others is the first choice for the other's volumes.
    docker(
        &nodes,
        &format!("service create -d -q --name ballast --replicas 4 --constraint node.role==manager {IMAGE}"),
    );
    let services = [("a", 1), ("b", 1), ("c", 2), ("d", 2)];
    for (name, at) in services {
        let first = copy_by_hand(&nodes, at, name);
        create(&nodes, name, &format!("--mount src={name},dst=/data"));
        until_logged(&nodes, &first, &format!("+{name}"));
    }
    std::thread::scope(|scope| {
        let drains = ["node2", "node3"].map(|node| {
            let nodes = &nodes;
            (node, scope.spawn(move || meshctl(nodes, &format!("node drain --move-volumes {node}"))))
        });
        for (node, drain) in drains {
            assert_said(&drain.join().unwrap(), true, &format!("Node {node} is drained"));
        }
    });
    for (name, _) in services {
        assert_eq!(node_of(&nodes, name), "node1");
        assert!(data(&nodes, 0, name).join("copied").exists(), "{name}");
    }
}

#[test]
fn a_host_is_not_retired_while_a_service_has_data_on_it() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let directory = nodes.bed.folder("rows").unwrap();
    docker(&nodes, "node update --availability pause node1");
    create(&nodes, "db", &format!("--mount type=bind,src={},dst=/data", directory.display()));
    create(&nodes, "agent", "--mode global --mount src=positions,dst=/data");
    // Its successor is prepared on the other node before it writes.
    let script = "trap 'sleep 3; echo keys >/data/dump; exit' TERM; sleep 999 & wait";
    let line = "service create -d -q --no-resolve-image --name redis --entrypoint sh --mount src=keys,dst=/data";
    nodes.docker(0, &Vec::from_iter(line.split(' ').chain([IMAGE, "-c", script]))).unwrap();
    ["db", "agent", "redis"].into_iter().for_each(|service| assert_eq!(node_of(&nodes, service), "node2"));
    docker(&nodes, "node update --availability active node1");
    let is_known = |nodes: &Nodes| Ok(nodes.ask(0, "/mesh/volumes?recorded=1")?.to_string().contains("[\"db\"]"));
    nodes.until("the managers know of the files", is_known).unwrap();

    let refused = meshctl(&nodes, "node drain --move-volumes node2");
    assert_said(&refused, false, "it is a directory of the host");
    assert_said(&refused, false, "service agent uses it, and is global");
    assert_eq!(docker(&nodes, "node inspect -f {{.Spec.Availability}} node2"), "active");

    // The first file of the last service comes with the drain itself.
    docker(&nodes, "service rm db agent");
    assert_said(&meshctl(&nodes, "node drain --move-volumes node2"), true, "Node node2 is drained");
    assert_eq!(node_of(&nodes, "redis"), "node1");
    assert_eq!(fs::read_to_string(data(&nodes, 0, "keys").join("dump")).unwrap(), "keys\n");
}
