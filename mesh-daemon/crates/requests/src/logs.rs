//! The logs of a task on their way from its node to a manager, as one JSON record per line.

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use jiff::Timestamp;
use mesh_cluster::rpc::{MAX_MESSAGE, Stream};
use mesh_model::id::TaskId;
use serde::{Deserialize, Serialize};

/// A manager's request for the logs of a task.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogRequest {
    /// The task.
    pub task: TaskId,
    /// The lines that are wanted.
    #[serde(flatten)]
    pub options: LogOptions,
}

/// Selects log lines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogOptions {
    /// Include stdout.
    pub stdout: bool,
    /// Include stderr.
    pub stderr: bool,
    /// Keep streaming new lines.
    pub follow: bool,
    /// Omit lines before this time.
    pub since: Option<Timestamp>,
    /// Omit lines after this time.
    pub until: Option<Timestamp>,
    /// Maximum number of past lines; None for all.
    pub tail: Option<u64>,
}

/// A chunk of output, usually one line with its line feed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    /// When it was written.
    pub at: Timestamp,
    /// The stream it was written to.
    pub output: Output,
    /// The bytes.
    pub bytes: Bytes,
}

/// An output stream of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
    /// A manager's own words about lines that are missing. No node sends them.
    Notice,
}

#[derive(Debug, Serialize, Deserialize)]
struct LogRecord {
    at: Timestamp,
    stderr: bool,
    /// Output is bytes, not text.
    bytes: Vec<u8>,
}

/// Encodes a line as one message.
pub fn encode(line: LogLine) -> Bytes {
    let record = LogRecord { at: line.at, stderr: line.output == Output::Stderr, bytes: line.bytes.into() };
    let mut json = serde_json::to_vec(&record).unwrap_or_default();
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
                let output = if stderr { Output::Stderr } else { Output::Stdout };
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
