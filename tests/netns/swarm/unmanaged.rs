//! Traffic and tasks while no manager is reachable.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use harness::clients::ask;
use harness::nodes::{NodeOptions, Nodes};
use harness::{Testbed, Transport};

use super::slots::{assert_log, create, docker};
use super::{ENOUGH, IMAGE, TARGET, agree, identities, plan, swarm, swarm_on, turn};

const PORT: u16 = 8080;

/// Waits until a node leads all of many clients to these tasks, and to each of them.
#[track_caller]
fn until_served_by(nodes: &Nodes, entry: usize, tasks: &[&str]) {
    let is_so = |nodes: &Nodes| {
        let asked =
            (0..ENOUGH / 2).map(|_| ask(&nodes.bed.clients[0].ns, Transport::Tcp, nodes.nodes[entry].host.ip4, PORT));
        Ok(asked.map(|seen| Ok(seen?.name)).collect::<anyhow::Result<BTreeSet<_>>>()?.iter().eq(tasks))
    };
    nodes.until(&format!("{tasks:?} answer at node {}", entry + 1), is_so).unwrap();
}

fn kill(nodes: &Nodes, at: usize, service: &str) {
    let id = nodes.docker(at, &["ps", "-q", "--filter", &format!("name=^{service}")]).unwrap();
    nodes.docker(at, &["kill", &id]).unwrap();
}

