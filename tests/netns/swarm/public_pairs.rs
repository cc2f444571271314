//! Nodes with public data path addresses encrypt all their traffic.

use std::net::{IpAddr, Ipv4Addr};

use harness::nodes::Nodes;
use harness::ufw::Ufw;
use harness::{Capture, Netns, describe};

use super::encrypted::{are_both_met, can_encrypt};
use super::host_firewall::SWARM_PORTS;
use super::slots::docker;
use super::{IMAGE, TARGET, nodes, patiently, turn};
use crate::path::clients::LongConnection;

const PORT: u16 = 8080;

/// Makes a swarm of the first node, with tunnels at its public address.
pub(super) fn init(nodes: &Nodes) {
    let host = &nodes.nodes[0].host;
    docker(nodes, &format!("swarm init --advertise-addr {} --data-path-addr {}", host.ip4, host.public()[0]));
}

/// Lets the second node join with tunnels at this address.
pub(super) fn join(nodes: &Nodes, data_path: IpAddr) -> anyhow::Result<String> {
    let (token, [manager, own]) =
        (docker(nodes, "swarm join-token -q worker"), [0, 1].map(|at| nodes.nodes[at].host.ip4));
    let line = format!("swarm join --token {token} --advertise-addr {own} --data-path-addr {data_path} {manager}:2377");
    nodes.docker(1, &Vec::from_iter(line.split_whitespace()))
}

/// A task on each node, in an ordinary network and behind a published port.
pub(super) fn create_service(nodes: &Nodes) {
    docker(nodes, "network create -d overlay --subnet 10.9.0.0/24 net");
    let program = format!("{IMAGE} --idle-ms 3600000");
    docker(nodes, &format!("service create -d -q --name web --mode global --network net -p {PORT}:{TARGET} {program}"));
}

/// Waits until the first node's task reaches both, and returns that task and the VIP.
pub(super) fn until_both_met(nodes: &Nodes) -> (Netns, IpAddr) {
    patiently(nodes, "the service runs", |nodes| Ok(nodes.running(0, "web")?.len() == 2));
    let vips = docker(nodes, "service inspect web --format {{.Endpoint.VirtualIPs}}");
    let vip = vips.split([' ', '/']).find(|word| word.starts_with("10.9.0.")).unwrap().parse().unwrap();
    let task = Netns::at(&nodes.nodes[0].spaces().unwrap()[0]);
    patiently(nodes, "both tasks answer", |_| Ok(are_both_met(&task, vip, TARGET)));
    (task, vip)
}

/// Captures the public card of the second node.
pub(super) fn capture(nodes: &Nodes) -> Capture {
    Capture::start(&nodes.bed.outside, &nodes.nodes[1].host.port, "not arp and not ip6").unwrap()
}

/// The frames that have the question of a client, or the port of a task in a tunnel.
pub(super) fn clear_text(wire: &mut Capture) -> Vec<String> {
    let frames = wire.stop().unwrap();
    assert!(!frames.is_empty(), "nothing has crossed the wire");
    let has = |frame: &[u8], text: &[u8]| frame.windows(text.len()).any(|it| it == text);
    let is_clear = |frame: &&Vec<u8>| {
        has(frame, b"hello") || has(frame, b"still there") || describe(frame).contains(&format!(":{TARGET}"))
    };
    frames.iter().filter(is_clear).map(|frame| describe(frame)).collect()
}

#[test]
fn a_public_node_joins_only_if_both_can_encrypt_and_then_sends_no_clear_text() {
    let _turn = turn();
    let nodes = nodes(2);
    init(&nodes);
    let (mut wire, public) = (capture(&nodes), nodes.nodes[1].host.public()[0]);
    let has_esp = can_encrypt(nodes.nodes[0].ns());
    if !has_esp {
        let refused = format!("{:#}", join(&nodes, public).unwrap_err());
        assert!(refused.contains("the kernel lacks CONFIG_") && refused.contains("--encrypt never"), "{refused}");
        nodes.nodes[0].meshctl(&["swarm", "update", "--encrypt", "never"]).unwrap();
    }
    create_service(&nodes);
    join(&nodes, public).unwrap();
    until_both_met(&nodes);
    assert!(are_both_met(&nodes.bed.clients[0].ns, nodes.nodes[1].host.ip4.into(), PORT));
    let clear = clear_text(&mut wire);
    assert_eq!(clear.is_empty(), has_esp, "{clear:#?}");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_public_pair_works_under_ufw_and_behind_a_nat_and_through_restarts() {
    let _turn = turn();
    let mut nodes = nodes(2);
    let has_esp = can_encrypt(nodes.nodes[0].ns());
    // The router translates between the second node's private address and a public one.
    let (public, private) = (Ipv4Addr::new(198, 19, 0, 2), Ipv4Addr::new(172, 30, 0, 2));
    let (host, router) = (nodes.nodes[1].host.clone(), &nodes.bed.outside);
    let moved = ["-4 addr flush dev eth1".to_owned(), format!("addr add {private}/24 dev eth1")];
    moved.iter().for_each(|line| drop(host.ns.run(format!("ip {line}").split(' ')).unwrap()));
    host.ns.ip(&["route add default via 172.30.0.1".to_owned()]).unwrap();
    router.ip(&["addr add 172.30.0.1/24 dev lan".to_owned()]).unwrap();
    router.sysctl("net/ipv4/ip_forward", "1").unwrap();
    // Both nodes are on its link, so a redirect would lead the kernel's ESP past the NAT.
    ["all", "lan"]
        .into_iter()
        .for_each(|on| router.sysctl(&format!("net/ipv4/conf/{on}/send_redirects"), "0").unwrap());
    let chain = |hook, rule| format!("chain {hook} {{ type filter hook {hook} priority raw; {rule}; }}");
    let inward = chain("prerouting", format!("ip daddr {public} ip daddr set {private}"));
    let outward = chain("postrouting", format!("ip protocol 50 drop; ip saddr {private} ip saddr set {public}"));
    router
        .command(["nft", "-f", "-"])
        .input(format!("table ip nat {{ {inward}; {outward}; }}\n").as_bytes())
        .run()
        .unwrap();
    for node in &nodes.nodes {
        Ufw::enable(&nodes.bed, &node.host, &SWARM_PORTS).unwrap();
    }
    let mut wire = capture(&nodes);
    init(&nodes);
    if !has_esp {
        nodes.nodes[0].meshctl(&["swarm", "update", "--encrypt", "never"]).unwrap();
    }
    create_service(&nodes);
    join(&nodes, public.into()).unwrap();
    let (task, vip) = until_both_met(&nodes);
    let mut open = Vec::from_iter((0..8).map(|_| LongConnection::open(&task, vip, TARGET)));
    for at in [1, 0] {
        nodes.nodes[at].install(None).unwrap();
        patiently(&nodes, "its programs are replaced", |nodes| Ok(nodes.nodes[at].current_log()?.contains("hook: ")));
        until_both_met(&nodes);
    }
    open.iter_mut().for_each(|connection| drop(connection.ask().unwrap()));
    let clear = clear_text(&mut wire);
    assert_eq!(clear.is_empty(), has_esp, "{clear:#?}");
}
