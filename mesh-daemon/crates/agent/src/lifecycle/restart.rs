//! Decides whether and when a standalone container restarts, and saves what the next daemon needs to decide the same.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_base::atomic_file;
use mesh_base::report::chain;
use mesh_model::id::TaskId;
use mesh_model::standalone::Restart;
use serde::{Deserialize, Serialize};

/// As in Docker, the delay doubles from the first value up to the second.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// A container that ran for this long starts over with the first delay.
const STABLE_UPTIME: Duration = Duration::from_secs(10);

/// The restart state of a container's latest run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RestartState {
    /// The latest run in which the container was started.
    pub(crate) run: u32,
    /// Restarts by the policy.
    pub(crate) count: u32,
    /// Whether the last of them is counted but has not happened yet.
    pub(crate) is_pending: bool,
    /// Whether a user has stopped the container.
    pub(crate) is_stopped: bool,
    /// The link that keeps the ports of the running process.
    pub(crate) pinned_link: Option<usize>,
    #[serde(skip)]
    pub(crate) backoff: Duration,
}

/// The file of a task's state.
pub(crate) fn state_file(directory: &Path, task: TaskId) -> PathBuf {
    directory.join(format!("{task}.json"))
}

/// Records a user's stop while no agent runs, as on a locked manager, so that the next agent does not undo it.
pub async fn record_stop(directory: &Path, task: TaskId) {
    let path = state_file(directory, task);
    RestartState { is_stopped: true, ..RestartState::load(path.clone()).await }.save(path).await;
}

impl RestartState {
    /// The state after a start by a user.
    pub(crate) fn of_run(run: u32) -> Self {
        Self { run, ..Self::default() }
    }

    /// Counts a restart and returns its delay, if the policy asks for one after this exit.
    pub(crate) fn after_exit(&mut self, policy: Restart, code: i32, uptime: Duration) -> Option<Duration> {
        let done = self.count.saturating_sub(self.is_pending.into());
        let applies = match policy {
            Restart::No => false,
            Restart::Always | Restart::UnlessStopped => true,
            Restart::OnFailure(limit) => code != 0 && (limit == 0 || done < limit),
        };
        self.is_pending = applies && !self.is_stopped;
        if !self.is_pending {
            return None;
        }
        self.count = done.saturating_add(1);
        let doubled = if uptime < STABLE_UPTIME { 2 * self.backoff } else { Duration::ZERO };
        self.backoff = doubled.clamp(FIRST_BACKOFF, MAX_BACKOFF);
        Some(self.backoff)
    }

    /// A missing or damaged file gives the state of a first run.
    pub(crate) async fn load(path: PathBuf) -> Self {
        let read = tokio::task::spawn_blocking(move || atomic_file::read_json(&path)).await;
        let read = read.unwrap_or(Ok(None));
        let warn =
            |error: &atomic_file::ReadError| tracing::warn!(error = chain(error), "failed to load a restart state");
        read.inspect_err(warn).ok().flatten().unwrap_or_default()
    }

    /// A failure is only logged: a full disk must not prevent a stop.
    pub(crate) async fn save(self, path: PathBuf) {
        let write = move || {
            path.parent().map_or(Ok(()), atomic_file::private_folder)?;
            atomic_file::write(&path, &serde_json::to_vec(&self)?, 0o600)
        };
        if let Err(error) = tokio::task::spawn_blocking(write).await.map_err(io::Error::other).flatten() {
            tracing::warn!(error = chain(&error), "failed to save a restart state");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An exit, and the restart if there is one. Returns its delay in milliseconds.
    fn cycle(state: &mut RestartState, policy: Restart, code: i32, seconds: u64) -> Option<u128> {
        let delay = state.after_exit(policy, code, Duration::from_secs(seconds));
        state.is_pending = false;
        delay.map(|delay| delay.as_millis())
    }

    #[test]
    fn a_policy_decides_how_many_of_five_exits_are_followed_by_a_restart() {
        for (policy, code, is_stopped, restarts) in [
            (Restart::No, 1, false, 0),
            (Restart::Always, 0, false, 5),
            (Restart::Always, 1, true, 0),
            (Restart::UnlessStopped, 0, false, 5),
            (Restart::UnlessStopped, 0, true, 0),
            (Restart::OnFailure(0), 0, false, 0),
            (Restart::OnFailure(0), 1, false, 5),
            (Restart::OnFailure(2), 1, false, 2),
        ] {
            let mut state = RestartState { is_stopped, ..RestartState::default() };
            let seen = (0..5).filter_map(|_| cycle(&mut state, policy, code, 0)).count();
            assert_eq!((seen, state.count as usize), (restarts, restarts), "{policy:?} {code} {is_stopped}");
        }
    }

    #[test]
    fn the_delay_doubles_up_to_a_minute_and_starts_over_after_ten_seconds_of_uptime() {
        let mut state = RestartState::default();
        let delays: Vec<_> = (0..12).filter_map(|_| cycle(&mut state, Restart::Always, 1, 9)).collect();
        assert_eq!(delays, [100, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 51_200, 60_000, 60_000]);
        assert_eq!(cycle(&mut state, Restart::Always, 1, 10), Some(100));
    }

    #[test]
    fn the_next_daemon_does_not_count_a_pending_restart_again() {
        let mut state = RestartState::default();
        state.after_exit(Restart::OnFailure(1), 1, Duration::ZERO).unwrap();
        let mut state: RestartState = serde_json::from_value(serde_json::to_value(state).unwrap()).unwrap();
        assert_eq!((cycle(&mut state, Restart::OnFailure(1), 1, 0), state.count), (Some(100), 1));
    }
}
