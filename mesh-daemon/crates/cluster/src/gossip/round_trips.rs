//! Measures the round trip to each member by its acks, however late they are.
//!
//! The estimate is the least of the last samples. An average would take a busy or paused member for a distant one, and delay the
//! detection of its death.

use std::collections::HashMap;
use std::time::Duration;

use foca::ProbeNumber;

use super::member::NodeKey;

const SAMPLES: usize = 3;
/// Timeouts grow no further for a member that is further away.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(1);

/// The round trips of all members.
#[derive(Default)]
pub(super) struct RoundTrips {
    /// The probes without an ack. Their numbers wrap, which bounds the map.
    pending: HashMap<ProbeNumber, (NodeKey, Duration)>,
    /// The newest sample is last.
    samples: HashMap<NodeKey, [Duration; SAMPLES]>,
    /// The last samples of whichever members. If all are long, so is this node's own link, and it need not learn that from each member.
    recent: [Duration; SAMPLES],
    of_last_probe: Duration,
}

impl RoundTrips {
    pub(super) fn probed(&mut self, node: NodeKey, number: ProbeNumber, now: Duration) {
        self.pending.insert(number, (node, now));
        self.of_last_probe = self.of(node);
    }

    pub(super) fn acked(&mut self, node: NodeKey, number: ProbeNumber, now: Duration) {
        let Some((_, sent)) = self.pending.remove(&number).filter(|(probed, _)| *probed == node) else { return };
        let sample = now.saturating_sub(sent).min(MAX_ROUND_TRIP);
        for samples in [self.samples.entry(node).or_insert([sample; SAMPLES]), &mut self.recent] {
            samples.rotate_left(1);
            samples[SAMPLES - 1] = sample;
        }
    }

    pub(super) fn forget(&mut self, node: NodeKey) {
        self.samples.remove(&node);
    }

    /// The round trip to a member. One that has not answered yet counts as the most distant.
    pub(super) fn of(&self, node: NodeKey) -> Duration {
        let least = |samples: &[Duration; SAMPLES]| samples.iter().copied().min();
        let own = self.samples.get(&node).map_or_else(|| self.samples.values().filter_map(least).max(), least);
        own.max(least(&self.recent)).unwrap_or_default()
    }

    /// That of the member that was probed last.
    pub(super) const fn of_last_probe(&self) -> Duration {
        self.of_last_probe
    }
}
