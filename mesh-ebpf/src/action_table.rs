//! The actions of cached flows. Flows with the same action share it, so that the flow cache stays small.
//!
//! An action is immutable for as long as a flow may refer to it: until the tick after the last one in which a flow got it.
#![expect(unsafe_code, reason = "actions are map elements that other CPUs write")]

use aya_ebpf::btf_maps::Array;
use aya_ebpf::macros::btf_map;
use mesh_common::cache::{CacheVersions, Dependency};
use mesh_common::header::EthAddrs;
use mesh_common::{limits, maglev};

use crate::bpf::{opaque, reload};
use crate::decision::{Action, Decision};
use crate::maps::{self, PAGE_ALIGNED, compare_exchange};
use crate::packet::load;

#[btf_map]
static FLOW_ACTIONS: Array<CachedAction, { limits::FLOW_ACTIONS as usize }, PAGE_ALIGNED> = Array::new();

/// A global variable, because reading one takes no lookup. The daemon writes the map of its section.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".data.versions")]
static mut CACHE_VERSIONS: CacheVersions = CacheVersions::ZERO;

/// Neighbouring elements that an action may use.
const WAYS: usize = 4;
/// The last word of an element that is being written.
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
    dependencies: [Dependency; 2],
    /// The sum of their versions.
    version: u16,
    /// When a flow last got it.
    tick: u16,
}

const _: () = assert!(size_of::<CachedAction>() == 64 && limits::FLOW_ACTIONS == 1 << u16::BITS);

#[inline(always)]
fn current_version(dependencies: &[Dependency; 2], origin: u32) -> u16 {
    // SAFETY: an aligned integer of a map element.
    let version = |of: Dependency| unsafe { (&raw const CACHE_VERSIONS.0[of.index()]).read_volatile() };
    let sum = version(dependencies[0]).wrapping_add(version(dependencies[1]));
    if origin & origin::TASK == 0 { sum } else { sum.wrapping_add(version(Dependency::link(origin))) }
}

/// An action by its number, if it is for such frames and its configuration still holds.
#[inline(always)]
pub(crate) fn get(number: u16, eth: &EthAddrs, origin: u32) -> Option<&'static Action> {
    let cached = FLOW_ACTIONS.get(number.into())?;
    let applies = cached.origin == origin && cached.macs == load(eth, 0) && cached.macs_tail == load(eth, 8);
    (applies && cached.version == current_version(&cached.dependencies, origin)).then_some(&cached.action)
}

/// The number of a decision's action for the tick `now`. `None` if there is no room, or the tables have left `generation`.
#[inline(always)]
pub(crate) fn intern(decision: &Decision, eth: &EthAddrs, origin: u32, generation: u64, now: u16) -> Option<u16> {
    let validity = u64::from(load::<u32, _>(&decision.dependencies, 0))
        | u64::from(current_version(&decision.dependencies, origin)) << 32;
    // After the versions were read: they must not be newer than the tables.
    if maps::generation() != generation {
        return None;
    }
    let word = |action: &Action, at: usize| match at {
        0..5 => load(action, 8 * at),
        5 => load(eth, 0),
        _ => u64::from(load::<u32, _>(eth, 8)) | u64::from(origin) << 32,
    };
    let first = (0..7).fold(validity, |hash, at| maglev::mix(hash, word(&decision.action, at))) as u16;
    let last = validity | u64::from(now) << 48;
    for way in 0..opaque(WAYS) {
        let number = first ^ way as u16;
        let (words, action) = (FLOW_ACTIONS.get_ptr_mut(number.into())?.cast::<u64>(), reload(&decision.action));
        // SAFETY: the eight words of a map element, of which the last is the writers' lock.
        unsafe {
            let (lock, before) = (words.add(7), words.add(7).read_volatile());
            if (before ^ last) << 16 == 0 && (0..7).all(|at| words.add(at).read_volatile() == word(action, at)) {
                return (before == last || compare_exchange(lock, before, last)).then_some(number);
            }
            // Another CPU may be a tick ahead or behind.
            let is_vacant = before == 0 || now.wrapping_add(1).wrapping_sub((before >> 48) as u16) > 2;
            if is_vacant && before != LOCKED && compare_exchange(lock, before, LOCKED) {
                (0..7).for_each(|at| words.add(at).write(word(action, at)));
                maps::store_ordered(lock, last);
                return Some(number);
            }
        }
    }
    None
}
