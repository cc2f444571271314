//! Floating addresses, their hook, and the health endpoint.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use harness::clients::{ask, connect, curl, seen};
use harness::floating::{FLOATING, FLOATING6};
use harness::nodes::{Direction, Node, NodeOptions, Nodes};
use harness::{Testbed, Transport};

use super::slots::docker;
use super::{IMAGE, TARGET, Traffic, agree, plan, swarm, swarm_on, turn};

pub(super) const PORT: u16 = 8080;

pub(super) fn publish(nodes: &Nodes) {
    let options = format!("--mode global --hostname {{{{.Node.Hostname}}}} -p {PORT}:{TARGET}");
    // Connections stay idle while an address moves, which may take longer than the server waits by default.
    docker(nodes, &format!("service create -d --name web {options} {IMAGE} --idle-ms 600000"));
    nodes.until_running(0, "web", nodes.nodes.len()).unwrap();
    agree(nodes, 0);
}

#[track_caller]
pub(super) fn meshctl(nodes: &Nodes, at: usize, line: &str) -> String {
    nodes.nodes[at].meshctl(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

/// Both outputs of a command that may fail.
pub(super) fn attempt(nodes: &Nodes, at: usize, line: &str) -> String {
    let output = nodes.nodes[at].meshctl_command(&line.split(' ').collect::<Vec<_>>()).unwrap().attempt().unwrap();
    output.stdout + &output.stderr
}

#[track_caller]
pub(super) fn until_said(nodes: &Nodes, at: usize, line: &str, text: &str) {
    let is_said = |nodes: &Nodes| match attempt(nodes, at, line) {
        said if said.contains(text) => Ok(true),
        said => anyhow::bail!(said),
    };
    nodes.until(text, is_said).unwrap();
}

#[track_caller]
pub(super) fn until_answers(nodes: &Nodes, address: IpAddr) {
    let answers = |_| ask(&nodes.bed.clients[0].ns, Transport::Tcp, address, PORT).map(drop);
    nodes.until(&format!("{address} answers"), |_| (0..20).try_for_each(answers).map(|()| true)).unwrap();
}

/// Drops what these nodes send to each other.
pub(super) fn separate(nodes: &Nodes, one: usize, other: usize) {
    let pair = format!("{{ {}, {} }}", nodes.nodes[one].host.ip4, nodes.nodes[other].host.ip4);
    let chain = "add table bridge cut; add chain bridge cut frames { type filter hook forward priority 0; }";
    let rule = format!("add rule bridge cut frames ip saddr {pair} ip daddr {pair} drop");
    nodes.bed.wire.run(["nft", &format!("{chain}; {rule}")]).unwrap();
}

fn block_control_plane(nodes: &Nodes) {
    let chain = "add table bridge cut; add chain bridge cut frames { type filter hook forward priority 0; }";
    let rule = "add rule bridge cut frames meta l4proto { tcp, udp } th dport { 2377, 7946 } drop";
    nodes.bed.wire.run(["nft", &format!("{chain}; {rule}")]).unwrap();
}

pub(super) fn talk(mut stream: &TcpStream) -> anyhow::Result<String> {
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    stream.write_all(b"hello\n")?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(seen(&line)?.name)
}

/// Open connections through an address to the task on a node.
pub(super) fn connections(nodes: &Nodes, address: IpAddr, task: &str) -> Vec<TcpStream> {
    let open = || connect((address, PORT).into(), Duration::from_secs(3)).unwrap();
    let all = nodes.bed.clients[0].ns.enter(|| (0..40).map(|_| open()).collect::<Vec<_>>()).unwrap();
    let own: Vec<_> = all.into_iter().filter(|stream| talk(stream).unwrap() == task).collect();
    assert!(!own.is_empty());
    own
}

#[test]
fn an_address_outlasts_the_only_manager_and_stays_through_a_restart_of_the_daemon() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    publish(&nodes);
    let addresses = [FLOATING, FLOATING6];
    addresses.iter().for_each(|address| nodes.move_address(*address, 0).unwrap());
    addresses.iter().for_each(|address| until_answers(&nodes, *address));
    let open: Vec<_> = addresses.iter().flat_map(|address| connections(&nodes, *address, "node2")).collect();

    let traffic = Traffic::to(&nodes, addresses.to_vec(), PORT);
    nodes.nodes[0].terminate().unwrap();
    until_said(&nodes, 1, "address ls", "node1 (daemon away)");
    nodes.bed.clients[0].ns.ip(&["neighbour flush all".to_owned()]).unwrap();
    nodes.nodes[0].start().unwrap();
    nodes.until_standby(0).unwrap();
    traffic.assert_whole();
    assert_eq!(addresses.map(|address| nodes.having(address).unwrap()), [[0], [0]]);
    assert!(!nodes.nodes[1].log().unwrap().rsplit("releasing").next().unwrap().contains("taking"));

    nodes.nodes[0].power_off(&nodes.bed).unwrap();
    addresses.iter().for_each(|address| until_answers(&nodes, *address));
    open.iter().for_each(|stream| assert_eq!(talk(stream).unwrap(), "node2"));

    nodes.nodes[0].plug(&nodes.bed).unwrap();
    nodes.nodes[0].start().unwrap();
    nodes.until_standby(1).unwrap();
    assert_eq!(addresses.map(|address| nodes.having(address).unwrap()), [[1], [1]], "a living holder stays");
    meshctl(&nodes, 0, "address rm 192.0.2.200/24");
    nodes.until("it is gone", |nodes| Ok(nodes.having(FLOATING)?.is_empty())).unwrap();
    nodes.docker(1, &["swarm", "leave"]).unwrap();
    assert_eq!(nodes.holder(FLOATING6).unwrap(), 0);
}

#[test]
fn a_drain_hands_the_address_over_and_turns_the_health_check_negative_first() {
    let _turn = turn();
    let arguments = ["--health-addr=0.0.0.0:8099", "--health-drain-delay=2"].map(str::to_owned).to_vec();
    let mut nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 1, |_| NodeOptions {
        arguments: arguments.clone(),
        ..NodeOptions::default()
    });
    publish(&nodes);
    check_refusals(&nodes);
    nodes.move_address(FLOATING, 1).unwrap();
    check_bind(&nodes);
    let get = |nodes: &Nodes, path: &str| {
        let url = format!("http://{}:8099{path}", nodes.nodes[1].host.ip4);
        curl(&nodes.bed.clients[0].ns, &url, &[]).map(|it| (it.status, it.body)).unwrap()
    };
    assert_eq!((get(&nodes, "/health"), get(&nodes, "/info").0), ((200, "ok\n".to_owned()), 404));

    let (open, traffic) = (connections(&nodes, FLOATING, "node1"), Traffic::to(&nodes, vec![FLOATING], PORT));
    let began = jiff::Timestamp::now();
    meshctl(&nodes, 1, "node drain");
    assert_eq!(get(&nodes, "/health"), (503, "this node is draining\n".to_owned()));
    let ended = nodes.docker(1, &["inspect", "-f", "{{.State.FinishedAt}}", &nodes.docker(1, &["ps", "-aq"]).unwrap()]);
    assert!(ended.unwrap().parse::<jiff::Timestamp>().unwrap().duration_since(began).as_secs() >= 2);
    assert_eq!(nodes.having(FLOATING).unwrap(), [0]);
    nodes.nodes[1].power_off(&nodes.bed).unwrap();
    open.iter().for_each(|stream| assert_eq!(talk(stream).unwrap(), "node1"));
    traffic.assert_whole();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_handover_waits_for_the_port_in_host_mode_of_a_node_that_has_just_become_active() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let port = format!("mode=host,published={PORT},target={TARGET}");
    let create = format!("service create -d --name web --mode global -p {port} --entrypoint sh {IMAGE} -c");
    nodes.docker(0, &create.split(' ').chain(["sleep 3; exec /whoami"]).collect::<Vec<_>>()).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    nodes.move_address(FLOATING, 1).unwrap();
    docker(&nodes, "node update --availability drain node1");
    nodes.until("its task has stopped", |nodes| Ok(nodes.docker(0, &["ps", "-q"])?.is_empty())).unwrap();
    until_answers(&nodes, FLOATING);
    docker(&nodes, "node update --availability active node1");
    std::thread::scope(|scope| {
        scope.spawn(|| meshctl(&nodes, 1, "node drain"));
        nodes.until("the first node has the address", |nodes| Ok(nodes.having(FLOATING)?.contains(&0))).unwrap();
        ask(&nodes.bed.clients[0].ns, Transport::Tcp, nodes.nodes[0].host.ip4, PORT).unwrap();
    });
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_address_follows_a_port_in_host_mode_and_a_drain_that_cannot_hand_it_over_keeps_the_tasks() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let port = format!("mode=host,published={PORT},target={TARGET}");
    docker(&nodes, &format!("service create -d --name web --mode global --restart-delay 1h -p {port} {IMAGE}"));
    nodes.until_running(0, "web", 2).unwrap();
    nodes.move_address(FLOATING, 1).unwrap();
    nodes.docker(1, &["kill", &nodes.docker(1, &["ps", "-q"]).unwrap()]).unwrap();
    nodes.until("the node with a task has it", |nodes| Ok(nodes.having(FLOATING)? == [0])).unwrap();
    until_answers(&nodes, FLOATING);

    meshctl(&nodes, 0, "address add 192.0.2.200 --constraint node.role==manager");
    let traffic = Traffic::to(&nodes, vec![FLOATING], PORT);
    nodes.until("it has no standby", |nodes| Ok(!attempt(nodes, 0, "address ls").contains("node2"))).unwrap();
    assert!(attempt(&nodes, 0, "node drain").contains("so the tasks stay"));
    traffic.assert_whole();
    assert!(attempt(&nodes, 0, "node drain --force").contains("the tasks have left"));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_node_whose_only_task_has_a_port_in_host_mode_takes_the_address() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    docker(
        &nodes,
        &format!("service create -d --name web --mode global -p mode=host,published={PORT},target={TARGET} {IMAGE}"),
    );
    docker(&nodes, &format!("service create -d --name admin --constraint node.role==manager -p 9000:{TARGET} {IMAGE}"));
    nodes.until_running(0, "web", 2).unwrap();
    nodes.until_running(0, "admin", 1).unwrap();
    nodes.move_address(FLOATING, 0).unwrap();
    nodes.nodes[0].power_off(&nodes.bed).unwrap();
    until_answers(&nodes, FLOATING);
}

