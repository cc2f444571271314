//! How votes, entries and members are written, on disk and to other managers: in types of our own, so that the consensus library may
//! change its own. Here alone one becomes the other.

use std::collections::{BTreeMap, BTreeSet};

use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};
use openraft::{EntryPayload, Membership};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::types::{Command, Entry, LogId, Member, RaftId, SnapshotMeta, StoredMembership, Types, Vote};

/// Something that is written as something else.
pub(super) trait Written: Sized {
    /// As what.
    type As: Serialize + DeserializeOwned;

    fn to_written(&self) -> Self::As;

    /// Fails, with the reason, if there can be no such thing.
    fn of_written(written: Self::As) -> Result<Self, String>;
}

pub(super) fn serialize<T: Written, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    value.to_written().serialize(serializer)
}

pub(super) fn deserialize<'de, T: Written, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::of_written(T::As::deserialize(deserializer)?).map_err(D::Error::custom)
}

#[derive(Serialize, Deserialize)]
pub(super) struct WrittenVote {
    leader_id: WrittenLeader,
    committed: bool,
}

#[derive(Serialize, Deserialize)]
struct WrittenLeader {
    term: u64,
    voted_for: RaftId,
}

impl Written for Vote {
    type As = WrittenVote;

    fn to_written(&self) -> WrittenVote {
        let LeaderId { term, voted_for } = self.leader_id;
        WrittenVote { leader_id: WrittenLeader { term, voted_for }, committed: self.committed }
    }

