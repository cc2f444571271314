//! Source NAT: egress of tasks, and host processes that connect to their own node.

use std::collections::BTreeSet;

use harness::Packet;
use harness::packet::{icmp_echo, icmp_echo_reply, icmp_error, ip, tcp, udp};
use harness::prog_test_run::Hook;
use mesh_common::counter::Counter::{ErrorReturned, FlowNew, FromHost, Local, Masqueraded, Reply, Unmasqueraded};
use mesh_common::drop::DropReason::{
    self, EgressBanned, Fragment, Internal, NoRoute, OtherNetwork, PortsExhausted, UnknownFlow,
};
use mesh_daemon::datapath::desired::PortRange;
use mesh_daemon::datapath::desired::{Port, Protocol};

use crate::check::{check, drops, left_to_the_host, passes, redirects};
use crate::fixtures::{
    BOTH, BULK, CLIENT_MAC, Family, GATEWAY, ROUTER, Site, Topology, V4, V6, XDP, at, blue, from_task, link, mac, red,
    uplink_mac, web,
};
use crate::routing::rules;

const TASK: u8 = 21;
const CLIENT: u8 = 7;

fn site() -> Site {
    Site::new(Topology::new(V4, &[red(0, 11), blue(0, 12), web(0, TASK)]).with_web(), 1)
}

/// The source port of a frame without a tunnel.
fn source_port(family: Family, frame: &[u8]) -> u16 {
    let at = if family == V4 { 34 } else { 54 };
    u16::from_be_bytes([frame[at], frame[at + 1]])
}

type Ask = fn(&str, &str) -> Packet;

#[test]
fn a_task_leaves_with_the_nodes_address_and_gets_its_answer() {
    let talks: [(&str, Ask, Ask, bool); 2] = [
        ("tcp", |src, dst| tcp(src, dst).syn(), |src, dst| tcp(src, dst).syn().ack(1), true),
        ("udp", |src, dst| udp(src, dst).payload(*b"hi"), |src, dst| udp(src, dst).payload(*b"ho"), false),
    ];
    let site = site();
    let node = &site.nodes[0];
    for family in BOTH {
        for (row, ask, answer, is_tcp) in talks {
            let (task, own) = (at(&family.host(11), 4000), family.node(0));
            let outside = at(&family.client(CLIENT), 443);
            let sent = ask(&task, &outside).macs(mac(11), ROUTER);
            check(node, from_task(0), row, sent.clone(), &passes());
            let seen = node.run(Hook::Egress(link(0)), &sent.clone().build()).unwrap();
            let port = source_port(family, &seen.frame);
            assert!(port >= 49_152, "{row}: {port}, {:?}", seen.drops);
            let snat = at(&own, port);
            assert_eq!(seen.frame, ask(&snat, &outside).ttl(63).macs(mac(11), ROUTER).build(), "{row}");
            assert_eq!(seen.counters, [(Reply, 1), (FlowNew, 2), (Masqueraded, 1)].into(), "{row}");
            // The flow is known now: `container` alone sends it, from the same port.
            let translated = redirects(ask(&snat, &outside).macs(mac(11), ROUTER)).counting(&[Reply]);
            check(node, from_task(0), row, sent, &translated);

            let back = answer(&outside, &snat).macs(CLIENT_MAC, uplink_mac(0));
            let delivered = answer(&outside, &task).macs(ROUTER, mac(11));
            let delivered = redirects(delivered).counting(&[Unmasqueraded]);
            for hook in [XDP, BULK] {
                // XDP leaves TCP to be coalesced.
                let expect = if hook == XDP && is_tcp { passes() } else { delivered.clone() };
                check(node, hook, row, back.clone(), &expect);
            }
            // The same port, another sender, or another port: the host's.
            for stranger in [at(&family.client(CLIENT + 1), 443), at(&family.client(CLIENT), 444)] {
                let other = answer(&stranger, &snat).macs(CLIENT_MAC, uplink_mac(0));
                check(node, BULK, row, other, &left_to_the_host(BULK));
            }
        }
    }
}

