//! The audit log of this node, and `/mesh/audit`, which reads it. `access` decides what is recorded.
//!
//! Changes and refusals have separate files, queues and threads, so that readers cannot displace a change. A request
//! never waits for the disk: an entry that cannot be queued or written is lost, and counted.

mod files;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use mesh_base::report::chain;
use nix::unistd::{Uid, User};
use tokio::sync::{mpsc, oneshot};

use self::files::RotatedFiles;
use super::ApiContext;
use super::http::error::Error;
use super::http::query::Params;
use super::types::AuditEntry;

/// Entries that wait for the disk, per log.
const MAX_QUEUED: usize = 4096;
/// Maximum number of entries in a response.
const MAX_TAIL: usize = 10_000;
/// Time for the queued entries to be written and the files to be read.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The two parts of the audit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Log {
    /// Requests of clients with full access.
    Changes,
    /// Requests that readers may not send.
    Refusals,
}

impl Log {
    fn name(self) -> &'static str {
        match self {
            Self::Changes => "changes",
            Self::Refusals => "refusals",
        }
    }
}

/// The audit log. Its threads end when it is dropped.
pub struct AuditLog {
    changes: Queue,
    refusals: Queue,
}

struct Queue {
    jobs: mpsc::Sender<Job>,
    lost: Arc<AtomicU64>,
}

enum Job {
    Append(Box<AuditEntry>),
    /// Reads this many entries, after those queued before.
    Tail(usize, oneshot::Sender<io::Result<Vec<AuditEntry>>>),
}

impl AuditLog {
    /// Starts a log in `folder`, which the first entry creates. Changes and refusals take up to `max_bytes` each.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn start(folder: &Path, max_bytes: u64) -> io::Result<Self> {
        let start = |log: Log| {
            let ((jobs, queued), lost) = (mpsc::channel(MAX_QUEUED), Arc::default());
            let files = RotatedFiles { folder: folder.to_owned(), name: log.name(), max_bytes };
            let writer = Writer { files, lost: Arc::clone(&lost), noted: 0, is_failing: false };
            std::thread::Builder::new().name(format!("audit-{}", log.name())).spawn(move || writer.run(queued))?;
            io::Result::Ok(Queue { jobs, lost })
        };
        Ok(Self { changes: start(Log::Changes)?, refusals: start(Log::Refusals)? })
    }

    fn queue(&self, log: Log) -> &Queue {
        match log {
            Log::Changes => &self.changes,
            Log::Refusals => &self.refusals,
        }
    }

    pub(crate) fn record(&self, log: Log, entry: AuditEntry) {
        let queue = self.queue(log);
        if queue.jobs.try_send(Job::Append(Box::new(entry))).is_err() {
            queue.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The entries lost since the daemon started, by log.
    pub(crate) fn lost(&self) -> Vec<(&'static str, u64)> {
        [Log::Changes, Log::Refusals].map(|log| (log.name(), self.queue(log).lost.load(Ordering::Relaxed))).into()
    }

    async fn tail(&self, log: Log, count: usize) -> io::Result<Vec<AuditEntry>> {
        let (reply, replied) = oneshot::channel();
        let read = async {
            self.queue(log).jobs.send(Job::Tail(count, reply)).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
            replied.await.map_err(|_| io::ErrorKind::BrokenPipe)?
        };
        tokio::time::timeout(READ_TIMEOUT, read).await?
    }
}

/// The thread of one log.
struct Writer {
    files: RotatedFiles,
    lost: Arc<AtomicU64>,
    /// How many of the lost entries the log mentions.
    noted: u64,
    is_failing: bool,
}

impl Writer {
    fn run(mut self, mut jobs: mpsc::Receiver<Job>) {
        while let Some(job) = jobs.blocking_recv() {
            match job {
                Job::Append(entry) => {
                    // One sync covers a burst.
                    let written =
                        self.append(*entry).and_then(|file| if jobs.is_empty() { file.sync_data() } else { Ok(()) });
                    if let Err(error) = &written {
                        self.count_loss(error);
                    }
                    self.is_failing = written.is_err();
                }
                Job::Tail(count, reply) => {
                    let parse = |line: Vec<u8>| serde_json::from_slice(&line).ok();
                    let _gone =
                        reply.send(self.files.tail(count).map(|lines| lines.into_iter().filter_map(parse).collect()));
                }
            }
        }
    }

    fn append(&mut self, mut entry: AuditEntry) -> io::Result<std::fs::File> {
        let user = entry.who.uid.and_then(|uid| User::from_uid(Uid::from_raw(uid)).ok().flatten());
        entry.who.user = user.map(|user| user.name).unwrap_or_default();
        let lost = self.lost.load(Ordering::Relaxed);
        entry.lost_before = lost - self.noted;
        let file = self.files.append(&serde_json::to_vec(&entry)?)?;
        self.noted = lost;
        Ok(file)
    }

    fn count_loss(&self, error: &io::Error) {
        self.lost.fetch_add(1, Ordering::Relaxed);
        if !self.is_failing {
            tracing::warn!(error = chain(&error), path = %self.files.path(0).display(), "audit log: failed to write; entries are lost");
        }
    }
}

/// `GET /mesh/audit?tail=N&refused=BOOL`: the last entries, oldest first.
pub(crate) async fn list(State(api): State<Arc<ApiContext>>, params: Params) -> Result<Json<Vec<AuditEntry>>, Error> {
    let audit = api.audit.as_ref().ok_or_else(|| Error::bad("the audit log is off: meshd has --audit-log-size 0"))?;
    let count = params.get("tail").map_or(Some(MAX_TAIL), |text| text.parse().ok()).filter(|count| *count <= MAX_TAIL);
    let count = count.ok_or_else(|| Error::bad(format!("tail must be a number up to {MAX_TAIL}")))?;
    let log = if params.flag("refused") { Log::Refusals } else { Log::Changes };
    let entries = audit.tail(log, count).await;
    Ok(Json(entries.map_err(|error| Error::internal(format!("failed to read the audit log: {error}")))?))
}
