//! Former managers that return after a recovery.

use std::path::PathBuf;
use std::time::Duration;

use harness::clients::ask;
use harness::floating::FLOATING;
use harness::nodes::{Direction, Node, NodeOptions, Nodes};
use harness::{Netns, Testbed, Transport};

use super::floating::{PORT, attempt, meshctl, publish, until_answers, until_said};
use super::{IMAGE, plan, swarm, swarm_on, turn};

/// A swarm whose first node has the address and a database, and its backup.
fn backed_up(count: u8, managers: usize) -> (Nodes, String) {
    let nodes = swarm(count, managers);
    publish(&nodes);
    meshctl(
        &nodes,
        0,
        &format!("service create -d --name db --mount src=db,dst=/data --constraint node.hostname==node1 {IMAGE}"),
    );
    meshctl(
        &nodes,
        0,
        &format!("service create -d --name app --update-order start-first --constraint node.hostname==node1 {IMAGE}"),
    );
    for service in ["db", "app"] {
        nodes.until_running(0, service, 1).unwrap();
    }
    nodes.move_address(FLOATING, 0).unwrap();
    let backup = nodes.bed.folder("backup").unwrap().join("file").display().to_string();
    meshctl(&nodes, 0, &format!("swarm backup {backup}"));
    (nodes, backup)
}

fn restore(nodes: &Nodes, at: usize, backup: &str) {
    meshctl(nodes, at, &format!("swarm restore {backup} --advertise-addr {}", nodes.nodes[at].host.ip4));
}

/// The node keeps its carrier, and so the address.
fn cut_off_first(nodes: &Nodes) {
    for way in [Direction::In, Direction::Out] {
        nodes.nodes[0].cut(&nodes.bed, way).unwrap();
    }
}

fn boot(nodes: &mut Nodes, at: usize) {
    nodes.nodes[at].plug(&nodes.bed).unwrap();
    nodes.nodes[at].start().unwrap();
}

/// Gives each of these nodes another last byte of its address.
fn readdress(nodes: &mut Nodes, moves: &[(usize, u8)]) {
    for &(at, last) in moves {
        let host = &mut nodes.nodes[at].host;
        let old = std::mem::replace(&mut host.ip4, [192, 0, 2, last].into());
        host.ns.ip(&[format!("addr del {old}/24 dev eth0"), format!("addr add {}/24 dev eth0", host.ip4)]).unwrap();
    }
    nodes.nodes.iter().for_each(|node| node.host.ns.ip(&["neighbour flush all".to_owned()]).unwrap());
}

#[track_caller]
fn until_fenced(nodes: &Nodes, at: usize) {
    let knows = |nodes: &Nodes| Ok(attempt(nodes, at, "doctor").contains("its swarm was recovered at"));
    nodes.until_safe("it knows of the recovery", knows).unwrap();
    nodes.until_safe("its tasks have stopped", |nodes| Ok(nodes.docker(at, &["ps", "-q"])?.trim().is_empty())).unwrap();
    assert!(!nodes.having(FLOATING).unwrap().contains(&at));
}

