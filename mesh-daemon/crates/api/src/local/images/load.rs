//! `POST /images/load`: spools the uploaded archive to an unlinked file and imports it. A rejected archive leaves nothing behind.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use mesh_images::Digest;
use tokio::io::AsyncWriteExt as _;

use super::{Api, familiar};
use crate::http::error::Error;
use crate::{runtime_error, types};

/// Maximum archive size: enough for images of many GB, but a bound on disk use.
const MAX_BYTES: u64 = 32 << 30;

/// An upload is aborted after this long without data.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the names of the images.
pub(crate) async fn from_body(api: &crate::ApiContext, body: Body) -> Result<Vec<String>, Error> {
    let root = api.containers.runtime().root;
    let folder = if root.is_empty() { std::env::temp_dir() } else { PathBuf::from(root) };
    let file = unnamed(&folder, api.node.random()).map_err(|error| {
        Error::internal(format!("failed to create a file for the archive in {}: {error}", folder.display()))
    })?;
    let mut file = tokio::fs::File::from_std(file);
    receive(body, &mut file).await?;
    // The file is unlinked, but /proc gives access while it is open.
    let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
    let loaded = api.runtime().load(&path).await;
    loaded.map_err(|error| renamed(runtime_error(&error), &path))
}

pub(crate) async fn load(State(api): Api, body: Body) -> Result<Response, Error> {
    let names = from_body(&api, body).await?;
    let lines = names.iter().map(|name| {
        let what = if name.parse::<Digest>().is_ok() { "image ID" } else { "image" };
        let stream = format!("Loaded {what}: {}\n", familiar(name));
        line(&types::Progress { stream, ..types::Progress::default() })
    });
    // Chunked, because docker-py reads a body of known length as a single JSON value.
    let lines: Vec<Result<String, io::Error>> = lines.map(Ok).collect();
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(futures_util::stream::iter(lines)))
        .into_response())
}

/// Encodes one line of a progress stream.
pub(super) fn line(progress: &types::Progress) -> String {
    let mut text = serde_json::to_string(progress).unwrap_or_default();
    text.push_str("\r\n");
    text
}

fn unnamed(folder: &Path, random: u128) -> io::Result<File> {
    let path = folder.join(format!(".load-{random:032x}"));
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

async fn receive(body: Body, file: &mut tokio::fs::File) -> Result<(), Error> {
    let mut chunks = body.into_data_stream();
    let mut bytes = 0;
    loop {
        let chunk = match tokio::time::timeout(IDLE_TIMEOUT, chunks.next()).await {
            Err(_) => {
                let message = format!("archive upload timed out: no data for {IDLE_TIMEOUT:?}");
                return Err(Error::Refused { status: StatusCode::REQUEST_TIMEOUT, message });
            }
            Ok(None) => break,
            Ok(Some(chunk)) => chunk.map_err(|error| Error::bad(format!("failed to read the archive: {error}")))?,
        };
        bytes += chunk.len() as u64;
        if bytes > MAX_BYTES {
            let message = format!("the archive is larger than {} GiB", MAX_BYTES >> 30);
            return Err(Error::Refused { status: StatusCode::PAYLOAD_TOO_LARGE, message });
        }
        file.write_all(&chunk).await.map_err(|error| write_error(&error))?;
    }
    file.flush().await.map_err(|error| write_error(&error))?;
    if bytes == 0 { Err(Error::bad("the archive is empty")) } else { Ok(()) }
}

fn write_error(error: &io::Error) -> Error {
    Error::internal(format!("failed to store the archive on this node: {error}"))
}

/// Replaces the /proc path in an error, since it means nothing to the user.
fn renamed(error: Error, path: &Path) -> Error {
    match error {
        Error::Refused { status, message } => {
            Error::Refused { status, message: message.replace(&path.display().to_string(), "the archive") }
        }
        other => other,
    }
}
