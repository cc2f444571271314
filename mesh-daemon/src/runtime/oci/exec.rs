//! Runs additional processes in a container, for `docker exec` and health checks.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::pin::Pin;
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::termios::tcsetwinsize;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, Interest};
use tokio::net::UnixListener;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::mpsc;

use super::exec_files::ExecFiles;
use super::runtime_cli::{RuntimeCli, code_of, error_message, is_node_fault};
use super::terminal::{console_socket, terminal_of, window};
use super::{Inner, bundle, details, rootfs, state_dir};
use crate::report::chain;
use crate::runtime::health::{NOT_ENDED, OUTPUT_BYTES};
use crate::runtime::{ContainerId, Exec, ExecSession, Input, Output, RuntimeError, Size, Stream};

/// Maximum number of pending terminal resizes.
const RESIZE_QUEUE: usize = 8;
const CHUNK_BYTES: usize = 16 << 10;
/// How long a TTY is still read after the process has exited.
const LINGER_TIMEOUT: Duration = Duration::from_millis(200);

/// An exec, ready to start: the process file is written.
pub(super) struct Ready {
    control: RuntimeCli,
    id: ContainerId,
    files: ExecFiles,
    /// Unique among the execs of this daemon.
    number: u64,
    /// meshd itself.
    shim: PathBuf,
}

impl Inner {
    /// Prepares an exec, based on the container's own process spec.
    pub(super) fn exec(&self, id: &ContainerId, exec: &Exec) -> Result<Ready, RuntimeError> {
        let (directory, _) = self.record(id)?;
        let configuration: Value = state_dir::read(&directory.configuration())?.unwrap_or_default();
        let (accounts, groups) = (rootfs::accounts(&directory)?, details::groups(&directory));
        let process = bundle::exec_process(&configuration["process"], exec, &accounts, &groups)?;
        let number = self.execs.fetch_add(1, Ordering::Relaxed);
        let files = ExecFiles::create(&self.control.state, number)?;
        state_dir::write_volatile(&files.process(), &process)?;
        Ok(Ready { control: self.control.clone(), id: id.clone(), files, number, shim: self.options.shim.clone() })
    }
}

/// Runs a health probe and returns its exit code and output. An error means that the node could not run it.
pub(super) async fn probe(ready: Result<Ready, RuntimeError>, limit: Duration) -> Result<(i32, String), String> {
    let probed = match ready {
        Ok(ready) => ready.probe(limit).await,
        Err(error) => Err(error),
    };
    match probed {
        // The container's own faults, such as a user that it has deleted, or its limit of processes.
        Err(error @ RuntimeError::Spec { .. }) => Ok((NOT_ENDED, chain(&error))),
        Err(RuntimeError::Refused { reason, .. }) if !is_node_fault(&reason) => Ok((NOT_ENDED, reason)),
        other => other.map_err(|error| chain(&error)),
    }
}

impl Ready {
    /// The OCI runtime's arguments, without the container id.
    fn arguments(&self) -> Vec<OsString> {
        let [root, state] = self.control.prefix();
        let files =
            [("--log", self.files.log()), ("--process", self.files.process()), ("--pid-file", self.files.pid())];
        let [log, process, pid_file] = files.map(|(name, file)| [name.into(), file.into()]);
        [&[root, state][..], &log, &["exec".into()], &process, &pid_file].concat()
    }

    fn failed(&self, source: io::Error) -> RuntimeError {
        RuntimeError::Program { program: self.control.program.clone(), source }
    }

    /// Waits for the exit code. A process that failed to start gets Docker's code for the failure.
    async fn end(self, mut child: Child) -> Result<i32, RuntimeError> {
        use std::os::unix::process::ExitStatusExt as _;
        let status = child.wait().await.map_err(|source| self.failed(source))?;
        let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(255);
        let started = self.files.pid().exists();
        let runtime_log = tokio::fs::read_to_string(self.files.log()).await.unwrap_or_default();
        if code == 0 {
            return Ok(code);
        }
        match code_of(&error_message(&runtime_log)) {
            128 if started => Ok(code),
            128 => Err(RuntimeError::Refused { act: "exec", id: self.id.clone(), reason: error_message(&runtime_log) }),
            code => Ok(code),
        }
    }

    /// Starts with pipes, or on a terminal of this size.
    pub(super) async fn start(self, stdin: bool, tty: Option<Size>) -> Result<ExecSession, RuntimeError> {
        match tty {
            Some(size) => self.on_terminal(size).await,
            None => self.on_pipes(stdin),
        }
    }

    fn on_pipes(self, stdin: bool) -> Result<ExecSession, RuntimeError> {
        let mut command = Command::new(&self.control.program);
        command.args(self.arguments()).arg(&self.id.0).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.stdin(if stdin { Stdio::piped() } else { Stdio::null() });
        let mut child = command.spawn().map_err(|source| self.failed(source))?;
        let stdout = child.stdout.take().map(|from| chunks(from, Stream::Stdout));
        let stderr = child.stderr.take().map(|from| chunks(from, Stream::Stderr));
        let output = stream::select_all(stdout.into_iter().chain(stderr)).boxed();
        let input = child.stdin.take().map(|input| Box::pin(input) as Input);
        let (resize, _) = mpsc::channel(1);
        Ok(ExecSession { input, output, resize, exit: Box::pin(self.end(child)) })
    }

