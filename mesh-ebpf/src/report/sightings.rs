//! How tunnel probes have come back, as bits of [`mesh_common::node::echo`], and in which second since boot a task was last dialled at its
//! own address.
#![expect(unsafe_code, reason = "map elements")]

use aya_ebpf::btf_maps::LruHashMap;
use aya_ebpf::macros::btf_map;
use mesh_common::addr::{Addr, Mac};
use mesh_common::limits;

use crate::kernel::bpf;

#[btf_map]
static ECHOES: LruHashMap<Addr, u32, { limits::ECHOES as usize }> = LruHashMap::new();
#[btf_map]
static DIALLED: LruHashMap<Mac, u32, { limits::DIALLED as usize }> = LruHashMap::new();

#[inline(always)]
pub(crate) fn echoed(vtep: &Addr, bits: u32) {
    // SAFETY: an aligned word of a map element.
    let earlier = ECHOES.get_ptr(vtep).map_or(0, |bits| unsafe { *bits });
    let _busy = ECHOES.insert(vtep, earlier | bits, 0);
}

#[inline(always)]
pub(crate) fn dialled(task: &Mac) {
    let now = bpf::second();
    // An update takes a lock, and a lookup does not.
    // SAFETY: an aligned word of a map element.
    if DIALLED.get_ptr(task).is_none_or(|second| unsafe { *second } != now) {
        let _busy = DIALLED.insert(task, now, 0);
    }
}
