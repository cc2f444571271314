//! The election timeout: how long a leader may be silent before this manager stands for election.
//!
//! On busy machines signs of life come late, and who takes each pause for a death changes leaders all the time. So it is twice the
//! longest pause of late, between [`Timing::election`](super::Timing::election) and [`MAX_TIMEOUT`]. Whether a leader that was given up
//! had died does not matter: the next one is given that much more for some minutes.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant, MissedTickBehavior};

use super::instance::Engine;

/// Nobody waits longer for a leader that may be dead.
const MAX_TIMEOUT: Duration = Duration::from_secs(3);
/// With each sign of life, the longest pause that is remembered loses this part: it halves in two minutes.
const DECAY: u32 = 2048;

/// What this manager has heard of leaders.
#[derive(Debug, Default)]
pub(super) struct ElectionTimeout(Mutex<LeaderContact>);

#[derive(Debug, Default)]
struct LeaderContact {
    term: u64,
    last: Option<Instant>,
    longest: Duration,
    /// Whether `last` was put off since the leader has spoken: once, or a machine that is always late would never elect anybody.
    is_excused: bool,
}

impl ElectionTimeout {
    fn contact(&self) -> MutexGuard<'_, LeaderContact> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The leader of a term has spoken.
    pub(super) fn record_contact(&self, term: u64) {
        let (now, mut heard) = (Instant::now(), self.contact());
        if term < heard.term {
            return;
        }
        let pause = heard.last.replace(now).map_or(Duration::ZERO, |last| now - last);
        heard.longest = (heard.longest - heard.longest / DECAY).max(pause.min(MAX_TIMEOUT / 2));
        (heard.term, heard.is_excused) = (term, false);
    }

    /// This manager led, and others gave it up though it lives.
    fn record_deposed(&self) {
        let mut heard = self.contact();
        heard.longest = heard.longest.max(MAX_TIMEOUT / 2);
    }

    /// Whether the leader has been silent for too long, or there was none yet.
    fn has_expired(&self, least: Duration) -> bool {
        let heard = self.contact();
        let most = (2 * heard.longest).clamp(least, MAX_TIMEOUT.max(least));
        heard.last.is_none_or(|last| last.elapsed() > most)
    }

    /// This manager did not run for a while, and could hear nobody: what was said meanwhile is still to be read.
    fn extend_deadline(&self) {
        let mut heard = self.contact();
        if !heard.is_excused && heard.last.is_some() {
            (heard.last, heard.is_excused) = (Some(Instant::now()), true);
        }
    }

    /// Says at each heartbeat whether the engine may stand for election.
    pub(super) async fn gate_elections(self: Arc<Self>, engine: Engine, heartbeat: Duration, least: Duration) {
        let mut pulse = tokio::time::interval(heartbeat);
        pulse.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut before, mut led) = (Instant::now(), false);
        loop {
            pulse.tick().await;
            let leads = engine.metrics().borrow_watched().state == ServerState::Leader;
            if led && !leads {
                self.record_deposed();
            }
            led = leads;
            if before.elapsed() > least {
                self.extend_deadline();
            }
            before = Instant::now();
            engine.runtime_config().elect(self.has_expired(least));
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
