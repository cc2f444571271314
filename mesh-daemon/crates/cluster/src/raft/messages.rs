//! Raft messages between managers, encoded as JSON.

use crate::raft::types::LogId;
use std::net::SocketAddr;

use mesh_model::payload::Payload;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use super::divergence::Checkpoint;
use super::types::{Command, Outcome, RaftId, RaftMember, SnapshotMeta, Types, Vote};

/// What a manager sends.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Message<'a> {
    Plain(&'a Envelope),
    /// A manager of version 0.4 or older cannot decode this form, and so [does not act](super::older_managers) on it.
    Guarded {
        guarded: &'a Envelope,
    },
}

impl Message<'_> {
    /// Decodes either form. serde's untagged enums cannot, because objects are decoded from their raw text.
    pub(super) fn decode(json: &[u8]) -> Result<Envelope, serde_json::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Guarded {
            guarded: Envelope,
        }
        // The first attempt ends at the first key of a plain envelope.
        serde_json::from_slice::<Guarded>(json).map(|message| message.guarded).or_else(|_| serde_json::from_slice(json))
    }
}

/// A request with its epoch and sender.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Envelope {
    /// The sender's cluster epoch; a mismatch is refused.
    pub(super) epoch: u64,
    /// The sender.
    pub(super) from: RaftId,
    pub(super) request: Request,
    /// The last entry that the sender has applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) checkpoint: Option<Checkpoint>,
    /// The newest format that the sender reads. Version 0.4 does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) format: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    Append(#[serde(with = "super::encoding")] AppendEntriesRequest<Types>),
    Vote(#[serde(with = "super::encoding")] VoteRequest<Types>),
    PreVote(#[serde(with = "super::encoding")] VoteRequest<Types>),
    Snapshot(SnapshotChunk),
    Transfer(#[serde(with = "super::encoding")] TransferLeaderRequest<Types>),
    /// A liveness check.
    Ping,
    /// Like `Ping`, but answered after a durable write.
    Sync,
    Propose(Command),
    /// Asks for the index that a linearizable read must wait for.
    ReadIndex,
    Change(MemberChange),
}

/// A follower's answer to entries. The leader knows which it has sent, so `Success` and `Conflict` name none.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AppendReply {
    Success,
    PartialSuccess(#[serde(with = "super::encoding")] Option<LogId>),
    Conflict,
    HigherVote(#[serde(with = "super::encoding")] Vote),
}

/// The last entry that a follower has once it has accepted the request.
pub(super) fn last_of(request: &AppendEntriesRequest<Types>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reply {
    Append(AppendReply),
    Vote(#[serde(with = "super::encoding")] VoteResponse<Types>),
    Snapshot(#[serde(with = "super::encoding")] SnapshotResponse<Types>),
    /// A snapshot chunk was accepted, and more are expected.
    Piece,
    Transferred(#[serde(with = "super::encoding")] TransferLeaderResponse<Types>),
    Pong,
    Proposed(Outcome),
    ReadIndex(u64),
    Changed,
    /// Redirects to the leader, if known.
    NotLeader(Option<RaftId>),
    /// Leadership was lost during the request; the outcome is unknown.
    Interrupted,
    /// The membership change was refused.
    Refused(MemberChangeError),
    /// The receiver has stopped or cannot handle the request.
    Failed(String),
}

/// A chunk of a snapshot. Chunks are sent in order.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotChunk {
    #[serde(with = "super::encoding")]
    pub(super) vote: Vote,
    #[serde(with = "super::encoding")]
    pub(super) meta: SnapshotMeta,
    pub(super) offset: u64,
    pub(super) bytes: Payload,
    pub(super) last: bool,
}

/// A partly received snapshot.
pub(super) struct IncomingSnapshot {
    pub(super) from: RaftId,
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    pub(super) bytes: Vec<u8>,
}

/// A membership change.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum MemberChange {
    /// Adds a learner.
    Add(RaftId, RaftMember),
    /// Makes a learner a voter.
    Promote(RaftId),
    /// Makes a voter a learner.
    Demote(RaftId),
    /// Removes a member.
    Remove(RaftId),
    /// Transfers leadership.
    Lead(RaftId),
    /// Changes a member's address.
    Move(RaftId, RaftMember),
    /// Leaves an interrupted joint consensus.
    Settle,
}

/// Reasons to refuse a membership change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum MemberChangeError {
    /// No voter would remain.
    #[error("attempting to demote the last manager of the swarm")]
    LastManager,
    /// There is no such manager.
    #[error("manager {0} is not known")]
    Unknown(RaftId),
    /// The Raft id is in use.
    #[error("the Raft id {0} belongs to another manager")]
    NumberTaken(RaftId),
    /// The leader cannot reach the manager.
    #[error("manager at {0} does not answer the leader: is this port open there?")]
    Silent(SocketAddr),
    /// The remaining voters would have no quorum. The message is Docker's.
    #[error(
        "can't remove member from the raft: this would result in a loss of quorum, as {} does not answer",
        .missing.join(" and ")
    )]
    LosesQuorum {
        /// Address and node id of each unhealthy manager.
        missing: Vec<String>,
    },
    /// The manager lags too far to become a voter or the leader.
    #[error("manager {0} does not answer, or lags too far behind")]
    Lags(RaftId),
    /// Another change is in progress.
    #[error("another Raft membership change is in progress")]
    #[serde(rename = "Busy")]
    InProgress,
    /// openraft refused the change.
    #[error("invalid Raft membership change: {0}")]
    Impossible(String),
}
