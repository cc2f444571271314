//! Streams the logs of this node's tasks to a manager, which may be this node.

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use tokio::sync::Semaphore;

use crate::cluster::rpc::{Code, RpcError, Stream};
use crate::report::chain;
use crate::requests::logs::{self, LogLine, LogOptions, LogRequest, Output};
use crate::runtime::{self, LogQuery, Runtime};

/// The logs of its own tasks that a manager's clients may read at a time; each holds files open. One more is an error.
const MAX_OWN_STREAMS: usize = 256;

/// Reads the logs of a manager's own tasks, without the way through the leader.
pub(crate) struct OwnLogs(Arc<Semaphore>);

impl Default for OwnLogs {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_OWN_STREAMS)))
    }
}

impl OwnLogs {
    /// A failed read ends the stream, as it does that of another node.
    pub(crate) async fn read(
        &self,
        runtime: &Runtime,
        wanted: LogRequest,
    ) -> Result<BoxStream<'static, LogLine>, RpcError> {
        let permit = Arc::clone(&self.0).try_acquire_owned().map_err(|_| {
            RpcError::new(
                Code::Unavailable,
                format!("too many logs are read on this node: the limit is {MAX_OWN_STREAMS}"),
            )
        })?;
        let lines = lines(runtime, wanted).await?;
        Ok(lines.scan(permit, |_held, line| ready(line.ok().map(convert))).boxed())
    }
}

/// Streams the logs of the task's container.
pub(crate) async fn written(runtime: &Runtime, wanted: LogRequest) -> Stream<Bytes> {
    match lines(runtime, wanted).await {
        Ok(lines) => lines.map(|line| Ok(logs::encode(convert(line.map_err(|error| rpc_error(&error))?)))).boxed(),
        Err(rpc_error) => futures_util::stream::iter([Err(rpc_error)]).boxed(),
    }
}

async fn lines(runtime: &Runtime, wanted: LogRequest) -> Result<runtime::LogStream, RpcError> {
    let LogOptions { stdout, stderr, follow, since, until, tail } = wanted.options;
    let query = LogQuery { follow, tail, since, until, stdout, stderr };
    let lines = match runtime.of_task(wanted.task).await.map_err(|error| rpc_error(&error))? {
        Some(container) => runtime.logs(&container, query).await,
        None => runtime.read_kept_log(wanted.task, query).await,
    };
    lines.map_err(|error| rpc_error(&error))
}

fn rpc_error(error: &runtime::RuntimeError) -> RpcError {
    RpcError::new(Code::Internal, chain(error))
}

fn convert(line: runtime::LogLine) -> LogLine {
    let output = if line.stream == runtime::Stream::Stderr { Output::Stderr } else { Output::Stdout };
    LogLine { at: line.at, output, bytes: line.text }
}