#[test]
fn an_echo_leaves_with_an_identifier_of_its_own() {
    let site = site();
    let node = &site.nodes[0];
    for family in BOTH {
        let (task, own, outside) = (family.host(11), family.node(0), family.client(CLIENT));
        let sent = icmp_echo(task.as_str(), outside.as_str()).echo(77, 1).macs(mac(11), ROUTER);
        check(node, from_task(0), "echo", sent.clone(), &passes());
        let seen = node.run(Hook::Egress(link(0)), &sent.build()).unwrap().frame;
        let identifier = family_identifier(family, &seen);
        let want = icmp_echo(own.as_str(), outside.as_str()).echo(identifier, 1).ttl(63).macs(mac(11), ROUTER);
        assert_eq!(seen, want.build());
        let back = icmp_echo_reply(outside.as_str(), own.as_str()).echo(identifier, 1).macs(CLIENT_MAC, uplink_mac(0));
        let delivered = icmp_echo_reply(outside.as_str(), task.as_str()).echo(77, 1).macs(ROUTER, mac(11));
        check(node, XDP, "echo reply", back, &redirects(delivered).counting(&[Unmasqueraded]));
    }
}

fn family_identifier(family: Family, frame: &[u8]) -> u16 {
    let at = if family == V4 { 38 } else { 58 };
    u16::from_be_bytes([frame[at], frame[at + 1]])
}

/// What is for somebody that the task cannot reach.
fn refusals() -> Vec<(&'static str, usize, Family, String, DropReason)> {
    let of = |row, task, reason, v4: &str, v6: &str| {
        [(row, task, V4, v4.to_owned(), reason), (row, task, V6, v6.to_owned(), reason)]
    };
    let rows = [
        of("from an internal network", 1, Internal, "198.51.100.7", "2001:db8:c::7"),
        of("to this node, from an internal network", 1, Internal, &V4.node(0), &V6.node(0)),
        of("to where no uplink leads", 0, NoRoute, "203.0.113.9", "2001:db8:f::9"),
        of("to nobody in the own network", 0, OtherNetwork, "10.0.0.99", "fd00::99"),
        of("to the gateway", 0, OtherNetwork, &V4.host(GATEWAY), &V6.host(GATEWAY)),
        of("to a banned subnet", 0, EgressBanned, "198.51.100.200", "2001:db8:b::1"),
        of("to this node, which the task is banned from", 0, EgressBanned, &V4.node(0), &V6.node(0)),
    ];
    rows.into_iter().flatten().collect()
}

#[test]
fn what_may_not_leave_is_rejected_with_the_reason() {
    let mut topology = Topology::new(V4, &[red(0, 11), blue(0, 12), web(0, TASK)]).with_web();
    topology.egress =
        vec![rules(None, "198.51.100.128/25 2001:db8:b::/48", ""), rules(Some(0), "192.0.2.1 2001:db8::1", "")];
    let site = Site::new(topology, 1);
    let node = &site.nodes[0];
    for (row, task, family, to, reason) in refusals() {
        let row = &format!("{row} {family:?}");
        let host = [11, 12][task];
        let from = family.host(host);
        let (src, dst) = (at(&from, 4000), at(&to, 53));
        let hook = if reason == EgressBanned { from_task(task) } else { Hook::Egress(link(task)) };
        let refused = |answer: Packet| redirects(answer.id(0).ttl(64).macs(ROUTER, mac(host))).refused(reason);

        let syn = tcp(&*src, &*dst).seq(1000).syn().macs(mac(host), ROUTER);
        if reason != EgressBanned {
            check(node, from_task(task), row, syn.clone(), &passes());
        }
        let reset = tcp(&*dst, &*src).rst().window(0).seq(0).ack(1001);
        check(node, hook, row, syn, &refused(reset));

        let quoted = 14 + if family == V4 { 28 } else { 48 };
        let (kind, code) = match (family, reason) {
            (V4, NoRoute) => (3, 0),
            (V4, _) => (3, 13),
            (V6, NoRoute) => (1, 0),
            (V6, _) => (1, 1),
        };
        let datagram = udp(&*src, &*dst).payload("hello");
        let echo = icmp_echo(&*from, &*to).payload("hello");
        for packet in [datagram, echo] {
            let packet = packet.macs(mac(host), ROUTER);
            let quote = packet.clone().truncate(quoted);
            check(node, hook, row, packet, &refused(icmp_error(&*to, &*from, kind, code, [0; 4], quote)));
        }
    }
}

