//! The Raft state machine: applies entries to the replica, and builds and installs snapshots.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use mesh_store::{Proposal, Rejection, Replica, SnapshotError, View};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};

use super::divergence::Divergence;
use super::storage::{Storage, StorageError};
use super::types::{Entry, LogId, Outcome, Snapshot, SnapshotMeta, StoredMembership, Types};

pub(super) const SNAPSHOT_META: &str = "snapshot-meta";

/// The state that results from the applied entries.
pub(super) struct StateMachine {
    replica: Replica,
    storage: Storage,
    applied: Option<LogId>,
    membership: StoredMembership,
    pub(super) divergence: Arc<Divergence>,
}

impl StateMachine {
    /// Restores the snapshot on disk, if any. Blocks, so it is called only at startup.
    pub(super) fn open(storage: Storage, replica: Replica) -> Result<Self, StorageError> {
        let file = storage.file();
        let meta: Option<SnapshotMeta> = file.metadata(SNAPSHOT_META)?;
        let meta = meta.unwrap_or_default();
        let bytes = file.snapshot()?;
        if !bytes.is_empty() {
            // The snapshot is authenticated, so a parse error means another version, not corruption.
            let what = |error: SnapshotError| file.of_another_version(format!("its snapshot: {error}"));
            replica.restore(&bytes[..]).map_err(what)?;
        }
        let (applied, membership) = (meta.last_log_id, meta.last_membership);
        let machine = Self { replica, storage, applied, membership, divergence: Arc::default() };
        machine.record_applied();
        Ok(machine)
    }

    fn record_applied(&self) {
        self.applied.into_iter().for_each(|log_id| self.divergence.record(log_id, self.replica.view()));
    }

    /// Applies one entry.
    pub(super) fn apply_entry(&mut self, entry: Entry) -> Outcome {
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Outcome::Nothing,
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                Outcome::Nothing
            }
            EntryPayload::Normal(command) => transact(&self.replica, &command.0, entry.log_id),
        }
    }

    pub(super) fn snapshot(&self) -> SnapshotBuilder {
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        SnapshotBuilder { view: self.replica.view(), meta, storage: self.storage.clone() }
    }
}

/// Applies a proposal. A fenced proposal is rejected unless its entry has the fence's term.
fn transact(replica: &Replica, proposal: &Proposal, log_id: LogId) -> Outcome {
    let term = log_id.committed_leader_id().term;
    match proposal.fence.filter(|fence| *fence != term) {
        Some(term) => Outcome::Rejected(Rejection::TermEnded { term }),
        None => replica.apply(proposal).map_or_else(Outcome::Rejected, Outcome::Applied),
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcome = self.apply_entry(entry);
            self.record_applied();
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.snapshot()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> Result<(), io::Error> {
        self.replica.restore(&snapshot[..]).map_err(io::Error::other)?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.record_applied();
        save_snapshot(&self.storage, meta.clone(), snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let read = |file: &super::storage::File| {
            let meta: Option<SnapshotMeta> = file.metadata(SNAPSHOT_META)?;
            meta.map(|meta| Ok(Snapshot { meta, snapshot: Bytes::from(file.snapshot()?) })).transpose()
        };
        self.storage.run(read).await
    }
}

/// Builds a snapshot from an immutable view while the state machine continues.
pub(super) struct SnapshotBuilder {
    view: View,
    meta: SnapshotMeta,
    storage: Storage,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let view = View::clone(&self.view);
        let write = move |file: &super::storage::File| {
            let mut bytes = Vec::new();
            Replica::save(&view, &mut bytes).map_err(|error| file.damaged(error.to_string()))?;
            Ok(Bytes::from(bytes))
        };
        let snapshot = self.storage.run(write).await?;
        save_snapshot(&self.storage, self.meta.clone(), snapshot.clone()).await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot })
    }
}

async fn save_snapshot(storage: &Storage, meta: SnapshotMeta, bytes: Bytes) -> io::Result<()> {
    let write = move |file: &super::storage::File| {
        // A snapshot that waited for disk space may be older than one received from the leader since.
        let there: Option<SnapshotMeta> = file.metadata(SNAPSHOT_META)?;
        if there.is_some_and(|there| there.last_log_id > meta.last_log_id) {
            return Ok(());
        }
        file.write(|tx| {
            tx.put_snapshot(&bytes)?;
            tx.put_metadata(SNAPSHOT_META, &meta)
        })
    };
    storage.run_large(write).await
}
