//! External clients of a published port, on any node.

use std::time::Duration;

use harness::Packet;
use harness::packet::{icmp_echo, tcp, udp};
use mesh_common::addr::Addr;
use mesh_common::counter::Counter::{DecapTc, DecapXdp, FlowNew, Forwarded, Local, Reply, ReplyForwarded};
use mesh_common::drop::DropReason::{SpoofedReply, UnknownService};
use mesh_common::flow::state;
use mesh_common::flow_view::ReplyRoute;
use mesh_daemon::datapath::desired::{ReturnPath, addr};

use crate::check::{check, drops, left_to_the_host, passes, redirects, turns_back};
use crate::fixtures::{
    BOTH, BULK, CLIENT_MAC, Family, INGRESS, ROUTER, Site, Topology, UPLINK, V4, XDP, at, from_task, link, mac,
    uplink_mac, web,
};

const TASK: u8 = 21;
const PORT: u16 = 40000;

/// What clients send to a published port and what they get: published port, target port.
struct Exchange {
    name: &'static str,
    published: u16,
    target: u16,
    ask: fn(&str, &str) -> Packet,
    answer: fn(&str, &str) -> Packet,
    is_tcp: bool,
}

const EXCHANGES: [Exchange; 2] = [
    Exchange {
        name: "syn",
        published: 8080,
        target: 80,
        ask: |src, dst| tcp(src, dst).syn().mss(1300),
        answer: |src, dst| tcp(src, dst).syn().ack(2).mss(1300),
        is_tcp: true,
    },
    Exchange {
        name: "udp",
        published: 5353,
        target: 53,
        ask: |src, dst| udp(src, dst).payload("hello"),
        answer: |src, dst| udp(src, dst).payload("hi"),
        is_tcp: false,
    },
];

struct Ends {
    client: String,
    orig_dst: String,
    task: String,
}

fn ends(family: Family, exchange: &Exchange) -> Ends {
    Ends {
        client: at(&family.client(7), PORT),
        orig_dst: at(&family.node(0), exchange.published),
        task: at(&family.host(TASK), exchange.target),
    }
}

/// As it comes from outside.
fn from_outside(packet: Packet) -> Packet {
    packet.macs(CLIENT_MAC, uplink_mac(0))
}

#[test]
fn a_backend_elsewhere_gets_the_packet_as_it_came_and_answers_through_the_ingress_node() {
    for underlay in BOTH {
        let site = Site::new(Topology::new(underlay, &[web(1, TASK)]).with_web(), 2);
        let [entry, home] = &site.nodes[..] else { panic!("two nodes") };
        for family in BOTH {
            for exchange in &EXCHANGES {
                let row = format!("{} {family:?} over {underlay:?}", exchange.name);
                let Ends { client, orig_dst, task } = ends(family, exchange);
                let ask = (exchange.ask)(&client, &orig_dst);
                let seen = entry.run(XDP, &from_outside(ask.clone()).build()).unwrap().frame;
                let outer = site.topology.our_tunnel((0, 1), INGRESS, ask.clone().macs(ROUTER, mac(TASK)), &seen);
                for hook in [XDP, BULK] {
                    let expect = turns_back(&*outer).counting(&[Forwarded]);
                    check(entry, hook, &row, from_outside(ask.clone()), &expect);
                }
                let arrives = (exchange.ask)(&client, &task).macs(ROUTER, mac(TASK));
                let (hook, decap) = if exchange.is_tcp { (BULK, DecapTc) } else { (XDP, DecapXdp) };
                check(home, hook, &row, outer, &redirects(arrives).counting(&[decap, FlowNew, Local]));

                let answer = |from: &str| (exchange.answer)(from, &client).macs(mac(TASK), ROUTER);
                let seen = home.run(from_task(0), &answer(&task).build()).unwrap().frame;
                let outer = site.topology.our_tunnel((1, 0), INGRESS, answer(&orig_dst), &seen);
                check(home, from_task(0), &row, answer(&task), &redirects(&*outer).counting(&[Reply]));
                check(entry, XDP, &row, &*outer, &passes());
                check(entry, BULK, &row, outer, &redirects(answer(&orig_dst)).counting(&[ReplyForwarded]));
            }
        }
    }
}

