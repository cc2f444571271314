//! Runs the program that leads a cloud's traffic to the holder of an address (`meshd node --address-hook`).
//!
//! A run is killed, with its children, after 30 s or when the daemon ends. Failed runs are repeated after 1, 2, 4 and up to 60 s.
//! After three failures another node takes over, if one can, and for two minutes this one is the last choice.

use std::io;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use mesh_model::floating::HookState;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// A run that takes longer is killed.
const RUN_TIMEOUT: Duration = Duration::from_secs(30);
/// The least time from a success to the next run, which limits the rate of moves.
const MOVE_INTERVAL: Duration = Duration::from_secs(15);
/// The time between runs of one of two nodes that misses the other. That one may have run its own hook and died since, without
/// ever answering a ping.
const ALONE_INTERVAL: Duration = Duration::from_secs(30);
/// The delay after a failure doubles from the first value up to the second.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));
/// After so many failures in a row, the node lets others try first.
const MAX_FAILURES: u32 = 3;
/// It does so for this long after its last failure: more than a delay and a run, so that a holder that keeps trying stays reluctant.
const FAILURE_MEMORY: Duration = Duration::from_mins(2);
/// How much of the end of the standard error is kept, in bytes.
const MAX_OUTPUT: usize = 400;
/// A shell's exit code for a program that cannot be started.
const NOT_STARTED: u8 = 127;

/// The hook of one address on this node.
pub(super) struct Hook {
    program: PathBuf,
    state: HookState,
    /// Whether it has yet to succeed since the last reason to run.
    is_wanted: bool,
    not_before: Instant,
    running: JoinSet<(HookState, String)>,
    /// The failures in a row, and the time and text of the last.
    failures: Option<(u32, Instant, String)>,
}

impl Hook {
    pub(super) fn new(program: PathBuf) -> Self {
        let (state, not_before) = (HookState::Pending, Instant::now());
        Self { program, state, is_wanted: true, not_before, running: JoinSet::new(), failures: None }
    }

    pub(super) const fn state(&self) -> HookState {
        self.state
    }

    /// Why the last run failed, unless that is long ago.
    fn failure(&self) -> Option<&str> {
        self.failures.as_ref().filter(|(_, at, _)| at.elapsed() < FAILURE_MEMORY).map(|(.., text)| text.as_str())
    }

    /// The same, or why a run would fail, so that a standby knows before it is needed.
    pub(super) fn problem(&self) -> Option<String> {
        let is_program = self.program.metadata().is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0);
        // A bare name is looked up in `PATH`.
        let is_missing = !is_program && self.program.is_absolute();
        self.failure()
            .map(str::to_owned)
            .or(is_missing.then(|| format!("{} is no executable file", self.program.display())))
    }

    pub(super) fn keeps_failing(&self) -> bool {
        self.failure().is_some() && self.failures.as_ref().is_some_and(|(count, ..)| *count >= MAX_FAILURES)
    }

    /// Another node may have run its hook meanwhile.
    pub(super) const fn repeat(&mut self) {
        self.is_wanted = true;
    }

    /// The same, [`ALONE_INTERVAL`] after its last success.
    pub(super) fn repeat_if_old(&mut self) {
        self.is_wanted |=
            self.running.is_empty() && self.not_before + (ALONE_INTERVAL - MOVE_INTERVAL) <= Instant::now();
    }

    /// The node is not to be the holder.
    pub(super) fn cancel(&mut self) {
        (self.running, self.is_wanted) = (JoinSet::new(), true);
    }

    /// The node has given the address up.
    pub(super) fn reset(&mut self) {
        self.cancel();
        self.state = HookState::Pending;
    }

    pub(super) fn is_due(&self) -> bool {
        self.is_wanted && self.running.is_empty() && self.not_before <= Instant::now()
    }

    pub(super) const fn wait_for_majority(&mut self) {
        self.state = HookState::NoMajority;
    }

    pub(super) fn start(&mut self, address: IpAddr, interface: String) {
        if self.state == HookState::NoMajority {
            self.state = HookState::Pending;
        }
        self.is_wanted = false;
        let program = self.program.clone();
        self.running.spawn(async move { run(&program, address, &interface).await });
    }

    /// Takes the result of a run that has ended.
    pub(super) fn poll(&mut self, address: IpAddr) {
        let Some(Ok((state, output))) = self.running.try_join_next() else { return };
        let (before, now) = (self.failures.take().map_or(0, |(count, ..)| count), Instant::now());
        self.state = state;
        if state == HookState::Done {
            tracing::info!(%address, "the address hook has succeeded");
            self.not_before = now + MOVE_INTERVAL;
            return;
        }
        let text = format!("{} {state}{}{output}", self.program.display(), if output.is_empty() { "" } else { ": " });
        tracing::warn!(%address, "the address hook {text}");
        self.not_before = now + BACKOFF.0.saturating_mul(2_u32.saturating_pow(before)).min(BACKOFF.1);
        (self.failures, self.is_wanted) = (Some((before.saturating_add(1), now, text)), true);
    }
}

