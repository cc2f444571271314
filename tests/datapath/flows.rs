//! The flow table: one entry per flow, eviction, and persistence of backends.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use harness::Packet;
use harness::packet::{tcp, udp};
use harness::prog_test_run::{Hook, Node};
use mesh_common::counter::Counter;
use mesh_common::counter::Counter::{FlowEvicted, FlowNew, Local, Reply};
use mesh_common::drop::DropReason::{PortTaken, UnknownFlow};
use mesh_common::flow::{Flow, FlowKey, NewFlowRate, WAYS, state};
use mesh_common::flow_view::ReplyRoute;
use mesh_common::header::proto;
use mesh_common::limits;
use mesh_daemon::datapath::balancing::Balancing;
use mesh_daemon::datapath::desired::addr;

use crate::check::{check, passes, redirects, turns_back};
use crate::fixtures::{
    BULK, CLIENT_MAC, ROUTER, Site, Topology, V4, XDP, at, from_task, link, mac, red, uplink_mac, web,
};

const TASK: u8 = 21;

/// A client's end of a flow to the published port, whose backend is task 0 on the ingress node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Client {
    host: u8,
    port: u16,
}

impl Client {
    fn end(self) -> String {
        at(&V4.client(self.host), self.port)
    }

    fn request(self) -> Packet {
        tcp(&*self.end(), "192.0.2.1:8080").macs(CLIENT_MAC, uplink_mac(0))
    }

    fn reaches(self) -> Packet {
        tcp(&*self.end(), "10.0.0.21:80").macs(ROUTER, mac(TASK))
    }

    fn key(self) -> FlowKey {
        FlowKey {
            client: addr(V4.client(self.host).parse().unwrap()),
            ifindex: link(0),
            client_port: self.port.to_be_bytes(),
            backend_port: 80u16.to_be_bytes(),
            proto: proto::TCP,
        }
    }

    #[track_caller]
    fn opens(self, node: &Node, counters: &[Counter]) {
        check(
            node,
            XDP,
            &format!("{self:?} opens"),
            self.request().syn(),
            &redirects(self.reaches().syn()).counting(counters),
        );
    }

    #[track_caller]
    fn sends(self, node: &Node, with: impl Fn(Packet) -> Packet) {
        let expect = redirects(with(self.reaches())).counting(&[Local]);
        check(node, XDP, &format!("{self:?} sends"), with(self.request()), &expect);
    }

    #[track_caller]
    fn receives(self, node: &Node, with: impl Fn(Packet) -> Packet) {
        let answer = |from: &str| with(tcp(from, &*self.end())).macs(mac(TASK), ROUTER);
        let expect = redirects(answer("192.0.2.1:8080")).counting(&[Reply]);
        check(node, from_task(0), &format!("{self:?} hears"), answer("10.0.0.21:80"), &expect);
    }

    #[track_caller]
    fn connects(self, node: &Node, counters: &[Counter]) {
        self.opens(node, counters);
        self.completes(node);
    }

    #[track_caller]
    fn completes(self, node: &Node) {
        self.receives(node, |packet| packet.syn().ack(2));
        self.sends(node, |packet| packet.ack(2));
    }

    fn flow(self, node: &Node) -> Option<Flow> {
        let key = self.key();
        let flows = node.flows().unwrap();
        flows.into_iter().find(|flow| (flow.client, flow.client_port) == (key.client, key.client_port))
    }
}

fn site() -> Site {
    Site::new(Topology::new(V4, &[web(0, TASK)]).with_web(), 1)
}

const NEW: &[Counter] = &[FlowNew, Local];
const EVICTS: &[Counter] = &[FlowNew, FlowEvicted, Local];

/// Clients whose flows hash to this set.
fn clients_of(node: &Node, set: usize, key: impl Fn(Client) -> FlowKey) -> impl Iterator<Item = Client> {
    let sets = node.flow_sets();
    (1..=250).flat_map(move |host| {
        let key = key(Client { host, port: 0 });
        let is_in =
            move |port: &u16| (FlowKey { client_port: port.to_be_bytes(), ..key }.hash() % sets) as usize == set;
        (1024..60000).filter(is_in).map(move |port| Client { host, port })
    })
}

