//! The adaptive election timeout.
//!
//! On busy machines heartbeats arrive late, and a fixed timeout causes constant leader changes. So the timeout is twice
//! the longest recent gap between heartbeats, clamped between [`Timing::election`](super::Timing::election) and
//! [`MAX_TIMEOUT`]. The gap left by a dead leader counts too: its successor gets more time for some minutes.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, MissedTickBehavior};

use super::engine::Engine;

/// Upper bound of the election timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(3);
/// Each heartbeat reduces the longest gap by 1/`DECAY`, which halves it in two minutes.
const DECAY: u32 = 2048;

/// Tracks the gaps between the leader's heartbeats.
#[derive(Debug, Default)]
pub(super) struct ElectionTimeout(Mutex<LeaderContact>);

#[derive(Debug, Default)]
struct LeaderContact {
    term: u64,
    last: Option<Instant>,
    longest: Duration,
    /// Whether the deadline was extended since the last heartbeat. Allowed once, or a machine that always stalls would
    /// never start an election.
    is_extended: bool,
}

impl ElectionTimeout {
    fn contact(&self) -> MutexGuard<'_, LeaderContact> {
        self.0.lock()
    }

    /// Records a message from the leader of `term`.
    pub(super) fn record_contact(&self, term: u64) {
        let (now, mut contact) = (Instant::now(), self.contact());
        if term < contact.term {
            return;
        }
        let pause = contact.last.replace(now).map_or(Duration::ZERO, |last| now - last);
        contact.longest = (contact.longest - contact.longest / DECAY).max(pause.min(MAX_TIMEOUT / 2));
        (contact.term, contact.is_extended) = (term, false);
    }

    /// Raises the timeout after this manager lost leadership while alive.
    fn record_deposed(&self) {
        let mut contact = self.contact();
        contact.longest = contact.longest.max(MAX_TIMEOUT / 2);
    }

    /// Whether the leader has been silent for too long, or there was none yet.
    fn has_expired(&self, min_timeout: Duration) -> bool {
        let contact = self.contact();
        let most = (2 * contact.longest).clamp(min_timeout, MAX_TIMEOUT.max(min_timeout));
        contact.last.is_none_or(|last| last.elapsed() > most)
    }

    /// Restarts the timeout after a stall of this process, since heartbeats may still be queued.
    fn extend_deadline(&self) {
        let mut contact = self.contact();
        if !contact.is_extended && contact.last.is_some() {
            (contact.last, contact.is_extended) = (Some(Instant::now()), true);
        }
    }

    /// Enables or disables openraft's elections, once per heartbeat interval.
    pub(super) async fn gate_elections(self: Arc<Self>, engine: Engine, heartbeat: Duration, min_timeout: Duration) {
        let mut ticks = tokio::time::interval(heartbeat);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut before, mut led) = (Instant::now(), false);
        loop {
            ticks.tick().await;
            let leads = engine.metrics().borrow_watched().state == ServerState::Leader;
            if led && !leads {
                self.record_deposed();
            }
            led = leads;
            if before.elapsed() > min_timeout {
                self.extend_deadline();
            }
            before = Instant::now();
            engine.runtime_config().elect(self.has_expired(min_timeout));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_TIMEOUT: Duration = Duration::from_millis(300);

    #[tokio::test(start_paused = true)]
    async fn who_was_late_is_given_more_time_for_some_minutes() {
        let timeout = ElectionTimeout::default();
        let is_over_after = async |millis| {
            tokio::time::advance(Duration::from_millis(millis)).await;
            timeout.has_expired(MIN_TIMEOUT)
        };
        assert!(timeout.has_expired(MIN_TIMEOUT), "there is no leader yet");
        timeout.record_contact(1);
        assert!(!is_over_after(300).await);
        assert!(is_over_after(600).await);
        timeout.record_contact(2);
        timeout.record_contact(1);
        assert!(!is_over_after(1700).await);
        assert!(is_over_after(200).await);
        timeout.extend_deadline();
        assert!(!is_over_after(1700).await, "this manager did not run, and could hear nobody");
        timeout.extend_deadline();
        assert!(is_over_after(200).await, "one that is always late elects a leader too");
        for _ in 0..6000 {
            tokio::time::advance(Duration::from_millis(100)).await;
            timeout.record_contact(2);
        }
        assert!(is_over_after(301).await, "quiet times make it short again");
    }
}
