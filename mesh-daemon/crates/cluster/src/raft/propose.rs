//! Proposals and linearizable reads from any manager: forwards them to the leader, and waits if there is none.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_model::meta::Version;
use mesh_store::{Pending, Proposal, ProposeError, Proposer};
use tokio::time::{sleep, timeout};

use super::instance::{MAX_PENDING, Raft};
use super::messages::{MemberChangeError, Reply, Request};
use super::transport::TransportError;
use super::types::{Command, Outcome, RaftId, RaftMember};

/// Delay between attempts while there is no leader.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Timeout of a ping to another manager.
pub(super) const PING_TIMEOUT: Duration = Duration::from_millis(400);
/// Time that a follower has to apply the log up to the read index.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The outcome of a request to the leader.
pub(super) enum LeaderReply {
    Reply(Reply),
    Interrupted,
}

impl Proposer for Raft {
    fn propose(&self, proposal: Proposal) -> Pending<'_, Result<Version, ProposeError>> {
        Box::pin(async move { self.commit_proposal(proposal).await.map_err(|error| self.explain(error)) })
    }

    fn barrier(&self) -> Pending<'_, Result<(), ProposeError>> {
        Box::pin(async move { self.catch_up().await.map_err(|error| self.explain(error)) })
    }
}

fn unexpected_reply(reply: &Reply) -> ProposeError {
    ProposeError::Garbled { what: format!("{reply:?}") }
}

impl Raft {
    async fn commit_proposal(&self, proposal: Proposal) -> Result<Version, ProposeError> {
        let _permit =
            self.inner.proposal_slots.try_acquire().map_err(|_| ProposeError::Overloaded { limit: MAX_PENDING })?;
        let command = Command(proposal);
        let ask = || Request::Propose(command.clone());
        match self.with_deadline(self.call_leader(ask)).await? {
            LeaderReply::Reply(Reply::Proposed(Outcome::Applied(version))) => Ok(version),
            LeaderReply::Reply(Reply::Proposed(Outcome::Rejected(rejection))) => Err(rejection.into()),
            LeaderReply::Reply(other) => Err(unexpected_reply(&other)),
            LeaderReply::Interrupted => Err(ProposeError::Interrupted),
        }
    }

    async fn catch_up(&self) -> Result<(), ProposeError> {
        let read = async {
            loop {
                match self.call_leader(|| Request::ReadIndex).await? {
                    LeaderReply::Reply(Reply::ReadIndex(index)) => return Ok(index),
                    LeaderReply::Reply(other) => return Err(unexpected_reply(&other)),
                    LeaderReply::Interrupted => {} // reads are safe to retry
                }
            }
        };
        let index = self.with_deadline(read).await?;
        let reached = self.inner.engine.wait(Some(CATCH_UP_TIMEOUT)).applied_index_at_least(Some(index), "read").await;
        let waited_ms = u64::try_from(CATCH_UP_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
        reached.map(drop).map_err(|_| self.stopped().unwrap_or(ProposeError::Late { waited_ms }))
    }

    fn explain(&self, error: ProposeError) -> ProposeError {
        self.inner.older_managers.explain(error, &self.inner.replica.view())
    }

    /// Awaits `work` until it completes, the quorum is lost, or the deadline passes.
    pub(super) async fn with_deadline<T>(
        &self,
        work: impl Future<Output = Result<T, ProposeError>>,
    ) -> Result<T, ProposeError> {
        let mut work = pin!(work);
        let (time_limit, deadline) = (self.inner.timing.timeout, self.inner.timing.deadline);
        let mut waited = Duration::ZERO;
        while waited < deadline {
            if let Ok(done) = timeout(time_limit, &mut work).await {
                return done;
            }
            waited += time_limit;
            if let Some(stopped) = self.interrupted() {
                return Err(stopped);
            }
            if let Some(error) = self.missing_quorum().await {
                return Err(error);
            }
        }
        Err(ProposeError::Late { waited_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX) })
    }

