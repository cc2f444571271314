//! Repeats a stop signal that has come before its handler. The kernel discards that for the first process of a PID namespace, so a
//! program that is just starting would run for its whole grace period, and then be killed.

use std::time::Duration;

use mesh_model::signal;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A process and signal without a handler, if there was none.
#[derive(Default)]
pub(crate) struct Unhandled(Option<(u32, u64)>);

impl Unhandled {
    /// Looks at the process, before the signal is sent.
    pub(crate) fn find(pid: u32, signal: &str) -> Self {
        let bit = signal::parse(signal).ok().and_then(|number| (1..=64).position(|it| it == number));
        let is_discarded = |mask: &u64| ["SigCgt:", "SigBlk:"].iter().all(|set| has(pid, set, *mask) == Some(false));
        Self(bit.map(|bit| 1 << bit).filter(is_discarded).map(|mask| (pid, mask)))
    }

    /// Awaits the container's `end`, and runs `send` if the handler appears first. Its result does not count: SIGKILL follows.
    pub(crate) async fn repeat_until<T>(self, end: impl Future<Output = T>, send: impl Future) -> T {
        let Some((pid, mask)) = self.0 else { return end.await };
        let repeated = async {
            while has(pid, "SigCgt:", mask) != Some(true) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            send.await;
        };
        tokio::pin!(end);
        tokio::select! {
            exit = &mut end => exit,
            () = repeated => end.await,
        }
    }
}

/// Whether one of the signal sets of a process has the signal.
fn has(pid: u32, set: &str, mask: u64) -> Option<bool> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let digits = status.lines().find_map(|line| line.strip_prefix(set))?;
    Some(u64::from_str_radix(digits.trim(), 16).ok()? & mask != 0)
}