#[test]
fn a_flow_remembers_its_original_destination_and_ingress() {
    for underlay in BOTH {
        let site = Site::new(Topology::new(underlay, &[web(1, TASK)]).with_web(), 2);
        let [entry, home] = &site.nodes[..] else { panic!("two nodes") };
        for family in BOTH {
            let exchange = &EXCHANGES[1];
            let Ends { client, orig_dst, .. } = ends(family, exchange);
            let outer = entry.run(XDP, &from_outside((exchange.ask)(&client, &orig_dst)).build()).unwrap().frame;
            home.run(XDP, &outer).unwrap();
            let ip = |text: String| -> Addr { addr(text.parse().unwrap()) };
            let client = ip(family.client(7));
            let flows = home.flows().unwrap();
            let flow = flows.iter().find(|flow| flow.client == client).unwrap();
            assert_eq!(flow.orig_dst, ip(family.node(0)));
            assert_eq!((flow.orig_port, flow.backend_port), (5353u16.to_be_bytes(), 53u16.to_be_bytes()));
            assert_eq!((flow.client_port, flow.proto), (PORT.to_be_bytes(), 17));
            assert_eq!(flow.state, state::PUBLISHED);
            let vtep = ip(underlay.node(0));
            let number = home.tables().vteps.iter().find(|(key, _)| key.addr == vtep).map(|(_, number)| *number);
            assert_eq!(Some(ReplyRoute::from(flow.detail).node()), number);
            assert_eq!(entry.flows().unwrap(), [], "only the backend's node remembers");
        }
    }
}

#[test]
fn a_backend_on_the_ingress_node_is_reached_without_a_tunnel() {
    let site = Site::new(Topology::new(V4, &[web(0, TASK)]).with_web(), 1);
    let node = &site.nodes[0];
    for family in BOTH {
        for exchange in &EXCHANGES {
            for (hook, port) in [(XDP, PORT), (BULK, PORT + 1)] {
                let row = format!("{} {family:?}", exchange.name);
                let Ends { orig_dst, task, .. } = ends(family, exchange);
                let client = at(&family.client(7), port);
                let arrives = redirects((exchange.ask)(&client, &task).macs(ROUTER, mac(TASK)));
                let ask = from_outside((exchange.ask)(&client, &orig_dst));
                check(node, hook, &row, ask, &arrives.counting(&[FlowNew, Local]));
                let answer = |from: &str| (exchange.answer)(from, &client).macs(mac(TASK), ROUTER);
                // Routed: the kernel writes the link-layer header when it sends it.
                let heard = redirects(answer(&orig_dst)).counting(&[Reply]);
                check(node, from_task(0), &row, answer(&task), &heard);
            }
        }
    }
}

#[test]
fn header_options_travel_with_the_packet() {
    let site = Site::new(Topology::new(V4, &[web(0, TASK)]).with_web(), 1);
    let Ends { client, orig_dst, task } = ends(V4, &EXCHANGES[0]);
    let ask = |dst: &str| tcp(&*client, dst).syn().ip_options(&[1; 8]);
    for hook in [XDP, BULK] {
        let arrives = redirects(ask(&task).macs(ROUTER, mac(TASK))).counting(&[FlowNew, Local]);
        check(&site.nodes[0], hook, "options", from_outside(ask(&orig_dst)), &arrives);
    }
}

#[test]
fn a_direct_return_leaves_with_the_original_destination_and_no_tunnel() {
    let mut topology = Topology::new(V4, &[web(1, TASK)]).with_web();
    topology.services[0].return_path = ReturnPath::Direct;
    let site = Site::new(topology, 2);
    let [entry, home] = &site.nodes[..] else { panic!("two nodes") };
    for family in BOTH {
        for exchange in &EXCHANGES {
            let Ends { client, orig_dst, task } = ends(family, exchange);
            let outer = entry.run(XDP, &from_outside((exchange.ask)(&client, &orig_dst)).build()).unwrap().frame;
            let (hook, decap) = if exchange.is_tcp { (BULK, DecapTc) } else { (XDP, DecapXdp) };
            let arrives = redirects((exchange.ask)(&client, &task).macs(ROUTER, mac(TASK)).ttl(63));
            check(home, hook, exchange.name, outer, &arrives.counting(&[decap, FlowNew, Local]));
            let answer = |from: &str| (exchange.answer)(from, &client).macs(mac(TASK), ROUTER);
            check(home, from_task(0), exchange.name, answer(&task), &redirects(answer(&orig_dst)).counting(&[Reply]));
        }
    }
}

