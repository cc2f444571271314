//! Rules between services, and the counts for each pair.

use std::collections::BTreeMap;

use harness::Packet;
use harness::packet::{ethernet, icmp_echo, tcp, udp};
use harness::prog_test_run::{Action, Hook, Outcome};
use mesh_common::access::{OUTSIDE, PairKey, outcome};
use mesh_common::drop::DropReason::{self, NoBackend, NotAllowed, UnknownProtocol, UnknownSender};
use mesh_common::limits;
use mesh_daemon::access_rule::AccessRule;
use mesh_daemon::datapath::desired::Protocol;
use mesh_daemon::datapath::desired::access::{Publisher, identity};

use crate::check::{check, turns_back};
use crate::fixtures::{
    BOTH, BULK, CLIENT_MAC, FLOATING, Family, RED, ROUTER, Site, Task, Topology, V4, VIP, XDP, at, from_task, link,
    mac, red, uplink_mac, web,
};

/// The rule of `web` allows 11 and 13.
const TASKS: [Task; 6] = [red(0, 11), red(0, 12), red(1, 13), red(1, 14), web(0, 21), web(1, 22)];

fn site(tasks: &[Task], is_audit: bool) -> Site {
    let mut topology = Topology::new(V4, tasks).with_web();
    topology.rules.insert("web", AccessRule { sources: ["host11", "h*3"].map(str::to_owned).into(), is_audit });
    Site::new(topology, 1)
}

/// The first packets of TCP, UDP and ICMP.
fn openings(family: Family, from: u8, to: u8, port: u16) -> [Packet; 3] {
    let (src, dst) = (family.host(from), family.host(to));
    let ends = (at(&src, port), at(&dst, 80));
    [tcp(&*ends.0, &*ends.1).syn(), udp(&*ends.0, &*ends.1), icmp_echo(&*src, &*dst).echo(port, 1)]
}

/// Runs a packet of a local task, or of one of node 1, through the programs of node 0.
fn send(site: &Site, from: u8, to: [u8; 6], packet: Packet) -> Outcome {
    let index = site.topology.tasks.iter().position(|task| task.host == from).unwrap();
    let (node, packet) = (&site.nodes[0], packet.macs(mac(from), to));
    let (hooks, frame) = match site.topology.tasks[index].node {
        0 => ([from_task(index), Hook::Egress(link(index))], packet.build()),
        _ => ([XDP, BULK], site.topology.tunnel((1, 0), RED, packet).build()),
    };
    let first = node.run(hooks[0], &frame).unwrap();
    if first.action == Action::Pass { node.run(hooks[1], &frame).unwrap() } else { first }
}

/// Why it was not delivered.
fn refusal(outcome: &Outcome) -> Option<DropReason> {
    assert!(outcome.action != Action::Pass, "{outcome:?}");
    outcome.drops.keys().next().copied()
}

/// The counts as `SOURCE DESTINATION PROTOCOL/PORT OUTCOME`.
fn pairs(site: &Site) -> BTreeMap<String, u64> {
    let name = |number| match ["web", "host11", "host12", "host13"].into_iter().find(|it| identity(it) == number) {
        None if number == OUTSIDE => "outside",
        found => found.unwrap_or("?"),
    };
    let line = |key: PairKey| {
        let outcome = match key.outcome.checked_sub(outcome::DROPPED) {
            Some(reason) => DropReason::from_number(reason.into()).unwrap().name(),
            None => ["", "connected", "audited", "refused"][usize::from(key.outcome)],
        };
        format!(
            "{} {} {}/{} {outcome}",
            name(key.source),
            name(key.destination),
            key.proto,
            u16::from_be_bytes(key.port)
        )
    };
    site.nodes[0]
        .pairs()
        .unwrap()
        .into_iter()
        .filter(|(_, count)| *count != 0)
        .map(|(key, count)| (line(key), count))
        .collect()
}

#[track_caller]
fn assert_pairs(site: &Site, expected: &[(&str, u64)]) {
    assert_eq!(pairs(site), expected.iter().map(|(line, count)| ((*line).to_owned(), *count)).collect());
}

#[test]
fn a_rule_holds_for_vips_and_tasks_in_every_protocol_and_family_at_the_sender_and_the_receiver() {
    for is_audit in [false, true] {
        let (site, mut port) = (site(&TASKS, is_audit), 40_000);
        let from_here = [(21, mac(21)), (22, mac(22)), (VIP, ROUTER)];
        let from_there = [(21, mac(21)), (VIP, mac(21))];
        for (from, is_allowed, targets) in [
            (11, true, &from_here[..]),
            (12, false, &from_here),
            (21, true, &from_here[1..]),
            (13, true, &from_there),
            (14, false, &from_there),
            (22, true, &from_there),
        ] {
            for (family, (to, next_hop)) in BOTH.into_iter().flat_map(|it| targets.iter().map(move |to| (it, *to))) {
                port += 1;
                for packet in openings(family, from, to, port) {
                    let outcome = send(&site, from, next_hop, packet);
                    assert_eq!(
                        refusal(&outcome),
                        (!is_allowed && !is_audit).then_some(NotAllowed),
                        "{from} {to} {family:?}"
                    );
                    assert_ne!(outcome.action, Action::Drop, "the sender learns of it: {from} {to} {family:?}");
                }
            }
        }
        let expected = if is_audit { "host12 web 6/80 audited" } else { "host12 web 6/80 NotAllowed" };
        assert_eq!([expected, "host11 web 6/80 connected"].map(|line| pairs(&site)[line]), [6, 6]);
    }
}