#[test]
fn what_names_no_one_host_is_dropped_without_a_word() {
    let site = site();
    let node = &site.nodes[0];
    let rows = [
        ("loopback", "10.0.0.11:1", "127.0.0.1:53"),
        ("broadcast", "10.0.0.11:1", "255.255.255.255:53"),
        ("zero", "10.0.0.11:1", "0.0.0.1:53"),
        ("multicast", "10.0.0.11:1", "224.0.0.5:53"),
        ("loopback v6", "[fd00::b]:1", "[::1]:53"),
        ("link-local v6", "[fd00::b]:1", "[fe80::1]:53"),
        ("multicast v6", "[fd00::b]:1", "[ff05::1]:53"),
    ];
    for (row, from, to) in rows {
        let packet = udp(from, to).macs(mac(11), ROUTER);
        check(node, from_task(0), row, packet.clone(), &passes());
        check(node, Hook::Egress(link(0)), row, packet, &drops(NoRoute));
    }
    // The middle of a connection that nobody here knows: a reset.
    let middle = tcp("10.0.0.11:1", "198.51.100.7:443").ack(5).seq(3).macs(mac(11), ROUTER);
    let reset = tcp("198.51.100.7:443", "10.0.0.11:1").rst().seq(5).id(0).window(0).macs(ROUTER, mac(11));
    check(node, Hook::Egress(link(0)), "unknown", middle, &redirects(reset).refused(UnknownFlow));
    // A later piece has no ports by which its answer would find back.
    let part = ip("10.0.0.11", "198.51.100.7", 17, [7; 64]).fragment(64, false).macs(mac(11), ROUTER);
    check(node, from_task(0), "a piece", part, &drops(Fragment));
}

#[test]
fn a_node_without_an_address_of_the_family_says_that_there_is_no_way() {
    let mut topology = Topology::new(V4, &[red(0, 11)]);
    topology.without_source = vec![V6];
    let site = Site::new(topology, 1);
    let from = at(&V6.host(11), 4000);
    let syn = tcp(&*from, "[2001:db8:c::7]:443").seq(1000).syn().macs(mac(11), ROUTER);
    let reset = tcp("[2001:db8:c::7]:443", &*from).rst().window(0).seq(0).ack(1001).id(0).macs(ROUTER, mac(11));
    check(&site.nodes[0], Hook::Egress(link(0)), "no v6", syn, &redirects(reset).refused(NoRoute));
    let syn = tcp("10.0.0.11:4000", "198.51.100.7:443").syn().macs(mac(11), ROUTER);
    let seen = site.nodes[0].run(Hook::Egress(link(0)), &syn.build()).unwrap();
    assert_eq!(seen.drops, [].into(), "v4 leaves");
}

