//! Counts that follow real load, and services that sleep.

use std::io::{BufRead as _, BufReader, ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::time::Duration;

use harness::clients::{ask, connect, datagrams};
use harness::load_generator::Load;
use harness::nodes::Nodes;
use harness::{Netns, Transport};

use super::access::{meshctl, task, until_line};
use super::slots::docker;
use super::{IMAGE, TARGET, swarm, turn};

const PORT: u16 = 8080;
/// Longer than a node holds packets.
const PATIENCE: Duration = Duration::from_secs(50);
const SLEEPS: &str = "--label mesh.autoscale.replicas=0-1 --label mesh.autoscale.idle-seconds=3";

fn replicas(nodes: &Nodes, service: &str) -> u64 {
    let spec = &nodes.ask(0, &format!("/services/{service}")).unwrap()["Spec"];
    spec["Mode"]["Replicated"]["Replicas"].as_u64().unwrap()
}

/// Waits until the service has ended its last task, and every node knows.
#[track_caller]
fn until_asleep(nodes: &Nodes, service: &str) {
    let is_asleep = |nodes: &Nodes| {
        Ok(replicas(nodes, service) == 0 && docker(nodes, &format!("service ps -q {service}")).is_empty())
    };
    nodes.until(&format!("{service} is asleep"), is_asleep).unwrap();
}

/// Opens one connection, on which a line has been answered.
#[track_caller]
fn talk(from: &Netns, to: impl Into<IpAddr>, port: u16) -> TcpStream {
    let to = (to.into(), port).into();
    let stream = from.enter(|| connect(to, PATIENCE)).unwrap().unwrap();
    exchange(&stream);
    stream
}

#[track_caller]
fn exchange(mut stream: &TcpStream) {
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(b"hello\n").unwrap();
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).unwrap();
    assert!(line.contains("hello"), "{line}");
}

/// Nobody repeats a datagram, so its answer shows that the node has kept it.
#[track_caller]
fn send_once(from: &Netns, to: impl Into<IpAddr>, port: u16) {
    let to = (to.into(), port).into();
    let socket = from.enter(|| datagrams(to)).unwrap().unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.send(b"hello").unwrap();
    harness::uninterrupted(|| socket.recv(&mut [0; 2048])).unwrap();
}

#[test]
fn a_service_sleeps_and_its_first_client_wakes_it() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    docker(&nodes, "network create -d overlay net");
    let [friend, stranger] = ["friend", "stranger"].map(|name| task(&nodes, name, 1, ""));
    let create = |name: &str, more: &str| {
        docker(&nodes, &format!("service create -d -q --name {name} --network net {SLEEPS} {more}"))
    };
    let ports = |port: u16| format!("-p {port}:{TARGET} -p {port}:{TARGET}/udp {IMAGE}");
    (0..4).for_each(|at| drop(create(&format!("web{at}"), &ports(PORT + at))));
    create("inner", &format!("--label mesh.allow-from=friend {IMAGE} --idle-ms 600000"));
    create("broken", &format!("--entrypoint absent {}", ports(9000)));
    ["web0", "web1", "web2", "web3", "inner"].into_iter().for_each(|service| until_asleep(&nodes, service));
    let (client, [first, second]) = (&nodes.bed.clients[0].ns, [0, 1].map(|at| &nodes.nodes[at].host));
    std::thread::scope(|scope| {
        let in_vain = scope.spawn(|| client.enter(|| connect((second.ip4, 9000).into(), PATIENCE)).unwrap());
        until_line(&nodes, "service ps web0", &["web0: asleep 0-1", "no connection for 3 s"]);
        talk(client, first.ip4, PORT);
        send_once(client, second.ip4, PORT + 1);
        send_once(client, first.ip6, PORT + 2);
        send_once(&second.ns, Ipv4Addr::LOCALHOST, PORT + 3);
        check_inner(&nodes, &friend, &stranger);
        assert_eq!(in_vain.join().unwrap().unwrap_err().kind(), ErrorKind::ConnectionRefused);
    });
}