#[test]
fn a_node_records_the_addresses_that_its_own_tasks_call() {
    let mut site = site(&TASKS, false);
    for (from, to, next_hop) in [(11, VIP, ROUTER), (12, 21, mac(21)), (11, 99, mac(99)), (13, 21, mac(21))] {
        for packet in openings(V4, from, to, 40_000) {
            send(&site, from, next_hop, packet);
        }
    }
    let calls = site.nodes[0].take_calls().unwrap().into_iter().filter(|call| call.pair.proto == 6);
    let calls = BTreeMap::from_iter(calls.map(|call| (call.address.low4()[3], call.pair.source)));
    assert_eq!(calls, [(VIP, "host11"), (21, "host12"), (99, "host11")].map(|(to, from)| (to, identity(from))).into());
    assert_eq!(site.nodes[0].take_calls().unwrap(), []);
}

#[test]
fn a_denied_syn_gets_a_reset() {
    let site = site(&TASKS, false);
    let (client, vip) = ("10.0.0.12:40000", "10.0.0.80:80");
    let reset = tcp(vip, client).rst().ack(8).seq(0).window(0).macs(ROUTER, mac(12)).id(0).ttl(64);
    let syn = tcp(client, vip).syn().seq(7).macs(mac(12), ROUTER);
    check(&site.nodes[0], from_task(1), "denied", syn, &turns_back(reset).refused(NotAllowed));
}

#[test]
fn a_closed_service_gets_the_replies_to_its_own_datagrams_and_nothing_else() {
    let site = site(&TASKS, false);
    for (family, other) in BOTH.into_iter().flat_map(|family| [(family, 12), (family, 14)]) {
        let (own, theirs) = (family.host(21), family.host(other));
        let reply = |port| udp(&*at(&theirs, 53), &*at(&own, port));
        let port = 40_000 + family as u16;
        assert_eq!(refusal(&send(&site, other, mac(21), reply(port))), Some(NotAllowed));
        assert_eq!(refusal(&send(&site, 21, mac(other), udp(&*at(&own, port), &*at(&theirs, 53)))), None);
        assert_eq!(refusal(&send(&site, other, mac(21), reply(port))), None);
        assert_eq!(refusal(&send(&site, other, mac(21), reply(port + 2))), Some(NotAllowed));
        assert_eq!(refusal(&send(&site, 21, mac(other), icmp_echo(&*own, &*theirs).echo(port, 1))), None);
        assert_eq!(refusal(&send(&site, other, mac(21), icmp_echo(&*theirs, &*own).echo(port, 1))), None);
        let accepted = tcp(&*at(&theirs, 80), &*at(&own, port)).syn().ack(1);
        assert_eq!(refusal(&send(&site, other, mac(21), accepted)), None);
    }
}

#[test]
fn a_node_cannot_speak_for_the_task_of_another_nor_wrap_a_packet() {
    let site = site(&TASKS, false);
    let run = |frame: Packet| site.nodes[0].run(BULK, &site.topology.tunnel((2, 0), RED, frame).build()).unwrap();
    for (from, packet) in [11, 13, 99].into_iter().flat_map(|from| openings(V4, from, 21, 40_000).map(|it| (from, it)))
    {
        let outcome = run(packet.macs(mac(from), mac(21)));
        assert_eq!((outcome.action, refusal(&outcome)), (Action::Drop, Some(UnknownSender)), "{from}");
    }
    assert_eq!(refusal(&run(ethernet(0x8100, vec![0; 46]).macs(mac(13), mac(21)))), Some(UnknownProtocol));
}

#[test]
fn a_denied_task_does_not_get_in_by_a_published_port_of_any_node() {
    let site = site(&TASKS, false);
    for family in BOTH {
        let addresses = [0, 1, FLOATING].map(|node| (family.node(node), true));
        for (to, is_of_swarm) in addresses.into_iter().chain([(family.client(9), false)]) {
            for (from, is_denied) in [(11, false), (12, is_of_swarm)] {
                let src = at(&family.host(from), 40_000);
                for packet in [tcp(&*src, &*at(&to, 8080)).syn(), udp(&*src, &*at(&to, 5353))] {
                    assert_eq!(
                        refusal(&send(&site, from, ROUTER, packet)),
                        is_denied.then_some(NotAllowed),
                        "{from} {to}"
                    );
                }
                assert_eq!(refusal(&send(&site, from, ROUTER, tcp(&*src, &*at(&to, 22)).syn())), None);
            }
        }
    }
    let counts = ["host11 web 6/8080 connected", "host11 outside 6/8080 connected"].map(|line| pairs(&site)[line]);
    assert_eq!(counts, [6, 2]);
}