fn check_refusals(nodes: &Nodes) {
    let client = &nodes.bed.clients[0];
    for (arguments, said) in [
        (client.ip4.to_string(), "is in use: 02:00:00:00:00:65 answers for it"),
        (client.ip6.to_string(), "is in use: 02:00:00:00:00:65 answers for it"),
        (nodes.nodes[1].host.ip4.to_string(), "is an address of node node2"),
        ("198.51.100.7/24".to_owned(), "is no host address on a link of node"),
        ("192.0.2.255".to_owned(), "is no host address on a link of node"),
        ("192.0.2.200 --constraint node.labels.edge==yes".to_owned(), "no node meets the constraints"),
        ("192.0.2.200 --constraint edge".to_owned(), "expected one operator"),
    ] {
        let refusal = attempt(nodes, 0, &format!("address add {arguments}"));
        assert!(refusal.contains(said), "{arguments}: {refusal}");
    }
    assert_eq!(meshctl(nodes, 0, "address ls").lines().count(), 1);
}

/// A port that is bound to the address answers only there, and one that is bound to another does not.
fn check_bind(nodes: &Nodes) {
    let answers = |at: IpAddr| ask(&nodes.bed.clients[0].ns, Transport::Tcp, at, PORT).is_ok();
    let own = IpAddr::from(nodes.nodes[1].host.ip4);
    for (bind, expected) in
        [(FLOATING.to_string(), [true, false]), (own.to_string(), [false, true]), ("eth0".to_owned(), [true; 2])]
    {
        docker(nodes, &format!("service update -d --label-add mesh.port.{PORT}.bind={bind} web"));
        nodes.until(&format!("it is bound to {bind}"), |_| Ok([FLOATING, own].map(answers) == expected)).unwrap();
    }
    agree(nodes, 0);
}