    /// Sends a request to the current leader; waits while there is none.
    pub(super) async fn call_leader(&self, ask: impl Fn() -> Request) -> Result<LeaderReply, ProposeError> {
        let mut leader = self.status().leader;
        loop {
            if let Some(stopped) = self.stopped() {
                return Err(stopped);
            }
            let reply = match leader {
                Some(leader) if leader == self.id() => self.handle_as_leader(ask()).await,
                Some(leader) => match self.call_peer(leader, ask()).await {
                    Ok(reply) => reply,
                    Err(TransportError::Unreached { .. }) => Reply::NotLeader(None),
                    Err(TransportError::Lost { .. }) => return Ok(LeaderReply::Interrupted),
                },
                None => Reply::NotLeader(None),
            };
            match reply {
                Reply::NotLeader(Some(other)) if Some(other) != leader && other != self.id() => leader = Some(other),
                Reply::NotLeader(_) | Reply::Refused(MemberChangeError::InProgress) => {
                    sleep(RETRY_DELAY).await;
                    leader = self.status().leader;
                }
                Reply::Interrupted => return Ok(LeaderReply::Interrupted),
                Reply::Failed(reason) => return Err(self.interrupted().unwrap_or(ProposeError::Stopped { reason })),
                other => return Ok(LeaderReply::Reply(other)),
            }
        }
    }

    async fn handle_as_leader(&self, request: Request) -> Reply {
        match request {
            Request::Propose(command) => self.write_as_leader(command).await,
            Request::ReadIndex => self.read_index().await,
            Request::Change(change) => self.change_as_leader(change).await,
            other => Reply::Failed(format!("not a request for the leader: {other:?}")),
        }
    }

    async fn call_peer(&self, target: RaftId, request: Request) -> Result<Reply, TransportError> {
        let status = self.status();
        let Some(member) = status.voters.get(&target).or_else(|| status.learners.get(&target)) else {
            let addr = format!("manager {target}");
            return Err(TransportError::Unreached { addr, why: "not a known Raft member".to_owned() });
        };
        let lost = || TransportError::Lost { addr: member.addr.to_string(), why: "the leader changed".to_owned() };
        tokio::select! {
            biased;
            reply = self.inner.client.request(target, member, request) => reply,
            () = self.leader_changes() => Err(lost()),
        }
    }

    /// Returns when the leader or term changes. The old leader may be partitioned and never answer.
    async fn leader_changes(&self) {
        let now = self.status();
        let changed = self.watch().until(|status| (status.term, status.leader) != (now.term, now.leader)).await;
        if changed.is_none() {
            std::future::pending::<()>().await; // shut down: the status no longer changes
        }
    }

    fn stopped(&self) -> Option<ProposeError> {
        self.status().stopped.map(|reason| ProposeError::Stopped { reason })
    }

    /// The error for a request that was pending when this manager stopped, as on a full disk. Its outcome is unknown.
    fn interrupted(&self) -> Option<ProposeError> {
        let reason = self.status().stopped?;
        Some(ProposeError::Stopped { reason: format!("{reason}. The request may still take effect") })
    }

    /// Pings all voters. Without a quorum, returns an error that names the unreachable ones.
    async fn missing_quorum(&self) -> Option<ProposeError> {
        let voters = self.status().voters;
        let total = voters.len();
        if total == 0 {
            // This manager has joined but has no log yet.
            return Some(ProposeError::Late { waited_ms: 0 });
        }
        let needed = total / 2 + 1;
        let missing = self.missing_of(voters, PING_TIMEOUT).await;
        let too_few = total - missing.len() < needed;
        too_few.then_some(ProposeError::NoQuorum { needed, total, missing })
    }

    /// Address and node id of each member that does not answer a ping in time.
    pub(super) async fn missing_of(&self, members: BTreeMap<RaftId, RaftMember>, within: Duration) -> Vec<String> {
        let others = members.into_iter().filter(|(id, _)| *id != self.id());
        join_all(others.map(|(id, member)| self.missing(id, member, within))).await.into_iter().flatten().collect()
    }

    pub(super) async fn missing(&self, id: RaftId, member: RaftMember, within: Duration) -> Option<String> {
        let pinged = timeout(within, self.inner.client.request(id, &member, Request::Ping)).await;
        match pinged {
            Ok(Ok(Reply::Pong)) => None,
            _ => Some(format!("{} (node {})", member.addr, member.node_id)),
        }
    }
}