/// A rule's refusal wakes nothing, and a connection to the task's own address keeps it awake.
fn check_inner(nodes: &Nodes, friend: &Netns, stranger: &Netns) {
    let resolve = |name| nodes.nodes[1].resolve(&friend.path(), name).unwrap_or_default();
    let vip = resolve("inner")[0];
    ask(stranger, Transport::Tcp, vip, TARGET).unwrap_err();
    assert!(until_line(nodes, "explain friend inner:7000", &["it is asleep"]));
    assert_eq!(replicas(nodes, "inner"), 0);
    send_once(friend, vip, TARGET);
    let by_vip = talk(friend, vip, TARGET);
    nodes.until("its task resolves", |_| Ok(!resolve("tasks.inner").is_empty())).unwrap();
    let direct = talk(friend, resolve("tasks.inner")[0], TARGET);
    drop(by_vip);
    // The others were used before it.
    until_asleep(nodes, "web3");
    std::thread::sleep(Duration::from_secs(7));
    assert_eq!(replicas(nodes, "inner"), 1);
    exchange(&direct);
    drop(direct);
    until_asleep(nodes, "inner");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_service_stays_awake_while_a_node_cannot_learn_of_its_sleep() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    let place = "--constraint node.role==manager";
    docker(&nodes, &format!("service create -d -q --name web {place} -p {PORT}:{TARGET} {IMAGE} --idle-ms 600000"));
    nodes
        .until("it answers", |nodes| {
            ask(&nodes.bed.clients[0].ns, Transport::Tcp, nodes.nodes[1].host.ip4, PORT).map(|_| true)
        })
        .unwrap();
    let (client, entry) = (nodes.bed.clients[0].ns.clone(), nodes.nodes[1].host.ip4);
    let open = talk(&client, entry, PORT);
    // With the labels from the start, it could fall asleep just as this connection opens.
    docker(&nodes, &format!("service update -d -q {} web", SLEEPS.replace("--label", "--label-add")));
    nodes.nodes[1].terminate().unwrap();
    until_line(&nodes, "node ls", &["node2", "Disconnected"]);
    drop(open);
    std::thread::sleep(Duration::from_secs(8));
    nodes.until("it is still awake", |nodes| Ok(replicas(nodes, "web") == 1)).unwrap();
    talk(&client, entry, PORT);
    nodes.nodes[1].start().unwrap();
    until_asleep(&nodes, "web");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_count_follows_the_load_and_outlasts_deployments() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let deploy = |line: &str| {
        let labels = "{mesh.autoscale.replicas: 1-4, mesh.autoscale.connections: 4, mesh.autoscale.down-seconds: 2}";
        let web = format!(
            "{{image: '{IMAGE}', command: [--idle-ms, '600000'], ports: ['{PORT}:{TARGET}'], stop_grace_period: 3s, deploy: {{replicas: 1, labels: {labels}}}}}"
        );
        let arguments = ["stack", "deploy", "-d", "--resolve-image=never", "-c", "-", "s"];
        let command = if line == "meshctl" {
            nodes.nodes[0].meshctl_command(&arguments).unwrap()
        } else {
            nodes.nodes[0].command(&arguments)
        };
        let output = command.input(format!("{{version: '3.8', services: {{web: {web}}}}}").as_bytes()).run().unwrap();
        output.stdout + &output.stderr
    };
    deploy("meshctl");
    let busy = "service create -d --name busy --limit-cpu 0.03 --label mesh.autoscale.replicas=1-2 --label mesh.autoscale.cpu=0.002 --entrypoint sh";
    nodes.docker(0, &busy.split(' ').chain([IMAGE, "-c", "while :; do :; done"]).collect::<Vec<_>>()).unwrap();
    nodes.until_running(0, "s_web", 1).unwrap();
    let (client, node) = (&nodes.bed.clients[0].ns, nodes.nodes[0].host.ip4);
    nodes.until("it answers", |_| ask(client, Transport::Tcp, node, PORT).map(|_| true)).unwrap();
    let open: Vec<_> = (0..20).map(|_| talk(client, node, PORT)).collect();
    nodes.until_running(0, "s_web", 4).unwrap();
    open.iter().for_each(exchange);
    assert!(nodes.ask(0, "/services/s_web").unwrap()["PreviousSpec"].is_null());
    assert!(deploy("meshctl").contains("Unchanged service s_web"));
    assert_eq!(meshctl(&nodes, "stack history s").0.lines().count(), 2);
    assert!(deploy("docker").contains("keeps 4 replicas instead of 1"));
    let (said, has_scaled) = meshctl(&nodes, "service scale s_web=9");
    assert!(!has_scaled && said.contains("mesh.autoscale.replicas=1-4"), "{said}");
    until_line(&nodes, "top --once", &["s_web", "4/4 (autoscaled 1-4)"]);
    // The step may have come before the last of them was open.
    until_line(&nodes, "service ps s_web", &["scaled to 4", "(connections: ", "with a target of 4 for each task"]);
    drop(open);
    let load = Load::start(client, &[node], PORT, 1).unwrap();
    nodes.until("one task is left", |nodes| Ok(docker(nodes, "service ps -q s_web").lines().count() == 1)).unwrap();
    load.end().check(100).unwrap();
    nodes.until_running(0, "busy", 2).unwrap();
    let events = docker(&nodes, "events --since 1 --until 0s --filter type=service");
    assert!(events.contains("autoscale=cpu: ") && events.contains("replicas.new=2, replicas.old=1"), "{events}");
    let global = "service create -d --mode global --label mesh.autoscale.replicas=1-2 --label mesh.autoscale.cpu=1";
    let said = nodes.nodes[0].refused(&global.split(' ').chain([IMAGE]).collect::<Vec<_>>()).unwrap();
    assert!(said.contains("is for replicated services"), "{said}");
}
