//! Raft storage: log, vote and snapshot in one redb file, encrypted per record.
//!
//! Opening the file decrypts every record. A corrupt or missing record is an error that names the file; data is never
//! discarded or reinitialised because of it.

mod reserve;
mod transaction;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mesh_store::Pending;
use parking_lot::{Mutex, RwLock};
use redb::{
    Database, DatabaseError, Durability, ReadTransaction, ReadableDatabase, ReadableTable, StorageBackend,
    TableDefinition, WriteTransaction,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::reserve::Reserved;
pub use self::reserve::remove_log;
pub(super) use self::transaction::StorageTransaction;
use super::encoding::Encode;
use super::types::Entry;
use crate::ca::Cipher;

const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const METADATA: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("facts");
const SNAPSHOT: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("snapshot");

/// Metadata key of the snapshot's length.
const SNAPSHOT_BYTES: &str = "snapshot-bytes";

/// redb's own cache: entries are read once, so a large one would only hold memory.
const CACHE_BYTES: usize = 4 * 1024 * 1024;
/// Size of a stored snapshot chunk. redb rounds each up to a power of two, including the encryption overhead.
const CHUNK_BYTES: usize = 1023 * 1024;

/// Delay before a write is retried on a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The same for snapshots; longer, because each failed attempt briefly blocks small writes.
const LARGE_WRITE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Errors of the Raft storage.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The file cannot be opened.
    #[error("open {}", path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: Box<redb::Error>,
    },
    /// Another process has locked the file.
    #[error("{} is in use by another meshd", path.display())]
    Locked {
        /// The file.
        path: PathBuf,
    },
    /// The file is corrupt.
    #[error("{} is damaged: {what}; restore a backup if no other manager is left, otherwise leave the swarm and join again", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The defect.
        what: String,
    },
    /// The records are authentic, but this version cannot parse them.
    #[error("{} was written by another version of meshd: start that one ({what})", path.display())]
    Version {
        /// The file.
        path: PathBuf,
        /// The parse error.
        what: String,
    },
    /// The disk is full.
    #[error("write {}: No space left on device", path.display())]
    Full {
        /// The file.
        path: PathBuf,
    },
    /// Another I/O error.
    #[error("read or write {}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: Box<redb::Error>,
    },
}

/// Runs blocking disk I/O outside the async runtime.
pub trait Executor: Send + Sync {
    /// Runs a job to completion.
    fn run(&self, job: Box<dyn FnOnce() + Send>) -> Pending<'_, ()>;
}

/// Runs jobs on tokio's blocking pool.
pub struct Threads;

impl Executor for Threads {
    fn run(&self, job: Box<dyn FnOnce() + Send>) -> Pending<'_, ()> {
        Box::pin(async move {
            // The caller detects a panic by the missing result.
            let _ = tokio::task::spawn_blocking(job).await;
        })
    }
}

/// An async handle to the storage file.
#[derive(Clone)]
pub struct Storage {
    file: Arc<File>,
    work: Arc<dyn Executor>,
}

/// The file itself: every call may block.
pub(super) struct File {
    /// None while the file is being reopened.
    database: RwLock<Option<Database>>,
    /// Reopens the file. None for a simulated disk, which stays full.
    opener: Option<Reopen>,
    cipher: Arc<Cipher>,
    path: PathBuf,
    /// The current failure, if any.
    failure: watch::Sender<Option<Failure>>,
    /// Set by a failed write: redb then refuses all I/O until the file is reopened.
    needs_reopen: AtomicBool,
    /// Set during startup, when a full disk is reported to the caller instead of waited for.
    is_starting: AtomicBool,
    /// Cancels all waiting for disk space.
    shutdown: CancellationToken,
    /// Total size of the log entries.
    log_bytes: AtomicU64,
}

pub(super) type Reopen = Box<dyn Fn() -> Result<Database, DatabaseError> + Send + Sync>;

/// A storage failure with its message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Failure {
    /// The disk is full; writes resume when space is freed.
    Full(String),
    /// A permanent failure.
    Broken(String),
}

