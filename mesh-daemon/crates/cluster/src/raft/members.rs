//! Raft membership changes. Any manager accepts them and forwards them to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_store::ProposeError;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, EntryPayload, Membership};
use tokio::time::{sleep, timeout};

use super::instance::{Raft, StartError};
use super::messages::{MemberChange, MemberChangeError, Reply, Request};
use super::propose::{LeaderReply, PING_TIMEOUT};
use super::server::WriteError;
use super::types::{RaftId, RaftMember};

/// Time that a learner has to catch up before its promotion.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of the disk health check.
const SYNC_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Poll interval while waiting for a catch-up or transfer.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Errors of a membership change.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// The leader refused the change.
    #[error(transparent)]
    Refused(MemberChangeError),
    /// Consensus failed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

impl Raft {
    /// Creates a cluster with this manager as its only voter. `epoch` is random and not 0. Does nothing if the storage
    /// is already initialised.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub async fn bootstrap(&self, member: RaftMember, epoch: u64) -> Result<(), StartError> {
        let failed = |error: &dyn std::fmt::Display| StartError::Engine(error.to_string());
        let engine = &self.inner.engine;
        if engine.is_initialized().await.map_err(|error| failed(&error))? {
            return Ok(());
        }
        self.inner.client.epoch.begin(epoch).await.map_err(|error| failed(&error))?;
        let alone = BTreeMap::from([(self.id(), member)]);
        engine.initialize(alone).await.map_err(|error| failed(&error))
    }

    /// Adds a manager as a learner.
    ///
    /// # Errors
    ///
    /// If the leader cannot reach it, the id is taken, or consensus fails.
    pub async fn add(&self, id: RaftId, member: RaftMember) -> Result<(), MemberError> {
        self.change(MemberChange::Add(id, member)).await
    }

    /// Promotes a learner to voter, once it has replicated the log as of this request.
    ///
    /// # Errors
    ///
    /// If it is unknown, unreachable or does not catch up, or consensus fails.
    pub async fn promote(&self, id: RaftId) -> Result<(), MemberError> {
        self.change(MemberChange::Promote(id)).await
    }

    /// Demotes a voter to learner.
    ///
    /// # Errors
    ///
    /// If it is the last voter, quorum would be lost, or consensus fails.
    pub async fn demote(&self, id: RaftId) -> Result<(), MemberError> {
        self.change(MemberChange::Demote(id)).await
    }

    /// Removes a member. Its id is never reused.
    ///
    /// # Errors
    ///
    /// If it is the last voter, quorum would be lost, or consensus fails.
    pub async fn remove(&self, id: RaftId) -> Result<(), MemberError> {
        self.change(MemberChange::Remove(id)).await
    }

    /// Transfers leadership to a voter.
    ///
    /// # Errors
    ///
    /// If it is not a voter or lags, or consensus fails.
    pub async fn transfer_leadership(&self, id: RaftId) -> Result<(), MemberError> {
        self.change(MemberChange::Lead(id)).await
    }

    /// Changes a member's address.
    ///
    /// # Errors
    ///
    /// If it is unknown, or consensus fails.
    pub async fn relocate(&self, id: RaftId, member: RaftMember) -> Result<(), MemberError> {
        self.change(MemberChange::Move(id, member)).await
    }

    /// Leaves a joint consensus that was interrupted, for example by a leader change. Until then one failure can stop a
    /// cluster of three, since both the old and the new voters need a majority.
    ///
    /// # Errors
    ///
    /// If consensus fails.
    pub async fn finish_joint_consensus(&self) -> Result<(), MemberError> {
        self.change(MemberChange::Settle).await
    }

    async fn change(&self, change: MemberChange) -> Result<(), MemberError> {
        let work = async {
            loop {
                // All changes are idempotent, so retrying is safe.
                if let LeaderReply::Reply(reply) = self.call_leader(|| Request::Change(change.clone())).await? {
                    return Ok(reply);
                }
            }
        };
        match self.with_deadline(work).await? {
            Reply::Changed => Ok(()),
            Reply::Refused(refusal) => Err(MemberError::Refused(refusal)),
            other => Err(ProposeError::Garbled { what: format!("{other:?}") }.into()),
        }
    }

    /// Performs a membership change, if this manager leads.
    pub(super) async fn change_as_leader(&self, change: MemberChange) -> Reply {
        let status = self.status();
        if status.leads().is_none() {
            return Reply::NotLeader(status.leader.filter(|leader| *leader != self.id()));
        }
        let is_voter = |id| status.voters.contains_key(&id);
        let known = |id| status.voters.get(&id).or_else(|| status.learners.get(&id));
        let one = |id| BTreeSet::from([id]);
        if let MemberChange::Demote(id) | MemberChange::Remove(id) = change
            && is_voter(id)
            && let Err(refusal) = self.keeps_quorum_without(id, PING_TIMEOUT).await
        {
            return Reply::Refused(refusal);
        }
        match change {
            MemberChange::Add(id, member) => match known(id) {
                Some(there) if *there == member => Reply::Changed,
                Some(_) => Reply::Refused(MemberChangeError::NumberTaken(id)),
                None if self.missing(id, member, PING_TIMEOUT).await.is_some() => {
                    Reply::Refused(MemberChangeError::Silent(member.addr))
                }
                None => self.commit(ChangeMembers::AddNodes(BTreeMap::from([(id, member)])), true).await,
            },
            MemberChange::Promote(id) if is_voter(id) => Reply::Changed,
            // A leader is a learner if it was elected during the joint consensus that demoted it. It has nothing to catch up on.
            MemberChange::Promote(id) if id == self.id() => {
                self.commit(ChangeMembers::AddVoterIds(one(id)), true).await
            }
            MemberChange::Promote(id) => match known(id) {
                None => Reply::Refused(MemberChangeError::Unknown(id)),
                Some(member) => self.promote_known(id, *member).await,
            },
            MemberChange::Demote(id) | MemberChange::Remove(id) if id == self.id() => self.step_down().await,
            MemberChange::Demote(id) if is_voter(id) => self.commit(ChangeMembers::RemoveVoters(one(id)), true).await,
            MemberChange::Demote(id) if known(id).is_some() => Reply::Changed,
            MemberChange::Demote(id) => Reply::Refused(MemberChangeError::Unknown(id)),
            MemberChange::Remove(id) if is_voter(id) => self.commit(ChangeMembers::RemoveVoters(one(id)), false).await,
            MemberChange::Remove(id) if known(id).is_some() => {
                self.commit(ChangeMembers::RemoveNodes(one(id)), false).await
            }
            MemberChange::Remove(_) => Reply::Changed,
            MemberChange::Lead(id) if id == self.id() => Reply::Changed,
            MemberChange::Lead(id) if is_voter(id) => self.transfer_to(id).await,
            MemberChange::Lead(id) => Reply::Refused(MemberChangeError::Unknown(id)),
            MemberChange::Move(id, _) if known(id).is_none() => Reply::Refused(MemberChangeError::Unknown(id)),
            MemberChange::Move(id, member) => {
                self.commit(ChangeMembers::SetNodes(BTreeMap::from([(id, member)])), true).await
            }
            MemberChange::Settle if !status.is_changing => Reply::Changed,
            // An empty change commits the target configuration.
            MemberChange::Settle => self.commit(ChangeMembers::AddVoterIds(BTreeSet::new()), true).await,
        }
    }

    /// A new voter counts towards the quorum immediately, so it must be reachable and caught up first.
    async fn promote_known(&self, id: RaftId, member: RaftMember) -> Reply {
        let target = self.status().last;
        let catches_up = async {
            while self.status().leads().is_some() {
                let matched = self.followers().get(&id).and_then(|follower| follower.matched);
                if matched.is_some_and(|matched| matched >= target) {
                    return true;
                }
                sleep(POLL_INTERVAL).await;
            }
            false
        };
        match timeout(CATCH_UP_TIMEOUT, catches_up).await {
            Err(_) => Reply::Refused(MemberChangeError::Lags(id)),
            Ok(false) => Reply::NotLeader(self.status().leader.filter(|leader| *leader != self.id())),
            // The match index may be old, so check that the learner is still reachable.
            Ok(true) if self.missing(id, member, PING_TIMEOUT).await.is_some() => {
                Reply::Refused(MemberChangeError::Silent(member.addr))
            }
            Ok(true) => self.commit(ChangeMembers::AddVoterIds(BTreeSet::from([id])), true).await,
        }
    }

    /// Checks that a majority of the remaining voters is healthy without `id`.
    ///
    /// # Errors
    ///
    /// If it is the last voter, or too few of the others answer within `time_limit`.
    pub async fn keeps_quorum_without(&self, id: RaftId, time_limit: Duration) -> Result<(), MemberChangeError> {
        let mut staying = self.status().voters;
        staying.remove(&id);
        let (total, needed) = (staying.len(), staying.len() / 2 + 1);
        if total == 0 {
            return Err(MemberChangeError::LastManager);
        }
        let asked = staying.into_iter().map(|(id, member)| self.unhealthy_member(id, member, time_limit));
        let missing: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        if total - missing.len() < needed { Err(MemberChangeError::LosesQuorum { missing }) } else { Ok(()) }
    }

    /// Describes a member that is unreachable or whose disk hangs. The latter answers pings but cannot append.
    async fn unhealthy_member(&self, id: RaftId, member: RaftMember, time_limit: Duration) -> Option<String> {
        let hangs = if id == self.id() {
            timeout(SYNC_TIMEOUT, self.sync()).await.is_err()
        } else if let Some(missing) = self.missing(id, member, time_limit).await {
            return Some(missing);
        } else {
            !matches!(timeout(SYNC_TIMEOUT, self.inner.client.request(id, &member, Request::Sync)).await, Ok(Ok(_)))
        };
        hangs.then(|| format!("{} (node {}, whose disk is not responding)", member.addr, member.node_id))
    }

    async fn commit(&self, change: ChangeMembers<RaftId, RaftMember>, retain: bool) -> Reply {
        if let Err(error) = self.enter_joint_consensus(&change).await {
            return refused(error);
        }
        match self.inner.engine.change_membership(change, retain).await {
            Ok(_) => Reply::Changed,
            Err(error) => refused(error),
        }
    }

    /// openraft would change one voter in a single step. Managers of version 0.4 take two, and so all do: a leader must be able to
    /// complete what any other has begun.
    async fn enter_joint_consensus(&self, change: &ChangeMembers<RaftId, RaftMember>) -> Result<(), WriteError> {
        let stored = Arc::clone(&self.inner.engine.metrics().borrow_watched().membership_config);
        let [before] = &stored.membership().get_joint_config()[..] else { return Ok(()) };
        let after = match change {
            ChangeMembers::AddVoterIds(ids) => before | ids,
            ChangeMembers::RemoveVoters(ids) => before - ids,
            _ => return Ok(()),
        };
        let nodes: BTreeMap<_, _> = stored.membership().nodes().map(|(id, member)| (*id, *member)).collect();
        // The change itself says why it is invalid.
        let Some(joint) = Membership::new(vec![before.clone(), after.clone()], nodes).ok().filter(|_| after != *before)
        else {
            return Ok(());
        };
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: *stored.log_id() };
        self.inner.engine.append_membership(joint, EntryPayload::Blank, [unchanged]).await.map(drop)
    }

    /// Transfers leadership so that this manager can be removed. The caller retries at the new leader.
    async fn step_down(&self) -> Reply {
        let status = self.status();
        for id in status.voters.into_keys().filter(|id| *id != self.id()) {
            if matches!(self.transfer_to(id).await, Reply::Changed) {
                return Reply::NotLeader(Some(id));
            }
        }
        Reply::Refused(MemberChangeError::Lags(self.id()))
    }

    async fn transfer_to(&self, to: RaftId) -> Reply {
        let moved = async {
            self.inner.engine.trigger().transfer_leader(to).await?;
            while self.status().leader != Some(to) {
                sleep(POLL_INTERVAL).await;
            }
            Ok::<_, openraft::error::Fatal<super::types::Types>>(())
        };
        match timeout(TRANSFER_TIMEOUT, moved).await {
            Ok(Ok(())) => Reply::Changed,
            Ok(Err(error)) => Reply::Failed(error.to_string()),
            Err(_) => Reply::Refused(MemberChangeError::Lags(to)),
        }
    }
}

fn refused(error: WriteError) -> Reply {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(to)) => Reply::NotLeader(to.leader_id),
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => Reply::Interrupted,
        RaftError::APIError(
            ClientWriteError::PreconditionFailed(_)
            | ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            ),
        ) => Reply::Refused(MemberChangeError::InProgress),
        RaftError::APIError(error) => Reply::Refused(MemberChangeError::Impossible(error.to_string())),
        RaftError::Fatal(error) => Reply::Failed(error.to_string()),
    }
}