/// A process of a node has an address of the node, and its kernel takes no packet from there that comes from outside.
#[test]
fn a_node_that_is_the_client_is_answered_through_the_ingress_node_whatever_the_service_says() {
    let mut topology = Topology::new(V4, &[web(1, TASK)]).with_web();
    topology.services[0].return_path = ReturnPath::Direct;
    let site = Site::new(topology, 2);
    let home = &site.nodes[1];
    for family in BOTH {
        // The ingress node, and that of the task.
        for client in [0, 1] {
            let (client, orig_dst) = (at(&family.node(client), PORT), at(&family.node(0), 8080));
            let asks = tcp(&*client, &*orig_dst).syn().macs(ROUTER, mac(TASK));
            home.run(BULK, &site.topology.tunnel((0, 1), INGRESS, asks).build()).unwrap();
            check_answered_by(&site, 0, &client, &orig_dst, &at(&family.host(TASK), 80));
        }
    }
}

/// As keepalived moves one.
#[test]
fn replies_follow_an_address_to_another_node() {
    const FLOATING: &str = "192.0.2.200";
    let mut topology = Topology::new(V4, &[web(1, TASK)]).with_web();
    topology.more_addresses = vec![FLOATING.parse().unwrap()];
    let site = Site::new(topology, 2);
    let home = &site.nodes[1];
    let (client, orig_dst, task) = (at(&V4.client(7), PORT), at(FLOATING, 8080), at(&V4.host(TASK), 80));
    let opens = tcp(&*client, &*orig_dst).syn().macs(ROUTER, mac(TASK));
    home.run(BULK, &site.topology.tunnel((0, 1), INGRESS, opens).build()).unwrap();
    let goes_on = |src, dst| tcp(&*client, &*orig_dst).ack(2).macs(src, dst);
    // Flows are looked at once a tick, which is that long where a second has 100 jiffies.
    std::thread::sleep(Duration::from_millis(2_600));
    home.run(BULK, &site.topology.tunnel((2, 1), INGRESS, goes_on(ROUTER, mac(TASK))).build()).unwrap();
    check_answered_by(&site, 2, &client, &orig_dst, &task);
    home.run(XDP, &goes_on(CLIENT_MAC, uplink_mac(1)).build()).unwrap();
    let answer = |from: &str| tcp(from, &*client).ack(2).macs(mac(TASK), ROUTER);
    check(home, from_task(0), "at the task's node", answer(&task), &redirects(answer(&orig_dst)).counting(&[Reply]));
}

/// Half of the slots lead to the other task, as if that had started after the connections.
#[test]
fn a_node_that_takes_an_address_over_keeps_the_connections_of_its_own_task() {
    const FLOATING: &str = "192.0.2.200";
    let mut topology = Topology::new(V4, &[web(1, TASK), web(0, TASK + 1)]).with_web();
    topology.more_addresses = vec![FLOATING.parse().unwrap()];
    let site = Site::new(topology, 2);
    let (home, orig_dst, task) = (&site.nodes[1], at(FLOATING, 8080), at(&V4.host(TASK), 80));
    for client in (PORT..PORT + 32).map(|port| at(&V4.client(7), port)) {
        let opens = tcp(&*client, &*orig_dst).syn().macs(ROUTER, mac(TASK));
        home.run(BULK, &site.topology.tunnel((0, 1), INGRESS, opens).build()).unwrap();
        let goes_on = tcp(&*client, &*orig_dst).ack(2).macs(CLIENT_MAC, uplink_mac(1));
        assert_eq!(home.run(XDP, &goes_on.build()).unwrap().frame[..6], mac(TASK), "{client}");
        let answer = |from: &str| tcp(from, &*client).ack(2).macs(mac(TASK), ROUTER);
        check(home, from_task(0), &client, answer(&task), &redirects(answer(&orig_dst)).counting(&[Reply]));
    }
}

/// As when a bridge takes over the address.
#[test]
fn replies_follow_a_client_to_another_interface() {
    let site = Site::new(Topology::new(V4, &[web(0, TASK), web(0, TASK + 1)]).with_web(), 1);
    let node = &site.nodes[0];
    let sent = from_outside(tcp(&*at(&V4.client(7), PORT), "192.0.2.1:8080"));
    let returns_by =
        || node.flows().unwrap().iter().map(|flow| ReplyRoute::from(flow.detail).node()).collect::<Vec<_>>();
    node.run(XDP, &sent.clone().syn().build()).unwrap();
    // Any interface of the test's namespace will do as the second uplink.
    for uplink in [UPLINK, link(1), UPLINK] {
        node.run(harness::prog_test_run::Hook::Bulk(uplink), &sent.clone().ack(1).build()).unwrap();
        assert_eq!(returns_by(), [uplink]);
    }
}

