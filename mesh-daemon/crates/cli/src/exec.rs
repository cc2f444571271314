//! `meshctl exec`: executes a command in a running container.

use anyhow::Result;

use super::batch::bare;
use super::client::Client;
use super::container;
use super::stdio::{self, Streams};
use crate::types;

#[derive(clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    streams: Streams,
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
    /// Service, SERVICE.SLOT, or container name or ID.
    container: String,
    /// Command and arguments.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    args.streams.check()?;
    let found = container::find_running(client, &args.container)?;
    let (Streams { interactive, tty }, size) = (args.streams, args.streams.window());
    let request = types::ExecCreateRequest {
        user: args.user.clone(),
        tty,
        attach_stdin: interactive,
        attach_stdout: !args.detach,
        attach_stderr: !args.detach,
        env: Some(args.env.clone()),
        working_dir: args.workdir.clone(),
        cmd: args.command.clone(),
        console_size: size,
        ..types::ExecCreateRequest::default()
    };
    let created: types::ExecCreated = client.post(&format!("/containers/{}/exec", found.id), &request)?;
    let start =
        types::ExecStartRequest { detach: args.detach, tty, console_size: size, ..types::ExecStartRequest::default() };
    let path = format!("/exec/{}", created.id);
    if args.detach {
        return client.post_empty(&format!("{path}/start"), &start);
    }
    let ending = client.block_on(async {
        let stream = client.hijack(&format!("{path}/start?{}", stdio::MARKS), &start).await?;
        args.streams.copy(client, &path, stream).await
    })?;
    anyhow::ensure!(ending == stdio::Ending::Whole, "{}: it may still be running", stdio::BROKEN);
    let ended: types::ExecDetails = client.get(&format!("{path}/json"))?;
    let code =
        ended.exit_code.ok_or_else(|| bare("connection closed before the command exited; it may still be running"))?;
    stdio::exit_with(code)
}
