//! Handles Raft requests from other managers.

use std::sync::Arc;

use bytes::Bytes;
use openraft::error::{ClientWriteError, LinearizableReadError, RaftError};
use openraft::raft::AppendEntriesRequest;
use openraft::{ReadPolicy, Snapshot as Complete};

use super::divergence::DIVERGED;
use super::instance::Raft;
use super::messages::{AppendReply, last_of};
use super::messages::{Envelope, IncomingSnapshot, Message, Reply, Request, SnapshotChunk};
use super::types::{Command, Outcome, RaftId, Types, Vote};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::StreamAppendError;

/// Maximum size of an incoming snapshot.
const MAX_SNAPSHOT_BYTES: usize = 4 * 1024 * 1024 * 1024;

impl Raft {
    /// Handles a request. The caller must have authenticated the peer as a manager of this cluster.
    pub async fn handle(&self, envelope: &[u8]) -> Bytes {
        let reply = match Message::decode(envelope) {
            Ok(envelope) => self.answer(envelope).await,
            Err(error) => Reply::Failed(format!("cannot decode the Raft request: {error}")),
        };
        // Cannot fail: replies contain no maps with non-string keys.
        serde_json::to_vec(&reply).unwrap_or_default().into()
    }

    async fn answer(&self, envelope: Envelope) -> Reply {
        if let Some(refusal) = self.inner.older_managers.refuse(&envelope) {
            return refusal;
        }
        let Envelope { epoch, from, request, checkpoint, format: _ } = envelope;
        match self.inner.client.epoch.is_shared(epoch).await {
            Ok(true) => {}
            Ok(false) => {
                return Reply::Failed(
                    "the manager belongs to another cluster, or one side was recovered with --force-new-cluster"
                        .to_owned(),
                );
            }
            Err(error) => return Reply::Failed(error.to_string()),
        }
        let (engine, divergence) = (&self.inner.engine, &self.inner.client.divergence);
        let own = engine.metrics().borrow_watched().vote;
        // A deposed leader that differs must not stop the others.
        if let Request::Append(request) = &request
            && request.vote >= own
        {
            let entries = request.entries.iter().map(|entry| entry.log_id);
            divergence.compare(
                request.vote.leader_id().term,
                checkpoint,
                entries.chain(request.prev_log_id).chain(request.leader_commit),
            );
        } else if let Request::Append(request) = &request {
            divergence.defer_to(request.vote.leader_id().term, checkpoint);
        } else if matches!(request, Request::Vote(_) | Request::PreVote(_)) && divergence.differs(checkpoint) {
            return Reply::Failed("the candidate's state differs from this manager's".to_owned());
        }
        if divergence.is_found() {
            return Reply::Failed(DIVERGED.to_owned());
        }
        match request {
            // A forgotten vote has given the term two leaders, and each side would ignore the other for ever. A new term ends that.
            Request::Append(request) if own.committed && request.vote.partial_cmp(&own).is_none() => {
                Reply::Append(AppendReply::HigherVote(Vote::new(own.leader_id().term + 1, self.id())))
            }
            Request::Append(request) => {
                self.inner.election_timeout.record_contact(request.vote.leader_id().term);
                let _no_snapshot = self.inner.installing.read().await;
                let last = last_of(&request);
                replied(engine.append_entries(request).await, |result| {
                    Reply::Append(match result.map_err(StreamAppendError::from) {
                        Ok(matched) if matched == last => AppendReply::Success,
                        Ok(matched) => AppendReply::PartialSuccess(matched),
                        Err(StreamAppendError::Conflict(_)) => AppendReply::Conflict,
                        Err(StreamAppendError::HigherVote(vote)) => AppendReply::HigherVote(vote),
                    })
                })
            }
            Request::Vote(mut request) => {
                // A term has one leader, so only that of the term before the candidate's can have handed over to it.
                let term = request.vote.leader_id().term;
                let former = Some(own).filter(|own| own.leader_id().term + 1 == term);
                request.leadership_transfer_from = request.leadership_transfer_from.and(former);
                replied(engine.vote(request).await, Reply::Vote)
            }
            Request::PreVote(request) => replied(engine.pre_vote(request).await, Reply::Vote),
            Request::Snapshot(chunk) => self.receive_chunk(from, chunk).await,
            Request::Transfer(request) => replied(engine.handle_transfer_leader(request).await, Reply::Transferred),
            // A manager that has stopped, as on a full disk, must not count towards a quorum.
            Request::Ping => self.status().stopped.map_or(Reply::Pong, Reply::Failed),
            Request::Sync => self.sync().await,
            Request::Propose(command) => self.write_as_leader(command).await,
            Request::ReadIndex => self.read_index().await,
            Request::Change(change) => self.change_as_leader(change).await,
        }
    }

