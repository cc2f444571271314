//! Nodes with two NICs: tunnels take the private one, and clients come by the public one.

use std::net::{IpAddr, Ipv4Addr};

use harness::clients::{ask, curl, seen, url};
use harness::nodes::Nodes;
use harness::{Transport, servers};

use super::{IMAGE, NAMED, TARGET, assert_served_by, names, nodes, turn, until_ready};

const PORT: u16 = 8080;
/// Where somebody outside listens.
const OUTSIDE: u16 = 9000;

/// A cable from the client to a node; which address each has there.
fn connect(nodes: &Nodes, at: usize) -> (Ipv4Addr, Ipv4Addr) {
    let (client, node) = (&nodes.bed.clients[0].ns, &nodes.nodes[at].host.ns);
    let number = u8::try_from(at).unwrap();
    let (near, far) = (Ipv4Addr::new(198, 51, 100, 4 * number + 1), Ipv4Addr::new(198, 51, 100, 4 * number + 2));
    let lines = |name: &str, address: Ipv4Addr| {
        vec![format!("addr add {address}/30 dev {name}"), format!("link set {name} up")]
    };
    client.ip(&[format!("link add public{at} type veth peer name public netns {}", node.name())]).unwrap();
    client.ip(&lines(&format!("public{at}"), near)).unwrap();
    node.ip(&lines("public", far)).unwrap();
    (near, far)
}

/// Each card has a gateway, and a rule leads there what is sent from its address: so do replies of tasks on other nodes.
#[track_caller]
fn check_source_routing(nodes: &Nodes, (client, public): (Ipv4Addr, Ipv4Addr)) {
    let (outside, node) = (&nodes.bed.clients[0].ns, &nodes.nodes[0].host.ns);
    let far = Ipv4Addr::new(10, 61, 0, 5);
    outside.ip(&[format!("addr add {far}/32 dev lo")]).unwrap();
    node.ip(&[format!("route add default via {client} table 100"), format!("rule add from {public} lookup 100")])
        .unwrap();
    until_both_answer(nodes, far, public);
}

/// Requests come by the public card, and only the private one has a route back: replies take it, as those of the host do.
#[track_caller]
fn check_asymmetric_route(nodes: &Nodes, public: Ipv4Addr) {
    let (outside, node) = (&nodes.bed.clients[0], &nodes.nodes[0].host.ns);
    let far = Ipv4Addr::new(10, 62, 0, 5);
    // As a router, it answers ARP only for the address of that link.
    outside.ns.sysctl("net/ipv4/conf/all/arp_ignore", "1").unwrap();
    outside.ns.ip(&[format!("addr add {far}/32 dev lo")]).unwrap();
    // A table that only marked packets reach is no way back.
    let marked = ["route add default dev public table 102", "rule add fwmark 2 table 102"].map(str::to_owned);
    node.ip(&marked).unwrap();
    node.ip(&[format!("route add {far} via {}", outside.ip4)]).unwrap();
    until_both_answer(nodes, far, public);
}

/// The address is on a macvlan, and the card below it, where the frames arrive, has a route that covers the client too.
#[track_caller]
fn check_macvlan(nodes: &Nodes) {
    let (outside, node) = (&nodes.bed.clients[0].ns, &nodes.nodes[0].host.ns);
    let (near, far) = (Ipv4Addr::new(10, 63, 0, 5), Ipv4Addr::new(10, 63, 0, 1));
    outside.ip(&[format!("addr add {near}/24 dev public0")]).unwrap();
    node.ip(&[
        "route add 10.63.0.0/16 via 198.51.100.99 dev public onlink".to_owned(),
        "link add link public name upper up type macvlan mode bridge".to_owned(),
        format!("addr add {far}/24 dev upper"),
    ])
    .unwrap();
    until_both_answer(nodes, near, far);
}

