//! Packet events for `trace` and `capture`. Decides nothing and changes no packet.
//!
//! A perf buffer disappears with the process that opened it. The first event that finds none disables its consumer.

use aya_ebpf::btf_maps::{Array, PerCpuArray, PerfEventByteArray};
use aya_ebpf::macros::btf_map;
use mesh_common::drop::DropReason;
use mesh_common::event::{Event, EventConfig, WINDOW, consumer, event_mask, verdict};
use mesh_common::node::LOOPBACK;

use super::verdict::Verdict;
use crate::kernel::{bpf, maps};
use crate::packet::Packet;
use crate::packet::headers::Headers;

#[btf_map]
static WATCH: Array<EventConfig, { consumer::COUNT as usize }> = Array::new();
#[btf_map]
static EVENTS: PerfEventByteArray = PerfEventByteArray::new();
#[btf_map]
static CAPTURED: PerfEventByteArray = PerfEventByteArray::new();
#[btf_map]
static EVENT_SCRATCH: PerCpuArray<EventScratch, { consumer::COUNT as usize }> = PerCpuArray::new();

/// A reader of events.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
enum Consumer {
    /// Receives drops and verdicts.
    Trace = consumer::TRACE,
    /// Receives whole frames.
    Capture = consumer::CAPTURE,
}

/// Per-CPU event buffer and rate limiter.
struct EventScratch {
    event: Event,
    /// The window that `sent` counts.
    window: u32,
    sent: u32,
    suppressed: u32,
    /// Whether the current packet was sampled for capture.
    captured: u32,
}

#[inline(always)]
fn mask(consumer: Consumer) -> u32 {
    WATCH.get(consumer as u32).map_or(0, |config| config.mask)
}

#[inline(always)]
fn state(consumer: Consumer) -> Option<(&'static EventConfig, &'static mut EventScratch)> {
    Some((WATCH.get(consumer as u32)?, maps::scratch(&EVENT_SCRATCH, consumer as u32)?))
}

/// Whether a consumer wants more than drops.
#[inline(always)]
pub(crate) fn is_enabled() -> bool {
    mask(Consumer::Capture) != 0 || mask(Consumer::Trace) & event_mask::VERDICTS != 0
}

/// Reports a frame as it arrives at a hook.
#[inline(always)]
pub(crate) fn arrival<P: Packet>(packet: &P, hook: u8) {
    if mask(Consumer::Capture) != 0 {
        report_arrival(packet, hook);
    }
}

/// Returns nothing: the verifier would follow the rest of the program once for each result.
#[inline(never)]
fn report_arrival<P: Packet>(packet: &P, hook: u8) {
    let Some((config, scratch)) = state(Consumer::Capture) else { return };
    scratch.captured = u32::from(is_sampled(config));
    if scratch.captured != 0 {
        report(packet, Consumer::Capture, hook, 0, Verdict::ARRIVED);
    }
}

/// Reports a frame with its verdict.
#[inline(always)]
pub(crate) fn departure<P: Packet>(packet: &P, hook: u8, vni: u32, outcome: Verdict) {
    if mask(Consumer::Capture) != 0 || mask(Consumer::Trace) != 0 {
        report_departure(packet, hook, vni, outcome);
    }
}

#[inline(never)]
fn report_departure<P: Packet>(packet: &P, hook: u8, vni: u32, outcome: Verdict) {
    if let Some((config, scratch)) = state(Consumer::Capture)
        && config.mask != 0
        && scratch.captured != 0
    {
        scratch.captured = 0;
        report(packet, Consumer::Capture, hook, vni, outcome);
    }
    let Some(config) = WATCH.get(Consumer::Trace as u32) else { return };
    let is_wanted = if outcome.kind() == verdict::DROPPED {
        config.mask & event_mask::DROPS != 0
    } else {
        config.mask & event_mask::VERDICTS != 0 && is_sampled(config)
    };
    if is_wanted {
        report(packet, Consumer::Trace, hook, vni, outcome);
    }
}

/// One in [`EventConfig::sample_every`].
#[inline(always)]
fn is_sampled(config: &EventConfig) -> bool {
    // The upper half of the product is uniform in `0..sample_every`.
    (u64::from(bpf::random()) * u64::from(config.sample_every)) >> 32 == 0
}

#[inline(never)]
fn report<P: Packet>(packet: &P, consumer: Consumer, hook: u8, vni: u32, outcome: Verdict) {
    let Some((config, scratch)) = state(consumer) else { return };
    if !scratch.may_send(config) {
        return;
    }
    let (reason, to) = match outcome.kind() {
        verdict::DROPPED => (outcome.argument(), 0),
        verdict::TO_HOST => (0, LOOPBACK),
        _ => (0, outcome.argument()),
    };
    scratch.event = Event { hook, verdict: outcome.kind(), reason, to, vni, ..Event::ZERO };
    scratch.send(packet, consumer, config);
}

/// Reports the packet of `headers`, which has been replaced by a reset or an ICMP error.
#[inline(never)]
pub(crate) fn rejection<P: Packet>(packet: &P, hook: u8, headers: &Headers, reason: DropReason) {
    let Some((config, scratch)) = state(Consumer::Trace) else { return };
    if config.mask & event_mask::DROPS == 0 || !scratch.may_send(config) {
        return;
    }
    scratch.event = Event {
        src: headers.ip.src,
        dst: headers.ip.dst,
        src_port: headers.transport.ports.src,
        dst_port: headers.transport.ports.dst,
        proto: headers.ip.proto,
        verdict: verdict::REFUSED,
        hook,
        reason: reason as u32,
        vni: headers.vni,
        ..Event::ZERO
    };
    scratch.send(packet, Consumer::Trace, config);
}

impl EventScratch {
    /// Counts an event; false if it exceeds the rate limit.
    #[inline(always)]
    fn may_send(&mut self, config: &EventConfig) -> bool {
        let window = (bpf::jiffies() >> WINDOW) as u32;
        if window != self.window {
            (self.window, self.sent) = (window, 0);
        }
        if self.sent >= config.rate_limit {
            self.suppressed += 1;
            return false;
        }
        self.sent += 1;
        true
    }

    #[inline(always)]
    fn send<P: Packet>(&mut self, packet: &P, consumer: Consumer, config: &EventConfig) {
        let len = packet.len();
        let caplen = if len < config.snaplen { len } else { config.snaplen };
        self.event.time = bpf::nanoseconds();
        self.event.ifindex = packet.ifindex();
        (self.event.len, self.event.caplen, self.event.suppressed) = (len, caplen, self.suppressed);
        self.suppressed = 0;
        let buffers = if consumer == Consumer::Trace { &EVENTS } else { &CAPTURED };
        if !packet.output_event(buffers, &self.event, caplen) {
            let _exists = WATCH.set(consumer as u32, EventConfig::ZERO, 0);
        }
    }
}
