//! TCP MSS clamping for both ends of a tunnelled connection, and for a routed one.

use harness::Packet;
use harness::packet::tcp;
use harness::prog_test_run::{Hook, Node};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use crate::fixtures::{
    BOTH, BULK, CLIENT_MAC, Family, INGRESS, ROUTER, Site, Topology, V4, V6, VIP, XDP, at, from_task, link, mac, red,
    uplink_mac, web,
};

const CLIENT: u8 = 11;
const TASK: u8 = 21;
const PORT: u16 = 40000;

/// What follows the header of TCP in a frame that starts with `outer` bytes of tunnel; its checksums are right.
#[track_caller]
fn options(family: Family, outer: usize, frame: &[u8]) -> Vec<u8> {
    let inner = &frame[outer..];
    let text = harness::describe(inner);
    assert!(!text.contains("BAD"), "{text}");
    inner[14 + if family == V4 { 20 } else { 40 } + 20..].to_vec()
}

/// Runs a packet from one hook to the next; what comes out of the last.
fn through(hops: &[(&Node, Hook)], packet: Packet) -> Vec<u8> {
    hops.iter().fold(packet.build(), |frame, (node, hook)| node.run(*hook, &frame).unwrap().frame)
}

/// Options as they are sent, and where the segment size stands among them.
const SENT: [(&str, &[u8], Option<usize>); 6] = [
    ("first", &[2, 4, 0x05, 0xb4, 4, 2, 1, 3, 3, 7, 0, 0], Some(2)),
    ("behind others", &[4, 2, 3, 3, 7, 1, 2, 4, 0x05, 0xb4, 0, 0], Some(8)),
    ("at an odd place", &[1, 2, 4, 0x05, 0xb4, 0, 0, 0], Some(3)),
    ("alone", &[2, 4, 0x05, 0xb4], Some(2)),
    ("small enough", &[2, 4, 0x04, 0x00], None),
    ("none", &[4, 2, 1, 1], None),
];

/// Of a packet with 1460 in it, over a tunnel of this family.
fn clamped(family: Family, underlay: Family, sent: &[u8], place: Option<usize>) -> Vec<u8> {
    let room: u16 = if underlay == V4 { 1450 } else { 1430 };
    let fits = room - if family == V4 { 40 } else { 60 };
    let mut clamped = sent.to_vec();
    if let Some(at) = place {
        clamped[at..at + 2].copy_from_slice(&fits.to_be_bytes());
    }
    clamped
}

#[test]
fn both_ends_of_a_connection_through_a_tunnel_get_a_clamped_mss() {
    for underlay in BOTH {
        let site = Site::new(Topology::new(underlay, &[red(0, CLIENT), web(1, TASK)]).with_web(), 2);
        let [entry, home] = &site.nodes[..] else { panic!("two nodes") };
        let tunnel = 14 + site.topology.header() + 16;
        for family in BOTH {
            for (row, sent, place) in SENT {
                let row = &format!("{row} {family:?} over {underlay:?}");
                let want = clamped(family, underlay, sent, place);
                let outside = (at(&family.client(7), PORT), at(&family.node(0), 8080));
                let inside = (at(&family.host(CLIENT), PORT), at(&family.host(VIP), 80));
                let ask = tcp(&*outside.0, &*outside.1).syn().tcp_options_raw(sent).macs(CLIENT_MAC, uplink_mac(0));
                let arrives = through(&[(entry, XDP), (home, BULK)], ask);
                assert_eq!(options(family, 0, &arrives), want, "a client's, {row}");
                let ask = tcp(&*inside.0, &*inside.1).syn().tcp_options_raw(sent).macs(mac(CLIENT), ROUTER);
                let arrives = through(&[(entry, from_task(0)), (home, BULK)], ask);
                assert_eq!(options(family, 0, &arrives), want, "a task's, {row}");

                let task = at(&family.host(TASK), 80);
                for (client, gateway) in [(&outside.0, ROUTER), (&inside.0, mac(CLIENT))] {
                    let answer = tcp(&*task, &**client).syn().ack(2).tcp_options_raw(sent).macs(mac(TASK), gateway);
                    let back = through(&[(home, from_task(1))], answer);
                    assert_eq!(options(family, tunnel, &back), want, "an answer, {row}");
                }
            }
        }
    }
}

