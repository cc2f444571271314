//! The disk and wire format of votes, entries and membership. Separate types keep it stable when openraft changes its
//! own; all conversions are here.

use std::collections::{BTreeMap, BTreeSet};

use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};
use openraft::{EntryPayload, Membership};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::types::{Command, Entry, LogId, RaftId, RaftMember, SnapshotMeta, StoredMembership, Types, Vote};

/// The only record that can decode and still be invalid is a membership.
type InvalidRecord = openraft::errors::NodeNotFound<RaftId>;

/// Conversion to and from the stable format.
pub(super) trait Encode: Sized {
    /// The encoded type.
    type As: Serialize + DeserializeOwned;

    fn to_encoded(&self) -> Self::As;

    /// Fails if the encoded value is invalid.
    fn from_encoded(encoded: Self::As) -> Result<Self, InvalidRecord>;
}

pub(super) fn serialize<T: Encode, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    value.to_encoded().serialize(serializer)
}

pub(super) fn deserialize<'de, T: Encode, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::from_encoded(T::As::deserialize(deserializer)?).map_err(D::Error::custom)
}

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedVote {
    leader_id: EncodedLeader,
    committed: bool,
}

#[derive(Serialize, Deserialize)]
struct EncodedLeader {
    term: u64,
    voted_for: RaftId,
}

impl Encode for Vote {
    type As = EncodedVote;

    fn to_encoded(&self) -> EncodedVote {
        let LeaderId { term, voted_for } = self.leader_id;
        EncodedVote { leader_id: EncodedLeader { term, voted_for }, committed: self.committed }
    }