    /// The OCI runtime creates the PTY, sends its master, and detaches. [`supervise`] then reaps the process.
    ///
    /// [`supervise`]: super::shim::supervise
    async fn on_terminal(self, size: Size) -> Result<ExecSession, RuntimeError> {
        let socket = console_socket(&self.control.state, self.number).map_err(|source| self.failed(source))?;
        let listener = UnixListener::bind(&socket).map_err(|source| self.failed(source))?;
        let mut command = Command::new(&self.shim);
        command.arg("attend").arg(self.files.pid()).arg("--").arg(&self.control.program).args(self.arguments());
        command.arg("--detach").arg("--console-socket").arg(&socket).arg(&self.id.0);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let spawned = command.spawn();
        let mut child = spawned.map_err(|source| RuntimeError::Program { program: self.shim.clone(), source })?;
        let stdout = child.stdout.take();
        let mut over = Box::pin(async move {
            // The pipe carries no data; EOF signals the exit.
            if let Some(mut stdout) = stdout {
                let _ = stdout.read_u8().await;
            }
        });
        let received = tokio::select! {
            received = receive(&listener) => received.ok(),
            () = &mut over => None,
        };
        let _ = std::fs::remove_file(&socket);
        let (resize, mut sizes) = mpsc::channel(RESIZE_QUEUE);
        let Some(ours) = received else {
            // The process failed to start.
            return Ok(ExecSession {
                input: None,
                output: stream::empty().boxed(),
                resize,
                exit: self.end(child).boxed(),
            });
        };
        let (reader, writer) = ends(&ours, size).map_err(|source| self.failed(source))?;
        let exit = async move {
            let end = self.end(child);
            tokio::pin!(end);
            loop {
                tokio::select! {
                    code = &mut end => return code,
                    // Fails if the terminal is already closed.
                    Some(size) = sizes.recv() => drop(tcsetwinsize(&ours, window(size))),
                }
            }
        };
        // Background processes may keep the terminal open indefinitely.
        let last = over.then(|()| tokio::time::sleep(LINGER_TIMEOUT));
        let output = chunks(reader, Stream::Stdout).take_until(last).boxed();
        Ok(ExecSession { input: Some(Box::pin(writer)), output, resize, exit: exit.boxed() })
    }

    /// Returns the exit code and output. Kills the process on timeout.
    async fn probe(self, limit: Duration) -> Result<(i32, String), RuntimeError> {
        let pid_file = self.files.pid();
        let mut session = self.on_pipes(false)?;
        let mut output = BytesMut::new();
        let run = async {
            while let Some(chunk) = session.output.next().await {
                let room = OUTPUT_BYTES.saturating_sub(output.len());
                let bytes = chunk.map(|chunk| chunk.bytes).unwrap_or_default();
                output.extend_from_slice(&bytes[..bytes.len().min(room)]);
            }
            session.exit.as_mut().await
        };
        let ended = tokio::time::timeout(limit, run).await;
        let text = String::from_utf8_lossy(&output).into_owned();
        match ended {
            Ok(code) => Ok((code?, text)),
            Err(_) => {
                // The session still holds the files.
                let pid = std::fs::read_to_string(&pid_file).ok().and_then(|pid| pid.trim().parse().ok());
                if let Some(pid) = pid {
                    // The probe may have just exited.
                    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
                }
                Ok((NOT_ENDED, format!("Health check exceeded timeout ({} s): {text}", limit.as_secs_f64())))
            }
        }
    }
}

/// Receives the PTY master from the OCI runtime.
async fn receive(listener: &UnixListener) -> io::Result<OwnedFd> {
    let (connection, _) = listener.accept().await?;
    connection.async_io(Interest::READABLE, || terminal_of(&connection)).await
}

/// Sets the terminal size, and wraps the PTY master as an async reader and writer.
fn ends(terminal: &OwnedFd, size: Size) -> io::Result<(pipe::Receiver, pipe::Sender)> {
    tcsetwinsize(terminal, window(size))?;
    fcntl_setfl(terminal, fcntl_getfl(terminal)? | OFlags::NONBLOCK)?;
    let reader = pipe::Receiver::from_owned_fd_unchecked(terminal.try_clone()?)?;
    Ok((reader, pipe::Sender::from_owned_fd_unchecked(terminal.try_clone()?)?))
}

/// Streams a process's output in chunks.
fn chunks(from: impl AsyncRead + Send + 'static, stream: Stream) -> BoxStream<'static, io::Result<Output>> {
    let next = move |mut from: Pin<Box<dyn AsyncRead + Send>>| async move {
        let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
        match from.read_buf(&mut buffer).await {
            Ok(0) => None,
            // A PTY master signals EOF with EIO.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => None,
            Ok(_) => Some((Ok(Output { stream, bytes: Bytes::from(buffer) }), from)),
            Err(error) => Some((Err(error), Box::pin(tokio::io::empty()) as Pin<Box<dyn AsyncRead + Send>>)),
        }
    };
    stream::unfold(Box::pin(from) as Pin<Box<dyn AsyncRead + Send>>, next).boxed()
}
