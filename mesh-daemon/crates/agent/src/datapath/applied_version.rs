//! Tracks which assignments the data path has applied, so that DNS does not return addresses that are still unreachable.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Maximum wait for a slow data path.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Watches the version that the data path has applied.
pub(crate) struct AppliedVersion {
    applied: watch::Receiver<u64>,
    version: u64,
    until: Instant,
    /// The last result of `has`. The data path may finish before `changed` is called.
    was_applied: bool,
}

impl AppliedVersion {
    pub(crate) fn new(applied: watch::Receiver<u64>) -> Self {
        Self { applied, version: 0, until: Instant::now(), was_applied: true }
    }

    /// Whether `version` is applied, or the wait for it has timed out.
    pub(crate) fn has(&mut self, version: u64) -> bool {
        if self.version != version {
            (self.version, self.until) = (version, Instant::now() + APPLY_TIMEOUT);
        }
        self.was_applied = *self.applied.borrow() >= version || Instant::now() >= self.until;
        self.was_applied
    }

    /// Waits for the version last passed to `has` if that returned false; otherwise never returns.
    pub(crate) async fn changed(&mut self) {
        if self.was_applied {
            return std::future::pending().await;
        }
        let version = self.version;
        let _in_time = tokio::time::timeout_at(self.until, self.applied.wait_for(|now| *now >= version)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refused_caller_is_notified_of_the_change_however_soon_it_came() {
        let (applies, applied) = watch::channel(1);
        let mut applied_version = AppliedVersion::new(applied);
        assert!(!applied_version.has(2));
        applies.send_replace(2);
        let asked = Instant::now();
        applied_version.changed().await;
        assert_eq!(asked.elapsed(), Duration::ZERO);
        assert!(applied_version.has(2));
        let more = tokio::time::timeout(2 * APPLY_TIMEOUT, applied_version.changed()).await;
        assert!(more.is_err(), "there is nothing more to hear");
    }
}