impl Storage {
    /// Opens or creates the file and verifies all records.
    ///
    /// # Errors
    ///
    /// If it cannot be opened, or is damaged, or was encrypted under another key.
    pub fn open(path: &Path, cipher: Arc<Cipher>) -> Result<Self, StorageError> {
        let own = path.to_owned();
        let open = move || builder().create_with_backend(Reserved::open(&own)?);
        Self::with(open.clone(), Some(Box::new(open)), path, cipher, Arc::new(Threads))
    }

    /// Like [`Storage::open`], on a simulated disk. `name` appears in errors.
    ///
    /// # Errors
    ///
    /// As [`Storage::open`].
    pub fn simulated(
        backend: impl StorageBackend,
        name: &Path,
        cipher: Arc<Cipher>,
        work: Arc<dyn Executor>,
    ) -> Result<Self, StorageError> {
        Self::with(|| builder().create_with_backend(backend), None, name, cipher, work)
    }

    pub(super) fn with(
        open: impl FnOnce() -> Result<Database, DatabaseError>,
        opener: Option<Reopen>,
        path: &Path,
        cipher: Arc<Cipher>,
        work: Arc<dyn Executor>,
    ) -> Result<Self, StorageError> {
        let path = path.to_owned();
        // redb panics on some kinds of corruption; report those as errors.
        let opened = catch_unwind(AssertUnwindSafe(|| {
            let database = open().map_err(|error| not_opened(&path, error))?;
            let database = RwLock::new(Some(database));
            let (failure, shutdown) = (watch::Sender::new(None), CancellationToken::new());
            let (needs_reopen, is_starting) = (AtomicBool::new(false), AtomicBool::new(false));
            let (path, log_bytes) = (path.clone(), AtomicU64::new(0));
            let file = File { database, opener, cipher, path, failure, needs_reopen, is_starting, shutdown, log_bytes };
            file.prepare()?;
            file.check()?;
            file.measure()?;
            Ok(file)
        }));
        let what = "its structure is inconsistent".to_owned();
        let file = opened.unwrap_or_else(|_| Err(StorageError::Damaged { path: path.clone(), what }))?;
        Ok(Self { file: Arc::new(file), work })
    }

    /// Re-encrypts all records with the newest key. Other writes wait meanwhile.
    ///
    /// # Errors
    ///
    /// On an I/O error; the file is unchanged.
    pub async fn rotate_key(&self) -> std::io::Result<()> {
        self.run(|file| file.write(|tx| tx.rotate_key())).await
    }

    /// Fails all writes that wait for disk space. Called at shutdown.
    pub fn end(&self) {
        self.file.shutdown.cancel();
    }

    /// Sets whether a full disk fails a write instead of blocking it.
    pub(super) fn set_starting(&self, is_starting: bool) {
        self.file.is_starting.store(is_starting, Ordering::Release);
    }

    /// The error to report if the disk is full.
    pub(super) fn full(&self) -> Option<StorageError> {
        self.file.is_full().then(|| StorageError::Full { path: self.file.path.clone() })
    }