/// Clients of one set, whose siblings are full of established connections.
fn colliding_clients(node: &Node, count: usize) -> Vec<Client> {
    for sibling in 1..=WAYS {
        clients_of(node, sibling, Client::key).take(WAYS).for_each(|client| client.connects(node, NEW));
    }
    clients_of(node, 0, Client::key).take(count).collect()
}

#[test]
fn an_ipv4_mapped_address_in_an_ipv6_header_reaches_no_frontend() {
    let site = site();
    let mapped = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 192, 0, 2, 1];
    let packet = udp("[2001:db8:c::7]:40000", "[2001:db8::1]:5353").macs(CLIENT_MAC, uplink_mac(0)).set(38, &mapped);
    check(&site.nodes[0], XDP, "to ::ffff:192.0.2.1", packet, &passes());
}

#[test]
fn a_full_set_overflows_into_its_siblings() {
    let mut site = site();
    let node = &mut site.nodes[0];
    let clients: Vec<_> = clients_of(node, 0, Client::key).take(2 * WAYS).collect();
    clients.iter().for_each(|client| client.opens(node, NEW));
    clients.iter().for_each(|client| client.completes(node));
    for client in &clients {
        client.sends(node, Packet::rst);
        client.connects(node, NEW);
    }
    assert_eq!(node.flows().unwrap().len(), clients.len());
    clients.iter().for_each(|client| client.sends(node, |packet| packet.ack(2)));
}

#[test]
fn answered_floods_of_syns_and_datagrams_evict_no_connection() {
    let site = site();
    let node = &site.nodes[0];
    let clients = colliding_clients(node, 4 * WAYS);
    let (established, flood) = clients.split_at(WAYS - 1);
    established.iter().for_each(|client| client.connects(node, NEW));
    for client in flood {
        node.once(XDP, &client.request().syn().build()).unwrap();
        client.receives(node, |packet| packet.syn().ack(2));
    }
    let key = |client: Client| FlowKey { proto: proto::UDP, backend_port: 53_u16.to_be_bytes(), ..client.key() };
    for client in clients_of(node, 0, key).take(3 * WAYS) {
        node.once(XDP, &udp(&*client.end(), "192.0.2.1:5353").macs(CLIENT_MAC, uplink_mac(0)).build()).unwrap();
        let reply = udp("10.0.0.21:53", &*client.end()).macs(mac(TASK), ROUTER).build();
        assert!(node.run(from_task(0), &reply).unwrap().counters.contains_key(&Reply));
    }
    node.invalidate_cache().unwrap();
    established.iter().for_each(|client| client.sends(node, |packet| packet.ack(2)));
}

#[test]
fn above_the_flood_limit_new_connections_are_balanced_by_hash_and_not_recorded() {
    for balancing in [Balancing::Maglev, Balancing::RoundRobin, Balancing::LeastConnections, Balancing::Client] {
        let mut topology = Topology::new(V4, &[web(1, 21), web(1, 22), web(2, 23)]).with_web();
        topology.services[0].balancing = balancing;
        let site = Site::new(topology, 1);
        let node = &site.nodes[0];
        let unrecorded = |host| {
            let request = Client { host, port: 40000 }.request();
            let [syn, ack] =
                [request.clone().syn(), request.ack(1)].map(|packet| node.run(XDP, &packet.build()).unwrap());
            assert_eq!(syn.frame[50..56], ack.frame[50..56], "one backend under {balancing:?}");
            syn.counters.get(&Counter::FlowUnrecorded).copied().unwrap_or(0)
        };
        let flood = NewFlowRate { flows: limits::NEW_FLOWS_PER_SECOND.into(), second: u32::MAX, jiffies: 0 };
        node.set_new_flow_rate(flood).unwrap();
        assert_eq!((1..=20).map(unrecorded).sum::<u64>(), 20);
        assert_eq!((1..=20).map(unrecorded).sum::<u64>(), 20, "they are new again");
        node.set_new_flow_rate(NewFlowRate { second: 0, ..flood }).unwrap();
        assert_eq!((1..=20).map(unrecorded).sum::<u64>(), 0, "in the next second");
    }
}

