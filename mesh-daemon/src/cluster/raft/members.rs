//! Changes who agrees. Asked of any manager, done by the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::ChangeMembers;
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use tokio::time::{sleep, timeout};

use super::instance::{Raft, StartError};
use super::messages::{MemberChange, MemberChangeError, Reply, Request};
use super::propose::{LeaderReply, PING_TIMEOUT};
use super::server::WriteError;
use super::types::{RaftId, RaftMember};
use crate::store::ProposeError;

/// A manager that is to get a vote has caught up within this time.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// A disk that works takes a write within this time.
const SYNC_TIMEOUT: Duration = Duration::from_secs(4);
/// The lead has moved within this time, or does not.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// How often one looks whether it has.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why managers were not changed.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// The change cannot be.
    #[error(transparent)]
    Refused(MemberChangeError),
    /// The cluster cannot agree now.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

impl Raft {
    /// Founds a cluster of this manager alone. `epoch` is a number of chance, not 0: it tells this
    /// cluster's life from others'. Does nothing on a file that belongs to a cluster already.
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

    /// Has a manager get the log, without a vote.
    ///
    /// # Errors
    ///
    /// If it does not answer the leader, if the number is another's, or the cluster cannot agree.
    pub async fn add(&self, id: RaftId, member: RaftMember) -> Result<(), MemberError> {
        self.change(MemberChange::Add(id, member)).await
    }

    /// Gives a manager a vote, once it has all that was in the log when it was asked for.
    ///
    /// # Errors
    ///
    /// If it is not known, does not answer or does not catch up, or the cluster cannot agree.
    pub async fn promote(&self, id: RaftId) -> Result<(), MemberError> {
        self.change(MemberChange::Promote(id)).await
    }

    /// Takes a manager's vote. It still gets the log.
    ///
    /// # Errors
    ///
    /// If it is the last that has one, if too few of the others answer, or the cluster cannot agree.
    pub async fn demote(&self, id: RaftId) -> Result<(), MemberError> {
        self.change(MemberChange::Demote(id)).await
    }

    /// Takes a manager out: it gets nothing more, and its number is never used again.
    ///
    /// # Errors
    ///
    /// If it is the last, if too few of the others answer, or the cluster cannot agree.
    pub async fn remove(&self, id: RaftId) -> Result<(), MemberError> {
        self.change(MemberChange::Remove(id)).await
    }

    /// Has a manager lead.
    ///
    /// # Errors
    ///
    /// If it has no vote or lags, or the cluster cannot agree.
    pub async fn transfer_leadership(&self, id: RaftId) -> Result<(), MemberError> {
        self.change(MemberChange::Lead(id)).await
    }

    /// Has others find a manager elsewhere.
    ///
    /// # Errors
    ///
    /// If it is not known, or the cluster cannot agree.
    pub async fn relocate(&self, id: RaftId, member: RaftMember) -> Result<(), MemberError> {
        self.change(MemberChange::Move(id, member)).await
    }

    /// Ends a change of votes that broke off between its two steps, as when the lead moved meanwhile. Until then the
    /// death of one manager may stop three: two of the managers before must agree, and two of those after.
    ///
    /// # Errors
    ///
    /// If the cluster cannot agree.
    pub async fn finish_joint_consensus(&self) -> Result<(), MemberError> {
        self.change(MemberChange::Settle).await
    }

    async fn change(&self, change: MemberChange) -> Result<(), MemberError> {
        let work = async {
            loop {
                // Each of these changes comes to the same if it is done twice.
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

    /// Changes who agrees, if this manager leads.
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
            // Nobody more: what is halfway becomes what it was to be.
            MemberChange::Settle => self.commit(ChangeMembers::AddVoterIds(BTreeSet::new()), true).await,
        }
    }

    /// From the moment that a manager has a vote, writes may need its answer: so it must have shown that it answers,
    /// and that it has the log.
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
            // What it had it may have had an hour ago.
            Ok(true) if self.missing(id, member, PING_TIMEOUT).await.is_some() => {
                Reply::Refused(MemberChangeError::Silent(member.addr))
            }
            Ok(true) => self.commit(ChangeMembers::AddVoterIds(BTreeSet::from([id])), true).await,
        }
    }

    /// Whether most of the managers that stay answer if this one loses its vote.
    ///
    /// # Errors
    ///
    /// If it is the last, or too few of the others answer within `timeout`.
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

    /// Names a manager that does not answer, or whose disk hangs: that one answers pings, and takes no entry.
    async fn unhealthy_member(&self, id: RaftId, member: RaftMember, time_limit: Duration) -> Option<String> {
        // Any answer will do: older versions say that they do not know the question.
        let hangs = if id == self.id() {
            timeout(SYNC_TIMEOUT, self.sync()).await.is_err()
        } else if let Some(missing) = self.missing(id, member, time_limit).await {
            return Some(missing);
        } else {
            !matches!(timeout(SYNC_TIMEOUT, self.inner.client.request(id, &member, Request::Sync)).await, Ok(Ok(_)))
        };
        hangs.then(|| format!("{} (node {}, whose disk takes no write)", member.addr, member.node_id))
    }

    async fn commit(&self, change: ChangeMembers<RaftId, RaftMember>, retain: bool) -> Reply {
        match self.inner.engine.change_membership(change, retain).await {
            Ok(_) => Reply::Changed,
            Err(error) => refused(error),
        }
    }

    /// Has another lead, so that this one can go; who asks turns to the new leader.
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
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        )) => Reply::Refused(MemberChangeError::Busy),
        RaftError::APIError(error) => Reply::Refused(MemberChangeError::Impossible(error.to_string())),
        RaftError::Fatal(error) => Reply::Failed(error.to_string()),
    }
}
