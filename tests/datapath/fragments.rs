//! IP fragments: all follow the first fragment to the same task.

use harness::Packet;
use harness::packet::{fragments, icmp_echo, icmp_echo_reply, udp};
use harness::prog_test_run::{Action, Hook, Node};
use mesh_common::counter::Counter::{PiecePassed, UnderlayPassed};
use mesh_common::drop::DropReason::Fragment;

use crate::check::{check, drops, passes};
use crate::fixtures::{
    BOTH, BULK, CLIENT_MAC, Family, ROUTER, Site, Topology, V4, VIP, XDP, at, from_task, link, mac, red, uplink_mac,
    web,
};

const CLIENT: u8 = 11;
const TASK: u8 = 21;

/// Runs the pieces of a packet along their way; each comes out as the piece of `arrives` in its place.
#[track_caller]
fn all_arrive(row: &str, hops: &[(&Node, Hook)], sent: &Packet, arrives: &Packet) {
    for (fragment, want) in fragments(sent, 1000).iter().zip(fragments(arrives, 1000)) {
        let mut frame = fragment.build();
        for (node, hook) in hops {
            let outcome = node.run(*hook, &frame).unwrap();
            assert_eq!(outcome.action, Action::Redirect, "{row} at {hook:?}: {outcome:?}");
            frame = outcome.frame;
        }
        harness::assert_packet_eq(frame, want.build());
    }
}

/// A question and its answer, both too long: of a datagram or of an echo.
fn exchange(is_echo: bool, client: &str, server: &str, port: u16) -> [Packet; 2] {
    let long = |fill: u8| vec![fill; 2900];
    if is_echo {
        return [icmp_echo(client, server).payload(long(1)), icmp_echo_reply(client, server).payload(long(2))];
    }
    let (client, server) = (at(client, 40000), at(server, port));
    [udp(&*client, &*server).payload(long(1)), udp(&*server, &*client).payload(long(2))]
}

fn answer(is_echo: bool, client: &str, server: &str, port: u16) -> Packet {
    let [_, answer] =
        if is_echo { exchange(true, server, client, port) } else { exchange(false, client, server, port) };
    answer.id(77)
}

#[test]
fn a_long_datagram_reaches_the_task_of_a_published_port_and_its_answer_the_client() {
    for nodes in [1, 2] {
        let site = Site::new(Topology::new(V4, &[red(0, CLIENT), web(nodes - 1, TASK)]).with_web(), nodes);
        let (entry, home) = (&site.nodes[0], &site.nodes[nodes - 1]);
        for family in BOTH {
            let row = &format!("{family:?}, {nodes} nodes");
            let (client, here, task) = (family.client(7), family.node(0), family.host(TASK));
            let there = [(entry, BULK), (home, BULK)];
            let sent = exchange(false, &client, &here, 5353)[0].clone().macs(CLIENT_MAC, uplink_mac(0));
            let arrives = exchange(false, &client, &task, 53)[0].clone().macs(ROUTER, mac(TASK)).ttl(63);
            all_arrive(row, &there[..nodes], &sent, &arrives);
            let back = [(home, from_task(1)), (entry, BULK)];
            let sent = answer(false, &client, &task, 53).macs(mac(TASK), ROUTER);
            let arrives = answer(false, &client, &here, 5353).macs(mac(TASK), ROUTER).ttl(63);
            all_arrive(row, &back[..nodes], &sent, &arrives);
        }
    }
}

#[test]
fn a_long_datagram_and_a_long_echo_reach_a_task_by_its_vip() {
    for nodes in [1, 2] {
        let site = Site::new(Topology::new(V4, &[red(0, CLIENT), web(nodes - 1, TASK)]).with_web(), nodes);
        let (near, far) = (&site.nodes[0], &site.nodes[nodes - 1]);
        for (family, is_echo) in BOTH.into_iter().flat_map(|family| [(family, false), (family, true)]) {
            let row = &format!("{family:?}, echo {is_echo}, {nodes} nodes");
            let (client, vip, task) = (family.host(CLIENT), family.host(VIP), family.host(TASK));
            let there = [(near, from_task(0)), (far, BULK)];
            let sent = exchange(is_echo, &client, &vip, 9)[0].clone().macs(mac(CLIENT), ROUTER);
            let arrives = exchange(is_echo, &client, &task, 9)[0].clone().macs(ROUTER, mac(TASK));
            all_arrive(row, &there[..nodes], &sent, &arrives);
            let back = [(far, from_task(1)), (near, BULK)];
            let sent = answer(is_echo, &client, &task, 9).macs(mac(TASK), mac(CLIENT));
            let arrives = answer(is_echo, &client, &vip, 9).macs(mac(TASK), mac(CLIENT));
            all_arrive(row, &back[..nodes], &sent, &arrives);
        }
    }
}