    /// Runs a job on the executor. On a full disk it retries and sets [`Storage::failure`], since an error would stop
    /// openraft permanently.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl Fn(&File) -> Result<T, StorageError> + Send + Sync + 'static,
    ) -> std::io::Result<T> {
        self.run_each(DISK_FULL_RETRY_DELAY, job).await
    }

    /// Like [`Storage::run`], for snapshots: entries may still fit when a snapshot does not.
    pub(super) async fn run_large<T: Send + 'static>(
        &self,
        job: impl Fn(&File) -> Result<T, StorageError> + Send + Sync + 'static,
    ) -> std::io::Result<T> {
        self.run_each(LARGE_WRITE_RETRY_DELAY, job).await
    }

    async fn run_each<T: Send + 'static>(
        &self,
        pause: Duration,
        job: impl Fn(&File) -> Result<T, StorageError> + Send + Sync + 'static,
    ) -> std::io::Result<T> {
        let job = Arc::new(job);
        loop {
            let job = Arc::clone(&job);
            match self.run_once(move |file| job(file)).await {
                Err(error @ StorageError::Full { .. }) if self.file.waits() => {
                    let pause = tokio::time::sleep(pause);
                    if self.file.shutdown.run_until_cancelled(pause).await.is_none() {
                        return Err(std::io::Error::other(error));
                    }
                    // If reopening fails, the job reports it.
                    let _ = self.run_once(File::reopen).await;
                }
                Err(error) => return Err(std::io::Error::other(error)),
                Ok(done) => return Ok(done),
            }
        }
    }

    async fn run_once<T: Send + 'static>(
        &self,
        job: impl FnOnce(&File) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let answer = Arc::new(Mutex::new(None));
        let (slot, file) = (Arc::clone(&answer), Arc::clone(&self.file));
        let run = move || {
            let done = job(&file);
            *slot.lock() = Some(done);
        };
        self.work.run(Box::new(run)).await;
        let done = answer.lock().take();
        let path = self.file.path.clone();
        let panicked = || Err(StorageError::Damaged { path, what: "the storage operation panicked".to_owned() });
        done.unwrap_or_else(panicked).inspect_err(|error| self.file.record_failure(error))
    }

    /// Bytes of the log.
    pub(super) fn log_bytes(&self) -> u64 {
        self.file.log_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of the snapshot.
    pub(super) async fn snapshot_bytes(&self) -> std::io::Result<u64> {
        self.run(|file| Ok(file.metadata::<usize>(SNAPSHOT_BYTES)?.unwrap_or(0) as u64)).await
    }

    /// Why the disk stopped working, if it has.
    pub(super) fn failure(&self) -> Option<String> {
        self.file.failure.borrow().clone().map(|failure| match failure {
            Failure::Full(text) | Failure::Broken(text) => text,
        })
    }

    /// Changes when [`Storage::failure`] does.
    pub(super) fn watch_failure(&self) -> watch::Receiver<Option<Failure>> {
        self.file.failure.subscribe()
    }

    /// Direct access, for callers that may block.
    pub(super) fn file(&self) -> &File {
        &self.file
    }
}

fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

fn not_opened(path: &Path, error: redb::DatabaseError) -> StorageError {
    let path = path.to_owned();
    match redb::Error::from(error) {
        redb::Error::DatabaseAlreadyOpen => StorageError::Locked { path },
        redb::Error::Corrupted(what) => StorageError::Damaged { path, what },
        redb::Error::Io(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            StorageError::Damaged { path, what: error.to_string() }
        }
        redb::Error::Io(error) if is_full(&error) => StorageError::Full { path },
        redb::Error::Io(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            StorageError::Damaged { path, what: "it is truncated".to_owned() }
        }
        source => StorageError::Open { path, source: Box::new(source) },
    }
}

fn is_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}

impl File {
    fn record_failure(&self, error: &StorageError) {
        let mut text = error.to_string();
        if let Some(source) = std::error::Error::source(error) {
            text = format!("{text}: {source}");
        }
        let is_full = matches!(error, StorageError::Full { .. }) && self.opener.is_some();
        self.failure.send_if_modified(|failure| {
            let news = match failure {
                Some(Failure::Broken(_)) => return false,
                Some(Failure::Full(_)) if is_full => return false,
                Some(Failure::Full(_)) | None if is_full => {
                    tracing::error!("{text}; this manager is suspended until space is available");
                    Failure::Full(format!("{text}; this manager is suspended until space is available"))
                }
                Some(Failure::Full(_)) | None => Failure::Broken(text.clone()),
            };
            *failure = Some(news);
            true
        });
    }

    fn is_broken(&self) -> bool {
        matches!(*self.failure.borrow(), Some(Failure::Broken(_)))
    }

    fn is_full(&self) -> bool {
        matches!(*self.failure.borrow(), Some(Failure::Full(_)))
    }

    /// Whether writes wait on a full disk.
    fn waits(&self) -> bool {
        self.opener.is_some() && !self.is_starting.load(Ordering::Acquire)
    }

    /// Reopens the file after the disk was full. Only the next write shows whether there is space.
    fn reopen(&self) -> Result<(), StorageError> {
        let Some(opener) = self.opener.as_ref().filter(|_| self.is_full()) else { return Ok(()) };
        let mut database = self.database.write();
        // Another waiting writer may have reopened the file and be using it.
        if self.needs_reopen.load(Ordering::Acquire) {
            // Drop the old handle first: it holds the file lock.
            *database = None;
            *database = Some(opener().map_err(|error| self.failed(error))?);
            self.needs_reopen.store(false, Ordering::Release);
        }
        Ok(())
    }