fn running(nodes: &Nodes, at: usize, service: &str) -> usize {
    nodes.docker(at, &["ps", "-q", "--filter", &format!("name=^{service}")]).unwrap().lines().count()
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn without_a_manager_restarted_daemons_keep_their_traffic_and_avoid_dead_nodes_and_ended_tasks() {
    let _turn = turn();
    let mut nodes = swarm(3, 1);
    let options =
        format!("--mode global --restart-condition none --hostname {{{{.Node.Hostname}}}} -p {PORT}:{TARGET}");
    docker(&nodes, &format!("service create -d --name web {options} {IMAGE}"));
    until_served_by(&nodes, 1, &["node1", "node2", "node3"]);
    agree(&nodes, 0);
    nodes.nodes[0].power_off(&nodes.bed).unwrap();
    until_served_by(&nodes, 1, &["node2", "node3"]);

    // No daemon is left that has met the dead node.
    let traffic = super::Traffic::begin(&nodes, &[1, 2], PORT);
    [1, 2].into_iter().for_each(|at| drop(nodes.nodes[at].terminate().unwrap()));
    [1, 2].into_iter().for_each(|at| nodes.nodes[at].start().unwrap());
    let has_started = |at: usize| nodes.nodes[at].current_log().is_ok_and(|log| log.contains("hook: "));
    nodes.until("both have their data paths", |_| Ok(has_started(1) && has_started(2))).unwrap();
    traffic.assert_whole();
    let heard = format!("{}:7946", nodes.nodes[2].host.ip4);
    let findings = nodes.ask(1, "/doctor").unwrap();
    let mut gossip = findings.as_array().unwrap().iter().filter(|it| it["check"] == "7946/udp");
    assert!(gossip.any(|it| it["level"] == "ok" && it["found"] == heard), "{findings}");
    until_served_by(&nodes, 1, &["node2", "node3"]);

    kill(&nodes, 2, "web");
    until_served_by(&nodes, 1, &["node2"]);
    let traffic = super::Traffic::begin(&nodes, &[1, 2], PORT);
    for at in [1, 2] {
        nodes.nodes[at].kill().unwrap();
        nodes.nodes[at].start().unwrap();
        nodes.until("it has its data path", |nodes| Ok(nodes.nodes[at].current_log()?.contains("hook: "))).unwrap();
    }
    let findings = nodes.ask(2, "/doctor").unwrap().to_string();
    assert!(findings.contains("has ended, and no manager can replace it"), "{findings}");
    // The dead node returns without its task.
    nodes.nodes[0].plug(&nodes.bed).unwrap();
    nodes.nodes[0].start().unwrap();
    nodes.until("it has its data path", |nodes| Ok(nodes.nodes[0].current_log()?.contains("hook: "))).unwrap();
    traffic.assert_whole();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn without_a_manager_a_silent_host_gets_no_new_clients_and_one_without_a_daemon_does() {
    let _turn = turn();
    let options = |_| NodeOptions { arguments: vec!["--restart-grace=1".to_owned()], ..NodeOptions::default() };
    let mut nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    docker(
        &nodes,
        &format!(
            "service create -d --name db --hostname db --constraint node.role==manager -p {PORT}:{TARGET} {IMAGE} --idle-ms 600000"
        ),
    );
    until_served_by(&nodes, 1, &["db"]);
    agree(&nodes, 0);
    let dial = |nodes: &Nodes| {
        let entry = (nodes.nodes[1].host.ip4, PORT).into();
        nodes.bed.clients[0].ns.enter(|| TcpStream::connect_timeout(&entry, Duration::from_secs(1))).unwrap()
    };
    let traffic = super::Traffic::begin(&nodes, &[1], PORT);
    nodes.nodes[0].terminate().unwrap();
    // Beyond the grace period and all attempts of the probe.
    std::thread::sleep(Duration::from_secs(9));
    traffic.assert_whole();

    let mut open = dial(&nodes).unwrap();
    nodes.nodes[0].unplug(&nodes.bed).unwrap();
    let is_refused = |nodes: &Nodes| Ok(dial(nodes).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused));
    nodes.until("new clients are refused", is_refused).unwrap();
    nodes.nodes[1].dump("SERVICES").unwrap();
    open.write_all(b"hello\n").unwrap();
    nodes.nodes[0].plug(&nodes.bed).unwrap();
    until_served_by(&nodes, 1, &["db"]);
    open.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    open.read_exact(&mut [0]).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_host_that_dies_while_its_daemon_is_away_stays_out_of_the_maps_of_a_restarted_manager() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    let options = format!("--mode global --hostname {{{{.Node.Hostname}}}} -p {PORT}:{TARGET}");
    docker(&nodes, &format!("service create -d --name web {options} {IMAGE}"));
    until_served_by(&nodes, 0, &["node1", "node2"]);
    [1, 0].into_iter().for_each(|at| drop(nodes.nodes[at].terminate().unwrap()));
    nodes.nodes[0].start().unwrap();
    let started = Instant::now();
    let is_away = |nodes: &Nodes| Ok(nodes.docker(0, &["node", "ls"])?.contains("Disconnected"));
    nodes.until("the manager waits for the worker's daemon", is_away).unwrap();
    nodes.nodes[1].unplug(&nodes.bed).unwrap();
    until_served_by(&nodes, 0, &["node1"]);
    let traffic = super::Traffic::begin(&nodes, &[0], PORT);
    // Beyond the time after which a node that has heard nobody suspects a firewall.
    std::thread::sleep(Duration::from_secs(25).saturating_sub(started.elapsed()));
    traffic.assert_whole();
}

#[test]
fn a_node_restarts_its_tasks_while_the_manager_is_away_and_that_keeps_them() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    let secret = nodes.bed.folder("secret").unwrap().join("key");
    std::fs::write(&secret, "hunter2").unwrap();
    docker(&nodes, &format!("secret create key {}", secret.display()));
    let options =
        format!("--secret key --restart-delay 1s --hostname web -p {PORT}:{TARGET} --constraint node.role==worker");
    let create =
        format!("service create -d --name web {options} --health-interval 200ms --health-retries 1 --health-cmd");
    let healthy = "test -s /run/secrets/key && ! test -e /dev/shm/sick";
    nodes.docker(0, &create.split(' ').chain([healthy, IMAGE]).collect::<Vec<_>>()).unwrap();
    until_served_by(&nodes, 0, &["web"]);
    nodes.until_running(0, "web", 1).unwrap();
    // The next daemon has to fetch the secret for a task that it has not started.
    nodes.nodes[1].terminate().unwrap();
    nodes.nodes[1].start().unwrap();
    nodes.until("it has its data path", |nodes| Ok(nodes.nodes[1].current_log()?.contains("hook: "))).unwrap();
    let (tasks, _) = identities(&nodes, 0, "web");
    nodes.nodes[0].terminate().unwrap();

    let id = nodes.docker(1, &["ps", "-q"]).unwrap();
    let pid = |nodes: &Nodes| nodes.docker(1, &["inspect", "-f", "{{.State.Pid}}", &id]).unwrap();
    for fault in [&["kill", &id][..], &["exec", &id, "sh", "-c", ": >/dev/shm/sick"]] {
        let before = pid(&nodes);
        nodes.docker(1, fault).unwrap();
        nodes.until("it runs again", |nodes| Ok(![before.as_str(), "0"].contains(&pid(nodes).as_str()))).unwrap();
        until_served_by(&nodes, 1, &["web"]);
        // With the former process there, the port holder would end with the daemon, and peers take the node for dead.
        let (saved, process) =
            (nodes.nodes[1].state_dir().join("assignments.json"), format!("\"pid\":{}", pid(&nodes)));
        nodes.until("its process is saved", |_| Ok(std::fs::read_to_string(&saved)?.contains(&process))).unwrap();
    }
    nodes.nodes[0].start().unwrap();
    let error = ["service", "ps", "--no-trunc", "--format", "{{.Error}}", "web"];
    let is_told = |nodes: &Nodes| Ok(nodes.docker(0, &error)?.contains("restarted by its node without a manager (2x)"));
    nodes.until("the manager knows of both restarts", is_told).unwrap();
    until_served_by(&nodes, 0, &["web"]);
    assert_eq!(identities(&nodes, 0, "web").0, tasks);
    agree(&nodes, 0);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_node_starts_the_successor_of_a_task_that_a_dead_manager_has_stopped() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    let options = format!("--hostname old --stop-grace-period 5s -p {PORT}:{TARGET} --constraint node.role==worker");
    let deaf = format!("service create -d --name web {options}");
    let deaf = deaf.split(' ').chain(["--entrypoint", "sh", IMAGE, "-c", "trap '' TERM; /whoami; exit"]);
    nodes.docker(0, &deaf.collect::<Vec<_>>()).unwrap();
    until_served_by(&nodes, 1, &["old"]);
    let out = nodes.bed.folder("db").unwrap();
    create(&nodes, "--name db --constraint node.hostname==node2", &out, "echo start >>/out/log; exec /whoami");
    nodes.until_running(0, "db", 1).unwrap();
    kill(&nodes, 1, "db");
    docker(&nodes, "service update -d --hostname new web");
    let waits = |nodes: &Nodes| Ok(nodes.docker(1, &["ps", "-aq"])?.lines().count() == 4);
    nodes.until("the successors are prepared", waits).unwrap();
    nodes.nodes[0].power_off(&nodes.bed).unwrap();
    until_served_by(&nodes, 1, &["new"]);
    assert_log(&nodes, &out, "start start");
    assert!(nodes.nodes[1].current_log().unwrap().contains("starting a successor"));

    // It is then like any other task.
    let is_whole = |nodes: &Nodes| Ok(!nodes.ask(1, "/doctor")?.to_string().contains("no manager can replace"));
    nodes.until("no task is missing", is_whole).unwrap();
    kill(&nodes, 1, "db");
    assert_log(&nodes, &out, "start start start");

    let successor = nodes.docker(1, &["ps", "-q", "-f", "name=^web"]).unwrap();
    nodes.nodes[0].plug(&nodes.bed).unwrap();
    nodes.nodes[0].start().unwrap();
    until_served_by(&nodes, 0, &["new"]);
    assert_eq!(nodes.docker(1, &["ps", "-q", "-f", "name=^web"]).unwrap(), successor);
    assert_log(&nodes, &out, "start start start");
}