#[test]
fn errors_about_a_flow_reach_the_task_it_is_of() {
    let site = site();
    let node = &site.nodes[0];
    for family in BOTH {
        let (task, own, outside) = (family.host(11), family.node(0), family.client(CLIENT));
        let router = family.client(99);
        let (from, to) = (at(&task, 4000), at(&outside, 443));
        let header = 14 + if family == V4 { 20 } else { 40 };
        type Ask = fn(&str, &str) -> Packet;
        let asks: [(&str, Ask); 2] =
            [("tcp", |src, dst| tcp(src, dst).syn()), ("udp", |src, dst| udp(src, dst).payload(*b"hi"))];
        for (row, ask) in asks {
            let sent = ask(&from, &to).macs(mac(11), ROUTER);
            let seen = node.run(Hook::Egress(link(0)), &sent.clone().build()).unwrap().frame;
            let snat = at(&own, source_port(family, &seen));
            let on_the_wire = ask(&snat, &to).build();
            // As the task sent it, but for a checksum among the eight bytes behind the header.
            let mut meant = sent.build();
            meant.truncate(header + 8);
            if row == "udp" {
                meant[header + 6..].copy_from_slice(&on_the_wire[header + 6..header + 8]);
            }
            let (unreachable, too_big, exceeded) =
                if family == V4 { ((3, 3), (3, 4), (11, 0)) } else { ((1, 4), (2, 0), (3, 0)) };
            for (name, (kind, code), rest) in [
                ("unreachable", unreachable, [0; 4]),
                ("too big", too_big, [0, 0, 5, 0]),
                ("time exceeded", exceeded, [0; 4]),
            ] {
                let row = &format!("{row} {name} {family:?}");
                let quote = on_the_wire[..header + 8].to_vec();
                let error = icmp_error(&*router, &*own, kind, code, rest, quote).macs(CLIENT_MAC, uplink_mac(0));
                let report = icmp_error(&*router, &*task, kind, code, rest, meant.clone()).macs(ROUTER, mac(11));
                check(node, XDP, row, error.clone(), &passes());
                check(node, BULK, row, error, &redirects(report).counting(&[ErrorReturned]));
            }
            // About another's packet, or a flow that there is not: the host's.
            for (row, quoted_from, quoted_to) in [
                ("another port", at(&own, 5000), to.clone()),
                ("another end", snat.clone(), at(&outside, 444)),
                ("not ours", at(&family.node(1), 61_000), to.clone()),
            ] {
                let quote = ask(&quoted_from, &quoted_to).build()[..header + 8].to_vec();
                let (kind, code) = unreachable;
                let error = icmp_error(&*router, &*own, kind, code, [0; 4], quote).macs(CLIENT_MAC, uplink_mac(0));
                check(node, BULK, row, error, &left_to_the_host(BULK));
            }
        }
    }
}

/// As many flows to one end as the range has ports, no more.
#[test]
fn when_every_snat_port_is_in_use_the_next_flow_is_refused() {
    let mut topology = Topology::new(V4, &[red(0, 11)]);
    topology.masquerade_ports = Some(PortRange { first: 61_000, last: 61_000 });
    let site = Site::new(topology, 1);
    let node = &site.nodes[0];
    let ask = |port: u16, to: &str| tcp(&*at("10.0.0.11", port), to).seq(1000).syn().macs(mac(11), ROUTER);
    let leaves = |port, to| {
        let seen = node.run(Hook::Egress(link(0)), &ask(port, to).build()).unwrap();
        assert_eq!((source_port(V4, &seen.frame), seen.drops), (61_000, [].into()), "{port} {to}");
    };
    leaves(4000, "198.51.100.7:443");
    let reset = tcp("198.51.100.7:443", "10.0.0.11:4001").rst().window(0).seq(0).ack(1001).id(0);
    let refused = redirects(reset.macs(ROUTER, mac(11))).refused(PortsExhausted);
    check(node, Hook::Egress(link(0)), "one more", ask(4001, "198.51.100.7:443"), &refused);
    // To another end the port is free; and here too, once the first flow is over.
    leaves(4001, "198.51.100.8:443");
    let reset = tcp("10.0.0.11:4000", "198.51.100.7:443").rst().macs(mac(11), ROUTER);
    node.run(from_task(0), &reset.build()).unwrap();
    leaves(4001, "198.51.100.7:443");
    // One that begins from the same port again is no part of the flow that is over: its port would be free for others.
    let reset = tcp("10.0.0.11:4001", "198.51.100.7:443").rst().macs(mac(11), ROUTER);
    node.run(from_task(0), &reset.build()).unwrap();
    check(node, from_task(0), "again", ask(4001, "198.51.100.7:443"), &passes());
    leaves(4001, "198.51.100.7:443");
    let reset = tcp("198.51.100.7:443", "10.0.0.11:4002").rst().window(0).seq(0).ack(1001).id(0);
    let refused = redirects(reset.macs(ROUTER, mac(11))).refused(PortsExhausted);
    check(node, Hook::Egress(link(0)), "one more", ask(4002, "198.51.100.7:443"), &refused);
}

