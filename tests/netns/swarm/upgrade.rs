//! Rolling upgrade from the previous release, under continuous load.

use std::path::PathBuf;

use harness::floating::FLOATING;
use harness::load_generator::Load;
use harness::nodes::{Node, NodeOptions, Nodes};
use harness::ufw::Ufw;
use harness::{Capture, Netns, Testbed, servers};
use mesh_daemon::model::format::UPGRADE_STEP;

use super::doctor::{doctor, of_level};
use super::encrypted::{are_both_met, can_encrypt};
use super::floating::{self, until_answers};
use super::public_pairs::{capture, clear_text, create_service, init, join, until_both_met};
use super::{
    IMAGE, NAMED, TARGET, agree, identities, image, is_served, names, patiently, plan, swarm_on, turn, until_ready,
};
use crate::path::clients::LongConnection;

const PORT: u16 = 8080;
const REPLICAS: u32 = 8;
const NODES: usize = 4;
/// So many of them, from the first on.
const MANAGERS: usize = 3;

#[test]
#[ignore = "needs an earlier version: `cargo xtask test upgrade`"]
fn from_the_leader_on() {
    check_upgrade([0, 1, 2, 3]);
}

#[test]
#[ignore = "needs an earlier version: `cargo xtask test upgrade`"]
fn from_the_worker_on() {
    check_upgrade([3, 2, 1, 0]);
}

#[test]
#[ignore = "needs an earlier version: `cargo xtask test upgrade`"]
fn a_floating_address_moves_to_and_from_the_earlier_version() {
    let released = PathBuf::from(std::env::var_os("MESH_RELEASED").expect("MESH_RELEASED must name the earlier meshd"));
    let _turn = turn();
    let options = |_| NodeOptions { meshd: Some(released.clone()), ..NodeOptions::default() };
    let mut nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    nodes.nodes[0].install(None).unwrap();
    nodes.until("it manages again", |nodes| nodes.docker(0, &["node", "ls"]).map(|_| true)).unwrap();
    let create = format!("service create -d --name web --mode global -p {}:{TARGET} {IMAGE}", floating::PORT);
    nodes.docker(0, &create.split(' ').collect::<Vec<_>>()).unwrap();
    for holder in [0, 1] {
        nodes.until_running(0, "web", 2).unwrap();
        nodes.move_address(FLOATING, holder).unwrap();
        nodes.nodes[holder].unplug(&nodes.bed).unwrap();
        until_answers(&nodes, FLOATING);
        nodes.nodes[holder].plug(&nodes.bed).unwrap();
        nodes.holder(FLOATING).unwrap();
    }
}

/// The package restarts a daemon only if this check passes.
#[test]
#[ignore = "needs an earlier version: `cargo xtask test upgrade`"]
fn the_check_before_a_restart_lists_the_ports_that_the_firewall_would_close() {
    let released = PathBuf::from(std::env::var_os("MESH_RELEASED").expect("MESH_RELEASED must name the earlier meshd"));
    let _turn = turn();
    let options = |_| NodeOptions { meshd: Some(released.clone()), ..NodeOptions::default() };
    let mut nodes = swarm_on(Testbed::new(&plan(1)).unwrap(), 1, options);
    let ufw = Ufw::enable(&nodes.bed, &nodes.nodes[0].host, &["8081/tcp"]).unwrap();
    let create = format!("service create -d --name web --hostname 1 -p {PORT}:{TARGET} -p 8081:{TARGET} {IMAGE}");
    nodes.docker(0, &Vec::from_iter(create.split(' '))).unwrap();
    nodes.until("it is served past the firewall", |nodes| Ok(is_served(nodes, &[0], PORT, &names(1)))).unwrap();
    let validate = |node: &Node| {
        let (pins, root) = (node.pins.display(), node.root());
        let line = format!("--pin-dir {pins} node --validate --root {}", root.display());
        let meshd = harness::program("meshd").unwrap().display().to_string();
        node.ns()
            .command([&*meshd].into_iter().chain(line.split(' ')))
            .env("MESH_CONFIG_FILE", "/dev/null")
            .attempt()
            .unwrap()
    };
    let said = validate(&nodes.nodes[0]);
    assert!(!said.status.success() && said.stderr.contains("8080/tcp") && !said.stderr.contains("8081"), "{said}");
    ufw.run(&format!("allow {PORT}/tcp")).unwrap();
    let said = validate(&nodes.nodes[0]);
    assert!(said.status.success(), "{said}");
    nodes.nodes[0].install(None).unwrap();
    nodes.until("it is still served", |nodes| Ok(is_served(nodes, &[0], PORT, &names(1)))).unwrap();
}