    /// Disk health check: an empty durable write. Serialised, since each one blocks a thread while the disk hangs.
    pub(super) async fn sync(&self) -> Reply {
        let turn = Arc::clone(&self.inner.syncing).lock_owned().await;
        let synced = self.inner.storage.run(move |file| {
            let _held = &turn;
            file.write(|_| Ok(()))
        });
        replied(synced.await, |()| Reply::Pong)
    }

    /// Puts a transaction into the log, if this manager leads.
    pub(super) async fn write_as_leader(&self, command: Command) -> Reply {
        match self.inner.engine.client_write(command).await {
            Ok(done) => Reply::Proposed(done.data),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => Reply::NotLeader(to.leader_id),
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => Reply::Interrupted,
            Err(error) => Reply::Failed(self.reason(&error)),
        }
    }

    /// The read index, after a quorum has confirmed this manager's leadership.
    pub(super) async fn read_index(&self) -> Reply {
        match self.inner.engine.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((read, _)) => Reply::ReadIndex(read.index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => Reply::NotLeader(to.leader_id),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Reply::NotLeader(None),
            Err(error) => Reply::Failed(self.reason(&error)),
        }
    }

    /// The error text, preferring a storage failure as the root cause.
    fn reason(&self, error: &impl std::fmt::Display) -> String {
        self.inner.storage.failure().unwrap_or_else(|| error.to_string())
    }

    /// Receives a snapshot chunk. Chunks must come in order from one leader; otherwise the transfer restarts.
    async fn receive_chunk(&self, from: RaftId, chunk: SnapshotChunk) -> Reply {
        let mut incoming_snapshot = self.inner.incoming_snapshot.lock().await;
        let SnapshotChunk { vote, meta, offset, bytes, last } = chunk;
        if offset == 0 {
            *incoming_snapshot = Some(IncomingSnapshot { from, vote, meta, bytes: Vec::new() });
        }
        let fits = |it: &&mut IncomingSnapshot| it.from == from && it.vote == vote && it.bytes.len() as u64 == offset;
        let Some(snapshot) = incoming_snapshot.as_mut().filter(fits) else {
            return Reply::Failed("a snapshot chunk is missing".to_owned());
        };
        if snapshot.bytes.len() + bytes.0.len() > MAX_SNAPSHOT_BYTES {
            *incoming_snapshot = None;
            return Reply::Failed(format!("the snapshot exceeds the limit of {MAX_SNAPSHOT_BYTES} bytes"));
        }
        snapshot.bytes.extend_from_slice(&bytes.0);
        if !last {
            return Reply::Piece;
        }
        let Some(IncomingSnapshot { vote, meta, bytes, .. }) = incoming_snapshot.take() else {
            return Reply::Failed("a snapshot chunk is missing".to_owned());
        };
        drop(incoming_snapshot);
        // A snapshot must not overtake entries that can be applied, nor replace a log that extends beyond it.
        // So first send it a heartbeat that commits the snapshot's last entry:
        // the reply comes when the queue is empty, and a log that has this entry is applied instead of the snapshot
        // (Raft paper, section 7).
        let _no_entries = self.inner.installing.write().await;
        let end = meta.last_log_id;
        let heartbeat = AppendEntriesRequest { vote, prev_log_id: end, entries: Vec::new(), leader_commit: end };
        if let Err(error) = self.inner.engine.append_entries(heartbeat).await {
            return Reply::Failed(error.to_string());
        }
        let complete = Complete { meta, snapshot: Bytes::from(bytes) };
        replied(self.inner.engine.install_full_snapshot(vote, complete).await, Reply::Snapshot)
    }
}

fn replied<T, E: std::fmt::Display>(result: Result<T, E>, reply: impl FnOnce(T) -> Reply) -> Reply {
    result.map_or_else(|error| Reply::Failed(error.to_string()), reply)
}

impl From<Outcome> for Reply {
    fn from(outcome: Outcome) -> Self {
        Self::Proposed(outcome)
    }
}

/// openraft's error for a client write.
pub(super) type WriteError = RaftError<Types, ClientWriteError<Types>>;
