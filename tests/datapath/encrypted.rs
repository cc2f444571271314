//! Encrypted networks: the kernel encrypts what leaves, and what comes in the clear is dropped.

use std::num::NonZeroU16;

use harness::Packet;
use harness::packet::{icmp_echo, ip, tcp, udp, vxlan};
use harness::prog_test_run::Hook;
use mesh_common::counter::Counter::{DecapTc, Encap, FlowNew, Forwarded, Local, Reply, ReplyForwarded};
use mesh_common::drop::DropReason::{NotEncrypted, TooBig, UnknownVtep};
use mesh_common::esp;
use mesh_daemon::datapath::desired::ReturnPath;
use mesh_daemon::datapath::esp::mark;

use crate::check::{check, drops, passes, redirects};
use crate::fixtures::{
    BOTH, BULK, CLIENT_MAC, Family, INGRESS, ROUTER, Site, Task, Topology, UPLINK, V4, V6, XDP, at, from_task, mac,
    name, red, uplink_mac, web,
};

const ENCRYPTED_VNI: u32 = esp::FIRST_VNI + 3;
/// What the kernel has decrypted comes by TC's hook again.
const DECRYPTED: Hook = Hook::Decrypted(UPLINK);

/// Task 0 on node 0, task 1 on node 1.
fn topology(underlay: Family) -> Topology {
    let dark = |node, host| Task { network: "dark", ..red(node, host) };
    let mut topology = Topology::new(underlay, &[dark(0, 11), dark(1, 13)]);
    topology.more_networks.push(("dark", ENCRYPTED_VNI, &["10.0.0.0/24", "fd00::/64"]));
    topology
}

/// From task 0 to task 1.
fn packets(family: Family) -> [Packet; 3] {
    let (src, dst) = (family.host(11), family.host(13));
    let datagram = udp(&*at(&src, 4000), &*at(&dst, 7)).payload("hello");
    let segment = tcp(&*at(&src, 4000), &*at(&dst, 80)).ack(9).payload("x");
    [datagram, segment, icmp_echo(&*src, &*dst)].map(|packet| packet.macs(mac(11), mac(13)))
}

#[test]
fn a_frame_of_an_encrypted_network_is_taken_only_if_it_was_encrypted() {
    for underlay in BOTH {
        let site = Site::new(topology(underlay), 2);
        for packet in BOTH.into_iter().flat_map(packets) {
            let packet = packet.build();
            let row = format!("over {underlay:?}");
            let seen = site.nodes[0].run(from_task(0), &packet).unwrap().frame;
            let outer = site.topology.our_tunnel((0, 1), ENCRYPTED_VNI, &*packet, &seen);
            check(&site.nodes[0], from_task(0), &row, &*packet, &redirects(outer.clone()).counting(&[Encap]));
            for hook in [XDP, BULK] {
                check(&site.nodes[1], hook, &row, outer.clone(), &drops(NotEncrypted));
            }
            check(&site.nodes[1], DECRYPTED, &row, outer, &redirects(&*packet).counting(&[DecapTc]));
        }
    }
}

#[test]
fn a_node_that_cannot_encrypt_sends_nothing() {
    let site = Site::new(Topology { salt: None, ..topology(V4) }, 1);
    for packet in BOTH.into_iter().flat_map(packets) {
        check(&site.nodes[0], from_task(0), "without keys", packet, &drops(NotEncrypted));
    }
}

#[test]
fn what_fits_leaves_room_for_encryption() {
    // 1500 bytes less the outer header, 32 of ESP, its two last bytes in a word, and the tunnel.
    for (underlay, port, fits) in [(V4, 0, 1396), (V6, 0, 1356), (V4, 4500, 1388)] {
        let site = Site::new(Topology { esp_udp_port: NonZeroU16::new(port), ..topology(underlay) }, 1);
        let datagram = |size: usize| {
            let [datagram, ..] = packets(V4);
            datagram.payload(vec![7; size - 28]).build()
        };
        let run = |size| site.nodes[0].run(from_task(0), &datagram(size)).unwrap();
        assert_eq!(run(fits).drops, [].into(), "{fits} over {underlay:?}");
        let refused = run(fits + 1);
        assert_eq!(refused.drops, [(TooBig, 1)].into(), "{} over {underlay:?}", fits + 1);
        // RFC 1191 section 4: the last two bytes of the ICMP header.
        let report = u16::from_be_bytes([refused.frame[14 + 20 + 6], refused.frame[14 + 20 + 7]]);
        assert_eq!(usize::from(report), fits, "over {underlay:?}");
    }
}

/// A packet that was decrypted with a key of this node.
fn with_key_of(node: usize) -> Hook {
    Hook::Marked(UPLINK, mark(&name(node)))
}

#[test]
fn the_key_names_the_sender_which_needs_a_task_in_the_network() {
    for underlay in BOTH {
        // Node 2 shares another encrypted network with node 1, so it has keys.
        let mut topology = topology(underlay);
        topology.more_networks.push(("other", ENCRYPTED_VNI + 1, &["10.0.0.0/24", "fd00::/64"]));
        topology
            .tasks
            .extend([1, 2].map(|node| Task { network: "other", ..red(node, 20 + u8::try_from(node).unwrap()) }));
        let mut site = Site::new(topology, 2);
        let [packet, ..] = packets(V4).map(|packet| packet.build());
        let from = |node| site.topology.tunnel((node, 1), ENCRYPTED_VNI, &*packet);
        let (honest, intruding) = (from(0), from(2));
        let translated = vxlan(ENCRYPTED_VNI, &underlay.client(1), &underlay.client(2), &*packet);
        let delivered = redirects(&*packet).counting(&[DecapTc]);
        for (row, sender, outer, expect) in [
            ("a member", 0, &honest, &delivered),
            ("addresses before a NAT", 0, &translated, &delivered),
            ("no member", 2, &intruding, &drops(UnknownVtep)),
            ("with a member's address, in a cached flow", 2, &honest, &drops(UnknownVtep)),
        ] {
            check(&site.nodes[1], with_key_of(sender), row, outer.clone(), expect);
        }
        site.topology.tasks[0].network = "red";
        site.apply();
        check(&site.nodes[1], with_key_of(0), "a former member", honest, &drops(NotEncrypted));
    }
}

