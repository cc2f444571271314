//! The firewall of a host holds for its published ports and against its tasks. The second node has XDP, and the first has not.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use harness::clients::{ask, datagrams};
use harness::floating::FLOATING;
use harness::nodes::{NodeOptions, Nodes};
use harness::ufw::Ufw;
use harness::{Netns, Testbed, Transport, servers};

use super::floating::{self, attempt, meshctl, until_said};
use super::slots::docker;
use super::{IMAGE, TARGET, plan, swarm, swarm_on, turn};
use crate::path::clients::LongConnection;

/// What the manual tells users to allow between nodes.
pub(super) const SWARM_PORTS: [&str; 3] = ["2377/tcp", "7946", "4789/udp"];
const INGRESS: u16 = 8080;
const HOST_MODE: u16 = 8081;
const STANDALONE: u16 = 8082;
/// The port of a program of the host.
const OWN: u16 = 9090;

/// Publishes [`INGRESS`] and [`HOST_MODE`] on each node, for both protocols.
fn publish(nodes: &Nodes) {
    let port =
        |number, mode, protocol| format!("-p published={number},target={TARGET},mode={mode},protocol={protocol}");
    let ports = ["tcp", "udp"].map(|it| format!("{} {}", port(INGRESS, "ingress", it), port(HOST_MODE, "host", it)));
    docker(nodes, &format!("service create -d --name web --mode global {} {IMAGE} --idle-ms 600000", ports.join(" ")));
    nodes.until_running(0, "web", nodes.nodes.len()).unwrap();
}

/// The addresses of the nodes on the wire, in both families.
fn entries(nodes: &Nodes) -> Vec<IpAddr> {
    nodes.nodes.iter().flat_map(|node| [node.host.ip4.into(), node.host.ip6.into()]).collect()
}

/// Whether each address answers at the port, by TCP and then by UDP.
fn answers(from: &Netns, addresses: &[IpAddr], port: u16) -> Vec<bool> {
    let ways = addresses.iter().flat_map(|to| [Transport::Tcp, Transport::Udp].map(|transport| (*to, transport)));
    std::thread::scope(|scope| {
        let asking = Vec::from_iter(ways.map(|(to, transport)| scope.spawn(move || ask(from, transport, to, port))));
        asking.into_iter().map(|it| it.join().unwrap().is_ok()).collect()
    })
}

#[track_caller]
fn until_open(nodes: &Nodes, port: u16) {
    let is_open = |nodes: &Nodes| {
        let found = answers(&nodes.bed.clients[0].ns, &entries(nodes), port);
        anyhow::ensure!(!found.contains(&false), "{found:?}");
        Ok(true)
    };
    nodes.until(&format!("port {port} is open"), is_open).unwrap();
}

#[track_caller]
fn assert_closed(nodes: &Nodes, port: u16) {
    let found = answers(&nodes.bed.clients[0].ns, &entries(nodes), port);
    assert!(!found.contains(&true), "port {port}: {found:?}");
}

fn enable_ufw(nodes: &Nodes) -> Vec<Ufw> {
    nodes.nodes.iter().map(|node| Ufw::enable(&nodes.bed, &node.host, &SWARM_PORTS).unwrap()).collect()
}

fn load_rules(ns: &Netns, rules: &str) {
    ns.command(["nft", "-f", "-"]).input(format!("flush ruleset\n{rules}\n").as_bytes()).run().unwrap();
}

pub(super) fn drops(nodes: &Nodes, at: usize, reason: &str) -> u64 {
    let rows = nodes.nodes[at].dump("DROPS").unwrap();
    rows.iter().find(|row| row["name"] == reason).unwrap()["count"].as_u64().unwrap()
}