/// The peer still has a connection of the port's last user, which the task's reset ends.
#[test]
fn a_syn_that_is_sent_again_after_a_reset_keeps_its_snat_port() {
    let site = site();
    let (node, peer) = (&site.nodes[0], "198.51.100.7:443");
    let sent = |port| tcp(&*at("10.0.0.11", port), peer).macs(mac(11), ROUTER);
    let leaves = |port| source_port(V4, &node.run(Hook::Egress(link(0)), &sent(port).syn().build()).unwrap().frame);
    let mut used = BTreeSet::new();
    for port in 4000..4010 {
        let snat = leaves(port);
        node.run(BULK, &tcp(peer, &*at("192.0.2.1", snat)).ack(7).macs(CLIENT_MAC, uplink_mac(0)).build()).unwrap();
        node.run(from_task(0), &sent(port).rst().seq(7).build()).unwrap();
        check(node, from_task(0), "again", sent(port).syn(), &passes());
        assert_eq!(leaves(port), snat);
        used.insert(snat);
    }
    assert_eq!(used.len(), 10);
}

#[test]
fn the_snat_ports_of_a_removed_task_are_free() {
    let mut topology = Topology::new(V4, &[red(0, 11), red(0, 12)]);
    topology.masquerade_ports = Some(PortRange { first: 61_000, last: 61_000 });
    let mut site = Site::new(topology, 1);
    let drops_of = |site: &Site, task: usize, host| {
        let sent = tcp(&*at(&V4.host(host), 4000), "198.51.100.7:3128").syn().macs(mac(host), ROUTER).build();
        site.nodes[0].run(Hook::Egress(link(task)), &sent).unwrap().drops
    };
    assert_eq!(drops_of(&site, 1, 12), [].into());
    assert_eq!(drops_of(&site, 0, 11), [(PortsExhausted, 1)].into());
    site.topology.tasks.pop();
    site.apply();
    assert_eq!(drops_of(&site, 0, 11), [].into());
}

#[test]
fn a_task_that_takes_all_its_snat_ports_leaves_some_to_another() {
    let mut topology = Topology::new(V4, &[red(0, 11), red(0, 12)]);
    topology.masquerade_ports = Some(PortRange { first: 61_000, last: 62_023 });
    let site = Site::new(topology, 1);
    let asks: [Ask; 2] = [|src, dst| tcp(src, dst).syn(), |src, dst| udp(src, dst)];
    // Datagram flows also give up ports to a task that has fewer.
    for (ask, is_shared) in asks.into_iter().zip([false, true]) {
        let ports_of = |task: usize, flows: u16| {
            let host = [11, 12][task];
            let open = |port| {
                let sent = ask(&at(&V4.host(host), port), "198.51.100.7:3128").macs(mac(host), ROUTER).build();
                source_port(V4, &site.nodes[0].once(Hook::Egress(link(task)), &sent).unwrap().1)
            };
            (4000..4000 + flows).map(open).filter(|port| *port >= 61_000).collect::<BTreeSet<_>>()
        };
        // 896 common ports, and one in each of 16 groups.
        let greedy = ports_of(0, 2000);
        assert_eq!(greedy.len(), 896 + 16);
        let other = ports_of(1, 100);
        assert!(other.len() >= 10 && other.is_disjoint(&greedy) != is_shared, "{other:?}");
    }
}