#[test]
fn a_partition_ends_with_one_holder_that_the_clients_know_and_a_deaf_node_takes_nothing() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    publish(&nodes);
    nodes.move_address(FLOATING, 0).unwrap();
    let client = &nodes.bed.clients[0];
    nodes.nodes.iter().for_each(|it| it.host.ns.ip(&[format!("route replace default via {}", client.ip4)]).unwrap());
    let chain = "add table bridge cut; add chain bridge cut frames { type filter hook forward priority 0; }";
    let rule = "add rule bridge cut frames meta l4proto { tcp, udp } th dport 7946 drop";
    nodes.bed.wire.run(["nft", &format!("{chain}; {rule}")]).unwrap();
    nodes.until("both hold it", |nodes| Ok(nodes.having(FLOATING)? == [0, 1])).unwrap();
    until_answers(&nodes, FLOATING);
    until_said(&nodes, 1, "doctor", "this node holds 192.0.2.200, and 02:00:00:00:00:01 answers for it too");
    Node::heal(&nodes.bed).unwrap();
    let holder = nodes.holder(FLOATING).unwrap();
    let mac = harness::netns::mac_text(nodes.nodes[holder].host.mac);
    let is_known = |_: &Nodes| Ok(client.ns.run(["ip", "neighbour", "show", "192.0.2.200"])?.stdout.contains(&mac));
    nodes.until("the client has the holder's MAC address", is_known).unwrap();

    nodes.until_standby(holder).unwrap();
    nodes.nodes[1 - holder].cut(&nodes.bed, Direction::In).unwrap();
    until_said(&nodes, 1 - holder, "doctor", "no node holds 192.0.2.200");
    until_answers(&nodes, FLOATING);
    assert_eq!(nodes.having(FLOATING).unwrap(), [holder]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_clients_stay_with_a_returning_node_until_the_manager_counts_its_tasks_again() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    docker(&nodes, &format!("service create -d --name web --constraint node.role==worker -p {PORT}:{TARGET} {IMAGE}"));
    nodes.until_running(0, "web", 1).unwrap();
    let addresses = [FLOATING, FLOATING6];
    addresses.iter().for_each(|address| nodes.move_address(*address, 0).unwrap());
    addresses.iter().for_each(|address| until_answers(&nodes, *address));
    let cut = |ports: &str| {
        let chain = "add table bridge cut; add chain bridge cut frames { type filter hook forward priority 0; }";
        let rule = format!("add rule bridge cut frames meta l4proto {{ tcp, udp }} th dport {{ {ports} }} drop");
        nodes.bed.wire.run(["nft", &format!("{chain}; flush chain bridge cut frames; {rule}")]).unwrap();
    };
    cut("2377, 7946");
    nodes.until("the worker is down", |nodes| Ok(nodes.docker(0, &["node", "ls"])?.contains("Down"))).unwrap();
    for address in addresses {
        nodes.until("the node with the task holds it", |nodes| Ok(nodes.having(address)? == [1])).unwrap();
        until_answers(&nodes, address);
    }
    let traffic = Traffic::to(&nodes, addresses.to_vec(), PORT);
    cut("2377");
    for address in addresses {
        assert_eq!(nodes.holder(address).unwrap(), 1);
    }
    Node::heal(&nodes.bed).unwrap();
    nodes.until_running(0, "web", 1).unwrap();
    traffic.assert_whole();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_clients_return_to_a_holder_whose_unseen_rival_has_died() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    publish(&nodes);
    [FLOATING, FLOATING6].into_iter().for_each(|address| nodes.move_address(address, 0).unwrap());
    let has_clients = |nodes: &Nodes, at: usize| {
        let mac = harness::netns::mac_text(nodes.nodes[at].host.mac);
        let entry = |address: IpAddr| nodes.bed.clients[0].ns.run(["ip", "neighbour", "show", &address.to_string()]);
        Ok(entry(FLOATING)?.stdout.contains(&mac) && entry(FLOATING6)?.stdout.contains(&mac))
    };
    [FLOATING, FLOATING6].into_iter().for_each(|address| until_answers(&nodes, address));
    let chain = "add table bridge cut; add chain bridge cut frames { type filter hook forward priority 0; }";
    let rule = "add rule bridge cut frames meta l4proto { tcp, udp } th dport 7946 drop";
    nodes.bed.wire.run(["nft", &format!("{chain}; {rule}")]).unwrap();
    nodes.until("the second node has the clients", |nodes| has_clients(nodes, 1)).unwrap();
    until_said(&nodes, 0, "doctor", "answers for it too");
    nodes.nodes[1].power_off(&nodes.bed).unwrap();
    // The client sends nothing, so only an announcement changes its entries.
    nodes.until("the first node has them again", |nodes| has_clients(nodes, 0)).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_node_that_boots_cut_off_and_lacks_a_service_takes_the_address_only_from_a_dead_holder() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    publish(&nodes);
    nodes.nodes[0].command(&["secret", "create", "key", "-"]).input(b"key").run().unwrap();
    docker(&nodes, &format!("service create -d --name tls --mode global --secret key -p 8443:{TARGET} {IMAGE}"));
    nodes.until_running(0, "tls", 2).unwrap();
    agree(&nodes, 0);
    nodes.move_address(FLOATING, 0).unwrap();
    nodes.nodes[1].power_off(&nodes.bed).unwrap();
    block_control_plane(&nodes);
    nodes.nodes[1].plug(&nodes.bed).unwrap();
    nodes.nodes[1].start().unwrap();
    until_answers(&nodes, nodes.nodes[1].host.ip4.into());
    // Each takes a part of a second, so the node has had time to take it.
    (0..5).for_each(|_| until_said(&nodes, 1, "doctor", "no node holds 192.0.2.200"));
    assert_eq!(nodes.having(FLOATING).unwrap(), [0]);
    nodes.nodes[0].power_off(&nodes.bed).unwrap();
    nodes.until("the survivor has it", |nodes| Ok(nodes.having(FLOATING)?.contains(&1))).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_manager_that_boots_and_meets_no_other_node_takes_the_address_only_from_a_dead_holder() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    publish(&nodes);
    nodes.move_address(FLOATING, 1).unwrap();
    nodes.nodes[0].power_off(&nodes.bed).unwrap();
    block_control_plane(&nodes);
    nodes.nodes[0].plug(&nodes.bed).unwrap();
    nodes.nodes[0].start().unwrap();
    let own_task = |nodes: &Nodes| ask(&nodes.bed.clients[0].ns, Transport::Tcp, nodes.nodes[0].host.ip4, PORT);
    nodes.until("its own task answers", |nodes| Ok(own_task(nodes)?.name == "node1")).unwrap();
    // Beyond the times in which any node that returns waits for the others.
    std::thread::sleep(Duration::from_secs(7));
    assert_eq!(nodes.having(FLOATING).unwrap(), [1]);
    nodes.nodes[1].power_off(&nodes.bed).unwrap();
    // The client answers for the address, as a slow standby of the dead holder would.
    let standby = |verb: &str| nodes.bed.clients[0].ns.ip(&[format!("address {verb} {FLOATING}/32 dev eth0")]).unwrap();
    std::thread::sleep(Duration::from_secs(3));
    standby("add");
    std::thread::sleep(Duration::from_secs(6));
    assert!(nodes.having(FLOATING).unwrap().is_empty());
    standby("del");
    nodes.until("the survivor has it", |nodes| Ok(nodes.having(FLOATING)?.contains(&0))).unwrap();
}