#[test]
fn ufw_decides_who_reaches_a_published_port_of_any_kind() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    publish(&nodes);
    let ports = format!("{STANDALONE}:{TARGET}");
    for node in &nodes.nodes {
        node.docker(&["run", "-d", "-p", &ports, "-p", &format!("{ports}/udp"), IMAGE]).unwrap();
    }
    let all = [INGRESS, HOST_MODE, STANDALONE];
    all.into_iter().for_each(|port| until_open(&nodes, port));
    let client = nodes.bed.clients[0].clone();
    let mut earlier =
        Vec::from_iter(entries(&nodes).into_iter().map(|to| LongConnection::open(&client.ns, to, INGRESS)));

    let firewalls = enable_ufw(&nodes);
    let on_all = |line: &str| firewalls.iter().for_each(|ufw| ufw.run(line).unwrap());
    let is_closed = |nodes: &Nodes| Ok(!answers(&client.ns, &entries(nodes), INGRESS).contains(&true));
    nodes.until_safe("the daemons have noticed the firewall", is_closed).unwrap();
    all.into_iter().for_each(|port| assert_closed(&nodes, port));
    earlier.iter_mut().for_each(|connection| drop(connection.ask().unwrap()));
    until_said(&nodes, 0, "doctor", "the firewall of node1, node2 has kept clients from port 8080/tcp of web");
    let explained = attempt(&nodes, 0, &format!("explain {} web:{INGRESS}", client.ip4));
    assert!(explained.contains("`ufw allow 8080/tcp`"), "{explained}");

    on_all(&format!("allow {INGRESS}"));
    until_open(&nodes, INGRESS);
    assert_closed(&nodes, HOST_MODE);
    on_all(&format!("allow {HOST_MODE},{STANDALONE}/tcp"));
    on_all(&format!("allow {HOST_MODE},{STANDALONE}/udp"));
    all.into_iter().for_each(|port| until_open(&nodes, port));

    // As fail2ban does, and without any daemon.
    nodes.nodes.iter_mut().for_each(|node| node.kill().unwrap());
    until_open(&nodes, INGRESS);
    for address in [IpAddr::from(client.ip4), client.ip6.into()] {
        on_all(&format!("prepend reject from {address}"));
    }
    assert_closed(&nodes, INGRESS);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn connections_through_ufw_leave_nothing_in_its_conntrack_table() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    publish(&nodes);
    enable_ufw(&nodes).iter().for_each(|ufw| ufw.run(&format!("allow {INGRESS}")).unwrap());
    until_open(&nodes, INGRESS);
    for (at, to) in entries(&nodes).into_iter().cycle().take(400).enumerate() {
        ask(&nodes.bed.clients[0].ns, Transport::Tcp, to, INGRESS).unwrap_or_else(|error| panic!("{at}: {error:#}"));
    }
    for node in &nodes.nodes {
        // `nf_conntrack_count` would include entries that have expired.
        let table = node.ns().run(["conntrack", "--dump"]).unwrap().stdout;
        let is_of_client = |entry: &str| entry.starts_with("tcp") && entry.contains(&format!("dport={INGRESS} "));
        assert!(!table.lines().any(is_of_client), "{table}");
        // The node's tunnel probes account for up to 30: one a second, each tracked for 30 s.
        assert!((1..50).contains(&table.lines().count()), "{table}");
        let counters = node.dump("COUNTERS").unwrap();
        assert!(counters.iter().any(|row| row["name"] == "FirewallAsked" && row["count"] != 0), "{counters:?}");
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn under_any_rules_of_nftables_a_published_port_is_as_reachable_as_a_program_of_the_host() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let _programs = Vec::from_iter(nodes.nodes.iter().map(|node| servers::whoami(node.ns(), "host", OWN).unwrap()));
    nodes.nodes.iter().for_each(|node| load_rules(node.ns(), "table inet t {}"));
    publish(&nodes);
    until_open(&nodes, INGRESS);
    let client = &nodes.bed.clients[0];
    let (ports, ip4, ip6) = (format!("th dport {{ {INGRESS}, {OWN} }}"), client.ip4, client.ip6);
    let ours = format!("meta l4proto {{ tcp, udp }} {ports}");
    // The rule, and how many of the eight ways it leaves open.
    for (hook, rules, open) in [
        ("input priority 0", format!("ip saddr @banned {ours} drop"), 4),
        ("input priority 0", format!("ip6 saddr {ip6} {ours} reject"), 4),
        ("input priority 0", format!("meta l4proto tcp {ports} reject with tcp reset"), 4),
        ("prerouting priority raw", format!("meta l4proto udp {ports} drop"), 4),
        (
            "input priority 0",
            format!("ct state invalid drop; iifname eth0 ct state new,established accept; {ours} drop"),
            8,
        ),
        ("input priority 0", format!("iifname {{ lo, eth1 }} accept; {ours} drop"), 0),
        ("input priority 0", format!("ip daddr {} accept; {ours} drop", nodes.nodes[1].host.ip4), 2),
        ("forward priority 0", "drop".to_owned(), 8),
    ] {
        let set = format!("set banned {{ type ipv4_addr; elements = {{ {ip4} }}; }}");
        let table = format!("table inet t {{ {set}; chain c {{ type filter hook {hook}; {rules}; }}; }}");
        nodes.nodes.iter().for_each(|node| load_rules(node.ns(), &table));
        let [own, published] = [OWN, INGRESS].map(|port| answers(&client.ns, &entries(&nodes), port));
        assert_eq!(published, own, "{rules}");
        assert_eq!(own.iter().filter(|it| **it).count(), open, "{rules}");
    }
    assert!([0, 1].iter().all(|at| drops(&nodes, *at, "HostFirewall") > 0));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_first_datagram_in_fragments_gets_its_verdict() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    publish(&nodes);
    let firewalls = enable_ufw(&nodes);
    let is_answered = |to: IpAddr| {
        let socket = nodes.bed.clients[0].ns.enter(|| datagrams(SocketAddr::new(to, INGRESS))).unwrap().unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        socket.send(&[b'x'; 4000]).is_ok() && socket.recv(&mut [0; 8192]).is_ok()
    };
    nodes.until_safe("all are denied", |nodes| Ok(!entries(nodes).into_iter().any(is_answered))).unwrap();
    firewalls.iter().for_each(|ufw| ufw.run(&format!("allow {INGRESS}/udp")).unwrap());
    nodes.until("all are admitted", |nodes| Ok(entries(nodes).into_iter().all(is_answered))).unwrap();
}

