//! Traffic counters, summed over the CPUs.

use mesh_common::abi::{Record, Value};
use mesh_common::stats::{StatsLabel, TrafficStats};

/// Statistics with their label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LabelledStats {
    /// Index into `STATS`.
    pub number: u32,
    /// The service or task.
    pub label: StatsLabel,
    /// Over all CPUs.
    pub stats: TrafficStats,
}

impl Record for LabelledStats {
    fn visit<'a>(&'a self, visit: &mut dyn FnMut(&'static str, Value<'a>)) {
        Record::visit(&self.label, visit);
        Record::visit(&self.stats, visit);
    }
}

impl LabelledStats {
    /// Of all CPUs.
    pub fn sum<'a>(number: u32, label: StatsLabel, cpus: impl IntoIterator<Item = &'a TrafficStats>) -> Self {
        Self { number, label, stats: cpus.into_iter().fold(TrafficStats::ZERO, add) }
    }
}

pub(crate) fn add(a: TrafficStats, b: &TrafficStats) -> TrafficStats {
    TrafficStats {
        packets: a.packets + b.packets,
        bytes: a.bytes + b.bytes,
        replies: a.replies + b.replies,
        reply_bytes: a.reply_bytes + b.reply_bytes,
        flows: a.flows + b.flows,
    }
}