/// Returns the result and the end of the standard error, as one line.
async fn run(program: &Path, address: IpAddr, interface: &str) -> (HookState, String) {
    let mut command = Command::new(program);
    command.arg(address.to_string()).arg(interface).env_remove("NOTIFY_SOCKET");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut output = Vec::new();
    let state = match tokio::time::timeout(RUN_TIMEOUT, wait(command, &mut output)).await {
        Ok(Ok(status)) if status.success() => HookState::Done,
        Ok(Ok(status)) => {
            let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
            HookState::Failed(code.and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX))
        }
        Ok(Err(error)) => return (HookState::Failed(NOT_STARTED), error.to_string()),
        Err(_) => HookState::TimedOut,
    };
    let text = String::from_utf8_lossy(&output).replace(char::is_control, " ");
    (state, text.trim().to_owned())
}

/// Leads a process group, and kills it when this value is dropped or the daemon dies. A late run would take the address from another holder.
fn watchdog() -> io::Result<Child> {
    Command::new("/bin/sh").args(["-c", "read -r _; kill -KILL 0"]).stdin(Stdio::piped()).process_group(0).spawn()
}

/// Does not wait for the end of the output, which a child of the program may hold open.
async fn wait(mut command: Command, output: &mut Vec<u8>) -> io::Result<ExitStatus> {
    let watchdog = watchdog()?;
    let mut child = command.process_group(watchdog.id().unwrap_or_default().cast_signed()).spawn()?;
    let mut stderr = child.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let mut chunk = vec![0; 64 << 10];
    loop {
        tokio::select! {
            biased;
            Ok(length @ 1..) = stderr.read(&mut chunk) => {
                output.extend_from_slice(&chunk[..length]);
                output.drain(..output.len().saturating_sub(MAX_OUTPUT));
            }
            status = child.wait() => return status,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 200));

    /// Ends a run with this result, and returns the seconds until the next is due.
    async fn finish(hook: &mut Hook, state: HookState) -> u64 {
        hook.running.spawn(async move { (state, "why".to_owned()) });
        tokio::task::yield_now().await;
        hook.poll(ADDRESS);
        hook.repeat();
        let begun = Instant::now();
        while !hook.is_due() {
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        begun.elapsed().as_secs()
    }

    #[tokio::test]
    async fn a_run_that_is_given_up_takes_its_children_along() {
        let folder = tempfile::tempdir().unwrap();
        let pipe = folder.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "sleep 600 >\"$0\" & wait"]).arg(&pipe).stderr(Stdio::piped());
        let mut output = Vec::new();
        let mut reader = tokio::select! {
            ended = wait(command, &mut output) => panic!("{ended:?}"),
            opened = tokio::fs::File::open(&pipe) => opened.unwrap(),
        };
        let closed = tokio::time::timeout(Duration::from_mins(1), reader.read(&mut [0])).await;
        assert_eq!(closed.unwrap().unwrap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_misses_the_other_of_two_runs_its_hook_again() {
        let mut hook = Hook::new("/hook".into());
        hook.is_wanted = false;
        hook.running.spawn(async { (HookState::Done, String::new()) });
        tokio::task::yield_now().await;
        hook.poll(ADDRESS);
        for (seconds, is_due) in [(29, false), (1, true)] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            hook.repeat_if_old();
            assert_eq!(hook.is_due(), is_due);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failures_back_off_and_make_the_node_reluctant_and_a_success_limits_the_rate() {
        let mut hook = Hook::new("/hook".into());
        for (delay, keeps_failing) in [(1, false), (2, false), (4, true), (8, true), (16, true), (32, true), (60, true)]
        {
            assert_eq!((finish(&mut hook, HookState::Failed(7)).await, hook.keeps_failing()), (delay, keeps_failing));
        }
        assert_eq!(hook.failure(), Some("/hook failed with exit code 7: why"));
        tokio::time::advance(Duration::from_mins(1)).await;
        assert!(!hook.keeps_failing(), "two minutes after its last run");
        assert_eq!((finish(&mut hook, HookState::Done).await, hook.failure()), (15, None));
    }
}