/// The task at the second node answers a client by the tunnel to this one.
#[track_caller]
fn check_answered_by(site: &Site, entry: usize, client: &str, orig_dst: &str, task: &str) {
    let answer = |from: &str| tcp(from, client).ack(2).macs(mac(TASK), ROUTER);
    let seen = site.nodes[1].run(from_task(0), &answer(task).build()).unwrap().frame;
    let outer = site.topology.our_tunnel((1, entry), INGRESS, answer(orig_dst), &seen);
    check(&site.nodes[1], from_task(0), client, answer(task), &redirects(outer).counting(&[Reply]));
}

#[test]
fn what_is_not_published_is_left_to_the_host() {
    let site = Site::new(Topology::new(V4, &[web(1, TASK)]).with_web(), 1);
    for family in BOTH {
        let (client, here, there) = (at(&family.client(7), PORT), family.node(0), family.node(1));
        let published = tcp(&*client, &*at(&here, 8080)).syn();
        for (row, packet) in [
            ("another port", tcp(&*client, &*at(&here, 8081)).syn()),
            ("the target port", tcp(&*client, &*at(&here, 80)).syn()),
            ("the port by the other protocol", udp(&*client, &*at(&here, 8080))),
            ("the other port by the other protocol", tcp(&*client, &*at(&here, 5353)).syn()),
            ("another node's address", tcp(&*client, &*at(&there, 8080)).syn()),
            ("from the published port", tcp(&*at(&here, 8080), &*client).ack(1)),
            ("an echo", icmp_echo(&*family.client(7), &*here)),
        ] {
            for hook in [XDP, BULK] {
                check(&site.nodes[0], hook, row, from_outside(packet.clone()), &left_to_the_host(hook));
            }
        }
        for hook in [XDP, BULK] {
            let row = "a tagged frame";
            check(&site.nodes[0], hook, row, from_outside(published.clone()).vlan(3), &passes());
        }
    }
}

#[test]
fn a_node_forwards_only_replies_from_its_own_published_ports() {
    let site = Site::new(Topology::new(V4, &[web(1, TASK)]).with_web(), 1);
    for family in BOTH {
        let (client, here) = (at(&family.client(7), PORT), family.node(0));
        let reply = |packet: Packet| site.topology.tunnel((1, 0), INGRESS, packet.macs(mac(TASK), ROUTER));
        for (row, packet) in [
            ("another port of ours", tcp(&*at(&here, 22), &*client).syn().ack(1)),
            ("the port by the other protocol", udp(&*at(&here, 8080), &*client)),
            ("another node's address", tcp(&*at(&family.node(1), 8080), &*client).ack(1)),
            ("the task's own address", tcp(&*at(&family.host(TASK), 80), &*client).ack(1)),
            ("an echo", icmp_echo(&*here, &*family.client(7))),
        ] {
            check(&site.nodes[0], BULK, row, reply(packet.clone()), &drops(SpoofedReply));
            // XDP leaves every reply to TC, since it cannot route.
            check(&site.nodes[0], XDP, row, reply(packet), &passes());
        }
    }
}

#[test]
fn what_a_task_of_a_published_service_says_unasked_is_no_reply() {
    let site = Site::new(Topology::new(V4, &[web(0, TASK)]).with_web(), 1);
    for family in BOTH {
        let client = at(&family.client(7), PORT);
        for packet in [
            tcp(&*at(&family.host(TASK), 80), &*client).syn().ack(1),
            tcp(&*at(&family.host(TASK), 4000), &*client).syn(),
            udp(&*at(&family.host(TASK), 53), &*client),
        ] {
            check(&site.nodes[0], from_task(0), "nobody asked", packet.macs(mac(TASK), ROUTER), &passes());
        }
    }
}

#[test]
fn a_port_that_this_node_does_not_know_is_not_accepted_from_another() {
    let site = Site::new(Topology::new(V4, &[web(0, TASK)]).with_web(), 1);
    for family in BOTH {
        let stranger = udp(&*at(&family.client(7), PORT), &*at(&family.node(1), 9)).macs(ROUTER, mac(TASK));
        let outer = site.topology.tunnel((1, 0), INGRESS, stranger);
        check(&site.nodes[0], XDP, "unknown", &outer, &drops(UnknownService).counting(&[DecapXdp]));
        check(&site.nodes[0], BULK, "unknown", &outer, &drops(UnknownService).counting(&[DecapTc]));
    }
}