/// On a kernel without ESP it keeps its clear traffic.
#[test]
#[ignore = "needs an earlier version: `cargo xtask test upgrade`"]
fn a_public_pair_switches_to_esp_without_losing_a_connection() {
    let released = PathBuf::from(std::env::var_os("MESH_RELEASED").expect("MESH_RELEASED must name the earlier meshd"));
    let _turn = turn();
    let options = |_| NodeOptions { meshd: Some(released.clone()), ..NodeOptions::default() };
    let mut nodes = Nodes::start_on(Testbed::new(&plan(2)).unwrap(), &image().unwrap(), options).unwrap();
    init(&nodes);
    join(&nodes, nodes.nodes[1].host.public()[0]).unwrap();
    create_service(&nodes);
    let (task, vip) = until_both_met(&nodes);
    let mut open = Vec::from_iter((0..8).map(|_| LongConnection::open(&task, vip, TARGET)));
    let is_broken = |nodes: &Nodes| {
        of_level(&doctor(nodes, 0).0, "broken").iter().any(|(.., found)| found.contains("still in clear text"))
    };
    nodes.nodes[0].install(None).unwrap();
    patiently(&nodes, "doctor calls the clear text broken", |nodes| Ok(is_broken(nodes)));
    nodes.nodes[1].install(None).unwrap();
    if can_encrypt(nodes.nodes[0].ns()) {
        patiently(&nodes, "both encrypt", |nodes| Ok(!is_broken(nodes)));
    }
    let mut wire = capture(&nodes);
    until_both_met(&nodes);
    open.iter_mut().for_each(|connection| drop(connection.ask().unwrap()));
    assert_eq!(clear_text(&mut wire).is_empty(), !is_broken(&nodes));
}

/// Old and new daemons derive the same keys, and published ports stay encrypted.
#[test]
#[ignore = "needs an earlier version and a kernel with ESP: see CONTRIBUTING.md"]
fn an_encrypted_network_carries_traffic_between_both_versions() {
    let released = std::env::var_os("MESH_RELEASED").map(PathBuf::from);
    assert!(released.is_some(), "MESH_RELEASED must name the earlier meshd");
    let _turn = turn();
    let bed = Testbed::new(&plan(2)).unwrap();
    assert!(can_encrypt(&bed.nodes[0].ns), "this kernel has no ESP");
    let mut nodes = swarm_on(bed, 1, |_| NodeOptions { meshd: released.clone(), ..NodeOptions::default() });
    nodes.docker(0, &["network", "create", "-d", "overlay", "--opt", "encrypted", "dark"]).unwrap();
    let create = format!("service create -d -q --name web --mode global --network dark -p {PORT}:{TARGET} {IMAGE}");
    nodes.docker(0, &create.split(' ').collect::<Vec<_>>()).unwrap();
    // Kernels with ESP may be in qemu, where everything takes longer.
    let until = |nodes: &Nodes, what, so: &dyn Fn() -> bool| {
        assert!((0..4).any(|_| nodes.until(what, |_| Ok(so())).is_ok()), "never: {what}");
    };
    until(&nodes, "the service runs", &|| nodes.running(0, "web").is_ok_and(|tasks| tasks.len() == 2));
    let vip = nodes.docker(0, &["service", "inspect", "web", "--format", "{{json .Endpoint.VirtualIPs}}"]).unwrap();
    let vip = vip.split(['"', '/']).find_map(|word| word.parse().ok()).unwrap();
    let task = Netns::at(&nodes.nodes[0].spaces().unwrap()[0]);
    for at in [0, 1] {
        nodes.nodes[at].install(None).unwrap();
        let node = &nodes.nodes[at];
        until(&nodes, "the new programs run", &|| node.dump("ESP_SENDERS").is_ok_and(|senders| !senders.is_empty()));
        until(&nodes, "both tasks answer", &|| are_both_met(&task, vip, TARGET));
    }
    let is_encrypted = || {
        let mut wire = Capture::start(&nodes.bed.wire, &nodes.bed.nodes[1].port, "udp port 4789").unwrap();
        are_both_met(&nodes.bed.clients[0].ns, nodes.nodes[0].host.ip4.into(), PORT) && wire.stop().unwrap().is_empty()
    };
    until(&nodes, "the published port is encrypted", &is_encrypted);
}