    /// Called after a successful write.
    fn clear_disk_full(&self) {
        self.failure.send_if_modified(|failure| {
            let was_full = matches!(failure, Some(Failure::Full(_)));
            if was_full {
                *failure = None;
                tracing::info!(path = %self.path.display(), "disk space is available again: this manager resumes");
            }
            was_full
        });
    }

    fn begin_read(&self) -> Result<ReadTransaction, StorageError> {
        let database = self.database.read();
        let database = database.as_ref().ok_or_else(|| StorageError::Full { path: self.path.clone() })?;
        database.begin_read().map_err(|error| self.failed(error))
    }

    fn begin_write(&self) -> Result<WriteTransaction, StorageError> {
        let database = self.database.read();
        let database = database.as_ref().ok_or_else(|| StorageError::Full { path: self.path.clone() })?;
        database.begin_write().map_err(|error| self.failed(error))
    }

    fn failed(&self, error: impl Into<redb::Error>) -> StorageError {
        let path = self.path.clone();
        match error.into() {
            redb::Error::Io(error) if is_full(&error) => {
                self.needs_reopen.store(true, Ordering::Release);
                StorageError::Full { path }
            }
            // The writer that hit the original error may not have recorded it yet.
            redb::Error::PreviousIo | redb::Error::DatabaseClosed if !self.is_broken() => {
                self.needs_reopen.store(true, Ordering::Release);
                StorageError::Full { path }
            }
            redb::Error::Corrupted(what) => StorageError::Damaged { path, what },
            source => StorageError::Io { path, source: Box::new(source) },
        }
    }

    pub(super) fn of_another_version(&self, what: String) -> StorageError {
        StorageError::Version { path: self.path.clone(), what }
    }

    pub(super) fn damaged(&self, what: impl Into<String>) -> StorageError {
        StorageError::Damaged { path: self.path.clone(), what: what.into() }
    }

    /// Creates the tables, so that reads find them.
    fn prepare(&self) -> Result<(), StorageError> {
        self.transact(Durability::Immediate, |_| Ok(()))
    }