#[test]
fn a_node_that_is_cut_off_restarts_no_writer_that_the_managers_replace() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let [movable, pinned] = ["movable", "pinned"].map(|name| nodes.bed.folder(name).unwrap());
    let script = "echo $HOSTNAME >>/out/log; exec /whoami";
    let options = "--restart-delay 1s --hostname {{.Node.Hostname}}";
    docker(&nodes, "node update --availability pause node1");
    create(&nodes, &format!("--name movable {options} -l mesh.volumes=move"), &movable, script);
    create(&nodes, &format!("--name pinned {options} --constraint node.hostname==node2"), &pinned, script);
    docker(&nodes, &format!("service create -d --name plain {options} {IMAGE}"));
    let services = ["movable", "pinned", "plain"];
    services.iter().for_each(|service| drop(nodes.until_running(0, service, 1).unwrap()));
    agree(&nodes, 0);
    docker(&nodes, "node update --availability active node1");

    nodes.nodes[1].unplug(&nodes.bed).unwrap();
    services.iter().for_each(|service| kill(&nodes, 1, service));
    assert_log(&nodes, &pinned, "node2 node2");
    nodes
        .until("plain runs on both sides", |nodes| Ok(running(nodes, 0, "plain") + running(nodes, 1, "plain") == 2))
        .unwrap();
    assert_log(&nodes, &movable, "node2 node1");
    assert_eq!(running(&nodes, 1, "movable"), 0);

    nodes.nodes[1].plug(&nodes.bed).unwrap();
    nodes.until_safe("the surplus task has stopped", |nodes| Ok(running(nodes, 1, "plain") == 0)).unwrap();
    services.iter().for_each(|service| drop(nodes.until_running(0, service, 1).unwrap()));
    assert_eq!((running(&nodes, 1, "pinned"), running(&nodes, 1, "movable")), (1, 0));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_node_that_returns_from_a_partition_keeps_the_tasks_that_nothing_has_replaced() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let data = nodes.bed.folder("data").unwrap();
    docker(&nodes, "node update --availability pause node1");
    create(
        &nodes,
        "--name db --hostname db --update-order start-first",
        &data,
        "echo $HOSTNAME >>/out/log; exec /whoami",
    );
    docker(&nodes, &format!("service create -d --name web --hostname web -p {PORT}:{TARGET} {IMAGE}"));
    docker(&nodes, &format!("service create -d --name agent --mode global {IMAGE}"));
    ["db", "web", "agent"].into_iter().for_each(|service| drop(nodes.until_running(0, service, 1).unwrap()));
    let wanted = |nodes: &Nodes| nodes.docker(0, &["node", "ps", "-q", "-f", "desired-state=running", "node2"]);
    let before = wanted(&nodes).unwrap();
    agree(&nodes, 0);

    let traffic = super::Traffic::begin(&nodes, &[1], PORT);
    let chain = "add table bridge cut; add chain bridge cut frames { type filter hook forward priority 0; }";
    let rule = "add rule bridge cut frames meta l4proto { tcp, udp } th dport { 2377, 7946 } drop";
    nodes.bed.wire.run(["nft", &format!("{chain}; {rule}")]).unwrap();
    nodes.until("the manager has given its tasks up", |nodes| Ok(wanted(nodes)?.is_empty())).unwrap();
    harness::nodes::Node::heal(&nodes.bed).unwrap();
    nodes.until("it has the same tasks again", |nodes| Ok(wanted(nodes)? == before)).unwrap();
    agree(&nodes, 0);
    traffic.assert_whole();
    assert_log(&nodes, &data, "db");
}