#[test]
fn it_is_found_among_any_options() {
    let site = Site::new(Topology::new(V4, &[red(0, CLIENT), red(1, 13)]), 1);
    // Nothing, SACK, window scale, and an option that nobody knows.
    let others = [&[1][..], &[4, 2], &[3, 3, 7], &[253, 6, 1, 2, 3, 4]];
    let strategy = (proptest::collection::vec(0..others.len(), 0..5), 0..=5usize, 500u16..);
    let mut runner = TestRunner::new(Config { cases: 300, failure_persistence: None, ..Config::default() });
    runner
        .run(&strategy, |(chosen, place, size)| {
            let place = place.min(chosen.len());
            let options = |size: u16| {
                let [high, low] = size.to_be_bytes();
                let mut parts: Vec<&[u8]> = chosen.iter().map(|other| others[*other]).collect();
                let own = [2, 4, high, low];
                parts.insert(place, &own);
                let mut bytes = parts.concat();
                bytes.resize(bytes.len().next_multiple_of(4), 0);
                bytes
            };
            let segment = |size| {
                let (src, dst) = (at(&V4.host(CLIENT), PORT), at(&V4.host(13), 80));
                tcp(&*src, &*dst).syn().tcp_options_raw(&options(size)).macs(mac(CLIENT), mac(13)).build()
            };
            let sent = site.nodes[0].run(from_task(0), &segment(size)).unwrap().frame;
            prop_assert_eq!(&sent[14 + site.topology.header() + 16..], &segment(size.min(1410))[..]);
            Ok(())
        })
        .unwrap();
}

#[test]
fn without_a_tunnel_it_fits_the_route_of_what_leaves() {
    let site = Site::new(Topology::new(V4, &[red(0, CLIENT), web(0, TASK)]).with_web(), 1);
    let node = &site.nodes[0];
    for family in BOTH {
        let (client, orig_dst) = (at(&family.client(7), PORT), at(&family.node(0), 8080));
        let ask = tcp(&*client, &*orig_dst).syn().tcp_options_raw(SENT[0].1).macs(CLIENT_MAC, uplink_mac(0));
        assert_eq!(options(family, 0, &through(&[(node, XDP)], ask)), SENT[0].1);
        let answer = tcp(&*at(&family.host(TASK), 80), &*client).syn().ack(2).tcp_options_raw(SENT[0].1);
        let back = through(&[(node, from_task(1))], answer.macs(mac(TASK), ROUTER));
        let fits: u16 = if family == V4 { 1460 } else { 1440 };
        assert_eq!(options(family, 0, &back), [&SENT[0].1[..2], &fits.to_be_bytes(), &SENT[0].1[4..]].concat());
        let opens = tcp(&*at(&family.host(CLIENT), PORT), &*client).syn().mss(8960).macs(mac(CLIENT), ROUTER);
        let leaves = through(&[(node, from_task(0)), (node, Hook::Egress(link(0)))], opens);
        assert_eq!(options(family, 0, &leaves)[2..4], fits.to_be_bytes());
    }
}

#[test]
fn a_socket_to_an_ipv4_address_of_its_own_host_gets_the_mss_of_the_narrowest_tunnel() {
    const MASQUERADED_PORT: u16 = 62_000;
    let site = Site::new(Topology::new(V4, &[web(1, TASK)]).with_web(), 2);
    for (family, port, expected) in [(V4, PORT, 1080_u16), (V4, MASQUERADED_PORT, 1300), (V6, PORT, 1300)] {
        let own = family.node(0);
        let answer = tcp(&*at(&own, 8080), &*at(&own, port)).syn().ack(2).mss(1300).macs(mac(TASK), ROUTER);
        let arrives = through(&[(&site.nodes[0], BULK)], site.topology.tunnel((1, 0), INGRESS, answer));
        let options = &arrives[arrives.len() - 4..];
        assert_eq!(options[2..], expected.to_be_bytes(), "{family:?}, port {port}");
    }
}
