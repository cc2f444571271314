//! Push/pull anti-entropy: repairs the member list and broadcasts after lost gossip.
//!
//! A hint over UDP carries a fingerprint of the state. If it differs, three messages follow over TCP: the initiator
//! sends its members and watermarks; the peer replies with its own and the broadcasts that the initiator lacks; the
//! initiator sends those that the peer lacks.

use super::broadcasts::{Broadcasts, Watermark};
use super::member::Identity;
use super::message::{MemberEntry, Sync};

pub(super) fn open(members: Vec<MemberEntry>, broadcasts: &Broadcasts) -> Sync {
    Sync { members, has: broadcasts.watermarks(), ..Sync::default() }
}

pub(super) fn answer(members: Vec<MemberEntry>, broadcasts: &Broadcasts, request: &Sync) -> Sync {
    let (lacking, then) = broadcasts.newer_than(&request.has);
    Sync { members, has: broadcasts.watermarks(), broadcasts: lacking, then }
}

pub(super) fn close(broadcasts: &Broadcasts, reply: &Sync) -> Sync {
    let (lacking, then) = broadcasts.newer_than(&reply.has);
    Sync { broadcasts: lacking, then, ..Sync::default() }
}

/// An order-independent hash of the state on which all nodes should agree: live members with their generations, and watermarks.
pub(super) fn fingerprint<'a>(alive: impl Iterator<Item = &'a Identity>, marks: &[Watermark]) -> u64 {
    let members = alive.map(|id| hash(&[1, id.node.0, u128::from(id.generation)]));
    let broadcast_hashes = marks.iter().filter(|mark| mark.number > 0).map(|mark| {
        let reach = u128::from(mark.boot_id) << 32 | u128::from(mark.number);
        hash(&[2, mark.origin.0, reach])
    });
    members.chain(broadcast_hashes).fold(0, u64::wrapping_add)
}

/// FNV-1a, 64 bits: the hash must be stable across builds.
fn hash(numbers: &[u128]) -> u64 {
    let bytes = numbers.iter().flat_map(|number| number.to_be_bytes());
    bytes.fold(0xCBF2_9CE4_8422_2325, |sum, byte| (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01B3))
}