/// A card without an address shares the private LAN, and its answer to ARP has won: clients and tunnels come by it.
#[track_caller]
fn check_spare_card(nodes: &Nodes) {
    let (node, client, wire) = (&nodes.nodes[0].host, &nodes.bed.clients[0], &nodes.bed.wire);
    let mac = "02:00:00:00:64:01";
    wire.ip(&[format!(
        "link add spare master wire up type veth peer name spare address {mac} netns {}",
        node.ns.name()
    )])
    .unwrap();
    node.ns.ip(&["link set spare up".to_owned()]).unwrap();
    let others = [client, &nodes.nodes[1].host];
    for other in others {
        other.ns.ip(&[format!("neigh replace {} lladdr {mac} dev {}", node.ip4, other.uplink)]).unwrap();
    }
    until_both_answer(nodes, client.ip4, node.ip4);
    until_both_answer(nodes, client.ip4, nodes.nodes[1].host.ip4);
    wire.ip(&["link del spare".to_owned()]).unwrap();
    for other in others {
        other.ns.ip(&[format!("neigh del {} dev {}", node.ip4, other.uplink)]).unwrap();
    }
}

#[track_caller]
fn until_both_answer(nodes: &Nodes, from: Ipv4Addr, to: Ipv4Addr) {
    let (outside, from) = (&nodes.bed.clients[0].ns, from.to_string());
    let answers = |_: &Nodes| {
        let asked = (0..24).map(|_| curl(outside, &url(to, PORT), &["--interface", &from, "--max-time", "1"]));
        let met: Vec<_> = asked.map(|answer| Ok(seen(&answer?.body)?.name)).collect::<anyhow::Result<_>>()?;
        Ok(met.into_iter().collect::<std::collections::BTreeSet<_>>() == names(2))
    };
    nodes.until(&format!("both tasks answer {from}"), answers).unwrap();
}

#[test]
fn ports_answer_at_every_card_and_tasks_leave_by_it() {
    let _turn = turn();
    let nodes = nodes(2);
    let (client, public) = connect(&nodes, 0);
    nodes.form(1).unwrap();
    until_ready(&nodes, 2);
    let publish = format!("{PORT}:{TARGET}");
    let fixed = ["service", "create", "-d", "-q", "--name", "web", "--replicas", "2", "-p", &publish];
    nodes.docker(0, &[&fixed[..], &NAMED, &[IMAGE]].concat()).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    let answers = |at: IpAddr| ask(&nodes.bed.clients[0].ns, Transport::Tcp, at, PORT);
    nodes.until("the public address answers", |_| Ok(answers(public.into()).is_ok())).unwrap();
    // By both tasks, of which one is on the other node; each sees the client as it is.
    let mut met = std::collections::BTreeSet::new();
    for _ in 0..100 {
        let seen = answers(public.into()).unwrap();
        assert_eq!(seen.peer.ip(), IpAddr::from(client));
        met.insert(seen.name);
    }
    assert_eq!(met, names(2));
    assert_served_by(&nodes, nodes.nodes[0].host.ip4.into(), PORT, &names(2));

    // An address that comes later, as a floating one.
    let floating = Ipv4Addr::new(203, 0, 113, 7);
    nodes.bed.clients[0].ns.ip(&[format!("route add {floating} via {public}")]).unwrap();
    nodes.nodes[0].host.ns.ip(&[format!("addr add {floating}/32 dev public")]).unwrap();
    nodes.until("it answers too", |_| Ok(answers(floating.into()).is_ok())).unwrap();
    // And one that a route leads to, on no card.
    let routed = Ipv4Addr::new(203, 0, 113, 8);
    nodes.bed.clients[0].ns.ip(&[format!("route add {routed} via {public}")]).unwrap();
    nodes.nodes[0].host.ns.ip(&[format!("addr add {routed}/32 dev lo")]).unwrap();
    nodes.until("the routed one answers too", |_| Ok(answers(routed.into()).is_ok())).unwrap();

    check_spare_card(&nodes);
    check_macvlan(&nodes);
    check_asymmetric_route(&nodes, public);
    check_source_routing(&nodes, (client, public));

    // A task of the node reaches who is behind that card, from the node's address there.
    let _server = servers::whoami(&nodes.bed.clients[0].ns, "outside", OUTSIDE).unwrap();
    let space = nodes.nodes[0].spaces().unwrap().remove(0);
    let leaves = |_: &Nodes| {
        let seen = ask(&harness::Netns::at(&space), Transport::Tcp, client, OUTSIDE)?;
        Ok(seen.name == "outside" && seen.peer.ip() == IpAddr::from(public))
    };
    nodes.until("a task gets out", leaves).unwrap();
}