/// Waits longer than a node leaves the address to an unknown standby.
#[track_caller]
fn check_stays_without_address(nodes: &Nodes, at: usize) {
    std::thread::sleep(Duration::from_secs(10));
    assert!(!nodes.having(FLOATING).unwrap().contains(&at));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_manager_that_was_cut_off_yields_to_the_restored_swarm_until_it_is_activated() {
    let _turn = turn();
    let (mut nodes, backup) = backed_up(2, 1);
    cut_off_first(&nodes);
    meshctl(&nodes, 1, "swarm leave");
    restore(&nodes, 1, &backup);
    Node::heal(&nodes.bed).unwrap();
    until_fenced(&nodes, 0);
    until_answers(&nodes, FLOATING);
    nodes.nodes.iter_mut().for_each(|node| node.power_off(&nodes.bed).unwrap());
    boot(&mut nodes, 0);
    check_stays_without_address(&nodes, 0);
    until_fenced(&nodes, 0);
    meshctl(&nodes, 0, "node update --availability active node1");
    nodes.until_running(0, "db", 1).unwrap();
    until_answers(&nodes, FLOATING);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_manager_with_a_new_address_finds_the_restored_swarm_at_its_old_one() {
    let _turn = turn();
    let (mut nodes, backup) = backed_up(3, 1);
    nodes.nodes[0].power_off(&nodes.bed).unwrap();
    meshctl(&nodes, 2, "swarm leave");
    readdress(&mut nodes, &[(0, 51), (2, 1)]);
    restore(&nodes, 2, &backup);
    boot(&mut nodes, 0);
    until_fenced(&nodes, 0);
    until_answers(&nodes, FLOATING);
    assert!(!meshctl(&nodes, 2, "node ls").contains("Drain"));
}

#[test]
fn a_former_majority_yields_to_a_forced_new_cluster() {
    let _turn = turn();
    let (mut nodes, _) = backed_up(3, 3);
    nodes.nodes[..2].iter_mut().for_each(|node| node.power_off(&nodes.bed).unwrap());
    nodes.docker(2, &["swarm", "init", "--force-new-cluster"]).unwrap();
    (0..2).for_each(|at| boot(&mut nodes, at));
    (0..2).for_each(|at| until_fenced(&nodes, at));
    until_answers(&nodes, FLOATING);
    assert!(!meshctl(&nodes, 2, "node ls").contains("Drain"));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_worker_that_reaches_the_former_majority_first_follows_the_recovery() {
    let _turn = turn();
    let (mut nodes, _) = backed_up(4, 3);
    for at in [3, 0, 1] {
        nodes.nodes[at].power_off(&nodes.bed).unwrap();
    }
    nodes.docker(2, &["swarm", "init", "--force-new-cluster"]).unwrap();
    (0..2).for_each(|at| boot(&mut nodes, at));
    (0..2).for_each(|at| until_fenced(&nodes, at));
    nodes.nodes[3].host.ns.ip(&["route add unreachable 192.0.2.3".to_owned()]).unwrap();
    boot(&mut nodes, 3);
    let state = ["node", "inspect", "--format", "{{.Status.State}}", "node4"];
    nodes.until("it is with the former managers", |nodes| Ok(nodes.docker(0, &state)? == "ready")).unwrap();
    // That state may still be the one from before the power cut.
    check_stays_without_address(&nodes, 3);
    nodes.nodes[3].host.ns.ip(&["route del unreachable 192.0.2.3".to_owned()]).unwrap();
    meshctl(&nodes, 2, &format!("service create -d --name new --constraint node.hostname==node4 {IMAGE}"));
    nodes.until_running(2, "new", 1).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_former_manager_without_a_quorum_releases_the_address() {
    let _turn = turn();
    let (mut nodes, backup) = backed_up(3, 2);
    cut_off_first(&nodes);
    nodes.nodes[1].power_off(&nodes.bed).unwrap();
    meshctl(&nodes, 2, "swarm leave");
    readdress(&mut nodes, &[(0, 51), (2, 1)]);
    restore(&nodes, 2, &backup);
    assert!(nodes.having(FLOATING).unwrap().contains(&0));
    Node::heal(&nodes.bed).unwrap();
    nodes.until("it has released it", |nodes| Ok(nodes.having(FLOATING)? == [2])).unwrap();
    nodes.nodes[2].power_off(&nodes.bed).unwrap();
    check_stays_without_address(&nodes, 0);
}

#[test]
fn a_restore_beside_the_running_original_is_a_copy() {
    let _turn = turn();
    let (nodes, backup) = backed_up(2, 1);
    meshctl(&nodes, 1, "swarm leave");
    let said = attempt(&nodes, 1, &format!("swarm restore {backup} --advertise-addr {}", nodes.nodes[1].host.ip4));
    assert!(said.contains("a copy of the swarm at 192.0.2.1:2377, which still runs"), "{said}");
    check_copy_is_harmless(&nodes);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_rehearsal_in_isolation_may_be_connected() {
    let _turn = turn();
    let (nodes, backup) = backed_up(2, 1);
    meshctl(&nodes, 1, "swarm leave");
    nodes.nodes[1].cut(&nodes.bed, Direction::Out).unwrap();
    restore(&nodes, 1, &format!("--rehearsal {backup}"));
    Node::heal(&nodes.bed).unwrap();
    check_copy_is_harmless(&nodes);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_rehearsal_on_a_former_worker_sends_no_client_to_production() {
    let _turn = turn();
    let (nodes, backup) = backed_up(3, 1);
    meshctl(&nodes, 2, "swarm leave");
    meshctl(&nodes, 2, &format!("swarm restore --advertise-addr {} --rehearsal {backup}", nodes.nodes[2].host.ip4));
    let answers = || ask(&nodes.bed.clients[0].ns, Transport::Tcp, nodes.nodes[2].host.ip4, PORT);
    nodes.until("the copy answers", |_| answers().map(|_| true)).unwrap();
    (0..40).for_each(|_| assert_eq!(answers().unwrap().name, "node3"));
    assert_eq!(nodes.nodes[2].dump("VTEPS").unwrap(), [] as [serde_json::Value; 0]);
}

#[test]
fn a_rehearsal_cannot_touch_production_until_it_is_ended() {
    let _turn = turn();
    let nodes =
        swarm_on(Testbed::new(&plan(1)).unwrap(), 1, |_| NodeOptions { own_clock: true, ..NodeOptions::default() });
    let (production, folder) = (&nodes.bed.clients[0], nodes.bed.folder("backup").unwrap());
    let _database = harness::servers::whoami(&production.ns, "production", 5432).unwrap();
    let (backup, runs) = (folder.join("file").display().to_string(), folder.join("runs"));
    let create = |line: &str| meshctl(&nodes, 0, &format!("service create -d --no-resolve-image --name {line}"));
    create(&format!("app -l mesh.egress.admit={} {IMAGE}", production.ip4));
    create(&format!("agent --network host --restart-delay 1s {IMAGE}"));
    let share = format!("volume-opt=type=nfs,volume-opt=device=:/data,volume-opt=o=addr={}", production.ip4);
    create(&format!("shared --replicas 0 --mount src=share,dst=/data,{share} {IMAGE}"));
    let job = format!("job --mode replicated-job --mount type=bind,src={},dst=/out --entrypoint sh", folder.display());
    let line = format!("service create -d --no-resolve-image --name {job}");
    let words = line.split(' ').chain(["-l", "mesh.schedule=* * * * *", IMAGE, "-c", "echo >>/out/runs"]);
    nodes.nodes[0].meshctl(&Vec::from_iter(words)).unwrap();
    meshctl(&nodes, 0, &format!("swarm backup {backup}"));
    meshctl(&nodes, 0, "swarm leave --force");
    nodes.until("no task is left", |nodes| Ok(nodes.nodes[0].spaces()?.is_empty())).unwrap();

    restore(&nodes, 0, &format!("--rehearsal {backup}"));
    meshctl(&nodes, 0, "service scale -d shared=1");
    until_said(&nodes, 0, "service ps --no-trunc agent", "starts no task in the host's network");
    until_said(&nodes, 0, "service ps --no-trunc shared", "starts no task with a network file system");
    meshctl(&nodes, 0, "service rm shared");
    let reaches = |nodes: &Nodes| -> anyhow::Result<bool> {
        let asks = |space: &PathBuf| ask(&Netns::at(space), Transport::Tcp, production.ip4, 5432).is_ok();
        Ok(nodes.nodes[0].spaces()?.iter().any(asks))
    };
    nodes.until_running(0, "app", 1).unwrap();
    let count = || std::fs::read(&runs).map_or(0, |lines| lines.len());
    let before = count();
    nodes.nodes[0].set_clock(60).unwrap();
    std::thread::sleep(Duration::from_secs(5));
    assert!(!reaches(&nodes).unwrap() && count() == before);
    meshctl(&nodes, 0, "swarm update --rehearsal=false");
    nodes.nodes[0].set_clock(120).unwrap();
    nodes.until("it is for real", |nodes| Ok(reaches(nodes)? && count() > before)).unwrap();
    nodes.until_running(0, "agent", 1).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_restore_beside_a_manager_without_a_quorum_is_no_copy() {
    let _turn = turn();
    let (mut nodes, backup) = backed_up(4, 3);
    nodes.nodes[..2].iter_mut().for_each(|node| node.power_off(&nodes.bed).unwrap());
    until_said(&nodes, 3, "doctor", "192.0.2.3:2377 is reachable but has no leader");
    meshctl(&nodes, 3, "swarm leave");
    restore(&nodes, 3, &backup);
    nodes.until("it has the address", |nodes| Ok(nodes.having(FLOATING)?.contains(&3))).unwrap();
    (0..2).for_each(|at| boot(&mut nodes, at));
    (0..2).for_each(|at| until_fenced(&nodes, at));
    until_answers(&nodes, FLOATING);
    assert_eq!(nodes.having(FLOATING).unwrap(), [3]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_rehearsal_at_the_address_of_a_manager_draws_no_worker() {
    let _turn = turn();
    let (nodes, backup) = backed_up(2, 1);
    nodes.move_address(FLOATING, 1).unwrap();
    meshctl(&nodes, 0, "swarm leave --force");
    restore(&nodes, 0, &format!("--rehearsal {backup}"));
    check_stays_without_address(&nodes, 0);
    assert_eq!(nodes.having(FLOATING).unwrap(), [1]);
    until_said(&nodes, 0, "doctor", "a copy of the swarm at");
    meshctl(&nodes, 0, "swarm leave --force");
    restore(&nodes, 0, &backup);
    meshctl(&nodes, 0, &format!("service create -d --name new --constraint node.hostname==node2 {IMAGE}"));
    nodes.until_running(0, "new", 1).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_restore_on_a_removed_manager_finds_the_running_original() {
    let _turn = turn();
    let (nodes, backup) = backed_up(2, 2);
    meshctl(&nodes, 0, "node demote node2");
    nodes.until("it is removed", |nodes| nodes.docker(0, &["node", "rm", "--force", "node2"]).map(|_| true)).unwrap();
    meshctl(&nodes, 1, "swarm leave --force");
    let said = attempt(&nodes, 1, &format!("swarm restore {backup} --advertise-addr {}", nodes.nodes[1].host.ip4));
    assert!(said.contains("which still runs"), "{said}");
}

/// The copy on the second node misses no node, and so would not ask before it takes the address.
fn check_copy_is_harmless(nodes: &Nodes) {
    let listed = nodes.ask(1, "/nodes").unwrap();
    let former = listed.as_array().unwrap().iter().find(|node| node["Spec"]["Role"] == "worker").unwrap();
    meshctl(nodes, 1, &format!("node rm --force {}", former["ID"].as_str().unwrap()));
    check_stays_without_address(nodes, 1);
    assert!(!meshctl(nodes, 0, "node ls").contains("Drain"));
    assert_eq!(ask(&nodes.bed.clients[0].ns, Transport::Tcp, FLOATING, PORT).unwrap().name, "node1");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_node_that_is_newer_than_the_backup_releases_the_address() {
    let _turn = turn();
    let (nodes, backup) = backed_up(2, 1);
    meshctl(&nodes, 1, "swarm leave");
    meshctl(&nodes, 0, "node rm --force node2");
    let token = meshctl(&nodes, 0, "swarm join-token -q worker");
    meshctl(&nodes, 1, &format!("swarm join --token {} {}", token.trim(), nodes.nodes[0].host.ip4));
    nodes.move_address(FLOATING, 1).unwrap();
    meshctl(&nodes, 0, "swarm leave --force");
    restore(&nodes, 0, &backup);
    until_said(&nodes, 1, "doctor", "removed");
    nodes.until("the manager has it", |nodes| Ok(nodes.having(FLOATING)? == [0])).unwrap();
    assert!(!nodes.docker(1, &["ps", "-q"]).unwrap().trim().is_empty(), "its tasks stay");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_manager_that_hears_again_asks_for_the_address_before_it_is_fenced() {
    let _turn = turn();
    let (nodes, backup) = backed_up(2, 1);
    nodes.move_address(FLOATING, 1).unwrap();
    nodes.nodes[0].host.ns.ip(&[format!("route replace default via {}", nodes.bed.clients[0].ip4)]).unwrap();
    nodes.nodes[0].cut(&nodes.bed, Direction::In).unwrap();
    meshctl(&nodes, 1, "swarm leave");
    restore(&nodes, 1, &backup);
    until_answers(&nodes, FLOATING);
    let rule = "flush chain bridge cut frames; add rule bridge cut frames tcp dport 2377 drop";
    nodes.bed.wire.run(["nft", rule]).unwrap();
    check_stays_without_address(&nodes, 0);
    Node::heal(&nodes.bed).unwrap();
    until_fenced(&nodes, 0);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_worker_fences_a_former_manager_that_has_the_address_of_the_new_one() {
    let _turn = turn();
    let (mut nodes, backup) = backed_up(3, 1);
    nodes.nodes[0].power_off(&nodes.bed).unwrap();
    meshctl(&nodes, 2, "swarm leave");
    readdress(&mut nodes, &[(2, 1)]);
    restore(&nodes, 2, &backup);
    meshctl(&nodes, 2, &format!("service create -d --name new --constraint node.hostname==node2 {IMAGE}"));
    nodes.until_running(2, "new", 1).unwrap();
    let tasks = |nodes: &Nodes| nodes.docker(1, &["ps", "-q", "--filter", "name=new.1."]).unwrap();
    let before = tasks(&nodes);
    nodes.nodes[1].terminate().unwrap();
    let mac = harness::netns::mac_text(nodes.nodes[0].host.mac);
    nodes.nodes[1].host.ns.ip(&[format!("neighbour replace 192.0.2.1 lladdr {mac} dev eth0")]).unwrap();
    (0..2).for_each(|at| boot(&mut nodes, at));
    until_fenced(&nodes, 0);
    assert!(!before.is_empty() && tasks(&nodes) == before);
    meshctl(&nodes, 0, "node update --availability active node2");
    nodes.until("the worker is taken back", |nodes| Ok(tasks(nodes).is_empty())).unwrap();
}
