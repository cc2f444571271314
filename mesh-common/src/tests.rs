//! The arithmetic both sides share, against plain definitions of it.

use proptest::prelude::*;

use crate::addr::{Addr, Mac};
use crate::flow::{
    FlowKey, eviction_rank, eviction_score, free_way, is_zero, preferred_way, score, state, tagged, way_of_match,
};
use crate::header::{EthHeader, ether_type};
use crate::{checksum, maglev, parse};

proptest! {
    /// RFC 1624: updating a checksum gives what computing it anew would.
    #[test]
    fn an_updated_checksum_is_the_recomputed_one(
        mut packet in proptest::collection::vec(any::<u8>(), 40..64),
        new in any::<[u8; 4]>(),
        port in any::<[u8; 2]>(),
    ) {
        packet.truncate(packet.len() & !1);
        let stored = u16::from_ne_bytes(checksum::of(&packet).to_be_bytes());
        let old: [u8; 4] = [packet[12], packet[13], packet[14], packet[15]];
        let old_port = [packet[20], packet[21]];
        packet[12..16].copy_from_slice(&new);
        packet[20..22].copy_from_slice(&port);
        let change = checksum::address_difference(&Addr::v4(old), &Addr::v4(new)) + checksum::port_difference(old_port, port);
        let updated = checksum::update(stored, change);
        // Zero has two spellings in one's complement.
        let canonical = |sum: u16| if sum == 0xffff { 0 } else { sum };
        prop_assert_eq!(canonical(updated), canonical(u16::from_ne_bytes(checksum::of(&packet).to_be_bytes())));
    }

    #[test]
    fn a_slot_is_inside_its_table(hash in any::<u32>(), slots in 1u32..100_000) {
        prop_assert!(maglev::slot(hash, slots) < slots);
    }

    #[test]
    fn a_tag_is_found_in_the_first_way_that_has_it(tags in any::<[u8; 8]>(), tag in 0x80u8..) {
        let found = tagged(u64::from_le_bytes(tags), tag);
        let first = tags.iter().position(|other| *other == tag);
        prop_assert_eq!((found != 0).then(|| way_of_match(found)), first);
        prop_assert_eq!(way_of_match(0), 0);
    }

    #[test]
    fn a_free_way_is_found_and_the_first_byte_is_none(mut tags in any::<[u8; 8]>(), free in 0u8..) {
        tags[0] = 0;
        for (place, tag) in tags.iter_mut().enumerate().skip(1) {
            *tag = if free >> place & 1 == 1 { 0 } else { *tag | 0x80 };
        }
        let first = tags.iter().skip(1).position(|tag| *tag == 0).map_or(0, |at| at + 1);
        prop_assert_eq!(free_way(u64::from_le_bytes(tags)), first);
    }

    #[test]
    fn folding_is_ones_complement_addition(random in 0..1_u64 << 48) {
        for sum in [random, random / 0xffff * 0xffff, random >> 30, 0, (1 << 48) - 1] {
            let folded = (0..4).fold(sum, |sum, _| (sum & 0xffff) + (sum >> 16));
            prop_assert_eq!(u64::from(crate::checksum::fold(sum)), folded);
        }
    }

    #[test]
    fn zero_is_detected_without_a_branch(word in any::<u64>()) {
        prop_assert_eq!(is_zero(word), u64::from(word == 0));
        prop_assert_eq!(is_zero(0), 1);
    }

    /// No input makes the parser read past the end, and what it accepts has its version right.
    #[test]
    fn parsing_random_bytes_never_fails_otherwise_than_by_reason(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
        for ether_type in [ether_type::IPV4, ether_type::IPV6] {
            let eth = EthHeader { ether_type, ..EthHeader::ZERO };
            if let Ok(Some(ip)) = parse::ip(bytes.as_slice(), &eth, 0) {
                prop_assert_eq!(bytes[14] >> 4, if ether_type == ether_type::IPV4 { 4 } else { 6 });
                let _ = parse::transport(bytes.as_slice(), &ip);
            }
        }
    }
}

/// The programs of earlier versions write the same table.
#[test]
fn a_flow_has_the_place_that_it_always_had() {
    use crate::header::proto::{TCP, UDP};
    let (client, client_port, backend_port) = (Addr::v4([192, 0, 2, 7]), [0x9c, 0x40], [0, 80]);
    let key = |proto| FlowKey { client, ifindex: 5, client_port, backend_port, proto };
    let entry =
        FlowKey::service_entry(client, client_port, &Addr::v4([192, 0, 2, 1]), [[0x1f, 0x90], [0, 80]], TCP, 4096);
    let places =
        [key(TCP), key(UDP), entry].map(|key| (key.hash(), FlowKey::tag(key.hash()), preferred_way(key.hash())));
    assert_eq!(places, [(36_798_126, 129, 2), (4_164_537_388, 252, 2), (1_075_541_847, 160, 1)]);
}

#[test]
fn established_connections_are_evicted_last() {
    use crate::header::proto::{TCP, UDP};
    let closed = state::SEEN_REPLY | state::CLIENT_FIN | state::BACKEND_FIN;
    for now in [5_u32, 1 << 24, u32::MAX] {
        let in_order = [
            (TCP, state::RESET, 1000),
            (TCP, closed, 0),
            (TCP, state::SEEN_REPLY, 100_000),
            (UDP, state::SEEN_REPLY, 30),
            (TCP, 0, 1),
            (UDP, 0, 0),
            (UDP, state::SEEN_REPLY, 1),
            (TCP, state::SEEN_REPLY, 7200),
            (TCP, state::SEEN_REPLY | state::CLIENT_FIN, 500),
            (TCP, state::SEEN_REPLY, 0),
            // Refreshed by a CPU that is a tick ahead.
            (TCP, state::SEEN_REPLY, u32::MAX),
        ]
        .map(|(proto, bits, idle)| eviction_score(eviction_rank(proto, bits, now.wrapping_sub(idle)), now));
        assert!(in_order.windows(2).all(|pair| pair[0] > pair[1]), "{in_order:?}");
        assert_eq!(in_order.iter().filter(|found| **found >= score::CLOSED).count(), 2);
    }
}

#[test]
fn a_link_local_address_is_made_of_the_link_layer_address_and_leads_back_to_it() {
    let mac = Mac { bytes: [0x02, 0x42, 10, 0, 0, 11] };
    let own: std::net::Ipv6Addr = "fe80::42:aff:fe00:b".parse().unwrap();
    assert_eq!(mac.link_local(), Addr::v6(own.octets()));
    assert_eq!(Mac::of_link_local(&mac.link_local()), Some(mac));
    for other in ["fe80::1", "fd00::42:aff:fe00:b", "fe80::1:42:aff:fe00:b"] {
        let other: std::net::Ipv6Addr = other.parse().unwrap();
        assert_eq!(Mac::of_link_local(&Addr::v6(other.octets())), None, "{other}");
    }
}

#[test]
fn flows_spread_evenly_over_slots() {
    let mut shares = [0u32; 16];
    for port in 0..16_000u16 {
        let tuple =
            maglev::Tuple { client: Addr::v4([10, 0, 0, 1]), client_port: port.to_be_bytes(), port: [0, 80], proto: 6 };
        shares[maglev::slot(tuple.hash(), 16) as usize] += 1;
    }
    // 1000 each; five standard deviations are some 155.
    assert!(shares.iter().all(|share| (845..1155).contains(share)), "{shares:?}");
}
