//! `/containers/ID/archive`: copies files from and to a container, for `docker cp`.

use std::path::{Path as FilePath, PathBuf};

use axum::body::Body;
use axum::extract::{Path, State as AxumState};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use jiff::Timestamp;
use mesh_runtime::{FileOwner, FileStream, PathStat};
use serde_json::json;

use super::{Api, find};
use crate::http::error::Error;
use crate::http::query::Params;
use crate::http::upload;
use crate::{ApiContext, runtime_error, types};

/// Maximum size of an uploaded archive.
const MAX_BYTES: u64 = 32 << 30;

/// File types of `st_mode` and their bits in Go's `os.FileMode`, which clients expect.
const KINDS: [(u32, u32); 7] = [
    (0o040_000, 1 << 31),
    (0o120_000, 1 << 27),
    (0o060_000, 1 << 26),
    (0o010_000, 1 << 25),
    (0o140_000, 1 << 24),
    (0o020_000, 1 << 26 | 1 << 21),
    (0o100_000, 0),
];
/// The same mapping for the set-user-ID, set-group-ID and sticky bits.
const FLAGS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

/// `HEAD`: returns the metadata of a path.
pub(crate) async fn stat(
    AxumState(api): Api,
    Path(name): Path<String>,
    params: Params,
) -> Result<(StatusCode, HeaderMap), Error> {
    // Dropping the unread archive kills the process that produces it.
    open(&api, &name, &params).await.map(|(found, _)| (StatusCode::OK, headers(&found)))
}

/// `GET`: returns a tar archive of a path.
pub(crate) async fn read(AxumState(api): Api, Path(name): Path<String>, params: Params) -> Result<Response, Error> {
    let (found, archive) = open(&api, &name, &params).await?;
    Ok((headers(&found), Body::from_stream(archive)).into_response())
}

async fn open(api: &ApiContext, name: &str, params: &Params) -> Result<(PathStat, FileStream), Error> {
    let path = path(params)?;
    let container = find(api, name).await?;
    api.runtime().read_files(&container.id, &path).await.map_err(|error| runtime_error(&error))
}

/// `PUT`: extracts a tar archive into a directory.
pub(crate) async fn write(
    AxumState(api): Api,
    Path(name): Path<String>,
    params: Params,
    body: Body,
) -> Result<StatusCode, Error> {
    let path = path(&params)?;
    let container = find(&api, &name).await?;
    let owner = match (params.flag("mesh-keep-owners"), params.flag("copyUIDGID")) {
        (true, _) => FileOwner::Place,
        (false, true) => FileOwner::User,
        (false, false) => FileOwner::Archive,
    };
    api.runtime()
        .write_files(&container.id, &path, upload::stream(&api.tasks, body, MAX_BYTES), owner)
        .await
        .map_err(|error| runtime_error(&error))?;
    Ok(StatusCode::OK)
}

fn path(params: &Params) -> Result<PathBuf, Error> {
    match params.get("path").filter(|path| !path.is_empty()) {
        Some(path) => Ok(FilePath::new("/").join(path)),
        None => Err(Error::bad("bad parameter: path cannot be empty")),
    }
}

/// Puts the metadata in a header, because the body carries the archive.
fn headers(found: &PathStat) -> HeaderMap {
    let modified = Timestamp::new(found.modified.0, found.modified.1.cast_signed()).unwrap_or_default();
    let stat = json!({
        "name": found.name,
        "size": found.size,
        "mode": go_mode(found.mode),
        "mtime": modified.to_string(),
        "linkTarget": found.link,
    });
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-tar"));
    if let Ok(stat) = HeaderValue::from_str(&types::base64::encode(stat.to_string().as_bytes())) {
        headers.insert(HeaderName::from_static("x-docker-container-path-stat"), stat);
    }
    headers
}

fn go_mode(mode: u32) -> u32 {
    let kind = KINDS.iter().find(|(kind, _)| mode & 0o170_000 == *kind).map_or(0, |(_, go)| *go);
    let flags = FLAGS.iter().filter(|(flag, _)| mode & flag != 0).map(|(_, go)| go).sum::<u32>();
    mode & 0o777 | kind | flags
}

#[test]
fn modes_are_those_of_go() {
    for (mode, go) in [
        (0o100_644, 0o644),
        (0o040_755, 1 << 31 | 0o755),
        (0o041_777, 1 << 31 | 1 << 20 | 0o777),
        (0o120_777, 1 << 27 | 0o777),
        (0o104_755, 1 << 23 | 0o755),
        (0o020_620, 1 << 26 | 1 << 21 | 0o620),
    ] {
        assert_eq!(go_mode(mode), go, "{mode:o}");
    }
}
