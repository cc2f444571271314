//! Request bodies that are too large to read whole.

use std::io;
use std::time::Duration;

use axum::body::{Body, Bytes};
use futures_util::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use mesh_runtime::FileStream;
use tokio_util::task::TaskTracker;

/// An upload is aborted after this long without data.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an upload is read before it is refused.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads and drops the body of a refused request. A client that is still writing reports a broken pipe instead of the refusal.
pub(crate) async fn discard(mut body: Body) {
    let read = async { while let Some(Ok(_)) = body.frame().await {} };
    let _elapsed = tokio::time::timeout(DISCARD_TIMEOUT, read).await;
}

struct Upload {
    body: Body,
    max_bytes: u64,
    bytes: u64,
    tasks: TaskTracker,
}

/// Streams an archive of at most `max_bytes`. If the stream is dropped early, the rest is [discarded](discard) beside the answer.
pub(crate) fn stream(tasks: &TaskTracker, body: Body, max_bytes: u64) -> FileStream {
    let upload = Upload { body, max_bytes, bytes: 0, tasks: tasks.clone() };
    stream::unfold(upload, async |mut upload| Some((upload.next().await?, upload))).boxed()
}

impl Upload {
    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        let chunk = match tokio::time::timeout(IDLE_TIMEOUT, (&mut self.body).into_data_stream().next()).await {
            Err(_) => Err(io::Error::other(format!("archive upload timed out: no data for {IDLE_TIMEOUT:?}"))),
            Ok(chunk) => chunk?.map_err(|_| io::Error::other("the upload has broken off")),
        };
        self.bytes += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        let too_large = || io::Error::other(format!("the archive is larger than {} GiB", self.max_bytes >> 30));
        Some(if self.bytes > self.max_bytes { Err(too_large()) } else { chunk })
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        // Without a runtime the daemon is exiting.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            self.tasks.spawn_on(discard(std::mem::take(&mut self.body)), &runtime);
        }
    }
}
