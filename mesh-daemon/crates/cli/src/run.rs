//! `meshctl run`: runs a command in a new container of a service.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::{FutureExt as _, TryFutureExt as _};
use hyper::Method;
use mesh_model::one_off::{LEASE_TIMEOUT, RENEWAL_INTERVAL};

use super::batch::{ProgramExit, bare};
use super::client::{Client, escape, is_not_found};
use super::columns::warn;
use super::signals::Signals;
use super::stdio::{self, Ending, Streams};
use crate::types;

/// A container whose output has ended has exited within this time.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A further signal ends meshctl only after this time, because `timeout` sends two at once.
const REMOVAL_PATIENCE: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    streams: Streams,
    /// Set environment variables (NAME=VALUE, or NAME for its value here).
    #[arg(short, long)]
    env: Vec<String>,
    /// Overwrite the entrypoint of the service or its image.
    #[arg(long, default_value = "", hide_default_value = true)]
    entrypoint: String,
    /// Mount the service's volumes and directories read-only, so that the service may go on writing to them.
    #[arg(long)]
    read_only_volumes: bool,
    /// Username or UID (format: `<name|uid>[:<group|gid>]`).
    #[arg(short, long, default_value = "", hide_default_value = true)]
    user: String,
    /// Working directory inside the container.
    #[arg(short, long, default_value = "", hide_default_value = true)]
    workdir: String,
    /// Service, or SERVICE.SLOT for the volumes of that replica, and then the command with its arguments (default: the service's own).
    #[arg(required = true, trailing_var_arg = true, value_names = ["SERVICE", "COMMAND"], num_args = 1..)]
    words: Vec<String>,
}

pub(super) fn run(client: &Client, args: Args) -> Result<()> {
    let streams = args.streams;
    streams.check()?;
    let (service, command) = args.words.split_first().context("name a service")?;
    let with_value = |given: String| {
        if given.contains('=') { Some(given) } else { Some(format!("{given}={}", std::env::var(&given).ok()?)) }
    };
    let request = types::RunRequest {
        command: command.strip_prefix(&["--".to_owned()]).unwrap_or(command).to_vec(),
        entrypoint: args.entrypoint,
        env: args.env.into_iter().filter_map(with_value).collect(),
        user: args.user,
        working_dir: args.workdir,
        tty: streams.tty,
        open_stdin: streams.interactive,
        has_read_only_volumes: args.read_only_volumes,
        ..types::RunRequest::default()
    };
    let mut signals = client.block_on(async { Signals::listen() })?;
    let created: types::Run = client.post(&format!("/mesh/services/{}/run", escape(service)), &request)?;
    let path = format!("/mesh/runs/{}", created.id);
    client.block_on(async {
        let outcome = tokio::select! {
            biased;
            exit = signals.next() => Err(ProgramExit(exit).into()),
            outcome = attend(client, &path, created, streams) => outcome,
        };
        // If this fails or is interrupted, the lease ends the container.
        let remove = || client.request(Method::DELETE, &path);
        tokio::select! {
            // The same signal may have ended ssh under the first request.
            _ = remove().or_else(|_| remove()) => {}
            _ = tokio::time::sleep(REMOVAL_PATIENCE).then(|()| signals.next()) => {}
        }
        outcome
    })
}

/// Waits for the container, runs it to its end, and renews its lease all the while.
async fn attend(client: &Client, path: &str, mut run: types::Run, streams: Streams) -> Result<()> {
    if run.container_id.is_empty() && run.error.is_empty() {
        warn(&format!("Waiting for node {} to get the image", run.node));
    }
    while run.container_id.is_empty() {
        ensure!(run.error.is_empty(), "the container cannot be created on node {}: {}", run.node, run.error);
        run = client.request_json(Method::POST, path).await?;
    }
    let container = format!("/containers/{}", run.container_id);
    tokio::select! {
        ended = run_container(client, &container, streams) => ended,
        lost = keep_lease(client, path) => lost,
    }
}

async fn run_container(client: &Client, path: &str, streams: Streams) -> Result<()> {
    let query = format!("stream=1&stdout=1&stderr=1&stdin={}&{}", u8::from(streams.interactive), stdio::MARKS);
    let stream = client.hijack(&format!("{path}/attach?{query}"), &()).await?;
    client.request(Method::POST, &format!("{path}/start")).await?;
    streams.resize(client, path).await;
    let ending = streams.copy(client, path, stream).await?;
    let wait = async || client.request_json::<types::WaitResponse>(Method::POST, &format!("{path}/wait")).await;
    if ending == Ending::Whole {
        let ended = tokio::time::timeout(EXIT_TIMEOUT, wait()).await;
        let ended =
            ended.map_err(|_| bare("the connection has closed before the command has exited, so it is stopped"))??;
        return stdio::exit_with(ended.status_code);
    }
    ensure!(!streams.interactive, "{}, so it is stopped", stdio::BROKEN);
    // To stop a migration halfway would do more harm than to miss its output.
    warn(&format!("WARNING: {}. Waiting for its end", stdio::BROKEN));
    loop {
        match wait().await {
            Ok(ended) => bail!("the command has exited with {}, and the end of its output is lost", ended.status_code),
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// Returns only if the container is lost. A renewal may fail, as during an election.
async fn keep_lease(client: &Client, path: &str) -> Result<()> {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        match tokio::time::timeout(2 * RENEWAL_INTERVAL, client.request_json::<types::Run>(Method::POST, path)).await {
            Ok(Ok(run)) if !run.error.is_empty() => bail!("the command is lost: {}", run.error),
            Ok(Err(error)) if is_not_found(&error) => {
                bail!(
                    "the command was stopped, because the swarm had not heard from meshctl for {} s",
                    LEASE_TIMEOUT.as_secs()
                )
            }
            Ok(_) | Err(_) => {}
        }
    }
}