    /// Runs an atomic transaction that is durable on return.
    pub(super) fn write(
        &self,
        change: impl FnOnce(&mut StorageTransaction<'_>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.transact(Durability::Immediate, change)
    }

    /// Like `write`, but durable only with the next `write`.
    pub(super) fn write_later(
        &self,
        change: impl FnOnce(&mut StorageTransaction<'_>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.transact(Durability::None, change)
    }

    fn transact(
        &self,
        durability: Durability,
        change: impl FnOnce(&mut StorageTransaction<'_>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        // Only a durable write proves that there is space again.
        let durability = if self.is_full() { Durability::Immediate } else { durability };
        let mut transaction = self.begin_write()?;
        transaction.set_durability(durability).map_err(|error| self.failed(error))?;
        let (added, removed) = {
            let log = transaction.open_table(LOG).map_err(|error| self.failed(error))?;
            let metadata = transaction.open_table(METADATA).map_err(|error| self.failed(error))?;
            let snapshot = transaction.open_table(SNAPSHOT).map_err(|error| self.failed(error))?;
            let mut tx = StorageTransaction { file: self, log, metadata, snapshot, added: 0, removed: 0 };
            change(&mut tx)?;
            (tx.added, tx.removed)
        };
        transaction.commit().map_err(|error| self.failed(error))?;
        // redb serialises writers.
        self.log_bytes.fetch_add(added, Ordering::Relaxed);
        self.log_bytes.fetch_sub(removed, Ordering::Relaxed);
        self.clear_disk_full();
        Ok(())
    }

    /// Initialises `log_bytes` from the stored entries.
    fn measure(&self) -> Result<(), StorageError> {
        let read = self.begin_read()?;
        let table = read.open_table(LOG).map_err(|error| self.failed(error))?;
        let mut bytes = 0;
        for record in table.iter().map_err(|error| self.failed(error))? {
            bytes += record.map_err(|error| self.failed(error))?.1.value().len() as u64;
        }
        self.log_bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Reads a metadata record.
    pub(super) fn metadata<T: Encode>(&self, name: &str) -> Result<Option<T>, StorageError> {
        let read = self.begin_read()?;
        let table = read.open_table(METADATA).map_err(|error| self.failed(error))?;
        let sealed = table.get(name).map_err(|error| self.failed(error))?;
        sealed.map(|sealed| self.unseal(&record_context("facts", name.as_bytes()), sealed.value())).transpose()
    }

    /// Reads the entries in `first..end`, up to `bytes` in total but at least one.
    pub(super) fn entries(&self, first: u64, end: u64, bytes: usize) -> Result<Vec<Entry>, StorageError> {
        let read = self.begin_read()?;
        let table = read.open_table(LOG).map_err(|error| self.failed(error))?;
        let (mut entries, mut size) = (Vec::new(), 0);
        for record in table.range(first..end.max(first)).map_err(|error| self.failed(error))? {
            let (index, sealed) = record.map_err(|error| self.failed(error))?;
            size += sealed.value().len();
            if size > bytes && !entries.is_empty() {
                break;
            }
            entries.push(self.unseal(&record_context("log", &index.value().to_be_bytes()), sealed.value())?);
        }
        Ok(entries)
    }

    /// The indexes of the first and the last entry.
    pub(super) fn bounds(&self) -> Result<Option<(u64, u64)>, StorageError> {
        let read = self.begin_read()?;
        let table = read.open_table(LOG).map_err(|error| self.failed(error))?;
        let first = table.first().map_err(|error| self.failed(error))?;
        let last = table.last().map_err(|error| self.failed(error))?;
        Ok(first.zip(last).map(|((first, _), (last, _))| (first.value(), last.value())))
    }

    /// The bytes of the snapshot.
    pub(super) fn snapshot(&self) -> Result<Vec<u8>, StorageError> {
        let read = self.begin_read()?;
        let table = read.open_table(SNAPSHOT).map_err(|error| self.failed(error))?;
        let mut bytes = Vec::new();
        for (expected, record) in (0..).zip(table.range::<u64>(..).map_err(|error| self.failed(error))?) {
            let (chunk, sealed) = record.map_err(|error| self.failed(error))?;
            if chunk.value() != expected {
                return Err(self.damaged(format!("chunk {expected} of the snapshot is missing")));
            }
            let context = record_context("snapshot", &expected.to_be_bytes());
            bytes.extend(self.open_record(&context, sealed.value())?);
        }
        let length: Option<usize> = self.metadata(SNAPSHOT_BYTES)?;
        if length.unwrap_or(0) != bytes.len() {
            return Err(self.damaged("the snapshot has the wrong length"));
        }
        Ok(bytes)
    }

    /// Verifies that all records decrypt and that the log has no gaps.
    fn check(&self) -> Result<(), StorageError> {
        let read = self.begin_read()?;
        let metadata = read.open_table(METADATA).map_err(|error| self.failed(error))?;
        for record in metadata.range::<&str>(..).map_err(|error| self.failed(error))? {
            let (name, sealed) = record.map_err(|error| self.failed(error))?;
            self.open_record(&record_context("facts", name.value().as_bytes()), sealed.value())?;
        }
        let log = read.open_table(LOG).map_err(|error| self.failed(error))?;
        let mut expected = None;
        for record in log.range::<u64>(..).map_err(|error| self.failed(error))? {
            let (index, sealed) = record.map_err(|error| self.failed(error))?;
            let index = index.value();
            if expected.is_some_and(|expected| expected != index) {
                return Err(self.damaged(format!("log entries before index {index} are missing")));
            }
            self.open_record(&record_context("log", &index.to_be_bytes()), sealed.value())?;
            expected = Some(index + 1);
        }
        self.snapshot().map(drop)
    }

    fn open_record(&self, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, StorageError> {
        let what = |_| self.damaged("a record cannot be decrypted: it is corrupt, or the key is wrong");
        self.cipher.open(context, sealed).map_err(what)
    }

    fn unseal<T: Encode>(&self, context: &[u8], sealed: &[u8]) -> Result<T, StorageError> {
        let plain = self.open_record(context, sealed)?;
        // The record is authenticated, so a parse error means another version, not corruption.
        let read = serde_json::from_slice(&plain)
            .map_err(|error| error.to_string())
            .and_then(|encoded| T::from_encoded(encoded).map_err(|error| error.to_string()));
        read.map_err(|what| self.of_another_version(what))
    }
}

/// The encryption context, which binds a record to its table and key.
fn record_context(table: &str, key: &[u8]) -> Vec<u8> {
    [table.as_bytes(), b"/", key].concat()
}
