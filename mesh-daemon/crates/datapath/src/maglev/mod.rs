//! Builds Maglev tables (Eisenbud et al., NSDI 2016, section 3.4): every candidate gets nearly the same
//! number of slots, and a candidate that comes or goes moves few slots of the others.
//!
//! Every node builds the same table from the same candidates: the order comes from their link-layer
//! addresses, not from their numbers, which differ from node to node.
//!
//! All tables are ranges of one array, `SLOTS`. So a packet needs one array lookup, where a map-in-map needs two, and a
//! table can be rewritten in place. In return, fragmentation may leave no room for a large table, and a packet in flight during a
//! removal may reach an old backend. Backend numbers are allocated cyclically, so that one in an old conntrack entry is reused as
//! late as possible.

use mesh_common::addr::Mac;
use mesh_common::maglev::{finish, mix};
use mesh_common::service::MIN_SLOT_RANGE;

/// A backend that may get slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// What a slot will hold; never 0.
    pub number: u32,
    /// What makes it the same candidate on every node.
    pub identity: Mac,
    /// Its share, beside those of the others; never 0.
    pub weight: u32,
}

/// The smallest table.
pub const MIN_TABLE_SIZE: u32 = MIN_SLOT_RANGE;

/// The largest table: no more candidates than that get a slot.
pub const MAX_TABLE_SIZE: u32 = 65_536;

/// Slots a candidate should have at least: the shares of two then differ by three percent at most.
const MIN_SLOTS_PER_BACKEND: usize = 32;

/// The table size for this many candidates, given the previous size `before`. A power of two: on doubling, each slot
/// splits in two, so every flow finds its old entry. It never shrinks, which would merge slots. The component that
/// decides for all nodes keeps `before`.
pub fn size(candidates: usize, before: usize) -> u32 {
    let wanted = candidates
        .saturating_mul(MIN_SLOTS_PER_BACKEND)
        .max(before)
        .clamp(MIN_TABLE_SIZE as usize, MAX_TABLE_SIZE as usize);
    (wanted as u32).next_power_of_two()
}

/// The number of the candidate of each of `size` slots; empty without candidates.
pub fn table(candidates: &[Candidate], size: u32) -> Vec<u32> {
    if candidates.is_empty() {
        return Vec::new();
    }
    let mut ordered = candidates.to_vec();
    ordered.sort_by_key(|candidate| candidate.identity);
    let mut walks: Vec<_> = ordered.iter().map(|candidate| Permutation::new(candidate.identity, size)).collect();
    let mut slots = vec![0; size as usize];
    let mut left = size;
    // Each in turn takes the next free slot of its own walk.
    for turn in weighted_order(&ordered) {
        if left == 0 {
            break;
        }
        let slot = walks[turn].find(|slot| slots[*slot as usize] == 0);
        if let Some(slot) = slot {
            slots[slot as usize] = ordered[turn].number;
            left -= 1;
        }
    }
    slots
}

/// A table for weighted round robin: from any starting slot, each candidate gets its share, spread as evenly as
/// possible.
pub fn round_robin_table(candidates: &[Candidate], size: u32) -> Vec<u32> {
    let mut ordered = candidates.to_vec();
    ordered.sort_by_key(|candidate| candidate.identity);
    weighted_order(&ordered).map(|turn| ordered[turn].number).take(size as usize).collect()
}

/// The endless weighted order: the heaviest in every round, another in as many rounds as its weight is of the
/// heaviest's. Empty without candidates.
fn weighted_order(ordered: &[Candidate]) -> impl Iterator<Item = usize> {
    let heaviest = ordered.iter().map(|candidate| candidate.weight.max(1)).max().unwrap_or(1);
    let weights: Vec<_> = ordered.iter().map(|candidate| candidate.weight.max(1)).collect();
    let mut credit = vec![0; weights.len()];
    (0..weights.len()).cycle().filter(move |turn| {
        credit[*turn] += weights[*turn];
        let has_turn = credit[*turn] >= heaviest;
        if has_turn {
            credit[*turn] -= heaviest;
        }
        has_turn
    })
}

/// A candidate's order of preference: all slots, each once, since an odd step and a power of two have
/// no common divisor.
struct Permutation {
    next: u32,
    step: u32,
    size: u32,
    left: u32,
}

impl Permutation {
    fn new(identity: Mac, size: u32) -> Self {
        let m = identity.bytes;
        let word = u64::from_le_bytes([m[0], m[1], m[2], m[3], m[4], m[5], 0, 0]);
        let hash = |seed| finish(mix(seed, word));
        Self { next: hash(0x6f66_6673) % size, step: (hash(0x736b_6970) % size) | 1, size, left: size }
    }
}

impl Iterator for Permutation {
    type Item = u32;

    fn next(&mut self) -> Option<u32> {
        self.left = self.left.checked_sub(1)?;
        let slot = self.next;
        self.next = (self.next + self.step) % self.size;
        Some(slot)
    }
}

#[cfg(test)]
mod tests;
