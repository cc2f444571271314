//! Joins this terminal to a process in a container, for `exec` and `run`.

use std::io::{IsTerminal as _, Read as _, Write as _};

use anyhow::{Context as _, Result};
use hyper::Method;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use rustix::termios;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::batch::{ProgramExit, bare};
use super::client::Client;
use super::stdcopy::Frames;
use super::terminal::TerminalMode;

/// Size of a read buffer.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of queued stdin chunks.
const CHUNK_QUEUE: usize = 16;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
/// The stream of the daemon's marks before and after the output. Without the second, the output is incomplete.
const MARK: u8 = 3;
/// The parameter that asks for them. Docker and older nodes send none.
pub(super) const MARKS: &str = "mesh-marks=1";
pub(super) const BROKEN: &str =
    "the connection to the command has broken, as when the leader or a daemon on its way restarts";

/// How the output of a process has ended.
#[derive(PartialEq, Eq)]
pub(super) enum Ending {
    Whole,
    Broken,
}

/// The streams that the process gets.
#[derive(Clone, Copy, clap::Args)]
pub(super) struct Streams {
    /// Keep STDIN open and attached.
    #[arg(short, long)]
    pub(super) interactive: bool,
    /// Allocate a pseudo-TTY.
    #[arg(short, long)]
    pub(super) tty: bool,
}

impl Streams {
    pub(super) fn check(self) -> Result<()> {
        if self.tty && self.interactive && !std::io::stdin().is_terminal() {
            return Err(bare("the input device is not a TTY"));
        }
        Ok(())
    }

    /// Rows and columns of this terminal, if the process has one.
    pub(super) fn window(self) -> Option<[u16; 2]> {
        let size = termios::tcgetwinsize(std::io::stdout()).ok().filter(|_| self.tty)?;
        (size.ws_row > 0).then_some([size.ws_row, size.ws_col])
    }

    /// Gives the terminal of the container or exec instance at `path` the size of this one.
    pub(super) async fn resize(self, client: &Client, path: &str) {
        if let Some([rows, columns]) = self.window() {
            // The resize fails harmlessly if the process has exited.
            let _ = client.request(Method::POST, &format!("{path}/resize?h={rows}&w={columns}")).await;
        }
    }

    /// Copies stdin to the process and prints its output, until the output ends.
    pub(super) async fn copy(self, client: &Client, path: &str, stream: TokioIo<Upgraded>) -> Result<Ending> {
        let _raw = (self.tty && self.interactive).then(TerminalMode::raw).transpose()?;
        let (mut from, mut to) = tokio::io::split(stream);
        let typed = self.interactive.then(input);
        // Runs concurrently with the output: a process blocked on a write may not read its input.
        let feed = async {
            if let Some(mut typed) = typed {
                while let Some(bytes) = typed.recv().await {
                    if to.write_all(&bytes).await.is_err() {
                        break;
                    }
                }
                // This fails if the process has exited, which the end of the output reports.
                let _ = to.shutdown().await;
            }
            std::future::pending::<()>().await;
        };
        tokio::pin!(feed);
        let mut resized = signal(SignalKind::window_change()).context("watch the terminal size")?;
        let (mut frames, mut marks) = (Frames::default(), 0);
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            tokio::select! {
                read = from.read(&mut chunk) => {
                    let length = match read {
                        Ok(0) if marks != 1 => return Ok(Ending::Whole),
                        Ok(0) | Err(_) => return Ok(if marks == 2 { Ending::Whole } else { Ending::Broken }),
                        Ok(length) => length,
                    };
                    let mut parts = Vec::from_iter(self.tty.then(|| (STDOUT, chunk[..length].to_vec())));
                    if !self.tty {
                        frames.feed(&chunk[..length], |output, bytes| {
                            if output == MARK { marks += 1 } else { parts.push((output, bytes.to_vec())) }
                            Ok(())
                        })?;
                    }
                    // On another thread, so that a pager which waits stops no other request.
                    tokio::task::spawn_blocking(move || parts.iter().try_for_each(|(output, bytes)| write(*output, bytes))).await??;
                }
                () = &mut feed => {}
                Some(()) = resized.recv() => self.resize(client, path).await,
            }
        }
    }
}

/// Ends meshctl with the exit code of the process.
pub(super) fn exit_with(code: impl TryInto<u8>) -> Result<()> {
    match code.try_into().unwrap_or(1) {
        0 => Ok(()),
        code => Err(ProgramExit(code).into()),
    }
}

/// Reads stdin on a detached thread, because a blocking read cannot be cancelled.
fn input() -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel(CHUNK_QUEUE);
    std::thread::spawn(move || {
        let mut stdin = std::io::stdin().lock();
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(length) = stdin.read(&mut chunk)
            && length > 0
            && sender.blocking_send(chunk[..length].to_vec()).is_ok()
        {}
    });
    receiver
}

fn write(output: u8, bytes: &[u8]) -> Result<()> {
    let written = if output == STDERR {
        std::io::stderr().lock().write_all(bytes)
    } else {
        let mut out = std::io::stdout().lock();
        out.write_all(bytes).and_then(|()| out.flush())
    };
    written.context("print the command's output")
}
