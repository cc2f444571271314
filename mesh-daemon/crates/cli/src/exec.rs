//! `meshctl exec`: executes a command in a running container.

use std::io::{IsTerminal as _, Read as _, Write as _};

use anyhow::{Context as _, Result};
use hyper_util::rt::TokioIo;
use rustix::termios;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::batch::{ProgramExit, bare};
use super::client::Client;
use super::container;
use super::stdcopy::Frames;
use super::terminal::TerminalMode;
use crate::types;

#[derive(clap::Args)]
pub(super) struct Args {
    /// Keep STDIN open and attached.
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-TTY.
    #[arg(short, long)]
    tty: bool,
    /// Detached mode: run command in the background.
    #[arg(short, long)]
    detach: bool,
    /// Set environment variables (NAME=VALUE).
    #[arg(short, long)]
    env: Vec<String>,
    /// Username or UID (format: `<name|uid>[:<group|gid>]`).
    #[arg(short, long, default_value = "", hide_default_value = true)]
    user: String,
    /// Working directory inside the container.
    #[arg(short, long, default_value = "", hide_default_value = true)]
    workdir: String,
    /// Container name, ID or SERVICE.SLOT.
    container: String,
    /// Command and arguments.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Size of a read buffer.
const CHUNK_BYTES: usize = 16 << 10;
/// Maximum number of queued stdin chunks.
const CHUNK_QUEUE: usize = 16;

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    if args.tty && args.interactive && !std::io::stdin().is_terminal() {
        return Err(bare("the input device is not a TTY"));
    }
    let found = container::find(client, &args.container)?;
    let size = if args.tty { window() } else { None };
    let request = types::ExecCreateRequest {
        user: args.user.clone(),
        tty: args.tty,
        attach_stdin: args.interactive,
        attach_stdout: !args.detach,
        attach_stderr: !args.detach,
        env: Some(args.env.clone()),
        working_dir: args.workdir.clone(),
        cmd: args.command.clone(),
        console_size: size,
        ..types::ExecCreateRequest::default()
    };
    let created: types::ExecCreated = client.post(&format!("/containers/{}/exec", found.id), &request)?;
    let start = types::ExecStartRequest {
        detach: args.detach,
        tty: args.tty,
        console_size: size,
        ..types::ExecStartRequest::default()
    };
    let path = format!("/exec/{}", created.id);
    if args.detach {
        return client.post_empty(&format!("{path}/start"), &start);
    }
    let raw = if args.tty && args.interactive { Some(TerminalMode::raw()?) } else { None };
    let copied =
        client.hijack(&format!("{path}/start"), &start, async |stream| copy_streams(client, &path, stream, args).await);
    drop(raw);
    copied?;
    let ended: types::ExecDetails = client.get(&format!("{path}/json"))?;
    match ended.exit_code {
        Some(0) => Ok(()),
        Some(code) => Err(ProgramExit(u8::try_from(code).unwrap_or(1)).into()),
        None => Err(bare("connection closed before the command exited; it may still be running")),
    }
}

/// Copies stdin to the process and prints its output, until the output ends.
async fn copy_streams(
    client: &Client,
    path: &str,
    stream: TokioIo<hyper::upgrade::Upgraded>,
    args: &Args,
) -> Result<()> {
    let (mut from, mut to) = tokio::io::split(stream);
    let typed = args.interactive.then(input);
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
    let mut frames = Frames::default();
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        tokio::select! {
            read = from.read(&mut chunk) => {
                let length = read.context("read the command's output")?;
                if length == 0 {
                    return Ok(());
                }
                if args.tty {
                    write(1, &chunk[..length])?;
                } else {
                    frames.feed(&chunk[..length], write)?;
                }
            }
            () = &mut feed => {}
            Some(()) = resized.recv(), if args.tty => {
                if let Some([rows, columns]) = window() {
                    // The resize fails harmlessly if the process has exited.
                    let _ = client.post_async(&format!("{path}/resize?h={rows}&w={columns}")).await;
                }
            }
        }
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
    let written = if output == 2 {
        std::io::stderr().lock().write_all(bytes)
    } else {
        let mut out = std::io::stdout().lock();
        out.write_all(bytes).and_then(|()| out.flush())
    };
    written.context("print the command's output")
}

/// Rows and columns of this terminal.
fn window() -> Option<[u16; 2]> {
    let size = termios::tcgetwinsize(std::io::stdout()).ok()?;
    (size.ws_row > 0).then_some([size.ws_row, size.ws_col])
}
