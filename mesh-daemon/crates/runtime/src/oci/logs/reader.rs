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
    /// Opens the log at the start of a query.
    pub(in crate::oci) async fn open(&self, directory: StateDir, query: LogQuery) -> Result<LogStream, RuntimeError> {
        let logs = directory.logs();
        let end = self.in_turn(move || Ok(end(&logs))).await?;
        let whole = Tail { position: LogPosition::default(), missing: 0 };
        let mut tail = query.tail.map_or(whole, |missing| Tail { position: end, missing });
        while tail.missing > 0 {
            let (logs, query) = (directory.logs(), query.clone());
            tail = self.in_turn(move || tail.step(&logs, &query).map_err(RuntimeError::file("read", &logs))).await?;
        }
        let (logs, position) = (directory.logs(), tail.position);
        let open = move || {
            let mut files = OpenFiles::new(&logs);
            files.advance(position.number).map_err(RuntimeError::file("read", &logs))?;
            Ok(files)
        };
        let files = self.in_turn(open).await?;
        let end = if query.follow { NO_END } else { end };
        let reader = Reader { readers: self.clone(), directory, query, files, position, end, last: false };
        let batches = stream::try_unfold(reader, Reader::next);
        Ok(batches.map_ok(|lines| stream::iter(lines).map(Ok)).try_flatten().boxed())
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
    /// The next lines; none at the end.
    async fn next(mut self) -> Result<Option<(Vec<LogLine>, Self)>, RuntimeError> {
        while self.position < self.end {
            let (at, readers) = (self.position, self.readers.clone());
            let batch = move || {
                let mut reader = self;
                Ok((read(&mut reader.files, &reader.query, at, reader.end)?, reader))
            };
            let ((lines, next), reader) = readers.in_turn(batch).await?;
            self = Self { position: next, ..reader };
            if next != at {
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
