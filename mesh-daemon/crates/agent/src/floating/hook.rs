//! Runs the program that leads a cloud's traffic to the holder of an address (`meshd node --address-hook`).
//!
//! A run is killed, with its children, after 30 s or when the daemon ends.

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

use super::machine::HookCommand;

/// A run that takes longer is killed.
const RUN_TIMEOUT: Duration = Duration::from_secs(30);
/// How much of the end of the standard error is kept, in bytes.
const MAX_OUTPUT: usize = 400;
/// A shell's exit code for a program that cannot be started.
const NOT_STARTED: u8 = 127;

/// The hook of one address on this node.
pub(super) struct Hook {
    program: PathBuf,
    running: JoinSet<(HookState, String)>,
    /// Why the last run that failed did so.
    pub(super) failure: String,
}

impl Hook {
    pub(super) fn new(program: PathBuf) -> Self {
        Self { program, running: JoinSet::new(), failure: String::new() }
    }

    /// Why a run would fail, so that a standby knows before it is needed.
    pub(super) fn defect(&self) -> Option<String> {
        let is_program = self.program.metadata().is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0);
        // A bare name is looked up in `PATH`.
        (!is_program && self.program.is_absolute()).then(|| format!("{} is no executable file", self.program.display()))
    }

    pub(super) fn follow(&mut self, command: HookCommand, address: IpAddr, interface: &str) {
        match command {
            HookCommand::Start => {
                let (program, interface) = (self.program.clone(), interface.to_owned());
                self.running.spawn(async move { run(&program, address, &interface).await });
            }
            HookCommand::Continue => {}
            HookCommand::Stop => self.running = JoinSet::new(),
        }
    }

    /// Takes the result of a run that has ended.
    pub(super) fn poll(&mut self, address: IpAddr) -> Option<HookState> {
        let (state, output) = self.running.try_join_next()?.unwrap_or((HookState::Failed(NOT_STARTED), String::new()));
        if state == HookState::Done {
            tracing::info!(%address, "the address hook has succeeded");
        } else {
            self.failure =
                format!("{} {state}{}{output}", self.program.display(), if output.is_empty() { "" } else { ": " });
            tracing::warn!(%address, "the address hook {}", self.failure);
        }
        Some(state)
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
}
