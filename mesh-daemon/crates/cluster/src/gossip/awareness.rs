//! Local health awareness (Lifeguard: Dadgar, Phillips, Currey 2018).
//!
//! To a starved, paused or partitioned node, all other nodes look dead. Signs of this raise a score that scales the
//! timeouts up to fivefold; each successful probe lowers it by one.

use std::time::Duration;

const MAX_SCORE: u32 = 4;

/// The local health score: 0 is healthy.
#[derive(Debug, Default)]
pub(super) struct Awareness {
    score: u32,
}

impl Awareness {
    /// A timer came much too late: the process did not run.
    pub(super) fn stalled(&mut self) {
        self.worsen(2);
    }

    /// A probe failed while no other packets arrived either.
    pub(super) fn probe_failed(&mut self) {
        self.worsen(1);
    }

    /// Another member suspects this node.
    pub(super) fn suspected(&mut self) {
        self.worsen(1);
    }

    /// A probe was answered.
    pub(super) fn probe_succeeded(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Scales a timeout by the health score.
    pub(super) fn scale_timeout(&self, timeout: Duration) -> Duration {
        timeout.saturating_mul(1 + self.score)
    }

    pub(super) fn score(&self) -> u32 {
        self.score
    }

    fn worsen(&mut self, by: u32) {
        self.score = (self.score + by).min(MAX_SCORE);
    }
}