#[test]
fn a_task_is_a_stranger_to_its_host_unless_the_node_ignores_its_firewall() {
    let _turn = turn();
    let arguments = |at| if at == 1 { vec!["--host-firewall=ignore".to_owned()] } else { Vec::new() };
    let options = |at| NodeOptions { arguments: arguments(at), ..NodeOptions::default() };
    let nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    let _programs = Vec::from_iter(nodes.nodes.iter().map(|node| servers::whoami(node.ns(), "host", OWN).unwrap()));
    docker(&nodes, "network create -d overlay --ipv6 net");
    docker(&nodes, &format!("service create -d --name web --mode global --network net -p {INGRESS}:{TARGET} {IMAGE}"));
    nodes.until_running(0, "web", 2).unwrap();
    let reaches_host = |at: usize| {
        let node = &nodes.nodes[at];
        answers(&Netns::at(&node.spaces().unwrap()[0]), &[node.host.ip4.into(), node.host.ip6.into()], OWN)
    };
    nodes.until("tasks reach their hosts", |_| Ok([0, 1].map(reaches_host) == [[true; 4]; 2])).unwrap();

    let firewalls = enable_ufw(&nodes);
    assert_eq!([0, 1].map(reaches_host), [[false; 4], [true; 4]]);
    let is_open = |at: usize| ask(&nodes.bed.clients[0].ns, Transport::Tcp, nodes.nodes[at].host.ip4, INGRESS).is_ok();
    nodes.until_safe("only the first has closed its port", |_| Ok([0, 1].map(is_open) == [false, true])).unwrap();
    // A host reaches its own ports on `lo`, which ufw allows.
    ask(nodes.nodes[0].ns(), Transport::Tcp, nodes.nodes[0].host.ip4, INGRESS).unwrap();
    firewalls[0].run(&format!("allow in on mesh-tasks to any port {OWN}")).unwrap();
    assert_eq!(reaches_host(0), [true; 4]);
    assert_eq!(answers(&nodes.bed.clients[0].ns, &[nodes.nodes[0].host.ip4.into()], OWN), [false; 2]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_floating_address_leaves_a_node_whose_firewall_closes_its_port() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    floating::publish(&nodes);
    nodes.move_address(FLOATING, 1).unwrap();
    let _closed = Ufw::enable(&nodes.bed, &nodes.nodes[1].host, &SWARM_PORTS).unwrap();
    nodes.until("the open node holds it", |nodes| Ok(nodes.having(FLOATING)? == [0])).unwrap();
    floating::until_answers(&nodes, FLOATING);
    until_said(&nodes, 0, "doctor", "firewall closes port 8080/tcp, which other nodes would serve");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_tunnel_is_accepted_only_on_an_interface_that_leads_to_its_node() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    publish(&nodes);
    until_open(&nodes, INGRESS);
    let ([first, second], outside) = ([0, 1].map(|at| &nodes.nodes[at].host), &nodes.bed.outside);
    outside.ip(&[format!("route add {} via {}", second.ip4, second.public()[0])]).unwrap();
    let socket = outside.enter(|| UdpSocket::bind((first.ip4, 0))).unwrap().unwrap();
    // The header has the ingress VNI, 4095.
    let vxlan = [&[8, 0, 0, 0, 0, 0x0f, 0xff, 0][..], &[0; 60]].concat();
    assert_eq!(drops(&nodes, 1, "WrongInterface"), 0);
    socket.send_to(&vxlan, (second.ip4, 4789)).unwrap();
    nodes.until_safe("it is dropped", |nodes| Ok(drops(nodes, 1, "WrongInterface") == 1)).unwrap();
}

#[test]
fn a_new_swarm_bans_the_metadata_addresses_by_ordinary_rules() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let is_banned = |subnet: &str| {
        let listed = meshctl(&nodes, 0, "firewall ls --egress");
        listed.lines().any(|line| line.split_whitespace().eq([subnet, "ban", "swarm"]))
    };
    assert!(is_banned("169.254.0.0/16") && is_banned("fd00:ec2::254/128"));
    meshctl(&nodes, 0, "firewall rm --egress --all-nodes fd00:ec2::254");
    assert!(is_banned("169.254.0.0/16") && !is_banned("fd00:ec2::254/128"));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_restriction_that_was_added_by_hand_outlasts_deployments() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let path = nodes.bed.folder("stack").unwrap().join("stack.yml");
    let deploy = format!("stack deploy --resolve-image never -c {} s", path.display());
    let write = |labels: &str| {
        let web = format!("image: '{IMAGE}', ports: ['{INGRESS}:{TARGET}'], deploy: {{labels: [{labels}]}}");
        std::fs::write(&path, format!("version: '3.9'\nservices: {{web: {{{web}}}}}")).unwrap();
    };
    let labels = || docker(&nodes, "service inspect -f {{.Spec.Labels}} s_web");
    write("mesh.balancing=maglev");
    meshctl(&nodes, 0, &deploy);
    docker(&nodes, "service update -d --label-add mesh.port.8080.allow=192.0.2.7 s_web");
    write("");
    let refused = nodes.nodes[0].refused(&Vec::from_iter(deploy.split(' '))).unwrap();
    assert!(refused.contains("would lose its label mesh.port.8080.allow=192.0.2.7"), "{refused}");
    for (line, has_policy) in [(&*deploy, false), ("stack rollback s", true), (&deploy, false), (&deploy, false)] {
        meshctl(&nodes, 0, line);
        let labels = labels();
        assert!(
            labels.contains("mesh.port.8080.allow:") && labels.contains("mesh.balancing") == has_policy,
            "{labels}"
        );
    }
    for (label, why) in [("mesh.port.7000.allow=192.0.2.7", "names no published port"), ("mesh.alow-from=a", "unknown")]
    {
        write(label);
        let said = attempt(&nodes, 0, &deploy);
        assert!(said.contains(why) && !labels().contains(&label.replace('=', ":")), "{said}");
    }
    let refused = nodes.nodes[0].refused(&["run", "-d", "-l", "mesh.allow-from=a", IMAGE]).unwrap();
    assert!(refused.contains("would have no effect on a standalone container"), "{refused}");
}
