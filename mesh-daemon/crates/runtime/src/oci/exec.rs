//! Runs additional processes in a container, for `docker exec` and health checks.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::pin::Pin;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::{BoxFuture, FusedFuture as _, Shared};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use mesh_base::report::chain;
use nix::sys::signal::{Signal, killpg};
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
use super::gates::Subject;
use super::runtime_cli::{RuntimeCli, code_of, error_message, is_node_fault};
use super::terminal::{console_socket, terminal_of, window};
use super::{Inner, bundle, details, rootfs, state_dir};
use crate::health::{NOT_ENDED, OUTPUT_BYTES};
use crate::{ContainerId, Exec, ExecSession, Input, Output, RuntimeError, Size, Stream};

/// Maximum number of pending terminal resizes.
const RESIZE_QUEUE: usize = 8;
const CHUNK_BYTES: usize = 16 << 10;
/// How long the pipes of an exec are still read after its process has exited, as in Docker. A child may hold them for ever.
const PIPE_LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a terminal and for a health check.
const LINGER_TIMEOUT: Duration = Duration::from_millis(200);
/// The bytes that are read after that while more are waiting: as many as a pipe can hold (`fs.pipe-max-size`).
const MAX_LATE_BYTES: usize = 1 << 20;
/// The timeout of a health check counts from the start of its process, which may take this long.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const START_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The exit of the process that waits for an exec.
type Exited = Shared<BoxFuture<'static, Result<ExitStatus, Arc<io::Error>>>>;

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
    /// Prepares an exec, based on the container's own process spec. No pause begins until it has started.
    pub(super) async fn exec(&self, id: &ContainerId, exec: &Exec) -> Result<Ready, RuntimeError> {
        let passage = self.gates.pass([Subject::Container(id.clone())]).await;
        let (directory, _) = self.record(id)?;
        let configuration: Value = state_dir::read(&directory.configuration())?.unwrap_or_default();
        let (accounts, spec) = (rootfs::accounts(&directory)?, details::spec(&directory));
        let process = bundle::exec_process(&configuration["process"], exec, &accounts, &spec)?;
        let number = self.execs.fetch_add(1, Ordering::Relaxed);
        let files = ExecFiles::create(&self.control.state, number)?;
        state_dir::write_volatile(&files.process(), &process)?;
        let (process, pid, begun) = (files.process(), files.pid(), tokio::time::Instant::now());
        self.spawn(async move {
            while process.exists() && !pid.exists() && begun.elapsed() < START_TIMEOUT {
                tokio::time::sleep(START_POLL_INTERVAL).await;
            }
            drop(passage);
        });
        Ok(Ready { control: self.control.clone(), id: id.clone(), files, number, shim: self.options.shim.clone() })
    }
}

/// Runs a health probe and returns its exit code and output. An error means that the node could not run it. One that a pause may have
/// failed is repeated.
pub(super) async fn probe(
    runtime: &std::sync::Weak<Inner>,
    id: &ContainerId,
    command: &Exec,
    limit: Duration,
) -> Result<(i32, String), RuntimeError> {
    let once = async || {
        let inner = runtime.upgrade().ok_or(RuntimeError::Thread)?;
        let ready = inner.exec(id, command).await;
        let gate = inner.gates.of(Subject::Container(id.clone()));
        // The runtime owns this task.
        drop(inner);
        let closings = gate.closings();
        let probed = run_probe(ready, limit).await?;
        Ok::<_, RuntimeError>((probed, gate.closings() != closings))
    };
    match once().await? {
        ((code, _), was_paused) if code != 0 && was_paused => Ok(once().await?.0),
        (probed, _) => Ok(probed),
    }
}

async fn run_probe(ready: Result<Ready, RuntimeError>, limit: Duration) -> Result<(i32, String), RuntimeError> {
    let probed = match ready {
        Ok(ready) => ready.probe(limit).await,
        Err(error) => Err(error),
    };
    match probed {
        // The container's own faults, such as a user that it has deleted, or its limit of processes.
        Err(error @ RuntimeError::Spec { .. }) => Ok((NOT_ENDED, chain(&error))),
        Err(RuntimeError::Refused { reason, .. }) if !is_node_fault(&reason) => Ok((NOT_ENDED, reason)),
        other => other,
    }
}

impl Ready {
    /// The command without the container id. The OCI runtime detaches, because it would wait for all that hold the process's
    /// output, and [`supervise`] reaps the process.
    ///
    /// [`supervise`]: super::shim::supervise
    fn command(&self) -> Command {
        let mut command = Command::new(&self.shim);
        command.arg("attend").arg(self.files.pid()).arg("--").arg(&self.control.program).args(self.control.prefix());
        command.arg("--log").arg(self.files.log()).args(["exec", "--detach"]);
        command.arg("--process").arg(self.files.process()).arg("--pid-file").arg(self.files.pid());
        command
    }

    fn spawn(&self, command: &mut Command) -> Result<Child, RuntimeError> {
        command.arg(&self.id.0).spawn().map_err(|source| RuntimeError::Program { program: self.shim.clone(), source })
    }

    fn failed(&self, source: io::Error) -> RuntimeError {
        RuntimeError::Program { program: self.control.program.clone(), source }
    }

