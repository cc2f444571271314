//! Saves what a manager has, puts it back, and begins a cluster anew from one manager.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, Write};

use openraft::vote::RaftLeaderId;
use openraft::{LogIdOptionExt, Membership};

use super::epoch::EPOCH;
use super::log::{COMMITTED, PURGED, VOTE};
use super::state_machine::{SNAPSHOT_META, StateMachine};
use super::storage::{Storage, StorageError};
use super::types::{Entry, LogId, RaftId, RaftMember, SnapshotMeta, StoredMembership, Types, Vote};
use crate::store::{Replica, SnapshotError, View};

type LeaderId = openraft::alias::LeaderIdOf<Types>;

/// Why a cluster cannot be saved or revived.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The file cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// What was saved cannot be used.
    #[error("the backup cannot be used")]
    Snapshot(#[from] SnapshotError),
    /// There is nothing to begin with.
    #[error("this manager has never belonged to a cluster: there is nothing to begin anew from")]
    Empty,
    /// There is something already.
    #[error("this manager belongs to a cluster already: a backup is put into an empty directory only")]
    NotEmpty,
}

/// Writes all objects of a view, secrets and keys too: whoever gets it must be trusted as a manager is.
///
/// # Errors
///
/// If writing fails.
pub fn backup(view: &View, writer: impl Write) -> Result<(), RecoveryError> {
    Ok(Replica::save(view, writer)?)
}

/// What is left of a cluster. Its objects may be changed before it begins anew: nobody agrees with anybody about
/// them by then.
pub struct RecoveredState {
    /// Its objects.
    pub replica: Replica,
    past: Option<LogPosition>,
}

impl RecoveredState {
    /// Of what [`backup`] wrote.
    ///
    /// # Errors
    ///
    /// If it is not whole.
    pub fn of_backup(reader: impl BufRead) -> Result<Self, RecoveryError> {
        let replica = Replica::default();
        replica.restore(reader)?;
        Ok(Self { replica, past: None })
    }

    /// Of everything that the log of a manager has, agreed on or not: what was acknowledged is among it, if this
    /// manager had it. May block; nothing else uses the file.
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

    /// Begins the cluster anew with these objects and this manager alone. The others are no managers any more, and
    /// cannot come back but by joining. What comes of a backup is put into the file of a manager that is none yet.
    /// May block; nothing else uses the file.
    ///
    /// # Errors
    ///
    /// If the file is damaged, or holds something although a backup is put into it.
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

/// Where the log was.
struct LogPosition {
    term: u64,
    index: u64,
}

/// Puts a snapshot in the place of everything, in one transaction. The log goes on after it, in a term
/// that is higher than any before.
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
    storage.file().write(|pages| {
        pages.truncate_from(0)?;
        pages.put_snapshot(&bytes)?;
        pages.put_metadata(SNAPSHOT_META, &meta)?;
        pages.put_metadata(VOTE, &vote)?;
        pages.put_metadata(PURGED, &last)?;
        pages.put_metadata(COMMITTED, &Some(last))?;
        pages.put_metadata(EPOCH, &epoch)
    })?;
    Ok(())
}
