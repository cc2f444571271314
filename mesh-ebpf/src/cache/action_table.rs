//! The actions of cached flows. Flows with the same action share it, so that few are in use and those stay in the CPU's caches.
//!
//! An action is immutable for as long as an entry of the flow cache may refer to it.
#![expect(unsafe_code, reason = "actions are map elements that other CPUs write")]

use aya_ebpf::btf_maps::Array;
use aya_ebpf::macros::btf_map;
use mesh_common::cache::MAX_AGE;
use mesh_common::header::EthAddrs;
use mesh_common::{limits, maglev};

use crate::decision::Action;
use crate::kernel::bpf::{opaque, reload};
use crate::kernel::maps::{self, PAGE_ALIGNED, compare_exchange};
use crate::packet::load;

#[btf_map]
static FLOW_ACTIONS: Array<CachedAction, { limits::FLOW_ACTIONS as usize }, PAGE_ALIGNED> = Array::new();

/// Neighbouring elements that an action may use.
const WAYS: usize = 4;
/// The words that identify an element: all before `used`.
const WORDS: usize = core::mem::offset_of!(CachedAction, used) / 8;
/// `used` of an element that is being written.
const LOCKED: u64 = u64::MAX;

/// Where a packet comes from: these bits, and an interface index or VNI.
pub(crate) mod origin {
    /// The packet is UDP, not TCP.
    pub(crate) const UDP: u32 = 1 << 28;
    /// It arrived at XDP, not TC.
    pub(crate) const XDP: u32 = 1 << 29;
    /// It arrived in VXLAN.
    pub(crate) const TUNNEL: u32 = 1 << 30;
    /// A task sent it.
    pub(crate) const TASK: u32 = 1 << 31;
    /// The interface index or VNI.
    pub(crate) const NUMBER: u32 = UDP - 1;
}

/// An action with the conditions under which it applies: one cache line.
#[repr(C)]
struct CachedAction {
    action: Action,
    macs: u64,
    macs_tail: u32,
    origin: u32,
    /// The tick in which a flow last got it, plus one; 0 for never.
    used: u64,
    pad: u64,
}

const _: () = assert!(size_of::<CachedAction>() == 64 && limits::FLOW_ACTIONS == 1 << u16::BITS);

/// An action by its number, if it is for such frames.
#[inline(always)]
pub(crate) fn get(number: u16, eth: &EthAddrs, origin: u32) -> Option<&'static Action> {
    let cached = FLOW_ACTIONS.get(number.into())?;
    let applies = cached.origin == origin && cached.macs == load(eth, 0) && cached.macs_tail == load(eth, 8);
    applies.then_some(&cached.action)
}

/// The number of an action for an entry of the tick `now`; `None` if there is no room.
#[inline(always)]
pub(crate) fn intern(action: &Action, eth: &EthAddrs, origin: u32, now: u32) -> Option<u16> {
    let word = |action: &Action, at: usize| match at {
        0..4 => load(action, 8 * at),
        4 => load(eth, 0),
        _ => u64::from(load::<u32, _>(eth, 8)) | u64::from(origin) << 32,
    };
    let first = (0..WORDS).fold(0, |hash, at| maglev::mix(hash, word(action, at))) as u32;
    let first = (first & super::mask(limits::FLOW_ACTIONS)) as u16;
    let used = u64::from(now) + 1;
    for way in 0..opaque(WAYS) {
        let number = first ^ way as u16;
        let (words, action) = (FLOW_ACTIONS.get_ptr_mut(number.into())?.cast::<u64>(), reload(action));
        // SAFETY: the words of a map element, of which `used` is the writers' lock.
        unsafe {
            let (lock, before) = (words.add(WORDS), words.add(WORDS).read_volatile());
            if before == LOCKED {
                continue;
            }
            if (0..WORDS).all(|at| words.add(at).read_volatile() == word(action, at)) {
                return (before >= used || compare_exchange(lock, before, used)).then_some(number);
            }
            // Another CPU may be a tick behind.
            if before + u64::from(MAX_AGE) + 1 < used && compare_exchange(lock, before, LOCKED) {
                (0..WORDS).for_each(|at| words.add(at).write(word(action, at)));
                maps::store_ordered(lock, used);
                return Some(number);
            }
        }
    }
    None
}