/// Upgrades the nodes in this order: no request is lost, no task is touched, and changes are taken all the while.
#[track_caller]
fn check_upgrade(order: [usize; NODES]) {
    let released = std::env::var_os("MESH_RELEASED").map(PathBuf::from);
    assert!(released.is_some(), "cargo xtask test upgrade says which version");
    let _turn = turn();
    let bed = Testbed::new(&plan(4)).unwrap();
    let mut nodes = swarm_on(bed, MANAGERS, |_| NodeOptions { meshd: released.clone(), ..NodeOptions::default() });
    nodes.docker(0, &["network", "create", "-d", "overlay", "net"]).unwrap();
    let (publish, replicas) = (format!("{PORT}:{TARGET}"), REPLICAS.to_string());
    let create = ["service", "create", "-d", "-q", "--name", "web", "--network", "net", "--replicas", &replicas];
    nodes.docker(0, &[&create[..], &["-p", &publish], &NAMED, &[IMAGE]].concat()).unwrap();
    nodes.until_running(0, "web", REPLICAS as usize).unwrap();
    let all = [0, 1, 2, 3];
    nodes.until("all are reached", |nodes| Ok(is_served(nodes, &all, PORT, &names(REPLICAS)))).unwrap();
    let (tasks, processes) = identities(&nodes, 0, "web");
    // One is taken back first: its connections are lost by that, and nothing else.
    for meshd in [None, released] {
        let before = nodes.nodes[order[0]].pinned();
        nodes.nodes[order[0]].install(meshd).unwrap();
        // The programs of the version before serve until then.
        let has_taken_over = |nodes: &Nodes| {
            let pinned = nodes.nodes[order[0]].pinned();
            let flows: Vec<_> = pinned.into_iter().filter(|pin| pin.ends_with("FLOWS")).collect();
            Ok(flows.len() == 1 && !before.contains(&flows[0]))
        };
        let _both_have_one_abi = nodes.until("its programs have taken over", has_taken_over);
        until_ready(&nodes, NODES);
        nodes.until("all are reached", |nodes| Ok(is_served(nodes, &all, PORT, &names(REPLICAS)))).unwrap();
        nodes.until("its tasks find all by name", |nodes| finds_all(&nodes.nodes[order[0]])).unwrap();
    }
    assert_eq!(identities(&nodes, 0, "web").0, tasks);

    let entries: Vec<_> = nodes.nodes.iter().map(|node| node.host.ip4).collect();
    let load = Load::start(&nodes.bed.clients[0].ns, &entries, PORT, 2).unwrap();
    let _outside = servers::whoami(&nodes.bed.clients[0].ns, "outside", PORT).unwrap();
    let mut calls = Vec::from_iter(nodes.nodes.iter().flat_map(|node| call_outside(&nodes.bed, node)));
    for (before, at) in order.into_iter().enumerate() {
        nodes.nodes[at].install(None).unwrap();
        until_ready(&nodes, NODES);
        // Managers of both versions agree on what is new, and nodes of both run it.
        let name = format!("mixed{before}");
        let create = ["service", "create", "-d", "-q", "--mode", "global", "--network", "net", "--name", &name, IMAGE];
        nodes.until("a service is made", |nodes| nodes.docker(0, &create).map(|_| true)).unwrap();
        nodes.until_running(0, &name, NODES).unwrap();
        // After each node, because the server closes a connection that is idle for the whole upgrade.
        calls.iter_mut().for_each(|call| drop(call.ask().unwrap()));
    }
    load.end().check(200).unwrap();
    let (tasks_after, processes_after) = identities(&nodes, 0, "web");
    assert_eq!(tasks_after, tasks);
    assert!(processes.iter().all(|process| processes_after.contains(process)), "a container was touched");
    agree(&nodes, 0);
}

/// Connections of a task of the node, and of its host from a port that later versions use for source NAT.
fn call_outside(bed: &Testbed, node: &Node) -> [LongConnection; 2] {
    let (task, server) = (Netns::at(&node.spaces().unwrap()[0]), bed.clients[0].ip4.into());
    [LongConnection::open(&task, server, PORT), LongConnection::open_from(50_000, node.ns(), server, PORT)]
}

