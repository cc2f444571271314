//! Decides when the passes beside the writers have caught up, and whether a pause is then worth trying. It does no I/O.

use std::time::Duration;

use mesh_transfer::Summary;

use super::super::freezer::MAX_PAUSE;

const MAX_PASSES: usize = 5;
/// No pass follows one that is this short.
const SHORT_PASS: Duration = Duration::from_millis(200);
/// The changes that a pause writes or clones in about a tenth of a second.
const MAX_BACKLOG_BYTES: u64 = 16 << 20;

/// A pass beside the writers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lap {
    pub(super) summary: Summary,
    pub(super) took: Duration,
    /// The time since the pass before it began, in which its changes were made.
    pub(super) covers: Option<Duration>,
}

/// What follows the passes so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Pass,
    Pause,
    /// The writers would stand still for a second in vain.
    GiveUp,
}

impl Lap {
    /// A pause shares the reading among its threads, and has fewer changes and no writers beside it.
    fn is_hopeless(&self, threads: u32) -> bool {
        self.took.saturating_sub(self.summary.waited) > MAX_PAUSE * (threads + 2)
    }

    /// Whether the writers, at the rate of its changes, have changed little while it ran.
    fn leaves_little(&self) -> bool {
        let bytes = |covers| self.summary.changed_bytes as f64 * self.took.div_duration_f64(covers);
        self.covers.is_some_and(|covers| bytes(covers) < MAX_BACKLOG_BYTES as f64)
    }
}

/// `threads` are those of the pass in the pause.
pub(super) fn next(laps: &[Lap], threads: u32) -> Next {
    let Some((last, earlier)) = laps.split_last() else { return Next::Pass };
    let has_stalled = earlier.last().is_some_and(|before| last.took > before.took / 4 * 3);
    let is_last = has_stalled || laps.len() >= MAX_PASSES;
    if last.is_hopeless(threads) {
        return if is_last { Next::GiveUp } else { Next::Pass };
    }
    if is_last || last.took < SHORT_PASS || last.leaves_little() { Next::Pause } else { Next::Pass }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lap(took_ms: u64, changed_mib: u64, covers_ms: Option<u64>) -> Lap {
        let summary = Summary { changed_bytes: changed_mib << 20, waited: Duration::ZERO };
        Lap { summary, took: Duration::from_millis(took_ms), covers: covers_ms.map(Duration::from_millis) }
    }

    #[test]
    fn passes_go_on_while_they_shorten_the_pause() {
        let (first, busy, large) = (lap(9000, 0, None), lap(3000, 900, Some(60_000)), lap(6000, 1, Some(6000)));
        let mut on_slow_link = large;
        on_slow_link.summary.waited = Duration::from_secs(5);
        let halving = [32_000, 16_000, 8000, 4000, 2000].map(|took| lap(took, took, Some(2 * took)));
        for (laps, threads, expected) in [
            (&[][..], 2, Next::Pass),
            (&[lap(100, 50, None)], 2, Next::Pause),
            (&[lap(1000, 0, None)], 2, Next::Pass),
            (&[lap(700, 80, Some(10_000))], 2, Next::Pause),
            (&[busy], 2, Next::Pass),
            (&[busy, lap(900, 40, Some(3000))], 2, Next::Pause),
            (&[busy, lap(2900, 500, Some(3000))], 2, Next::Pause),
            (&[large], 2, Next::Pass),
            (&[large, large], 2, Next::GiveUp),
            (&[first, large], 8, Next::Pause),
            (&[on_slow_link], 2, Next::Pause),
            (&halving[..4], 2, Next::Pass),
            (&halving, 2, Next::Pause),
        ] {
            assert_eq!(next(laps, threads), expected, "{laps:?}");
        }
    }
}