    fn of_written(WrittenVote { leader_id, committed }: WrittenVote) -> Result<Self, String> {
        let leader_id = LeaderId { term: leader_id.term, voted_for: leader_id.voted_for };
        Ok(Self { leader_id, committed })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WrittenLogId {
    /// The term: it had one leader.
    leader_id: u64,
    index: u64,
}

impl Written for LogId {
    type As = WrittenLogId;

    fn to_written(&self) -> WrittenLogId {
        WrittenLogId { leader_id: self.leader_id.term, index: self.index }
    }

    fn of_written(WrittenLogId { leader_id, index }: WrittenLogId) -> Result<Self, String> {
        Ok(Self { leader_id: CommittedLeaderId::new(leader_id), index })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WrittenEntry {
    log_id: WrittenLogId,
    payload: WrittenPayload,
}

#[derive(Serialize, Deserialize)]
enum WrittenPayload {
    Blank,
    Normal(Command),
    Membership(WrittenMembership),
}

impl Written for Entry {
    type As = WrittenEntry;

    fn to_written(&self) -> WrittenEntry {
        let payload = match &self.payload {
            EntryPayload::Blank => WrittenPayload::Blank,
            EntryPayload::Normal(command) => WrittenPayload::Normal(command.clone()),
            EntryPayload::Membership(membership) => WrittenPayload::Membership(membership.to_written()),
        };
        WrittenEntry { log_id: self.log_id.to_written(), payload }
    }

    fn of_written(WrittenEntry { log_id, payload }: WrittenEntry) -> Result<Self, String> {
        let payload = match payload {
            WrittenPayload::Blank => EntryPayload::Blank,
            WrittenPayload::Normal(command) => EntryPayload::Normal(command),
            WrittenPayload::Membership(membership) => EntryPayload::Membership(Membership::of_written(membership)?),
        };
        Ok(Self { log_id: LogId::of_written(log_id)?, payload })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WrittenMembership {
    /// Who votes; two sets while it changes.
    configs: Vec<BTreeSet<RaftId>>,
    /// Those, and who only gets the log.
    nodes: BTreeMap<RaftId, Member>,
}

impl Written for Membership<RaftId, Member> {
    type As = WrittenMembership;

    fn to_written(&self) -> WrittenMembership {
        let nodes = self.nodes().map(|(id, member)| (*id, *member)).collect();
        WrittenMembership { configs: self.get_joint_config().clone(), nodes }
    }

    fn of_written(WrittenMembership { configs, nodes }: WrittenMembership) -> Result<Self, String> {
        Self::new(configs, nodes).map_err(|error| error.to_string())
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WrittenSnapshotMeta {
    last_log_id: Option<WrittenLogId>,
    last_membership: WrittenStoredMembership,
    /// Has no use: older versions look for it.
    #[serde(default)]
    snapshot_id: String,
}

#[derive(Serialize, Deserialize)]
struct WrittenStoredMembership {
    log_id: Option<WrittenLogId>,
    membership: WrittenMembership,
}

impl Written for SnapshotMeta {
    type As = WrittenSnapshotMeta;

    fn to_written(&self) -> WrittenSnapshotMeta {
        let last = &self.last_membership;
        let last_membership =
            WrittenStoredMembership { log_id: last.log_id().to_written(), membership: last.membership().to_written() };
        WrittenSnapshotMeta { last_log_id: self.last_log_id.to_written(), last_membership, snapshot_id: String::new() }
    }

    fn of_written(written: WrittenSnapshotMeta) -> Result<Self, String> {
        let WrittenStoredMembership { log_id, membership } = written.last_membership;
        let last_membership = StoredMembership::new(Option::of_written(log_id)?, Membership::of_written(membership)?);
        Ok(Self { last_log_id: Option::of_written(written.last_log_id)?, last_membership })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WrittenAppend {
    vote: WrittenVote,
    prev_log_id: Option<WrittenLogId>,
    entries: Vec<WrittenEntry>,
    leader_commit: Option<WrittenLogId>,
}

impl Written for AppendEntriesRequest<Types> {
    type As = WrittenAppend;

    fn to_written(&self) -> WrittenAppend {
        WrittenAppend {
            vote: self.vote.to_written(),
            prev_log_id: self.prev_log_id.to_written(),
            entries: self.entries.iter().map(Written::to_written).collect(),
            leader_commit: self.leader_commit.to_written(),
        }
    }

    fn of_written(written: WrittenAppend) -> Result<Self, String> {
        Ok(Self {
            vote: Vote::of_written(written.vote)?,
            prev_log_id: Option::of_written(written.prev_log_id)?,
            entries: written.entries.into_iter().map(Entry::of_written).collect::<Result<_, _>>()?,
            leader_commit: Option::of_written(written.leader_commit)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum WrittenAppended {
    Success,
    PartialSuccess(Option<WrittenLogId>),
    Conflict,
    HigherVote(WrittenVote),
}

impl Written for AppendEntriesResponse<Types> {
    type As = WrittenAppended;

    fn to_written(&self) -> WrittenAppended {
        match self {
            Self::Success => WrittenAppended::Success,
            Self::PartialSuccess(last) => WrittenAppended::PartialSuccess(last.to_written()),
            Self::Conflict => WrittenAppended::Conflict,
            Self::HigherVote(vote) => WrittenAppended::HigherVote(vote.to_written()),
        }
    }

    fn of_written(written: WrittenAppended) -> Result<Self, String> {
        Ok(match written {
            WrittenAppended::Success => Self::Success,
            WrittenAppended::PartialSuccess(last) => Self::PartialSuccess(Option::of_written(last)?),
            WrittenAppended::Conflict => Self::Conflict,
            WrittenAppended::HigherVote(vote) => Self::HigherVote(Vote::of_written(vote)?),
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WrittenVoteRequest {
    vote: WrittenVote,
    last_log_id: Option<WrittenLogId>,
    #[serde(default)]
    leadership_transfer: bool,
}

impl Written for VoteRequest<Types> {
    type As = WrittenVoteRequest;

    fn to_written(&self) -> WrittenVoteRequest {
        let (vote, last_log_id) = (self.vote.to_written(), self.last_log_id.to_written());
        WrittenVoteRequest { vote, last_log_id, leadership_transfer: self.leadership_transfer }
    }

    fn of_written(
        WrittenVoteRequest { vote, last_log_id, leadership_transfer }: WrittenVoteRequest,
    ) -> Result<Self, String> {
        let (vote, last_log_id) = (Vote::of_written(vote)?, Option::of_written(last_log_id)?);
        Ok(Self { vote, last_log_id, leadership_transfer })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WrittenVoteResponse {
    vote: WrittenVote,
    vote_granted: bool,
    last_log_id: Option<WrittenLogId>,
}

impl Written for VoteResponse<Types> {
    type As = WrittenVoteResponse;

    fn to_written(&self) -> WrittenVoteResponse {
        let (vote, last_log_id) = (self.vote.to_written(), self.last_log_id.to_written());
        WrittenVoteResponse { vote, vote_granted: self.vote_granted, last_log_id }
    }

    fn of_written(
        WrittenVoteResponse { vote, vote_granted, last_log_id }: WrittenVoteResponse,
    ) -> Result<Self, String> {
        Ok(Self { vote: Vote::of_written(vote)?, vote_granted, last_log_id: Option::of_written(last_log_id)? })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WrittenSnapshotResponse {
    vote: WrittenVote,
}

impl Written for SnapshotResponse<Types> {
    type As = WrittenSnapshotResponse;

    fn to_written(&self) -> WrittenSnapshotResponse {
        WrittenSnapshotResponse { vote: self.vote.to_written() }
    }

    fn of_written(WrittenSnapshotResponse { vote }: WrittenSnapshotResponse) -> Result<Self, String> {
        Ok(Self { vote: Vote::of_written(vote)? })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WrittenTransfer {
    from_leader: WrittenVote,
    to_node_id: RaftId,
    last_log_id: Option<WrittenLogId>,
}

impl Written for TransferLeaderRequest<Types> {
    type As = WrittenTransfer;

    fn to_written(&self) -> WrittenTransfer {
        let last_log_id = self.last_log_id().map(Written::to_written);
        WrittenTransfer { from_leader: self.from_leader().to_written(), to_node_id: *self.to_node_id(), last_log_id }
    }

    fn of_written(WrittenTransfer { from_leader, to_node_id, last_log_id }: WrittenTransfer) -> Result<Self, String> {
        Ok(Self::new(Vote::of_written(from_leader)?, to_node_id, Option::of_written(last_log_id)?))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum WrittenTransferError {
    VoteChanged { expected: WrittenVote, actual: WrittenVote },
    LogNotFlushed { expected: Option<WrittenLogId>, actual: Option<WrittenLogId> },
}

impl Written for TransferLeaderResponse<Types> {
    type As = Result<(), WrittenTransferError>;

    fn to_written(&self) -> Self::As {
        self.as_ref().copied().map_err(|error| match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                WrittenTransferError::VoteChanged { expected: expected.to_written(), actual: actual.to_written() }
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                WrittenTransferError::LogNotFlushed { expected: expected.to_written(), actual: actual.to_written() }
            }
        })
    }

    fn of_written(written: Self::As) -> Result<Self, String> {
        Ok(match written {
            Ok(()) => Ok(()),
            Err(WrittenTransferError::VoteChanged { expected, actual }) => {
                let (expected, actual) = (Vote::of_written(expected)?, Vote::of_written(actual)?);
                Err(TransferLeaderError::VoteChanged { expected, actual })
            }
            Err(WrittenTransferError::LogNotFlushed { expected, actual }) => {
                let (expected, actual) = (Option::of_written(expected)?, Option::of_written(actual)?);
                Err(TransferLeaderError::LogNotFlushed { expected, actual })
            }
        })
    }
}

impl<T: Written> Written for Option<T> {
    type As = Option<T::As>;

    fn to_written(&self) -> Self::As {
        self.as_ref().map(T::to_written)
    }

    fn of_written(written: Self::As) -> Result<Self, String> {
        written.map(T::of_written).transpose()
    }
}

macro_rules! as_they_are {
    ($($type:ty)*) => { $(
        impl Written for $type {
            type As = Self;

            fn to_written(&self) -> Self {
                *self
            }

            fn of_written(written: Self) -> Result<Self, String> {
                Ok(written)
            }
        }
    )* };
}
as_they_are!(u64 usize);
