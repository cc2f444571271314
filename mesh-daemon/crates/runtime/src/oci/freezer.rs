//! Pauses the cgroups of containers, for a second at most.
//!
//! The process `meshd pause` freezes and thaws them, so the pause ends in time also if the daemon hangs or is killed. The daemon thaws
//! them if that process is killed, and the next daemon if both are.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::SigSet;

/// From the first freeze to the decision to thaw. The rest of the second is for a busy machine.
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(900);
const POLL_INTERVAL: Duration = Duration::from_micros(250);
/// Only cgroup v1 has this file.
const V1_STATE: &str = "freezer.state";
/// The process reports that all are frozen, and later that they have been so until the daemon was done.
const YES: u8 = b'y';

/// Containers that are frozen, until this is dropped or the time is up.
pub(super) struct Pause {
    keeper: Child,
    groups: Vec<PathBuf>,
    begun: Instant,
}

impl Pause {
    /// Freezes the cgroups with these directories. None if that takes all the time.
    pub(super) fn begin(meshd: &Path, groups: Vec<PathBuf>) -> io::Result<Option<Self>> {
        let mut command = Command::new(meshd);
        command.arg("pause").args(&groups).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut pause = Self { keeper: command.spawn()?, groups, begun: Instant::now() };
        if pause.is_confirmed() {
            return Ok(Some(pause));
        }
        match pause.keeper.stderr.take().map(io::read_to_string).transpose()?.filter(|text| !text.is_empty()) {
            Some(cause) => Err(io::Error::other(cause.trim().to_owned())),
            None => Ok(None),
        }
    }

    /// Whether work is pointless by now. Only [`Pause::end`] knows whether it was in time.
    pub(super) fn is_over(&self) -> bool {
        self.begun.elapsed() > MAX_PAUSE
    }

    /// Returns the length of the pause, if the containers have been frozen until now.
    pub(super) fn end(mut self) -> Option<Duration> {
        drop(self.keeper.stdin.take());
        self.is_confirmed().then(|| self.begun.elapsed())
    }

    fn is_confirmed(&mut self) -> bool {
        let mut answer = [0];
        self.keeper.stdout.as_mut().is_some_and(|stdout| stdout.read_exact(&mut answer).is_ok()) && answer == [YES]
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        // This closes its input.
        if !self.keeper.wait().is_ok_and(|status| status.success()) {
            self.groups.iter().for_each(|group| thaw(group));
        }
    }
}

/// `meshd pause`: keeps the cgroups frozen until its input ends, or the time is up.
///
/// # Errors
/// A cgroup cannot be frozen, or the daemon has gone.
pub fn run(groups: &[PathBuf]) -> io::Result<()> {
    SigSet::all().thread_block()?;
    let kept = keep_frozen(groups, Instant::now() + MAX_PAUSE);
    groups.iter().for_each(|group| thaw(group));
    if kept? { confirm() } else { Ok(()) }
}

fn keep_frozen(groups: &[PathBuf], deadline: Instant) -> io::Result<bool> {
    let are_frozen = || groups.iter().try_fold(true, |all, group| is_frozen(group).map(|own| all && own));
    loop {
        // With cgroup v1, a process that forks can escape one attempt.
        groups.iter().try_for_each(|group| set_frozen(group, true))?;
        if are_frozen()? {
            break;
        }
        if Instant::now() >= deadline {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    confirm()?;
    let left = PollTimeout::try_from(deadline.saturating_duration_since(Instant::now())).unwrap_or(PollTimeout::ZERO);
    Ok(poll(&mut [PollFd::new(io::stdin().as_fd(), PollFlags::POLLIN)], left)? > 0 && are_frozen()?)
}

fn confirm() -> io::Result<()> {
    io::stdout().write_all(&[YES]).and_then(|()| io::stdout().flush())
}

fn is_frozen(group: &Path) -> io::Result<bool> {
    let (file, line) = if group.join(V1_STATE).exists() { (V1_STATE, "FROZEN") } else { ("cgroup.events", "frozen 1") };
    Ok(fs::read_to_string(group.join(file))?.lines().any(|own| own == line))
}

fn set_frozen(group: &Path, is_frozen: bool) -> io::Result<()> {
    let (file, [off, on]) =
        if group.join(V1_STATE).exists() { (V1_STATE, ["THAWED", "FROZEN"]) } else { ("cgroup.freeze", ["0", "1"]) };
    fs::File::options().write(true).open(group.join(file))?.write_all(if is_frozen { on } else { off }.as_bytes())
}

/// That fails only for a cgroup that has gone.
pub(super) fn thaw(group: &Path) {
    let _gone = set_frozen(group, false);
}