#[test]
fn a_full_group_evicts_closed_then_unanswered_then_idle_flows() {
    let site = site();
    let node = &site.nodes[0];
    let clients = colliding_clients(node, WAYS + 3);
    let (first, late) = clients.split_at(WAYS);
    for client in first {
        client.opens(node, NEW);
    }
    // One never gets an answer, one is half closed, one is closed.
    let (unanswered, half, closed) = (first[5], first[4], first[3]);
    for client in first.iter().filter(|client| **client != unanswered) {
        client.completes(node);
    }
    half.sends(node, |packet| packet.fin().ack(2));
    closed.sends(node, |packet| packet.fin().ack(2));
    closed.receives(node, |packet| packet.fin().ack(3));

    late[0].opens(node, NEW);
    late[0].completes(node);
    assert_eq!(closed.flow(node), None, "the closed one goes first, and is not missed");
    late[1].opens(node, EVICTS);
    late[1].completes(node);
    assert_eq!(unanswered.flow(node), None, "then the one that never got an answer");

    let idle = first[2];
    let seen = idle.flow(node).unwrap().last_seen;
    let stay: Vec<_> = clients.iter().filter(|c| ![unanswered, closed, idle, late[2]].contains(c)).collect();
    let deadline = Instant::now() + Duration::from_secs(20);
    while stay.iter().any(|client| client.flow(node).unwrap().last_seen == seen) {
        assert!(Instant::now() < deadline, "time does not pass in the flows");
        stay.iter().for_each(|client| client.sends(node, |packet| packet.ack(2)));
    }
    late[2].opens(node, EVICTS);
    assert_eq!(idle.flow(node), None, "then the one idle longest");
    for client in stay {
        client.sends(node, |packet| packet.ack(2).payload("still here"));
    }
    let reset = tcp("192.0.2.1:8080", &*idle.end()).rst().seq(9).window(0).id(0).ttl(64);
    let reset = turns_back(reset.macs(uplink_mac(0), CLIENT_MAC)).refused(UnknownFlow);
    check(node, XDP, "what became of the idle one", idle.request().ack(9), &reset);
}

#[test]
fn a_task_that_fills_a_set_evicts_its_own_connections() {
    let site = Site::new(Topology::new(V4, &[web(0, TASK), red(0, 11)]).with_web(), 1);
    let node = &site.nodes[0];
    let clients = colliding_clients(node, 4 * WAYS);
    // Egress connections of the other task, idle for longer than all that follow.
    let key = |peer: Client| FlowKey { backend_port: 4000_u16.to_be_bytes(), ..peer.key() };
    for peer in clients_of(node, 0, key).take(2) {
        let syn = tcp("10.0.0.11:4000", &*peer.end()).syn().macs(mac(11), ROUTER).build();
        let sent = node.once(Hook::Egress(link(1)), &syn).unwrap().1;
        let snat = at(&V4.node(0), u16::from_be_bytes([sent[34], sent[35]]));
        node.once(BULK, &tcp(&*peer.end(), &*snat).syn().ack(1).macs(CLIENT_MAC, uplink_mac(0)).build()).unwrap();
        node.once(from_task(1), &tcp("10.0.0.11:4000", &*peer.end()).ack(1).macs(mac(11), ROUTER).build()).unwrap();
    }
    let of_other = || node.flows().unwrap().into_iter().filter(|flow| flow.ifindex == link(1)).collect::<Vec<_>>();
    assert_eq!(of_other().len(), 2);
    for (opened, client) in clients.iter().enumerate() {
        client.connects(node, if opened < WAYS - 2 { NEW } else { EVICTS });
    }
    assert_eq!(of_other().len(), 2);
}