#[test]
fn a_nodes_own_process_connects_by_each_of_its_names() {
    let site = site();
    let node = &site.nodes[0];
    let zero = [0; 6];
    for (family, loopback) in [(V4, "127.0.0.1"), (V6, "::1")] {
        let own = family.node(0);
        let task = at(&family.host(TASK), 80);
        // By the node's address the process keeps its port.
        let connect = segment(&at(&own, 5000), &at(&own, 8080)).syn().macs(zero, zero);
        check(node, Hook::HostSnat, "own", connect.clone(), &passes());
        let delivered = segment(&at(&own, 5000), &task).syn().macs(ROUTER, mac(TASK));
        let counted = [FromHost, Local, FlowNew];
        check(node, Hook::Host, "own", connect, &redirects(delivered).counting(&counted));
        let replies = segment(&task, &at(&own, 5000)).syn().ack(1).macs(mac(TASK), ROUTER);
        let answered = segment(&at(&own, 8080), &at(&own, 5000)).syn().ack(1).macs(zero, zero);
        check(node, from_task(2), "own", replies, &redirects(answered).counting(&[Reply]));

        // By the loopback address it is given both.
        let connect = segment(&at(loopback, 5000), &at(loopback, 8080)).syn().macs(zero, zero);
        let snat = node.run(Hook::HostSnat, &connect.clone().build()).unwrap();
        let port = source_port(family, &snat.frame);
        let want = segment(&at(&own, port), &at(&own, 8080)).syn().macs(zero, zero);
        assert_eq!(snat.frame, want.build(), "{:?}", snat.drops);
        let delivered = segment(&at(&own, port), &task).syn().macs(ROUTER, mac(TASK));
        check(node, Hook::Host, "loopback", snat.frame, &redirects(delivered).counting(&counted));
        let home = segment(&at(&own, 8080), &at(&own, port)).syn().ack(1).macs(zero, zero);
        let seen = node.run(Hook::Host, &home.build()).unwrap();
        let want = segment(&at(loopback, 8080), &at(loopback, 5000)).syn().ack(1).macs(zero, zero);
        assert_eq!(seen.frame, want.build());
        // What is not published is nobody's but the host's.
        let other = segment(&at(loopback, 5000), &at(loopback, 8081)).syn().macs(zero, zero);
        check(node, Hook::HostSnat, "not published", other.clone(), &passes());
        check(node, Hook::Host, "not published", other, &passes());
    }
}

/// A TCP segment between two ends.
fn segment(src: &str, dst: &str) -> Packet {
    tcp(src, dst)
}

#[test]
fn a_service_that_publishes_the_snat_ports_gets_its_clients_and_nobodys_answers() {
    let mut topology = Topology::new(V4, &[red(0, 11), web(0, TASK)]).with_web();
    topology.masquerade_ports = Some(PortRange { first: 61_000, last: 65_535 });
    let ports = |protocol| (61_000..=65_535).map(move |port| Port::new(protocol, port, 80));
    topology.services[0].ports = ports(Protocol::Tcp).chain(ports(Protocol::Udp)).collect();
    let site = Site::new(topology, 1);
    let talks: [(Ask, _); 2] = [(|src, dst| tcp(src, dst).syn(), BULK), (|src, dst| udp(src, dst), XDP)];
    for (say, hook) in talks {
        let (node, server) = (&site.nodes[0], at(&V4.client(CLIENT), 443));
        let sent = say(&at(&V4.host(11), 4000), &server).macs(mac(11), ROUTER).build();
        let snat = at(&V4.node(0), source_port(V4, &node.run(Hook::Egress(link(0)), &sent).unwrap().frame));
        for (from, task) in [(server, 11), (at(&V4.client(CLIENT), 444), TASK)] {
            let seen = node.run(hook, &say(&from, &snat).macs(CLIENT_MAC, uplink_mac(0)).build()).unwrap();
            // The last byte of the destination address.
            assert_eq!(seen.frame[33], task, "from {from}: {:?}", seen.drops);
        }
    }
}

#[test]
fn the_bans_of_a_new_swarm_keep_tasks_from_the_metadata_addresses_unless_they_are_admitted() {
    let bans = Vec::from_iter(mesh_daemon::model::firewall::metadata_bans().keys().map(ToString::to_string));
    let mut topology = Topology::new(V4, &[red(0, 11), red(0, 12)]);
    topology.egress = vec![rules(None, &bans.join(" "), ""), rules(Some(1), "", "169.254.169.254 fd00:ec2::254")];
    let site = Site::new(topology, 1);
    for (family, to) in [(V4, "169.254.169.254"), (V6, "fd00:ec2::254")] {
        let [banned, admitted] = [11, 12].map(|host| (at(&family.host(host), 4000), mac(host)));
        let syn = |(src, from): &(String, _)| tcp(&**src, &*at(to, 80)).seq(1000).syn().macs(*from, ROUTER);
        let reset = tcp(&*at(to, 80), &*banned.0).rst().window(0).seq(0).ack(1001).id(0).ttl(64).macs(ROUTER, banned.1);
        check(&site.nodes[0], from_task(0), to, syn(&banned), &redirects(reset).refused(EgressBanned));
        check(&site.nodes[0], from_task(1), to, syn(&admitted), &passes());
    }
}
