//! Supervision of long-running components. A component that fails or panics is restarted with exponential backoff, and
//! is reported as broken until it has run stably again.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Initial and maximum restart delay.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));
/// A component that has run this long counts as healthy again.
const BACKOFF_RESET_INTERVAL: Duration = Duration::from_secs(10);

/// Tracks failed components. Clones share the state.
#[derive(Clone, Default)]
pub struct Supervisor(Arc<Mutex<BTreeMap<String, Failure>>>);

/// The last failure of a component.
struct Failure {
    cause: String,
    /// Time of the restart; `None` during the backoff.
    restarted_at: Option<Instant>,
}

/// Handle of a supervised component. Dropping it clears the recorded failure.
pub struct Component {
    supervisor: Supervisor,
    name: String,
    started: Instant,
    backoff: Duration,
}

impl Supervisor {
    /// Runs a component until it returns `Ok` or `stop` is cancelled. Restarts it after an error or a panic.
    pub async fn supervise<F, E>(&self, name: &str, stop: &CancellationToken, mut begin: impl FnMut() -> F)
    where
        F: Future<Output = Result<(), E>>,
        E: Into<Box<dyn std::error::Error>>,
    {
        let mut component = self.component(name);
        loop {
            component.begins();
            let cause = match AssertUnwindSafe(async { begin().await }).catch_unwind().await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => crate::report::chain(&*error.into()),
                Err(panic) => panicked(panic.as_ref()),
            };
            let backoff = component.record_failure(cause);
            if stop.run_until_cancelled(tokio::time::sleep(backoff)).await.is_none() {
                return;
            }
        }
    }

    /// Returns a handle for a component that the caller restarts itself.
    #[must_use]
    pub fn component(&self, name: &str) -> Component {
        Component { supervisor: self.clone(), name: name.to_owned(), started: Instant::now(), backoff: BACKOFF.0 }
    }

    /// Name and failure cause of each component that is currently broken.
    #[must_use]
    pub fn broken(&self) -> Vec<(String, String)> {
        let is_broken = |broken: &Failure| {
            broken.restarted_at.is_none_or(|restarted_at| restarted_at.elapsed() < BACKOFF_RESET_INTERVAL)
        };
        let failures = self.lock();
        let broken = failures.iter().filter(|(_, broken)| is_broken(broken));
        broken.map(|(name, broken)| (name.clone(), broken.cause.clone())).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Failure>> {
        self.0.lock()
    }
}

impl Component {
    /// Records that the component has started.
    pub fn begins(&mut self) {
        self.started = Instant::now();
        if let Some(broken) = self.supervisor.lock().get_mut(&self.name) {
            broken.restarted_at = Some(self.started);
        }
    }

    /// Records a failure and returns the delay before the restart.
    pub fn record_failure(&mut self, cause: String) -> Duration {
        let backoff = if self.started.elapsed() >= BACKOFF_RESET_INTERVAL { BACKOFF.0 } else { self.backoff };
        self.backoff = (backoff * 2).min(BACKOFF.1);
        tracing::error!(part = self.name, cause, "supervisor: component failed, restarting in {backoff:?}");
        self.supervisor.lock().insert(self.name.clone(), Failure { cause, restarted_at: None });
        backoff
    }
}

impl Drop for Component {
    fn drop(&mut self) {
        self.supervisor.lock().remove(&self.name);
    }
}

/// Formats a panic payload.
fn panicked(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    format!("panicked: {}", text.unwrap_or("no message"))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failed_job_is_restarted_and_reported_as_broken_until_it_runs() {
        let (supervisor, stop, started) = (Supervisor::default(), CancellationToken::new(), AtomicU32::new(0));
        let kept = supervisor.supervise("packets", &stop, || async {
            match started.fetch_add(1, Ordering::Relaxed) {
                0 => panic!("no {}", "map"),
                1 => Err("no room"),
                _ => std::future::pending().await,
            }
        });
        let watched = async {
            for (after_ms, times, expected) in [
                (500, 1, Some("panicked: no map")),
                (1000, 2, Some("no room")),
                (2000, 3, Some("no room")),
                (BACKOFF_RESET_INTERVAL.as_millis() as u64, 3, None),
            ] {
                tokio::time::sleep(Duration::from_millis(after_ms)).await;
                let broken = supervisor.broken();
                assert_eq!(
                    (started.load(Ordering::Relaxed), broken.first().map(|(_, cause)| &**cause)),
                    (times, expected)
                );
            }
        };
        tokio::select! {
            () = kept => panic!("supervision ended without cancellation"),
            () = watched => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_no_longer_kept_is_not_broken() {
        let (supervisor, stop) = (Supervisor::default(), CancellationToken::new());
        let kept = supervisor.supervise("packets", &stop, || async { Err::<(), _>("no room") });
        let stopped = async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            assert_eq!(supervisor.broken(), [("packets".to_owned(), "no room".to_owned())]);
            stop.cancel();
        };
        tokio::join!(kept, stopped);
        assert!(supervisor.broken().is_empty());
        supervisor.supervise("once", &stop, || async { Ok::<_, Infallible>(()) }).await;
    }
}