#[test]
fn a_reset_from_either_side_closes_a_flow() {
    let site = site();
    let node = &site.nodes[0];
    let clients = colliding_clients(node, WAYS + 2);
    for client in &clients[..WAYS] {
        client.opens(node, NEW);
        client.receives(node, |packet| packet.syn().ack(2));
    }
    clients[0].sends(node, Packet::rst);
    clients[WAYS].opens(node, NEW);
    assert_eq!(clients[0].flow(node), None);
    clients[6].receives(node, |packet| packet.rst().ack(1));
    clients[WAYS + 1].opens(node, NEW);
    assert_eq!(clients[6].flow(node), None);
}

#[test]
fn a_port_that_is_used_again_is_a_new_flow_in_the_same_entry() {
    let site = site();
    let node = &site.nodes[0];
    let client = Client { host: 7, port: 40000 };
    client.opens(node, NEW);
    client.receives(node, |packet| packet.syn().ack(2));
    client.sends(node, |packet| packet.fin().ack(2));
    client.receives(node, |packet| packet.fin().ack(3));
    let fresh = state::PUBLISHED | state::LOCAL_INGRESS;
    let over = fresh | state::SEEN_REPLY | state::CLIENT_FIN | state::BACKEND_FIN;
    assert_eq!(client.flow(node).unwrap().state, over);
    client.opens(node, NEW);
    let flows = node.flows().unwrap();
    assert_eq!(flows.len(), 1);
    assert_eq!(
        (flows[0].state, ReplyRoute::from(flows[0].detail).interface()),
        (fresh, 10),
        "of the interface that the client is behind"
    );
    client.sends(node, |packet| packet.ack(2));
}

#[test]
fn a_syn_that_is_sent_again_reaches_the_same_task_and_is_one_flow() {
    let site = Site::new(Topology::new(V4, &[web(0, 21), web(0, 22), web(0, 23)]).with_web(), 1);
    let node = &site.nodes[0];
    for port in 40000..40032 {
        let syn = Client { host: 7, port }.request().syn().build();
        let first = node.run(XDP, &syn).unwrap();
        for _ in 0..3 {
            assert_eq!(node.run(XDP, &syn).unwrap().frame, first.frame, "from port {port}");
        }
    }
    assert_eq!(node.flows().unwrap().len(), 32);
}

/// A second address of node 0 with the same published port.
const SECOND: &str = "192.0.2.77";

/// A third.
const THIRD: &str = "192.0.2.78";
/// The translation of client port 40000.
const TRANSLATED: u16 = 56384;

/// The ingress node at three addresses, and one task.
fn site_of_many_addresses() -> Site {
    let mut site = site();
    site.topology.more_addresses = [SECOND, THIRD].map(|address| address.parse().unwrap()).to_vec();
    site.apply();
    site
}

