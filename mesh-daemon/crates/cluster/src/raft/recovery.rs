//! Disaster recovery: backup, restore, and a new cluster from a single manager.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, Write};

use mesh_store::{Replica, SnapshotError, View};
use openraft::vote::RaftLeaderId;
use openraft::{LogIdOptionExt, Membership};

use super::epoch::EPOCH;
use super::log::{COMMITTED, PURGED, VOTE};
use super::state_machine::{SNAPSHOT_META, StateMachine};
use super::storage::{Storage, StorageError};
use super::types::{Entry, LogId, RaftId, RaftMember, SnapshotMeta, StoredMembership, Types, Vote};

type LeaderId = openraft::alias::LeaderIdOf<Types>;

/// Errors of backup and recovery.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The file cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The backup cannot be encoded or decoded.
    #[error("the backup cannot be used")]
    Snapshot(#[from] SnapshotError),
    /// The storage holds no cluster.
    #[error("this manager has never belonged to a cluster: there is no state to recover")]
    Empty,
    /// The storage already holds a cluster.
    #[error("this manager already belongs to a cluster: restore the backup into an empty directory")]
    NotEmpty,
}

/// Writes all objects of a view. The output includes secrets and keys, so it is as sensitive as a manager.
///
/// # Errors
///
/// If writing fails.
pub fn backup(view: &View, writer: impl Write) -> Result<(), RecoveryError> {
    Ok(Replica::save(view, writer)?)
}

/// Recovered cluster state. The caller may change its objects before [`RecoveredState::begin`], since nothing is
/// replicated yet. The default has none, for a new swarm.
#[derive(Default)]
pub struct RecoveredState {
    /// The recovered objects.
    pub replica: Replica,
    past: Option<LogPosition>,
}

impl RecoveredState {
    /// Reads the output of [`backup`].
    ///
    /// # Errors
    ///
    /// If the backup is incomplete.
    pub fn of_backup(reader: impl BufRead) -> Result<Self, RecoveryError> {
        let replica = Replica::default();
        replica.restore(reader)?;
        Ok(Self { replica, past: None })
    }

    /// Replays a manager's whole log, including uncommitted entries, so that no acknowledged write that it received is
    /// lost. Blocks, and needs exclusive use of the storage.
    ///
    /// # Errors
    ///
    /// If the file is damaged, or holds no cluster.
    pub fn of_log(storage: &Storage) -> Result<Self, RecoveryError> {
        let file = storage.file();
        let vote: Option<Vote> = file.metadata(VOTE)?;
        let replica = Replica::default();
        let mut machine = StateMachine::open(storage.clone(), replica.clone())?;
        let meta: Option<SnapshotMeta> = file.metadata(SNAPSHOT_META)?;
        let mut last = meta.and_then(|meta| meta.last_log_id);
        if vote.is_none() && last.is_none() && file.bounds()?.is_none() {
            return Err(RecoveryError::Empty);
        }
        let entries: Vec<Entry> = file.entries(last.next_index(), u64::MAX, usize::MAX)?;
        for entry in entries {
            last = Some(entry.log_id);
            machine.apply_entry(entry);
        }
        let term = vote.map_or(0, |vote| vote.leader_id().term);
        let index = last.map_or(0, |log_id: LogId| log_id.index);
        Ok(Self { replica, past: Some(LogPosition { term, index }) })
    }

    /// Starts a new cluster with these objects and this manager as its only voter. Former managers must join again. A
    /// backup needs empty storage. Blocks, and needs exclusive use of the storage.
    ///
    /// # Errors
    ///
    /// If the storage is damaged, or is not empty when restoring a backup.
    pub fn begin(self, storage: &Storage, id: RaftId, member: RaftMember, epoch: u64) -> Result<(), RecoveryError> {
        let file = storage.file();
        let has: (Option<Vote>, Option<SnapshotMeta>) = (file.metadata(VOTE)?, file.metadata(SNAPSHOT_META)?);
        let is_empty = has == (None, None) && file.bounds()?.is_none();
        let past = match self.past {
            None if !is_empty => return Err(RecoveryError::NotEmpty),
            None => LogPosition { term: 0, index: 0 },
            Some(past) => past,
        };
        begin(storage, &self.replica, id, member, epoch, past)
    }
}

/// The last term and index of the old log.
struct LogPosition {
    term: u64,
    index: u64,
}

/// Atomically replaces the storage's content by a snapshot. The log continues after it, in a higher term.
fn begin(
    storage: &Storage,
    replica: &Replica,
    id: RaftId,
    member: RaftMember,
    epoch: u64,
    past: LogPosition,
) -> Result<(), RecoveryError> {
    let mut bytes = Vec::new();
    Replica::save(&replica.view(), &mut bytes)?;
    let vote = Vote::new(past.term + 1, id);
    let last = LogId::new(LeaderId::new(past.term + 1, id).to_committed(), past.index + 1);
    let alone = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, member)]));
    let alone = alone.map_err(|error| storage.file().damaged(error.to_string()))?;
    let last_membership = StoredMembership::new(Some(last), alone);
    let meta = SnapshotMeta { last_log_id: Some(last), last_membership };
    storage.file().write(|tx| {
        tx.truncate_from(0)?;
        tx.put_snapshot(&bytes)?;
        tx.put_metadata(SNAPSHOT_META, &meta)?;
        tx.put_metadata(VOTE, &vote)?;
        tx.put_metadata(PURGED, &last)?;
        tx.put_metadata(COMMITTED, &Some(last))?;
        tx.put_metadata(EPOCH, &epoch)
    })?;
    Ok(())
}
