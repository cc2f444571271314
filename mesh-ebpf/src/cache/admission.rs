//! Decides which flows enter the flow cache. An entry costs more than it saves a flow that has few packets.
//!
//! A CPU admits its first misses of each tick, as many more as its hits have paid for, and a sample of the others. A busy flow is soon
//! among those. Short connections and flows that are seldom seen earn nothing, and cost a bounded share of the work of an entry.
//!
//! A filter that fits the CPU's caches spares most of those flows the lookup too, which would wait for memory.
#![expect(unsafe_code, reason = "the filter is a map element that other CPUs write")]

use aya_ebpf::btf_maps::{Array, PerCpuArray};
use aya_ebpf::macros::btf_map;
use mesh_common::cache::{ADMITTED_PER_TICK, HITS_PER_ENTRY, MAX_AGE, MAX_HITS, SAMPLE_BITS};

use crate::kernel::bpf::tick;
use crate::kernel::maps;

/// A tick, the misses of this CPU in it, and its hits that have not paid for an entry yet.
#[btf_map]
static ADMISSIONS: PerCpuArray<[u32; 3], 1> = PerCpuArray::new();

/// A power of two.
const FILTER_LEN: usize = 1 << 14;

/// By flow hash, the low byte of the last tick in which such a flow got an entry.
#[btf_map]
static FLOW_FILTER: Array<[u8; FILTER_LEN], 1> = Array::new();

#[inline(always)]
fn filter(hash: u32) -> Option<*mut u8> {
    // SAFETY: a byte of a map element.
    FLOW_FILTER.get_ptr_mut(0).map(|all| unsafe { all.cast::<u8>().add(hash as usize % FILTER_LEN) })
}

/// False if no flow with this hash has an entry that is valid or may be renewed.
#[inline(always)]
pub(crate) fn may_have_entry(hash: u32, now: u32) -> bool {
    // SAFETY: a byte of a map element.
    let Some(filled) = filter(hash).map(|at| unsafe { at.read_volatile() }) else { return true };
    // Another CPU may be a tick ahead.
    (now as u8).wrapping_add(1).wrapping_sub(filled) <= 2 * MAX_AGE as u8 + 2
}

/// Comes before the entry is written.
#[inline(always)]
pub(crate) fn note_entry(hash: u32, now: u32) {
    if let Some(at) = filter(hash) {
        // SAFETY: a byte of a map element.
        unsafe { at.write_volatile(now as u8) };
    }
}

#[inline(always)]
pub(crate) fn count_hit() {
    if let Some([.., hits]) = maps::scratch(&ADMISSIONS, 0) {
        *hits = hits.wrapping_add(1);
    }
}

/// Counts the miss of a flow that the cache does not know; true if it gets an entry.
#[inline(always)]
pub(crate) fn admits() -> bool {
    let Some([counted, misses, hits]) = maps::scratch(&ADMISSIONS, 0) else { return true };
    if *hits >= HITS_PER_ENTRY {
        *hits = MAX_HITS.min(*hits) - HITS_PER_ENTRY;
        return true;
    }
    let now = tick();
    if *counted != now {
        (*counted, *misses) = (now, 0);
    }
    *misses = misses.wrapping_add(1);
    // Multiples of the golden ratio have no period that flows which take turns could fall into.
    *misses <= ADMITTED_PER_TICK || misses.wrapping_mul(0x9e37_79b9) >> (u32::BITS - SAMPLE_BITS) == 0
}
