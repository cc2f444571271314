//! Repeats a stop signal that has come before its handler. The kernel discards that for the first process of a PID namespace, so a
//! program that is just starting would run for its whole grace period, and then be killed.

use std::path::PathBuf;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use mesh_model::signal;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// For this long a handler may be that of an entry point, whose `exec` loses the signal. A later `exec` may be the answer to it.
const START_PERIOD: SignedDuration = SignedDuration::from_secs(10);

/// A process that may miss its signal, if there is one.
#[derive(Default)]
pub(crate) struct Unhandled(Option<Process>);

struct Process {
    pid: u32,
    mask: u64,
    /// The program that has got the signal with a handler.
    signalled: Option<PathBuf>,
}

impl Unhandled {
    /// Looks at a process that runs `since` then, before the signal is sent.
    pub(crate) fn find(pid: u32, since: Timestamp, signal: &str) -> Self {
        let bit = signal::parse(signal).ok().and_then(|number| 1_u64.checked_shl(number.checked_sub(1)?.into()));
        let process = bit.map(|mask| Process { pid, mask, signalled: handler(pid, mask, &["SigCgt:", "SigBlk:"]) });
        let is_starting = Timestamp::now().duration_since(since) < START_PERIOD;
        Self(process.filter(|it| is_starting || it.signalled.is_none()))
    }

    /// Awaits the container's `end`, and calls `send` for each new program with a handler. If that fails, SIGKILL follows.
    pub(crate) async fn repeat_until<T, F: Future>(self, end: impl Future<Output = T>, send: impl Fn() -> F) -> T {
        let Some(Process { pid, mask, mut signalled }) = self.0 else { return end.await };
        tokio::pin!(end);
        loop {
            if let Ok(exit) = tokio::time::timeout(POLL_INTERVAL, &mut end).await {
                return exit;
            }
            let program = handler(pid, mask, &["SigCgt:"]);
            if program.is_some() && program != signalled {
                signalled = program;
                send().await;
            }
        }
    }
}

/// The program of a process, if it has the signal in one of these sets.
fn handler(pid: u32, mask: u64, sets: &[&str]) -> Option<PathBuf> {
    let program = std::fs::read_link(format!("/proc/{pid}/exe")).ok()?;
    sets.iter().any(|set| has(pid, set, mask) == Some(true)).then_some(program)
}

/// Whether one of the signal sets of a process has the signal.
fn has(pid: u32, set: &str, mask: u64) -> Option<bool> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let digits = status.lines().find_map(|line| line.strip_prefix(set))?;
    Some(u64::from_str_radix(digits.trim(), 16).ok()? & mask != 0)
}