#[test]
fn a_new_rule_ends_a_cached_stream_of_datagrams() {
    let mut site = site(&TASKS, true);
    let stream =
        |site: &Site, to, next_hop| refusal(&send(site, 12, next_hop, openings(V4, 12, to, to.into())[1].clone()));
    for expected in [None, None, Some(NotAllowed)] {
        site.topology.rules.get_mut("web").unwrap().is_audit = expected.is_none();
        site.apply();
        assert_eq!([stream(&site, 21, mac(21)), stream(&site, VIP, ROUTER)], [expected; 2]);
    }
}

#[test]
fn flows_refusals_and_drops_are_counted_once_by_their_ends() {
    let site = Site::new(Topology::new(V4, &TASKS[..5]).with_web(), 1);
    let [syn, datagram, echo] = openings(V4, 11, 21, 40_000);
    for packet in [syn, datagram.clone(), datagram, echo, tcp("10.0.0.11:40000", "10.0.0.21:80").ack(1)] {
        site.nodes[0].invalidate_cache().unwrap();
        send(&site, 11, mac(21), packet);
    }
    send(&site, 21, mac(11), udp("10.0.0.21:80", "10.0.0.11:40000"));
    send(&site, 21, mac(11), tcp("10.0.0.21:81", "10.0.0.11:40000").rst().seq(0).ack(1));
    send(&site, 21, mac(11), tcp("10.0.0.21:80", "10.0.0.11:40000").rst().seq(9).ack(1));
    send(&site, 13, mac(21), tcp("10.0.0.13:40000", "10.0.0.21:80").syn());
    send(&site, 12, ROUTER, tcp("10.0.0.12:40000", "198.51.100.9:443").syn());
    let client = tcp("198.51.100.7:40000", "192.0.2.1:8080").syn().macs(CLIENT_MAC, uplink_mac(0));
    site.nodes[0].run(XDP, &client.build()).unwrap();
    send(&site, 21, ROUTER, tcp("10.0.0.21:80", "198.51.100.7:40000").rst().seq(0).ack(1));
    assert_pairs(
        &site,
        &[
            ("host11 web 6/80 connected", 1),
            ("host11 web 17/80 connected", 1),
            ("host11 web 1/0 connected", 1),
            ("host11 web 6/81 refused", 1),
            ("host12 outside 6/443 connected", 1),
            ("outside web 6/80 connected", 1),
            ("outside web 6/80 refused", 1),
        ],
    );
}

#[test]
fn a_service_without_tasks_has_its_drops_and_a_full_table_counts_under_one_row() {
    let site = Site::new(Topology::new(V4, &TASKS[..2]).with_web(), 1);
    assert_eq!(refusal(&send(&site, 11, ROUTER, tcp("10.0.0.11:1", "10.0.0.80:80").syn())), Some(NoBackend));
    assert_pairs(&site, &[("host11 web 6/80 NoBackend", 1)]);
    let scanned = u64::from(limits::PAIRS) + 1000;
    for port in 1..=scanned {
        let syn = tcp("10.0.0.11:1", &*format!("10.0.0.12:{port}")).syn().macs(mac(11), mac(12));
        assert_eq!(site.nodes[0].once(from_task(0), &syn.build()).unwrap().0, Action::Redirect);
    }
    let pairs = site.nodes[0].pairs().unwrap();
    assert_eq!((pairs.values().sum::<u64>(), pairs[&PairKey::ZERO] > 0), (scanned + 1, true));
}

#[test]
fn a_port_in_host_mode_has_the_rule_of_the_task_on_that_node() {
    let mut site = site(&TASKS, false);
    site.topology.host_ports = Vec::from([(0, "host11"), (1, "host12")].map(|(node, source)| Publisher {
        name: format!("for_{source}"),
        node: Some(crate::fixtures::name(node)),
        ports: vec![(Protocol::Tcp, 9000)],
        rule: Some(AccessRule { sources: [source.to_owned()].into(), is_audit: false }),
    }));
    site.apply();
    for (node, allowed) in [(0, &[11][..]), (1, &[12]), (2, &[11, 12]), (FLOATING, &[])] {
        for from in [11, 12] {
            let syn = tcp(&*at(&V4.host(from), 40_000), &*at(&V4.node(node), 9000)).syn();
            let expected = (!allowed.contains(&from)).then_some(NotAllowed);
            assert_eq!(refusal(&send(&site, from, ROUTER, syn)), expected, "{from} to node {node}");
        }
    }
}