#[test]
fn a_task_sends_long_datagrams_to_the_outside() {
    let site = Site::new(Topology::new(V4, &[red(0, CLIENT)]), 1);
    let node = &site.nodes[0];
    for family in BOTH {
        let [sent, _] = exchange(false, &family.host(CLIENT), &family.client(7), 53);
        let fragments = fragments(&sent.macs(mac(CLIENT), ROUTER), 1000);
        assert_eq!(node.run(from_task(0), &fragments[0].build()).unwrap().action, Action::Pass);
        let first = node.run(Hook::Egress(link(0)), &fragments[0].build()).unwrap();
        assert_eq!(first.action, Action::Redirect, "{first:?}");
        for fragment in &fragments[1..] {
            let outcome = node.run(from_task(0), &fragment.build()).unwrap();
            assert_eq!(outcome.action, Action::Redirect, "{outcome:?}");
            let own = 14 + if family == V4 { 12 } else { 8 };
            assert_eq!(outcome.frame[own..own + 4], first.frame[own..own + 4], "the node's address");
        }
    }
}

/// Nobody waits for the first one: a service's neighbour drops what comes before it, a node leaves it to its host.
#[test]
fn a_fragment_that_comes_before_the_first_is_counted() {
    let site = Site::new(Topology::new(V4, &[red(0, CLIENT), web(0, TASK)]).with_web(), 1);
    let node = &site.nodes[0];
    let later = |family: Family, sent: Packet| fragments(&sent, 1000).remove(if family == V4 { 1 } else { 2 });
    for family in BOTH {
        let outside = exchange(false, &family.client(7), &family.node(0), 5353)[0].clone();
        let fragment = later(family, outside.macs(CLIENT_MAC, uplink_mac(0)));
        check(node, XDP, "from outside", fragment.clone(), &passes());
        check(node, BULK, "from outside", fragment, &passes().counting(&[PiecePassed, UnderlayPassed]));
        let inside = exchange(false, &family.host(CLIENT), &family.host(VIP), 9)[0].clone();
        let fragment = later(family, inside.macs(mac(CLIENT), ROUTER));
        check(node, from_task(0), "to a VIP", fragment, &drops(Fragment));
    }
}

#[test]
fn a_later_fragment_that_ends_inside_its_ip_header_follows_no_first_one() {
    let site = Site::new(Topology::new(V4, &[web(0, TASK)]).with_web(), 1);
    let sent = exchange(false, &V4.client(7), &V4.node(0), 5353)[0].clone();
    let fragments = fragments(&sent.macs(CLIENT_MAC, uplink_mac(0)), 1000);
    assert_eq!(site.nodes[0].run(BULK, &fragments[0].build()).unwrap().action, Action::Redirect);
    let cut = fragments[1].clone().set(14, &[0x4d]).truncate(38);
    check(&site.nodes[0], BULK, "13 words", cut, &passes().counting(&[PiecePassed, UnderlayPassed]));
}

#[test]
fn fragments_for_the_host_follow_no_earlier_datagram_with_their_identification() {
    let site = Site::new(Topology::new(V4, &[web(0, TASK)]).with_web(), 1);
    let node = &site.nodes[0];
    for (family, is_in_order) in BOTH.into_iter().flat_map(|family| [(family, true), (family, false)]) {
        let [to_task, mut to_host] = [5353, 7007].map(|port| {
            let [sent, _] = exchange(false, &family.client(7), &family.node(0), port);
            fragments(&sent.macs(CLIENT_MAC, uplink_mac(0)), 1000)
        });
        for fragment in to_task {
            assert_eq!(node.run(BULK, &fragment.build()).unwrap().action, Action::Redirect);
        }
        if !is_in_order {
            node.age_flows(9).unwrap();
            to_host.reverse();
        }
        for fragment in to_host.iter().map(Packet::build) {
            let outcome = node.run(BULK, &fragment).unwrap();
            assert_eq!(
                (outcome.action, outcome.frame),
                (Action::Pass, fragment),
                "{family:?}, in order: {is_in_order}"
            );
        }
    }
}
