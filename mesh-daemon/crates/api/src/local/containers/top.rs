//! `/containers/ID/top`: lists the processes in a container's PID namespace, from /proc.

use std::fs;
use std::path::Path;

use axum::Json;
use axum::extract::{Path as UrlPath, State as AxumState};
use mesh_runtime::State;
use nix::unistd::{Uid, User};

use super::{Api, find_running};
use crate::http::error::Error;
use crate::types::TopResponse;

/// The list is truncated here: a container may have many thousands of processes.
const MAX_PROCESSES: usize = 4096;

pub(crate) async fn top(AxumState(api): Api, UrlPath(name): UrlPath<String>) -> Result<Json<TopResponse>, Error> {
    let container = find_running(&api, &name).await?;
    let State::Running { pid, .. } = container.state else { return Err(Error::NoContainer(name)) };
    let read = tokio::task::spawn_blocking(move || processes(pid)).await;
    let processes =
        read.map_err(|_| Error::internal("failed to list processes: the worker thread ended unexpectedly"))?;
    let titles = ["UID", "PID", "PPID", "CMD"].map(str::to_owned).to_vec();
    Ok(Json(TopResponse { titles, processes, ..TopResponse::default() }))
}

fn processes(first: u32) -> Vec<Vec<String>> {
    let namespace = |process: &Path| fs::read_link(process.join("ns/pid")).ok();
    let Some(wanted) = namespace(&Path::new("/proc").join(first.to_string())) else { return Vec::new() };
    let mut pids: Vec<u32> = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid: &u32| namespace(&Path::new("/proc").join(pid.to_string())).as_ref() == Some(&wanted))
        .collect();
    pids.sort_unstable();
    pids.truncate(MAX_PROCESSES);
    pids.into_iter().filter_map(describe).collect()
}

/// Returns None if the process has exited.
fn describe(pid: u32) -> Option<Vec<String>> {
    let process = Path::new("/proc").join(pid.to_string());
    let status = fs::read_to_string(process.join("status")).ok()?;
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
    let uid: u32 = field("Uid:")?.parse().ok()?;
    let user = User::from_uid(Uid::from_raw(uid)).ok().flatten().map_or_else(|| uid.to_string(), |user| user.name);
    let line = fs::read(process.join("cmdline")).ok()?;
    let words: Vec<_> = line.split(|byte| *byte == 0).filter(|word| !word.is_empty()).collect();
    let command = String::from_utf8_lossy(&words.join(&b' ')).into_owned();
    Some(vec![user, pid.to_string(), field("PPid:")?.to_owned(), command])
}
