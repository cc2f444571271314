//! openraft's log storage: entries and vote on disk.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};

use super::engine::Engine;
use super::storage::Storage;
use super::types::{Entry, LogId, Types, Vote};

pub(super) const VOTE: &str = "vote";
pub(super) const COMMITTED: &str = "committed";
pub(super) const PURGED: &str = "purged";

/// Size limit of the entries in one AppendEntries request; at least one entry is sent.
const MESSAGE_BYTES: usize = 1024 * 1024;
/// A commit index that no entry follows for so long is synced by itself.
const COMMIT_SYNC_INTERVAL: Duration = Duration::from_millis(500);

/// The log of this manager.
#[derive(Clone)]
pub(super) struct Log {
    storage: Storage,
}

impl Log {
    pub(super) fn new(storage: Storage) -> Self {
        Self { storage }
    }
}

/// After a crash, only the commit index tells the last write from an entry that a leader may overwrite without an [alarm](super::divergence).
pub(super) async fn sync_when_idle(engine: Engine, storage: Storage) {
    let applied = || engine.metrics().borrow_watched().last_applied;
    let mut synced = applied();
    loop {
        let before = applied();
        tokio::time::sleep(COMMIT_SYNC_INTERVAL).await;
        if before == applied() && std::mem::replace(&mut synced, before) != before {
            let _storage_reports_it = storage.run(|file| file.write(|_| Ok(()))).await;
        }
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (first, end) = half_open(&range);
        self.storage.run(move |file| file.entries(first, end, usize::MAX)).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        self.storage.run(|file| file.metadata(VOTE)).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.storage.run(move |file| file.entries(start, end, MESSAGE_BYTES)).await
    }
}

fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let first = match range.start_bound() {
        Bound::Included(first) => *first,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (first, end)
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let read = |file: &super::storage::File| {
            let purged: Option<LogId> = file.metadata(PURGED)?;
            let Some((_, last)) = file.bounds()? else {
                return Ok(LogState { last_purged_log_id: purged, last_log_id: purged });
            };
            let last: Vec<Entry> = file.entries(last, last + 1, usize::MAX)?;
            Ok(LogState { last_purged_log_id: purged, last_log_id: last.first().map(|entry| entry.log_id) })
        };
        self.storage.run(read).await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = *vote;
        self.storage.run(move |file| file.write(|tx| tx.put_metadata(VOTE, &vote))).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        // The next entry syncs it, or `sync_when_idle`.
        self.storage.run(move |file| file.write_later(|tx| tx.put_metadata(COMMITTED, &committed))).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        self.storage.run(|file| file.metadata::<Option<LogId>>(COMMITTED)).await.map(Option::flatten)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let write = move |file: &super::storage::File| {
            file.write(|tx| entries.iter().try_for_each(|entry| tx.put_entry(entry.log_id.index, entry)))
        };
        self.storage.run(write).await?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let first = last.map_or(0, |last| last.index + 1);
        self.storage.run(move |file| file.write(|tx| tx.truncate_from(first))).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let purge = move |file: &super::storage::File| {
            file.write(|tx| {
                tx.put_metadata(PURGED, &log_id)?;
                tx.purge_to(log_id.index)
            })
        };
        self.storage.run(purge).await
    }
}