    fn from_encoded(EncodedVote { leader_id, committed }: EncodedVote) -> Result<Self, InvalidRecord> {
        let leader_id = LeaderId { term: leader_id.term, voted_for: leader_id.voted_for };
        Ok(Self { leader_id, committed })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedLogId {
    /// The term, which identifies its only leader.
    leader_id: u64,
    index: u64,
}

impl Encode for LogId {
    type As = EncodedLogId;

    fn to_encoded(&self) -> EncodedLogId {
        EncodedLogId { leader_id: self.leader_id.term, index: self.index }
    }

    fn from_encoded(EncodedLogId { leader_id, index }: EncodedLogId) -> Result<Self, InvalidRecord> {
        Ok(Self { leader_id: CommittedLeaderId::new(leader_id), index })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedEntry {
    log_id: EncodedLogId,
    payload: EncodedPayload,
}

#[derive(Serialize, Deserialize)]
enum EncodedPayload {
    Blank,
    Normal(Command),
    Membership(EncodedMembership),
}

impl Encode for Entry {
    type As = EncodedEntry;

    fn to_encoded(&self) -> EncodedEntry {
        let payload = match &self.payload {
            EntryPayload::Blank => EncodedPayload::Blank,
            EntryPayload::Normal(command) => EncodedPayload::Normal(command.clone()),
            EntryPayload::Membership(membership) => EncodedPayload::Membership(membership.to_encoded()),
        };
        EncodedEntry { log_id: self.log_id.to_encoded(), payload }
    }

    fn from_encoded(EncodedEntry { log_id, payload }: EncodedEntry) -> Result<Self, InvalidRecord> {
        let payload = match payload {
            EncodedPayload::Blank => EntryPayload::Blank,
            EncodedPayload::Normal(command) => EntryPayload::Normal(command),
            EncodedPayload::Membership(membership) => EntryPayload::Membership(Membership::from_encoded(membership)?),
        };
        Ok(Self { log_id: LogId::from_encoded(log_id)?, payload })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedMembership {
    /// The voters; two sets during joint consensus.
    configs: Vec<BTreeSet<RaftId>>,
    /// Voters and learners.
    nodes: BTreeMap<RaftId, RaftMember>,
}

impl Encode for Membership<RaftId, RaftMember> {
    type As = EncodedMembership;

    fn to_encoded(&self) -> EncodedMembership {
        let nodes = self.nodes().map(|(id, member)| (*id, *member)).collect();
        EncodedMembership { configs: self.get_joint_config().clone(), nodes }
    }

    fn from_encoded(EncodedMembership { configs, nodes }: EncodedMembership) -> Result<Self, InvalidRecord> {
        Self::new(configs, nodes)
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedSnapshotMeta {
    last_log_id: Option<EncodedLogId>,
    last_membership: EncodedStoredMembership,
}

#[derive(Serialize, Deserialize)]
struct EncodedStoredMembership {
    log_id: Option<EncodedLogId>,
    membership: EncodedMembership,
}

impl Encode for SnapshotMeta {
    type As = EncodedSnapshotMeta;

    fn to_encoded(&self) -> EncodedSnapshotMeta {
        let last = &self.last_membership;
        let last_membership =
            EncodedStoredMembership { log_id: last.log_id().to_encoded(), membership: last.membership().to_encoded() };
        EncodedSnapshotMeta { last_log_id: self.last_log_id.to_encoded(), last_membership }
    }

    fn from_encoded(encoded: EncodedSnapshotMeta) -> Result<Self, InvalidRecord> {
        let EncodedStoredMembership { log_id, membership } = encoded.last_membership;
        let last_membership =
            StoredMembership::new(Option::from_encoded(log_id)?, Membership::from_encoded(membership)?);
        Ok(Self { last_log_id: Option::from_encoded(encoded.last_log_id)?, last_membership })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedAppend {
    vote: EncodedVote,
    prev_log_id: Option<EncodedLogId>,
    entries: Vec<EncodedEntry>,
    leader_commit: Option<EncodedLogId>,
}

impl Encode for AppendEntriesRequest<Types> {
    type As = EncodedAppend;

    fn to_encoded(&self) -> EncodedAppend {
        EncodedAppend {
            vote: self.vote.to_encoded(),
            prev_log_id: self.prev_log_id.to_encoded(),
            entries: self.entries.iter().map(Encode::to_encoded).collect(),
            leader_commit: self.leader_commit.to_encoded(),
        }
    }

    fn from_encoded(encoded: EncodedAppend) -> Result<Self, InvalidRecord> {
        Ok(Self {
            vote: Vote::from_encoded(encoded.vote)?,
            prev_log_id: Option::from_encoded(encoded.prev_log_id)?,
            entries: encoded.entries.into_iter().map(Entry::from_encoded).collect::<Result<_, _>>()?,
            leader_commit: Option::from_encoded(encoded.leader_commit)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedVoteRequest {
    vote: EncodedVote,
    last_log_id: Option<EncodedLogId>,
    #[serde(default)]
    leadership_transfer: bool,
}

impl Encode for VoteRequest<Types> {
    type As = EncodedVoteRequest;

    fn to_encoded(&self) -> EncodedVoteRequest {
        let (vote, last_log_id) = (self.vote.to_encoded(), self.last_log_id.to_encoded());
        EncodedVoteRequest { vote, last_log_id, leadership_transfer: self.leadership_transfer_from.is_some() }
    }

    fn from_encoded(
        EncodedVoteRequest { vote, last_log_id, leadership_transfer }: EncodedVoteRequest,
    ) -> Result<Self, InvalidRecord> {
        let (vote, last_log_id) = (Vote::from_encoded(vote)?, Option::from_encoded(last_log_id)?);
        // The wire does not name the former leader: `server` puts its vote here.
        Ok(Self { vote, last_log_id, leadership_transfer_from: leadership_transfer.then_some(vote) })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedVoteResponse {
    vote: EncodedVote,
    vote_granted: bool,
    last_log_id: Option<EncodedLogId>,
}

impl Encode for VoteResponse<Types> {
    type As = EncodedVoteResponse;

    fn to_encoded(&self) -> EncodedVoteResponse {
        let (vote, last_log_id) = (self.vote.to_encoded(), self.last_log_id.to_encoded());
        EncodedVoteResponse { vote, vote_granted: self.vote_granted, last_log_id }
    }

    fn from_encoded(
        EncodedVoteResponse { vote, vote_granted, last_log_id }: EncodedVoteResponse,
    ) -> Result<Self, InvalidRecord> {
        Ok(Self { vote: Vote::from_encoded(vote)?, vote_granted, last_log_id: Option::from_encoded(last_log_id)? })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedSnapshotResponse {
    vote: EncodedVote,
}

impl Encode for SnapshotResponse<Types> {
    type As = EncodedSnapshotResponse;

    fn to_encoded(&self) -> EncodedSnapshotResponse {
        EncodedSnapshotResponse { vote: self.vote.to_encoded() }
    }

    fn from_encoded(EncodedSnapshotResponse { vote }: EncodedSnapshotResponse) -> Result<Self, InvalidRecord> {
        Ok(Self { vote: Vote::from_encoded(vote)? })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedTransfer {
    from_leader: EncodedVote,
    to_node_id: RaftId,
    last_log_id: Option<EncodedLogId>,
}

impl Encode for TransferLeaderRequest<Types> {
    type As = EncodedTransfer;

    fn to_encoded(&self) -> EncodedTransfer {
        let last_log_id = self.last_log_id().map(Encode::to_encoded);
        EncodedTransfer { from_leader: self.from_leader().to_encoded(), to_node_id: *self.to_node_id(), last_log_id }
    }

    fn from_encoded(
        EncodedTransfer { from_leader, to_node_id, last_log_id }: EncodedTransfer,
    ) -> Result<Self, InvalidRecord> {
        Ok(Self::new(Vote::from_encoded(from_leader)?, to_node_id, Option::from_encoded(last_log_id)?))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum EncodedTransferError {
    VoteChanged { expected: EncodedVote, actual: EncodedVote },
    LogNotFlushed { expected: Option<EncodedLogId>, actual: Option<EncodedLogId> },
}

impl Encode for TransferLeaderResponse<Types> {
    type As = Result<(), EncodedTransferError>;

    fn to_encoded(&self) -> Self::As {
        self.as_ref().copied().map_err(|error| match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                EncodedTransferError::VoteChanged { expected: expected.to_encoded(), actual: actual.to_encoded() }
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                EncodedTransferError::LogNotFlushed { expected: expected.to_encoded(), actual: actual.to_encoded() }
            }
        })
    }

    fn from_encoded(encoded: Self::As) -> Result<Self, InvalidRecord> {
        Ok(match encoded {
            Ok(()) => Ok(()),
            Err(EncodedTransferError::VoteChanged { expected, actual }) => {
                let (expected, actual) = (Vote::from_encoded(expected)?, Vote::from_encoded(actual)?);
                Err(TransferLeaderError::VoteChanged { expected, actual })
            }
            Err(EncodedTransferError::LogNotFlushed { expected, actual }) => {
                let (expected, actual) = (Option::from_encoded(expected)?, Option::from_encoded(actual)?);
                Err(TransferLeaderError::LogNotFlushed { expected, actual })
            }
        })
    }
}

impl<T: Encode> Encode for Option<T> {
    type As = Option<T::As>;

    fn to_encoded(&self) -> Self::As {
        self.as_ref().map(T::to_encoded)
    }

    fn from_encoded(encoded: Self::As) -> Result<Self, InvalidRecord> {
        encoded.map(T::from_encoded).transpose()
    }
}

macro_rules! encode_as_is {
    ($($type:ty)*) => { $(
        impl Encode for $type {
            type As = Self;

            fn to_encoded(&self) -> Self {
                self.clone()
            }

            fn from_encoded(encoded: Self) -> Result<Self, InvalidRecord> {
                Ok(encoded)
            }
        }
    )* };
}
encode_as_is!(u64 usize String);