    /// Waits for the exit code. A process that failed to start gets Docker's code for the failure.
    async fn end(self, exited: Exited) -> Result<i32, RuntimeError> {
        use std::os::unix::process::ExitStatusExt as _;
        let status = exited.await.map_err(|source| self.failed(io::Error::other(source)))?;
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
            None => self.on_pipes(stdin, PIPE_LINGER_TIMEOUT),
        }
    }

    fn on_pipes(self, stdin: bool, linger: Duration) -> Result<ExecSession, RuntimeError> {
        let stdin = if stdin { Stdio::piped() } else { Stdio::null() };
        let mut child = self.spawn(self.command().stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped()))?;
        let (input, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let exited = exit_of(child);
        let stdout = stdout.map(|from| chunks(from, Stream::Stdout, exited.clone(), linger));
        let stderr = stderr.map(|from| chunks(from, Stream::Stderr, exited.clone(), linger));
        let output = stream::select_all(stdout.into_iter().chain(stderr)).boxed();
        let (input, (resize, _)) = (input.map(|input| Box::pin(input) as Input), mpsc::channel(1));
        Ok(ExecSession { input, output, resize, exit: Box::pin(self.end(exited)) })
    }

    /// The OCI runtime creates the PTY, and sends its master.
    async fn on_terminal(self, size: Size) -> Result<ExecSession, RuntimeError> {
        let socket = console_socket(&self.control.state, self.number).map_err(|source| self.failed(source))?;
        let listener = UnixListener::bind(&socket).map_err(|source| self.failed(source))?;
        let mut command = self.command();
        command.arg("--console-socket").arg(&socket).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let exited = exit_of(self.spawn(&mut command)?);
        let received = tokio::select! {
            biased;
            received = receive(&listener) => received.ok(),
            _ = exited.clone() => None,
        };
        let _ = std::fs::remove_file(&socket);
        let (resize, mut sizes) = mpsc::channel(RESIZE_QUEUE);
        let Some(ours) = received else {
            // The process failed to start.
            return Ok(ExecSession {
                input: None,
                output: stream::empty().boxed(),
                resize,
                exit: self.end(exited).boxed(),
            });
        };
        let (reader, writer) = ends(&ours, size).map_err(|source| self.failed(source))?;
        let output = chunks(reader, Stream::Stdout, exited.clone(), LINGER_TIMEOUT);
        let exit = async move {
            let end = self.end(exited);
            tokio::pin!(end);
            loop {
                tokio::select! {
                    code = &mut end => return code,
                    // Fails if the terminal is already closed.
                    Some(size) = sizes.recv() => drop(tcsetwinsize(&ours, window(size))),
                }
            }
        };
        Ok(ExecSession { input: Some(Box::pin(writer)), output, resize, exit: exit.boxed() })
    }

    /// Returns the exit code and output. On timeout it kills the process and its group.
    async fn probe(self, limit: Duration) -> Result<(i32, String), RuntimeError> {
        let pid_file = self.files.pid();
        let ExecSession { mut output, mut exit, .. } = self.on_pipes(false, LINGER_TIMEOUT)?;
        let pid =
            || std::fs::read_to_string(&pid_file).ok()?.trim().parse().ok().filter(|pid| *pid > 1).map(Pid::from_raw);
        let overdue = async {
            let begun = tokio::time::Instant::now();
            while pid().is_none() && begun.elapsed() < START_TIMEOUT {
                tokio::time::sleep(START_POLL_INTERVAL).await;
            }
            tokio::time::sleep(limit).await;
            // The OCI runtime gives it a session of its own. It may have just exited.
            pid().map(|pid| killpg(pid, Signal::SIGKILL))
        };
        let mut text = BytesMut::new();
        let code = {
            let mut read = Box::pin(async {
                while let Some(chunk) = output.next().await {
                    let bytes = chunk.map(|chunk| chunk.bytes).unwrap_or_default();
                    text.extend_from_slice(&bytes[..bytes.len().min(OUTPUT_BYTES.saturating_sub(text.len()))]);
                }
            })
            .fuse();
            let mut overdue = Box::pin(overdue);
            let code = loop {
                tokio::select! {
                    biased;
                    code = &mut exit => break Some(code?),
                    _ = &mut overdue => break None,
                    () = &mut read => {}
                }
            };
            if !read.is_terminated() {
                let _late = tokio::time::timeout(LINGER_TIMEOUT, read).await;
            }
            code
        };
        let text = String::from_utf8_lossy(&text).into_owned();
        Ok(match code {
            Some(code) => (code, text),
            None => (NOT_ENDED, format!("Health check exceeded timeout ({} s): {text}", limit.as_secs_f64())),
        })
    }
}

fn exit_of(mut child: Child) -> Exited {
    async move { child.wait().await.map_err(Arc::new) }.boxed().shared()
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

/// Streams a process's output in chunks. Some time after the exit it ends with what has been written, however slow its reader is.
fn chunks(
    from: impl AsyncRead + Send + 'static,
    stream: Stream,
    exited: Exited,
    linger: Duration,
) -> BoxStream<'static, io::Result<Output>> {
    let over = exited.then(move |_| tokio::time::sleep(linger)).boxed().shared();
    let next = move |(mut from, late_bytes): (Pin<Box<dyn AsyncRead + Send>>, usize)| {
        let mut over = over.clone();
        async move {
            let (mut buffer, is_late) = (BytesMut::with_capacity(CHUNK_BYTES), over.clone().now_or_never().is_some());
            let read = tokio::select! {
                biased;
                read = from.read_buf(&mut buffer), if late_bytes < MAX_LATE_BYTES => read,
                () = &mut over => Ok(0),
            };
            match read {
                Ok(0) => None,
                // A PTY master signals EOF with EIO.
                Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => None,
                Ok(read) => Some((
                    Ok(Output { stream, bytes: Bytes::from(buffer) }),
                    (from, late_bytes + if is_late { read } else { 0 }),
                )),
                Err(error) => Some((Err(error), (Box::pin(tokio::io::empty()) as Pin<Box<dyn AsyncRead + Send>>, 0))),
            }
        }
    };
    stream::unfold((Box::pin(from) as Pin<Box<dyn AsyncRead + Send>>, 0), next).boxed()
}
