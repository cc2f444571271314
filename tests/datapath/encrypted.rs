//! Encrypted networks: the kernel encrypts what leaves, and what comes in the clear is dropped.

use harness::Packet;
use harness::packet::{icmp_echo, tcp, udp};
use harness::prog_test_run::Hook;
use mesh_common::counter::Counter::{DecapTc, Encap};
use mesh_common::drop::DropReason::{NotEncrypted, TooBig};
use mesh_common::esp;

use crate::check::{check, drops, redirects};
use crate::fixtures::{BOTH, BULK, Family, Site, Task, Topology, UPLINK, V4, XDP, at, from_task, mac, red};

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
    for (underlay, fits) in [(V4, 1396), (crate::fixtures::V6, 1356)] {
        let site = Site::new(topology(underlay), 1);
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
