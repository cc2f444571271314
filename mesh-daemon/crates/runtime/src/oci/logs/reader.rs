//! Streams a container's log to a client. All readers of a node take turns, one batch each, so a container that writes much
//! takes no more of the daemon's threads and memory than any other.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::Semaphore;

use super::tail::Tail;
use super::{LogPosition, NO_END, OpenFiles, end, read};
use crate::oci::blocking;
use crate::oci::state_dir::{Phase, StateDir};
use crate::{LogLine, LogQuery, LogStream, RuntimeError, State};

/// Interval for polling a followed log.
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// Batches that are read at a time. Other readers wait in order of arrival.
const MAX_READING: usize = 2;

/// The turns of a node's log readers.
#[derive(Clone)]
pub(in crate::oci) struct LogReaders(Arc<Semaphore>);

struct Reader {
    readers: LogReaders,
    directory: StateDir,
    query: LogQuery,
    files: OpenFiles,
    position: LogPosition,
    /// The end of the log at the time of the request, unless it is followed. A container may write faster than a client reads.
    end: LogPosition,
    /// The container has exited, so the log is complete.
    last: bool,
}

impl Default for LogReaders {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_READING)))
    }
}

impl LogReaders {
    /// Opens the log at the start of a query. That turn also reads the first batch, which then waits for no further turn.
    pub(in crate::oci) async fn open(&self, directory: StateDir, query: LogQuery) -> Result<LogStream, RuntimeError> {
        let tail = match query.tail {
            Some(lines) => Some(self.find_tail(&directory, &query, lines).await?),
            None => None,
        };
        let readers = self.clone();
        let open = move || {
            let logs = directory.logs();
            let (position, end) = tail.unwrap_or_else(|| (LogPosition::default(), end(&logs)));
            let (files, end) = (OpenFiles::new(&logs), if query.follow { NO_END } else { end });
            Reader { readers, directory, query, files, position, end, last: false }.read_batch()
        };
        let (first, reader) = self.in_turn(open).await?;
        let batches = stream::iter([Ok(first)]).chain(stream::try_unfold(reader, Reader::next));
        Ok(batches.map_ok(|lines| stream::iter(lines).map(Ok)).try_flatten().boxed())
    }

    /// The start of the last lines, and the end of the log.
    async fn find_tail(
        &self,
        directory: &StateDir,
        query: &LogQuery,
        lines: u64,
    ) -> Result<(LogPosition, LogPosition), RuntimeError> {
        let logs = directory.logs();
        let end = self.in_turn(move || Ok(end(&logs))).await?;
        let mut tail = Tail { position: end, missing: lines };
        while tail.missing > 0 {
            let (logs, query) = (directory.logs(), query.clone());
            tail = self.in_turn(move || tail.step(&logs, &query).map_err(RuntimeError::file("read", &logs))).await?;
        }
        Ok((tail.position, end))
    }

    async fn in_turn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, RuntimeError> + Send + 'static,
    ) -> Result<T, RuntimeError> {
        // A stream whose client stalls is not polled, and would keep a turn that it is given. So a task waits for it.
        let (turns, mut task) = (Arc::clone(&self.0), tokio::task::JoinSet::new());
        task.spawn(async move {
            let turn = turns.acquire_owned().await.map_err(|_| RuntimeError::Thread)?;
            blocking(move || {
                let _turn = turn;
                work()
            })
            .await
        });
        task.join_next().await.and_then(Result::ok).ok_or(RuntimeError::Thread)?
    }
}

impl Reader {
    /// Blocks, so it takes a turn.
    fn read_batch(mut self) -> Result<(Vec<LogLine>, Self), RuntimeError> {
        let (lines, position) = read(&mut self.files, &self.query, self.position, self.end)?;
        Ok((lines, Self { position, ..self }))
    }

    /// The next lines; none at the end.
    async fn next(mut self) -> Result<Option<(Vec<LogLine>, Self)>, RuntimeError> {
        while self.position < self.end {
            let (at, readers) = (self.position, self.readers.clone());
            let (lines, reader) = readers.in_turn(move || self.read_batch()).await?;
            self = reader;
            if self.position != at {
                return Ok(Some((lines, self)));
            }
            if self.last || !self.query.follow {
                break;
            }
            match self.directory.phase()? {
                // A starting container briefly looks lost. If it really is, `wait` records its exit.
                Phase::Is(State::Created | State::Running { .. }) | Phase::Lost if self.directory.record().exists() => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                // Read once more: the container may have written just before it exited.
                _ => self.last = true,
            }
        }
        Ok(None)
    }
}