/// Does each task of a node find all tasks of the service?
fn finds_all(node: &Node) -> anyhow::Result<bool> {
    let spaces = node.spaces()?;
    let found = spaces.iter().map(|space| Ok(node.resolve(space, "tasks.web.net")?.len()));
    let found: Vec<usize> = found.collect::<anyhow::Result<_>>()?;
    Ok(!found.is_empty() && found.iter().all(|found| *found == REPLICAS as usize))
}

#[test]
#[ignore = "needs an earlier version: cargo xtask test upgrade"]
fn an_earlier_node_lists_its_volumes() {
    let released = std::env::var_os("MESH_RELEASED").map(PathBuf::from);
    assert!(released.is_some(), "cargo xtask test upgrade says which version");
    let _turn = turn();
    let options = |_| NodeOptions { meshd: released.clone(), ..NodeOptions::default() };
    let mut nodes = super::swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    nodes.nodes[0].install(None).unwrap();
    super::until_ready(&nodes, 2);
    for (at, name) in [(0, "new"), (1, "old")] {
        nodes.docker(at, &["volume", "create", name]).unwrap();
    }
    // The worker may not have its session with the restarted manager yet.
    let lists_both = |nodes: &Nodes| Ok(nodes.nodes[0].meshctl(&["volume", "ls", "-q"])? == "new\nold");
    nodes.until("both nodes are listed", lists_both).unwrap();
}

#[test]
#[ignore = "needs an earlier version: cargo xtask test upgrade"]
fn a_database_stays_through_an_upgrade_and_can_be_moved_after_it() {
    use super::slots::{SLOW_TO_STOP, assert_log, create, docker};
    let released = std::env::var_os("MESH_RELEASED").map(PathBuf::from);
    assert!(released.is_some(), "cargo xtask test upgrade says which version");
    let _turn = turn();
    let options = |_| NodeOptions { meshd: released.clone(), ..NodeOptions::default() };
    let mut nodes = super::swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    let (out, script) = (nodes.bed.folder("out").unwrap(), format!("echo $NODE >>/data/nodes; {SLOW_TO_STOP}"));
    docker(&nodes, "node update --availability pause node1");
    create(&nodes, "--name db --no-resolve-image --mount src=data,dst=/data -e NODE={{.Node.Hostname}}", &out, &script);
    nodes.until_running(0, "db", 1).unwrap();
    docker(&nodes, "node update --availability active node1");
    let before = identities(&nodes, 0, "db").0;
    let moves = |nodes: &Nodes| nodes.nodes[0].meshctl(&["volume", "move", "data", "--to", "node1"]);
    nodes.nodes[0].install(None).unwrap();
    until_ready(&nodes, 2);
    nodes.nodes[1].install(None).unwrap();
    until_ready(&nodes, 2);
    let is_stored = |nodes: &Nodes| Ok(nodes.ask(0, "/mesh/volumes?recorded=1")?.to_string().contains("\"bound\""));
    nodes.until("its home is known", is_stored).unwrap();
    assert_eq!(identities(&nodes, 0, "db").0, before);
    // Its log is in a directory of the host, which counts as data too.
    let names_label =
        |nodes: &Nodes| Ok(moves(nodes).is_err_and(|error| format!("{error:#}").contains("mesh.volumes=move")));
    nodes.until("the move is refused", names_label).unwrap();
    docker(&nodes, "service update -d --label-add mesh.volumes=move db");
    nodes.until("it has moved", |nodes| moves(nodes).map(|_| true)).unwrap();
    assert_log(&nodes, &out, "start end start");
    let data = PathBuf::from(docker(&nodes, "volume inspect -f {{.Mountpoint}} data"));
    assert_eq!(std::fs::read_to_string(data.join("nodes")).unwrap(), "node2\nnode1\n");
}