#[test]
fn a_majority_that_lacks_a_service_takes_the_address_from_the_kernel_of_a_killed_holder() {
    let _turn = turn();
    let mut nodes = swarm(3, 1);
    publish(&nodes);
    let pinned = format!("--constraint node.hostname=={} -p 5432:{TARGET}", nodes.nodes[1].host.name);
    docker(&nodes, &format!("service create -d --name db {pinned} {IMAGE}"));
    nodes.until_running(0, "db", 1).unwrap();
    agree(&nodes, 0);
    nodes.move_address(FLOATING, 1).unwrap();
    nodes.nodes[1].kill_all().unwrap();
    nodes.until("another has it", |nodes| Ok(nodes.having(FLOATING)?.iter().any(|at| *at != 1))).unwrap();
    assert!(nodes.having(FLOATING).unwrap().contains(&1), "it has only moved when its lifetime ended");
    until_answers(&nodes, FLOATING);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_holder_sends_no_clients_to_a_node_that_only_others_reach() {
    let _turn = turn();
    let nodes = swarm(3, 1);
    publish(&nodes);
    nodes.move_address(FLOATING, 1).unwrap();
    separate(&nodes, 1, 2);
    let tasks = || -> anyhow::Result<BTreeSet<String>> {
        (0..60).map(|_| Ok(ask(&nodes.bed.clients[0].ns, Transport::Tcp, FLOATING, PORT)?.name)).collect()
    };
    nodes.until("two tasks answer all clients", |_| Ok(tasks()?.len() == 2)).unwrap();
    Node::heal(&nodes.bed).unwrap();
    nodes.until("all tasks answer", |_| Ok(tasks()?.len() == 3)).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_node_that_boots_without_tasks_and_peers_leaves_the_address_to_its_holder() {
    let _turn = turn();
    let options = |_| NodeOptions {
        arguments: vec!["--health-addr=0.0.0.0:8099".to_owned(), "--health-drain-delay=0".to_owned()],
        ..NodeOptions::default()
    };
    let mut nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    publish(&nodes);
    nodes.move_address(FLOATING, 0).unwrap();
    meshctl(&nodes, 1, "node drain");
    nodes.nodes[1].power_off(&nodes.bed).unwrap();
    block_control_plane(&nodes);
    nodes.nodes[1].plug(&nodes.bed).unwrap();
    nodes.nodes[1].start().unwrap();
    until_said(&nodes, 1, "doctor", "it reaches no task behind a published port");
    let url = format!("http://{}:8099/health", nodes.nodes[1].host.ip4);
    let health = || curl(&nodes.bed.clients[0].ns, &url, &[]);
    nodes.until("it is unhealthy", |_| Ok(health()?.body.contains("reaches no task"))).unwrap();
    until_answers(&nodes, FLOATING);
    assert_eq!(nodes.having(FLOATING).unwrap(), [0]);
}

/// The router of the public side stands for a cloud: the hook of a node routes the address there, and logs its name.
fn routing_hook(bed: &Testbed, folder: &Path, node: usize) -> String {
    let (hook, [via4, via6]) = (folder.join(format!("hook{node}")), bed.nodes[node].public());
    let script = format!(
        "#!/bin/sh -e\ncase $1 in *:*) via={via6};; *) via={via4};; esac\n\
         nsenter --net={} ip route replace $1 via $via\necho {node} >>{}/$1\n",
        bed.outside.path().display(),
        folder.display()
    );
    std::fs::write(&hook, script).unwrap();
    std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755)).unwrap();
    format!("--address-hook={}", hook.display())
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn with_a_hook_a_node_that_lacks_a_service_takes_the_address_only_when_its_pings_go_unanswered() {
    let _turn = turn();
    let bed = Testbed::new(&plan(2)).unwrap();
    let folder = bed.folder("hooks").unwrap();
    for key in ["net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding"] {
        bed.outside.sysctl(key, "1").unwrap();
    }
    let hooks = [0, 1].map(|at| routing_hook(&bed, &folder, at));
    let mut nodes = swarm_on(bed, 1, |at| NodeOptions { arguments: vec![hooks[at].clone()], ..NodeOptions::default() });
    publish(&nodes);
    nodes.nodes[0].command(&["secret", "create", "key", "-"]).input(b"key").run().unwrap();
    docker(&nodes, &format!("service create -d --name tls --mode global --secret key -p 8443:{TARGET} {IMAGE}"));
    nodes.until_running(0, "tls", 2).unwrap();
    let addresses = ["198.51.100.7", "2001:db8:100::7"].map(|it| it.parse::<IpAddr>().unwrap());
    addresses.iter().for_each(|address| nodes.move_address(*address, 0).unwrap());
    let runs = || addresses.map(|it| std::fs::read_to_string(folder.join(it.to_string())).unwrap_or_default());
    nodes.until("the cloud leads to the holder", |_| Ok(runs().iter().all(|it| it.ends_with("0\n")))).unwrap();
    for (ignores_pings, is_warned) in [("1", true), ("0", false)] {
        nodes.nodes[0].ns().sysctl("net/ipv4/icmp_echo_ignore_all", ignores_pings).unwrap();
        let warns = |nodes: &Nodes| attempt(nodes, 1, "doctor").contains("answers no ping");
        nodes.until("doctor knows whether pings pass", |nodes| Ok(warns(nodes) == is_warned)).unwrap();
    }

    nodes.nodes[1].power_off(&nodes.bed).unwrap();
    block_control_plane(&nodes);
    nodes.nodes[1].plug(&nodes.bed).unwrap();
    nodes.nodes[1].start().unwrap();
    until_answers(&nodes, nodes.nodes[1].host.ip4.into());
    // Each takes a part of a second, so the node has had time to take them.
    (0..8).for_each(|_| until_said(&nodes, 1, "doctor", "no node holds 198.51.100.7"));
    assert!(runs().iter().all(|it| !it.contains('1')), "{:?}", runs());
    nodes.nodes[0].power_off(&nodes.bed).unwrap();
    nodes.until("the cloud leads to the survivor", |_| Ok(runs().iter().all(|it| it.ends_with("1\n")))).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_holder_that_loses_its_public_side_hands_its_addresses_over() {
    let _turn = turn();
    let bed = Testbed::new(&plan(2)).unwrap();
    let folder = bed.folder("hooks").unwrap();
    let hooks = [0, 1].map(|at| routing_hook(&bed, &folder, at));
    let nodes = swarm_on(bed, 1, |at| NodeOptions { arguments: vec![hooks[at].clone()], ..NodeOptions::default() });
    publish(&nodes);
    let IpAddr::V4(public) = nodes.nodes[0].host.public()[0] else { panic!() };
    let [a, b, c, _] = public.octets();
    let (routed, on_link) = (IpAddr::from([198, 51, 100, 7]), IpAddr::from([a, b, c, 200]));
    [routed, on_link].into_iter().for_each(|address| nodes.move_address(address, 0).unwrap());
    let port = |at: usize, change: &str| {
        nodes.bed.outside.ip(&[format!("link set {} {change}", nodes.nodes[at].host.port)]).unwrap();
    };
    let until_moved = |to: usize| {
        let runs = || std::fs::read_to_string(folder.join(routed.to_string())).unwrap_or_default();
        let has_moved = |nodes: &Nodes| {
            Ok(nodes.having(routed)? == [to] && nodes.having(on_link)? == [to] && runs().ends_with(&format!("{to}\n")))
        };
        nodes.until("both addresses have moved", has_moved).unwrap();
    };
    port(0, "down");
    until_moved(1);
    until_said(&nodes, 0, "doctor", "its gateway no longer answers");
    port(0, "up");
    nodes.until_standby(0).unwrap();
    // The link keeps its carrier.
    port(1, "nomaster arp off");
    until_moved(0);
}