/// Kernels may use one source port for several addresses of a service. After DNAT the connections would have the same 4-tuple.
#[test]
fn connections_from_one_port_to_two_addresses_do_not_meet() {
    let site = site_of_many_addresses();
    let node = &site.nodes[0];
    let client = Client { host: 7, port: 40000 };
    let translated = Client { port: TRANSLATED, ..client };
    let to = |orig_dst: &str| tcp(&*client.end(), &*at(orig_dst, 8080)).macs(CLIENT_MAC, uplink_mac(0));
    let reset = |orig_dst: &str, packet: fn(Packet) -> Packet| {
        let reset = packet(tcp(&*at(orig_dst, 8080), &*client.end())).rst().window(0).id(0).ttl(64);
        turns_back(reset.macs(uplink_mac(0), CLIENT_MAC))
    };
    client.opens(node, NEW);
    client.receives(node, |packet| packet.syn().ack(2));
    let refused = reset(SECOND, |packet| packet.seq(9)).refused(UnknownFlow);
    check(node, XDP, "the middle of one that never began", to(SECOND).ack(9).payload("x"), &refused);
    let opens = redirects(translated.reaches().syn()).counting(NEW);
    check(node, XDP, "the second opens", to(SECOND).syn(), &opens);
    check(node, XDP, "its first packet comes again", to(SECOND).syn(), &opens);
    let answer = |packet: Packet| packet.syn().ack(2).macs(mac(TASK), ROUTER);
    let expect = redirects(answer(tcp(&*at(SECOND, 8080), &*client.end()))).counting(&[Reply]);
    check(node, from_task(0), "the second hears", answer(tcp("10.0.0.21:80", &*translated.end())), &expect);
    let refused = reset(THIRD, |packet| packet.seq(0).ack(1)).refused(PortTaken);
    check(node, XDP, "a third opens", to(THIRD).seq(0).syn(), &refused);

    let goes_on = |what: &str| {
        let expect = redirects(translated.reaches().ack(3).payload("x")).counting(&[Local]);
        check(node, XDP, what, to(SECOND).ack(3).payload("x"), &expect);
    };
    client.sends(node, |packet| packet.ack(2));
    client.receives(node, |packet| packet.ack(2));
    goes_on("both go on");
    client.sends(node, Packet::rst);
    goes_on("the first is over");
    client.opens(node, NEW);
    goes_on("the first begins anew");
    // Its port is taken by the second flow, and its translated port by the first.
    let reset = tcp("192.0.2.1:8080", &*translated.end()).seq(0).ack(1).rst().window(0).id(0).ttl(64);
    let refused = turns_back(reset.macs(uplink_mac(0), CLIENT_MAC)).refused(PortTaken);
    check(node, XDP, "one from the translated port", translated.request().seq(0).syn(), &refused);
}

#[test]
fn datagrams_from_one_port_to_two_addresses_are_answered_from_there() {
    let site = site_of_many_addresses();
    let node = &site.nodes[0];
    let (client, translated) = (at("198.51.100.7", 40000), at("198.51.100.7", TRANSLATED));
    let asks = |orig_dst: &str, seen: &str, counters: &[Counter]| {
        let asks = udp(&*client, orig_dst).payload("?").macs(CLIENT_MAC, uplink_mac(0));
        let arrives = udp(seen, "10.0.0.21:53").payload("?").macs(ROUTER, mac(TASK));
        check(node, XDP, orig_dst, asks, &redirects(arrives).counting(counters));
    };
    let both = [("192.0.2.1:5353".to_owned(), &client), (at(SECOND, 5353), &translated)];
    // Both requests arrive before any reply.
    for counters in [NEW, &[Local]] {
        for (orig_dst, seen) in &both {
            asks(orig_dst, seen, counters);
        }
        for (orig_dst, seen) in &both {
            let answer = |from: &str, to: &str| udp(from, to).payload("!").macs(mac(TASK), ROUTER);
            let expect = redirects(answer(orig_dst, &client)).counting(&[Reply]);
            check(node, from_task(0), orig_dst, answer("10.0.0.21:53", seen), &expect);
        }
    }
    // A third flow replaces the second.
    asks(&at(THIRD, 5353), &translated, NEW);
}

/// The tasks that one client's connections lead to.
fn tasks_of(node: &Node, host: u8) -> BTreeSet<Vec<u8>> {
    let lead = |port| node.run(XDP, &Client { host, port }.request().syn().build()).unwrap().frame[..6].to_vec();
    (40000..40064).map(lead).collect()
}

#[test]
fn affinity_keeps_all_flows_of_a_client_on_one_task() {
    for balancing in [Balancing::Client, Balancing::Maglev] {
        let mut topology = Topology::new(V4, &[web(0, 21), web(0, 22), web(0, 23)]).with_web();
        topology.services[0].balancing = balancing;
        let site = Site::new(topology, 1);
        let each: Vec<_> = (1..32).map(|host| tasks_of(&site.nodes[0], host)).collect();
        let all: BTreeSet<_> = each.iter().flatten().collect();
        assert_eq!(all.len(), 3, "all tasks serve somebody");
        assert!(each.iter().all(|tasks| tasks.len() == if balancing == Balancing::Client { 1 } else { 3 }), "{each:?}");
    }
}