#[test]
fn an_encrypted_port_is_encrypted_to_its_task_and_back_and_accepted_in_no_other_way() {
    let vni = esp::encrypted_ingress(INGRESS);
    for (underlay, return_path) in [(V4, ReturnPath::Tunnel), (V6, ReturnPath::Direct)] {
        let mut topology = Topology::new(underlay, &[web(1, 21)]).with_web();
        (topology.services[0].encrypted, topology.services[0].return_path) = (true, return_path);
        let site = Site::new(topology, 2);
        let ([entry, home], topology) = (&site.nodes[..], &site.topology) else { panic!("two nodes") };
        for (family, headers) in [(V4, 40), (V6, 60)] {
            let row = format!("{family:?} over {underlay:?}");
            let (client, port, task) =
                (at(&family.client(7), 4000), at(&family.node(0), 8080), at(&family.host(21), 80));
            let syn = |to: &str, mss| tcp(&*client, to).syn().mss(mss);
            let outside = syn(&port, 1460).macs(CLIENT_MAC, uplink_mac(0));
            check(entry, XDP, &row, outside.clone(), &passes());
            let seen = entry.run(BULK, &outside.build()).unwrap().frame;
            let inner = syn(&port, 1460).macs(ROUTER, mac(21));
            let outer = topology.our_tunnel((0, 1), vni, inner.clone(), &seen);
            check(entry, BULK, &row, outside, &redirects(&*outer).counting(&[Forwarded]));
            for (clear, counters) in [(INGRESS, &[DecapTc][..]), (vni, &[])] {
                check(
                    home,
                    BULK,
                    &row,
                    topology.tunnel((0, 1), clear, inner.clone()),
                    &drops(NotEncrypted).counting(counters),
                );
            }
            let mss = if underlay == V4 { 1396 } else { 1356 } - headers;
            let arrives = redirects(syn(&task, mss).macs(ROUTER, mac(21))).counting(&[DecapTc, FlowNew, Local]);
            check(home, with_key_of(0), &row, outer, &arrives);

            let answer = |from: &str, mss| tcp(from, &*client).syn().ack(2).mss(mss).macs(mac(21), ROUTER);
            let seen = home.run(from_task(0), &answer(&task, 1460).build()).unwrap().frame;
            let outer = topology.our_tunnel((1, 0), vni, answer(&port, mss), &seen);
            check(home, from_task(0), &row, answer(&task, 1460), &redirects(&*outer).counting(&[Reply]));
            check(entry, BULK, &row, topology.tunnel((1, 0), INGRESS, answer(&port, mss)), &drops(NotEncrypted));
            check(entry, with_key_of(1), &row, outer, &redirects(answer(&port, mss)).counting(&[ReplyForwarded]));

            let stray = tcp(&*at(&family.client(8), 4000), &*port).ack(9).macs(ROUTER, mac(21));
            let reset = home.run(with_key_of(0), &topology.tunnel((0, 1), vni, stray).build()).unwrap().frame;
            assert_eq!(reset[14 + topology.header() + 12..][..3], vni.to_be_bytes()[1..], "the reset, {row}");
        }
    }
}

#[test]
fn an_ingress_node_that_cannot_encrypt_forwards_nothing_to_an_encrypted_port() {
    let mut topology = Topology { salt: None, ..Topology::new(V4, &[web(1, 21)]).with_web() };
    topology.services[0].encrypted = true;
    let site = Site::new(topology, 1);
    let datagram = udp(&*at(&V4.client(7), 4000), &*at(&V4.node(0), 5353)).macs(CLIENT_MAC, uplink_mac(0));
    check(&site.nodes[0], BULK, "without keys", datagram, &drops(NotEncrypted));
}

#[test]
fn esp_of_a_node_loses_its_udp_header_and_other_datagrams_to_the_port_keep_theirs() {
    let (packet, ike) = ([7; 40], [[0; 4], [7; 4], [7; 4]].concat());
    for underlay in BOTH {
        let site = Site::new(Topology { esp_udp_port: NonZeroU16::new(4500), ..topology(underlay) }, 1);
        let (own, node) = (underlay.node(0), underlay.node(1));
        let datagram =
            |from: &str, port, payload: &[u8]| udp(&*at(from, 1234), &*at(&own, port)).payload(payload).build();
        let passed = |frame: &[u8]| site.nodes[0].run(BULK, frame).unwrap().frame;
        assert_eq!(passed(&datagram(&node, 4500, &packet)), ip(&*node, &*own, 50, packet).build());
        for other in [
            datagram(&node, 4500, &ike),
            datagram(&node, 4500, &[0xff]),
            datagram(&node, 4501, &packet),
            datagram(&underlay.client(1), 4500, &packet),
        ] {
            assert_eq!(passed(&other), other);
        }
    }
}
