//! Chooses the holder of a floating address. Pure: nodes with the same offers choose alike.

use std::net::IpAddr;

use mesh_model::id::NodeId;

use crate::peers::node_report::Offer;

/// A node that can hold the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) node: NodeId,
    pub(super) offer: Offer,
    /// It was the holder when its daemon went away. Its kernel answers meanwhile.
    pub(super) is_absent: bool,
}

/// What a node does about the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// It takes or keeps it.
    Hold,
    /// It keeps it until its successor leads the clients to itself.
    HandOver,
    /// It does not have it, or gives it up.
    Release,
}

/// A willing node comes before a reluctant one, then one that has all its ports, then a holder before the others, a
/// majority before a minority, then the best hash.
pub(super) fn decide(address: IpAddr, own: NodeId, candidates: &[Candidate]) -> Decision {
    let rank = |it: &&Candidate| {
        let hash = mix(u128::from(mix(bits(address))) ^ it.node.to_u128());
        let Offer { is_reluctant, lacks_port, holds, was_cut_off, .. } = it.offer;
        (!is_reluctant, !lacks_port, holds, !was_cut_off, !it.is_absent, hash, it.node)
    };
    let Some(winner) = candidates.iter().max_by_key(rank) else { return Decision::Release };
    let holds = candidates.iter().any(|it| it.node == own && it.offer.holds);
    let has_taken_over = winner.offer.holds && !winner.is_absent && winner.offer.hook.is_settled();
    match winner.node == own {
        true => Decision::Hold,
        false if holds && !has_taken_over => Decision::HandOver,
        false => Decision::Release,
    }
}

/// Stands for an address in an [`Offer`].
pub(super) fn key_of(address: IpAddr) -> [u8; 4] {
    let [a, b, c, d, ..] = mix(bits(address)).to_be_bytes();
    [a, b, c, d]
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().to_bits(),
        IpAddr::V6(v6) => v6.to_bits(),
    }
}

/// The finaliser of `SplitMix64`, for each half. All versions must compute the same.
const fn mix(value: u128) -> u64 {
    const fn half(value: u64) -> u64 {
        let value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ value >> 31
    }
    half(half((value >> 64) as u64) ^ value as u64)
}

#[cfg(test)]
mod tests {
    use mesh_model::floating::HookState;

    use super::Decision::{HandOver, Hold, Release};
    use super::*;

    /// `h` holds, `r` is reluctant, `a` is absent, `c` was cut off, `l` lacks a port, and `p` has a pending hook.
    fn candidates(nodes: &[&str]) -> Vec<Candidate> {
        let candidate = |(number, text): (u128, &&str)| {
            let hook = if text.contains('p') { HookState::Pending } else { HookState::None };
            let offer = Offer {
                holds: text.contains('h'),
                is_reluctant: text.contains('r'),
                was_cut_off: text.contains('c'),
                lacks_port: text.contains('l'),
                hook,
                ..Offer::default()
            };
            Candidate { node: NodeId::from_u128(number), offer, is_absent: text.contains('a') }
        };
        (1..).zip(nodes).map(candidate).collect()
    }

    fn decisions(last: u8, nodes: &[&str]) -> Vec<Decision> {
        let all = candidates(nodes);
        all.iter().map(|own| decide([192, 0, 2, last].into(), own.node, &all)).collect()
    }

    #[test]
    fn a_living_holder_stays_and_a_reluctant_one_stays_until_another_has_taken_over() {
        for (nodes, expected) in [
            (["h", ""], [Hold, Release]),
            (["ha", ""], [Hold, Release]),
            (["h", "ha"], [Hold, Release]),
            (["hc", "h"], [Release, Hold]),
            (["hc", ""], [Hold, Release]),
            (["hr", ""], [HandOver, Hold]),
            (["hr", "hp"], [HandOver, Hold]),
            (["hr", "ha"], [HandOver, Hold]),
            (["hr", "h"], [Release, Hold]),
            (["hr", "r"], [Hold, Release]),
            (["hl", ""], [HandOver, Hold]),
            (["hl", "l"], [Hold, Release]),
            (["hl", "r"], [Hold, Release]),
            (["hr", "l"], [HandOver, Hold]),
        ] {
            (0..=255).for_each(|last| assert_eq!(decisions(last, &nodes), expected, "{nodes:?}"));
        }
    }

    #[test]
    fn exactly_one_of_equals_holds_and_addresses_spread_over_them() {
        for state in ["", "h", "r"] {
            let mut held = [0; 3];
            for last in 0..=255 {
                let decided = decisions(last, &[state; 3]);
                assert_eq!(decided.iter().filter(|it| **it == Release).count(), 2);
                held[decided.iter().position(|it| *it == Hold).unwrap()] += 1;
            }
            assert!(held.iter().all(|count| *count > 50), "{held:?}");
        }
    }
}
