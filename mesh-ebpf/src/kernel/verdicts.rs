//! The maps of the gate. They are pinned, so the programs of two loads share them.
#![expect(unsafe_code, reason = "map elements are raw pointers; the wrappers below are safe")]

use aya_ebpf::btf_maps::{Array, LruHashMap, PerCpuArray};
use aya_ebpf::macros::btf_map;
use mesh_common::gate::{FirewallVerdict, OFF, Probe, VerdictKey};
use mesh_common::limits;

use super::maps;

#[btf_map]
static GATE: Array<u32, 1> = Array::new();
#[btf_map]
static VERDICTS: LruHashMap<VerdictKey, FirewallVerdict, { limits::VERDICTS as usize }> = LruHashMap::new();
#[btf_map]
static PROBE: PerCpuArray<Probe, 1> = PerCpuArray::new();

/// The second since boot from which the gate is on, or [`OFF`].
#[inline(always)]
pub(crate) fn gate() -> u32 {
    GATE.get(0).copied().unwrap_or(OFF)
}

#[inline(always)]
pub(crate) fn get(key: &VerdictKey) -> Option<&'static mut FirewallVerdict> {
    // SAFETY: aligned words of a map element. One CPU has the packets of a flow; those that race for a client may lose a count.
    VERDICTS.get_ptr_mut(key).map(|verdict| unsafe { &mut *verdict })
}

/// After a failure the flow is denied, and its client tries again.
#[inline(always)]
pub(crate) fn insert(key: &VerdictKey, verdict: &FirewallVerdict) {
    let _busy = VERDICTS.insert(key, verdict, 0);
}

/// The probe that this CPU has last passed to the stack, until its packet follows.
#[inline(always)]
pub(crate) fn probe() -> Option<&'static Probe> {
    PROBE.get(0).filter(|probe| probe.role != 0)
}

#[inline(always)]
pub(crate) fn expect_probe(key: &VerdictKey, role: u32) {
    if let Some(probe) = maps::scratch(&PROBE, 0) {
        (probe.key, probe.role) = (*key, role.into());
    }
}

#[inline(always)]
pub(crate) fn forget_probe() {
    if let Some(probe) = maps::scratch(&PROBE, 0) {
        probe.role = 0;
    }
}