/// The managers of the 0.3 sample start with 0.4 and with this version, so the format is still 7.
#[test]
#[ignore = "needs an earlier version: cargo xtask test upgrade"]
fn a_manager_refuses_a_swarm_whose_upgrade_to_0_4_is_unfinished_and_names_the_step() {
    let released = std::env::var_os("MESH_RELEASED").map(PathBuf::from);
    assert!(released.is_some(), "cargo xtask test upgrade says which version");
    let _turn = turn();
    let (mut nodes, folder) = super::released::unpack("0.3", 3);
    for (at, meshd) in [(2, released.clone()), (1, None), (0, released.clone())] {
        super::released::place(&mut nodes.nodes[at], &folder);
        nodes.nodes[at].start_with_daemon(meshd).unwrap();
    }
    // It still answers reads from its own copy, like any manager without a quorum.
    let write = ["node", "update", "--label-add", "a=b", "node3"];
    let names_the_step = |nodes: &Nodes| Ok(nodes.nodes[1].refused(&write)?.contains(UPGRADE_STEP));
    nodes.until("the newer manager names the step", names_the_step).unwrap();
    nodes.nodes[1].install(released).unwrap();
    nodes.until("0.4 raises the format", |nodes| Ok(nodes.ask(1, "/mesh/format")? == 8)).unwrap();
    nodes.nodes[1].install(None).unwrap();
    until_ready(&nodes, 3);
    nodes.until("the newer manager writes", |nodes| nodes.docker(1, &write).map(|_| true)).unwrap();
}

/// The worker goes first, so that a leader of 0.4 gets its first report of the volume.
#[test]
#[ignore = "needs an earlier version: cargo xtask test upgrade"]
fn a_replica_of_the_earlier_version_passes_its_anonymous_volume_on() {
    use super::slots::{assert_log, create, docker};
    let released = std::env::var_os("MESH_RELEASED").map(PathBuf::from);
    assert!(released.is_some(), "cargo xtask test upgrade says which version");
    let _turn = turn();
    let options = |_| NodeOptions { meshd: released.clone(), ..NodeOptions::default() };
    let mut nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    let out = nodes.bed.folder("out").unwrap();
    let start_on_worker = |nodes: &Nodes, name: &str, script: &str| {
        let options = format!("--name {name} --no-resolve-image --constraint node.role==worker --mount dst=/data");
        create(nodes, &options, &out, script);
        nodes.until_running(0, name, 1).unwrap();
    };
    start_on_worker(&nodes, "db", "echo row >>/data/rows; wc -l </data/rows >>/out/log; exec /whoami");
    for at in [1, 0] {
        nodes.nodes[at].install(None).unwrap();
        until_ready(&nodes, 2);
        // The worker reports in order, so the leader has its status of `db` once it has that of a later task.
        start_on_worker(&nodes, &format!("later{at}"), "exec /whoami");
    }
    docker(&nodes, "service update -d -q --no-resolve-image --force db");
    assert_log(&nodes, &out, "1 2");
}

#[test]
#[ignore = "needs an earlier version: cargo xtask test upgrade"]
fn a_service_of_the_earlier_version_without_a_label_stays_with_its_data() {
    use super::slots::docker;
    use super::volume_moves::{create, data, node_of, until_logged};
    let released = std::env::var_os("MESH_RELEASED").map(PathBuf::from);
    assert!(released.is_some(), "cargo xtask test upgrade says which version");
    let _turn = turn();
    let options = |_| NodeOptions { meshd: released.clone(), ..NodeOptions::default() };
    let mut nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    let directory = nodes.bed.folder("rows").unwrap();
    docker(&nodes, "node update --availability pause node1");
    create(&nodes, "db", "--mount src=rows,dst=/data");
    create(&nodes, "bound", &format!("--mount type=bind,src={},dst=/data", directory.display()));
    docker(
        &nodes,
        &format!("service create -d -q --no-resolve-image --name empty --mount src=unused,dst=/data {IMAGE}"),
    );
    ["db", "bound", "empty"].into_iter().for_each(|service| assert_eq!(node_of(&nodes, service), "node2"));
    docker(&nodes, "node update --availability active node1");
    for at in [1, 0] {
        nodes.nodes[at].install(None).unwrap();
        until_ready(&nodes, 2);
    }

    docker(&nodes, "node update --availability drain node2");
    nodes
        .until("the replica without files moves", |nodes| {
            Ok(nodes.running(0, "empty")?.iter().any(|(_, at)| at == "node1"))
        })
        .unwrap();
    for service in ["db", "bound"] {
        let waits = |nodes: &Nodes| {
            Ok(docker(nodes, &format!("service ps --no-trunc {service}")).contains("waits for node node2"))
        };
        nodes.until_safe(&format!("{service} waits"), waits).unwrap();
    }
    docker(&nodes, "node update --availability active node2");
    until_logged(&nodes, &data(&nodes, 1, "rows"), "+db -db +db");
    until_logged(&nodes, &directory, "+bound -bound +bound");
}
