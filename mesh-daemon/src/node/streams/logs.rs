//! Streams task logs from a node to the requesting manager, as one JSON record per line.

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::api::{self, LogLine, LogOptions};
use crate::cluster::rpc::{Code, MAX_MESSAGE, RpcError, Stream};
use crate::model::id::TaskId;
use crate::report::chain;
use crate::runtime::{self, LogQuery, Runtime};

/// A manager's request for task logs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LogRequest {
    task: TaskId,
    stdout: bool,
    stderr: bool,
    follow: bool,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    tail: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
struct LogRecord {
    at: Timestamp,
    stderr: bool,
    /// Output is bytes, not text.
    bytes: Vec<u8>,
}

impl LogRequest {
    pub(crate) fn new(task: TaskId, options: &LogOptions) -> Self {
        let LogOptions { stdout, stderr, follow, since, until, tail } = *options;
        Self { task, stdout, stderr, follow, since, until, tail }
    }
}

/// Streams the logs of the task's container.
pub(crate) async fn written(runtime: &Runtime, wanted: LogRequest) -> Stream<Bytes> {
    match lines(runtime, wanted).await {
        Ok(lines) => lines.map(|line| Ok(encode(&line.map_err(|error| rpc_error(&error))?))).boxed(),
        Err(rpc_error) => futures_util::stream::iter([Err(rpc_error)]).boxed(),
    }
}

async fn lines(runtime: &Runtime, wanted: LogRequest) -> Result<runtime::LogStream, RpcError> {
    // A task that never had a container has written nothing.
    let Some(container) = runtime.of_task(wanted.task).await.map_err(|error| rpc_error(&error))? else {
        return Ok(futures_util::stream::empty().boxed());
    };
    let query = LogQuery {
        follow: wanted.follow,
        tail: wanted.tail,
        since: wanted.since,
        until: wanted.until,
        stdout: wanted.stdout,
        stderr: wanted.stderr,
    };
    runtime.logs(&container, query).await.map_err(|error| rpc_error(&error))
}

fn rpc_error(error: &runtime::RuntimeError) -> RpcError {
    RpcError::new(Code::Internal, chain(error))
}

fn encode(line: &runtime::LogLine) -> Bytes {
    let stderr = line.stream == runtime::Stream::Stderr;
    let line = LogRecord { at: line.at, stderr, bytes: line.text.to_vec() };
    let mut json = serde_json::to_vec(&line).unwrap_or_default();
    json.push(b'\n');
    json.into()
}

/// Decodes a node's log stream. A record may span chunks.
pub(crate) fn decode(chunks: Stream<Bytes>) -> BoxStream<'static, LogLine> {
    let state = (chunks, Vec::new());
    let lines = futures_util::stream::unfold(state, |(mut chunks, mut rest)| async move {
        loop {
            if let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = rest.drain(..=end).collect();
                let Ok(LogRecord { at, stderr, bytes }) = serde_json::from_slice(&line) else { continue };
                let output = if stderr { api::Output::Stderr } else { api::Output::Stdout };
                return Some((LogLine { at, output, bytes: bytes.into() }, (chunks, rest)));
            }
            // A node sends each record as one message.
            if rest.len() > MAX_MESSAGE {
                tracing::warn!("logs: closing a node's stream: a record is longer than {MAX_MESSAGE} bytes");
                return None;
            }
            rest.extend_from_slice(&chunks.next().await?.ok()?);
        }
    });
    lines.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_record_without_an_end_closes_the_stream() {
        let endless = futures_util::stream::repeat(Ok(Bytes::from(vec![b'x'; 1 << 20])));
        assert!(decode(endless.boxed()).next().await.is_none());
    }
}
