//! The leader's side of promotion and demotion (SwarmKit's role manager).
//!
//! A promoted node first receives a Raft id in its session, obtains a manager certificate and opens its log. It
//! replicates as a learner and becomes a voter once it has caught up. An earlier vote could deadlock the swarm: writes
//! might need the new voter, whose certificate needs a write. Demotion takes the same steps in reverse.
//!
//! The operator sets `spec.role`. The leader and the node (by its plan) then take the steps below. Each is recorded in the store
//! or the Raft configuration, so a new leader can continue. It first completes any joint configuration left by its predecessor.
//!
//! | State | Actor | Condition | Action |
//! |---|---|---|---|
//! | worker | leader | the role is manager, and the node has reported its address | assign a new Raft ID |
//! | ID assigned | node | its session delivers the ID | get a manager certificate (a write), create an empty log, listen |
//! | listening | leader | it answers a ping | add it as learner |
//! | learner | leader | rule 1 | make it a voter by joint consensus |
//! | voter | leader | the role is worker, and rule 5 | transfer leadership if needed; remove vote, learner and ID |
//! | removed | node | its session says worker, without an ID | delete log and backups, get a worker certificate |
//!
//! A node that receives a higher ID than its log has was demoted and promoted while offline, and starts with an empty log.
//!
//! # Rules
//!
//! Raft keeps the log consistent through any membership change. These rules also keep the swarm writable and its tasks running.
//! `node::simulation` checks them.
//!
//! **1. A learner becomes a voter only after it has caught up and just answered a ping.** Caught up means that it has all entries
//! from before the request. Commits may need it as soon as the new configuration is appended. The ping uses mutual TLS, which
//! proves that its certificate is already committed. A node with a blocked port never counts towards a quorum, and can be demoted
//! or removed at any time.
//!
//! **2. Only missed heartbeats in the current term count.** Agents talk only to the leader, so each timeout starts with the
//! leadership and excludes time in which the leader was stalled. Before marking a node down, the leader has a quorum confirm it
//! within one second. An isolated leader hears no agent, and Raft could commit its verdict after the partition heals.
//!
//! - A leader whose port is blocked keeps its quorum, because it dials its followers, but has no sessions except its own. It
//!   marks nodes that are alive in gossip as `Disconnected`, and transfers leadership after 7 s if the others form a quorum.
//! - A leader without a quorum for 4 s, from a partition or a hung disk, closes its sessions so that agents find its successor in
//!   time.
//!
//! **3. A manager accepts the log from any holder of a manager certificate, unless its own records are known to be newer.** While
//! it catches up, its records may show the leader as a worker or not at all. Trusting them would block the entries that correct
//! them. The first matching row applies:
//!
//! | Caller | Accepted as manager |
//! |---|---|
//! | recorded as removed | no: node IDs are never reused |
//! | named as manager in this node's session | yes: sessions are ahead of the log |
//! | any, while there are no records | only if no session has named a manager, so that a removed manager cannot capture a new one |
//! | not recorded, or with a certificate that expires later than the recorded one | yes: certificates are recorded before they are issued |
//! | any other | as recorded |
//!
//! **4. After a write with an unknown outcome, controllers wait for a no-op transaction of the same term.** A leader's proposals
//! are ordered, so the write is applied before the no-op or never. Controller transactions are also fenced by term. Every plan
//! therefore sees all earlier plans, and no slot is filled twice.
//!
//! **5. A voter is removed only if a majority of the remaining voters responds.** The API checks before accepting the demotion,
//! and the leader again before changing the configuration. Each voter must sync a write within 4 s, which excludes full and hung
//! disks. A command thus cannot destroy the quorum, though a later failure can.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_base::report::chain;
use mesh_cluster::raft::{Follower, Raft, RaftId, RaftMember, Status};
use mesh_model::cluster::Cluster;
use mesh_model::format;
use mesh_model::id::NodeId;
use mesh_model::node::{ManagerStatus, Node, Reachability, Role};
use mesh_store::{Error, Kind, Rejection, Store, Tables};
use tokio::time::Instant;

use super::former_hostnames;
use super::term::{Duty, Next, Term, Wake};
use super::unregistered::Unregistered;

/// Poll interval without changes of nodes, to notice a learner catching up.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// A manager that has not answered for this long is shown as unreachable.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);
/// A follower counts as responding if it did so within this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Lag in log entries above which a manager is shown as behind and a learner is not promoted.
const MAX_LAG: u64 = 500;

/// The duty to promote and demote, and to forget nodes and names that nothing uses.
pub(super) struct Roles<'a> {
    raft: &'a Raft,
    silent: BTreeMap<RaftId, Instant>,
    unregistered: Unregistered,
    names_checked_at: Instant,
}

impl<'a> Roles<'a> {
    pub(super) fn new(raft: &'a Raft) -> Self {
        Self { raft, silent: BTreeMap::new(), unregistered: Unregistered::default(), names_checked_at: Instant::now() }
    }
}

impl Duty for Roles<'_> {
    const NAME: &'static str = "change the roles of nodes";
    const WAKE: Wake = Wake { at_change: |kind| matches!(kind, Kind::Cluster | Kind::Node), after: POLL_INTERVAL };

    async fn pass(&mut self, term: &Term) -> Result<Next, mesh_control::Error> {
        let view = term.store.view();
        let status = self.raft.status();
        let following = follow(&view, &status, &self.raft.followers(), &mut self.silent, Instant::now());
        // A step that fails holds up no other.
        for step in plan(&view, &status, &following) {
            match execute(self.raft, &term.store, term.number, &step).await {
                Ok(()) => {}
                Err(error @ Error::Rejected(Rejection::TermEnded { .. })) => return Err(error.into()),
                Err(error) => tracing::debug!(error = chain(&error), ?step, "role change failed; retrying"),
            }
        }
        self.unregistered.reap(&term.store, Some(term.number), Instant::now()).await;
        if self.names_checked_at.elapsed() >= former_hostnames::INTERVAL {
            self.names_checked_at = Instant::now();
            former_hostnames::forget_unused(&term.store, Some(term.number)).await;
        }
        Ok(Next::Wait)
    }
}

/// A manager's replication state, which decides its reachability and its promotion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicationState {
    /// Briefly unresponsive: its status stays unchanged.
    Unclear,
    /// Unresponsive.
    Silent,
    /// Catching up.
    Behind,
    /// Up to date.
    Current,
}

/// One step of a role change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RoleAction {
    /// Completes an interrupted joint consensus.
    FinishJointConsensus,
    /// Allocates a Raft id.
    AllocateId(NodeId, RaftMember),
    /// Adds a learner.
    Add(u64, RaftMember),
    /// Updates a member's address.
    Relocate(u64, RaftMember),
    /// Promotes a learner to voter.
    Promote(u64),
    /// Removes a manager from Raft and makes it a worker.
    Drop(NodeId, u64),
    /// Demotes a node that has no Raft id yet.
    Demote(NodeId),
    /// Removes a Raft member whose node is gone.
    Forget(u64),
    /// Updates the manager status.
    SetStatus(NodeId, ManagerStatus),
    /// Raises the cluster's format to one that all nodes read.
    Raise(u32),
}

/// The replication state of each manager. `silent` records since when each unresponsive one has been so.
fn follow(
    view: &Tables,
    status: &Status,
    followers: &BTreeMap<RaftId, Follower>,
    silent: &mut BTreeMap<RaftId, Instant>,
    now: Instant,
) -> BTreeMap<RaftId, ReplicationState> {
    let managers = view.nodes().iter().filter_map(|node| node.manager.as_ref().map(|manager| manager.raft_id));
    let mut how = |id| {
        if status.leader == Some(id) {
            return ReplicationState::Current;
        }
        match followers.get(&id) {
            Some(Follower { matched, silent: Some(since) }) if *since < RESPONSE_TIMEOUT => {
                silent.remove(&id);
                let lacks = status.last.saturating_sub(matched.unwrap_or(0));
                if lacks > MAX_LAG { ReplicationState::Behind } else { ReplicationState::Current }
            }
            _ if now - *silent.entry(id).or_insert(now) < UNREACHABLE_TIMEOUT => ReplicationState::Unclear,
            _ => ReplicationState::Silent,
        }
    };
    let following: BTreeMap<_, _> = managers.map(|id| (id, how(id))).collect();
    silent.retain(|id, _| following.contains_key(id));
    following
}

/// Compares the desired roles with the Raft membership.
pub(super) fn plan(view: &Tables, status: &Status, following: &BTreeMap<RaftId, ReplicationState>) -> Vec<RoleAction> {
    let mut actions = Vec::from_iter(status.is_changing.then_some(RoleAction::FinishJointConsensus));
    for node in view.nodes().iter() {
        match (node.spec.role, &node.manager) {
            (Role::Manager, None) => {
                if let Some(addr) = node.listens {
                    actions.push(RoleAction::AllocateId(node.id, RaftMember { node_id: node.id, addr }));
                }
            }
            (Role::Manager, Some(manager)) => {
                let raft_id = manager.raft_id;
                let how = following.get(&raft_id).copied().unwrap_or(ReplicationState::Unclear);
                let has_vote = status.voters.contains_key(&raft_id);
                let member = RaftMember { node_id: node.id, addr: node.listens.unwrap_or(manager.addr) };
                let known = status.voters.get(&raft_id).or_else(|| status.learners.get(&raft_id));
                if known.is_none() {
                    actions.push(RoleAction::Add(raft_id, member));
                } else if known != Some(&member) {
                    actions.push(RoleAction::Relocate(raft_id, member));
                } else if !has_vote && how == ReplicationState::Current {
                    actions.push(RoleAction::Promote(raft_id));
                }
                let updated = manager_status(manager, status.leader == Some(raft_id), has_vote, how);
                let updated = ManagerStatus { addr: member.addr, ..updated };
                if updated != *manager {
                    actions.push(RoleAction::SetStatus(node.id, updated));
                }
            }
            (Role::Worker, Some(manager)) => actions.push(RoleAction::Drop(node.id, manager.raft_id)),
            // Its promotion never started.
            (Role::Worker, None) if node.role == Role::Manager => actions.push(RoleAction::Demote(node.id)),
            (Role::Worker, None) => {}
        }
    }
    let known = |raft_id: u64| {
        view.nodes().iter().any(|node| node.manager.as_ref().is_some_and(|manager| manager.raft_id == raft_id))
    };
    let members = status.voters.keys().chain(status.learners.keys());
    actions.extend(members.filter(|raft_id| !known(**raft_id)).map(|raft_id| RoleAction::Forget(*raft_id)));
    let format = format::of_all(view.nodes().iter().map(AsRef::as_ref));
    actions.extend(view.cluster().filter(|cluster| cluster.format < format).map(|_| RoleAction::Raise(format)));
    actions
}

/// The status shown to users. Reachable means that the manager could become leader.
fn manager_status(manager: &ManagerStatus, leader: bool, has_vote: bool, how: ReplicationState) -> ManagerStatus {
    let silent = |hint: &str| format!("manager does not answer the leader at {}{hint}", manager.addr);
    let (reachability, message) = match how {
        ReplicationState::Unclear => (manager.reachability, manager.message.clone()),
        ReplicationState::Silent if has_vote => (Reachability::Unreachable, silent("")),
        ReplicationState::Silent => (Reachability::Unreachable, silent(": is this port open there?")),
        ReplicationState::Behind => (Reachability::Unknown, "manager is catching up with the log".to_owned()),
        ReplicationState::Current if has_vote => (Reachability::Reachable, String::new()),
        ReplicationState::Current => (Reachability::Unknown, String::new()),
    };
    ManagerStatus { leader, reachability, message, ..manager.clone() }
}

async fn execute(raft: &Raft, store: &Store, term: u64, step: &RoleAction) -> Result<(), Error> {
    match step {
        RoleAction::FinishJointConsensus => {
            raft.finish_joint_consensus().await.map_err(|error| Error::Refused(error.to_string()))
        }
        RoleAction::AllocateId(id, member) => {
            let done = store.update_fenced(Some(term), |tx| {
                let Some(cluster) = tx.cluster().map(|cluster| cluster.id) else { return Ok(()) };
                let mut raft_id = 0;
                tx.modify::<Cluster>(cluster, |cluster| {
                    cluster.last_raft_id += 1;
                    raft_id = cluster.last_raft_id;
                })?;
                tx.modify::<Node>(*id, |node| {
                    node.role = Role::Manager;
                    node.manager = Some(ManagerStatus {
                        raft_id,
                        addr: member.addr,
                        leader: false,
                        reachability: Reachability::Unknown,
                        message: String::new(),
                    });
                })
            });
            done.await
        }
        RoleAction::Add(raft_id, member) => {
            raft.add(*raft_id, *member).await.map_err(|error| Error::Refused(error.to_string()))
        }
        RoleAction::Relocate(raft_id, member) => {
            raft.relocate(*raft_id, *member).await.map_err(|error| Error::Refused(error.to_string()))
        }
        RoleAction::Promote(raft_id) => raft.promote(*raft_id).await.map_err(|error| Error::Refused(error.to_string())),
        RoleAction::Drop(id, raft_id) => {
            leave(raft, *raft_id).await?;
            let done = store.update_fenced(Some(term), |tx| {
                tx.modify::<Node>(*id, |node| (node.role, node.manager) = (Role::Worker, None))
            });
            done.await
        }
        RoleAction::Demote(id) => {
            store.update_fenced(Some(term), |tx| tx.modify::<Node>(*id, |node| node.role = Role::Worker)).await
        }
        RoleAction::Forget(raft_id) => leave(raft, *raft_id).await,
        RoleAction::SetStatus(id, status) => {
            store
                .update_fenced(Some(term), |tx| tx.modify::<Node>(*id, |node| node.manager = Some(status.clone())))
                .await
        }
        RoleAction::Raise(format) => {
            tracing::info!(
                format,
                "all nodes are upgraded: raising the swarm's format, which older versions cannot read"
            );
            let done = store.update_fenced(Some(term), |tx| {
                let Some(cluster) = tx.cluster().map(|cluster| cluster.id) else { return Ok(()) };
                tx.modify::<Cluster>(cluster, |cluster| cluster.raise(*format))
            });
            done.await
        }
    }
}

async fn leave(raft: &Raft, raft_id: u64) -> Result<(), Error> {
    let left = async {
        if raft.status().voters.contains_key(&raft_id) {
            raft.demote(raft_id).await?;
        }
        raft.remove(raft_id).await
    };
    left.await.map_err(|error| Error::Refused(error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use jiff::Timestamp;

    use super::*;
    use mesh_model::clock::Clock;
    use mesh_model::id::NodeId;
    use mesh_store::{Store, View};

    fn member(id: u64) -> RaftMember {
        let last = u8::try_from(id).unwrap();
        RaftMember { node_id: NodeId::from_u128(id.into()), addr: ([192, 0, 2, last], 2377).into() }
    }

    /// Manager 1 leads with a log of a thousand entries; manager 2 has a Raft id.
    async fn two_managers() -> View {
        let store = Store::local(Clock::new(|| Timestamp::UNIX_EPOCH));
        let manager = |id: u64| {
            let RaftMember { node_id, addr } = member(id);
            let mut node = Node::new(node_id, Role::Manager);
            let reachability = if id == 1 { Reachability::Reachable } else { Reachability::Unknown };
            node.manager =
                Some(ManagerStatus { raft_id: id, addr, leader: id == 1, reachability, message: String::new() });
            node
        };
        store.update(|tx| [1, 2].into_iter().try_for_each(|id| tx.create(manager(id)))).await.unwrap();
        store.view()
    }

    fn status(voters: &[u64], learners: &[u64]) -> Status {
        let members = |ids: &[u64]| ids.iter().map(|id| (*id, member(*id))).collect::<BTreeMap<_, _>>();
        Status {
            id: 1,
            term: 1,
            leader: Some(1),
            is_leader: true,
            voters: members(voters),
            learners: members(learners),
            is_changing: false,
            applied: 1000,
            last: 1000,
            snapshot: 0,
            stopped: None,
        }
    }

    /// The actions for manager 2 and its status, after ten seconds of observation.
    fn decided(view: &Tables, status: &Status, follower: Option<Follower>) -> (Vec<RoleAction>, Option<ManagerStatus>) {
        let followers: BTreeMap<_, _> = follower.map(|follower| (2, follower)).into_iter().collect();
        let (begin, mut silent) = (Instant::now(), BTreeMap::new());
        follow(view, status, &followers, &mut silent, begin);
        let following = follow(view, status, &followers, &mut silent, begin + Duration::from_secs(10));
        let (updated, actions): (Vec<_>, Vec<_>) =
            plan(view, status, &following).into_iter().partition(|it| matches!(it, RoleAction::SetStatus(..)));
        let updated = updated.into_iter().find_map(|it| match it {
            RoleAction::SetStatus(id, status) if id == member(2).node_id => Some(status),
            _ => None,
        });
        (actions, updated)
    }

    #[tokio::test]
    async fn a_vote_is_given_to_who_answers_and_has_the_log() {
        let view = two_managers().await;
        let learner = status(&[1], &[2]);
        let answers = |matched| Some(Follower { matched, silent: Some(Duration::from_millis(50)) });
        let silent = Some(Follower { matched: Some(1000), silent: Some(Duration::from_secs(9)) });
        let rows = [
            (&status(&[1], &[]), None, vec![RoleAction::Add(2, member(2))], Reachability::Unreachable),
            (&learner, Some(Follower { matched: None, silent: None }), vec![], Reachability::Unreachable),
            (&learner, silent, vec![], Reachability::Unreachable),
            (&learner, answers(Some(20)), vec![], Reachability::Unknown),
            (&learner, answers(Some(999)), vec![RoleAction::Promote(2)], Reachability::Unknown),
            (&status(&[1, 2], &[]), answers(Some(999)), vec![], Reachability::Reachable),
            (&status(&[1, 2], &[]), answers(Some(20)), vec![], Reachability::Unknown),
            (&status(&[1, 2], &[]), silent, vec![], Reachability::Unreachable),
        ];
        for (status, follower, actions, reachability) in rows {
            let (done, updated) = decided(&view, status, follower);
            assert_eq!(done, actions, "{follower:?}");
            let updated = updated.map_or(Reachability::Unknown, |updated| updated.reachability);
            assert_eq!(updated, reachability, "{follower:?} {status:?}");
        }
    }

    #[tokio::test]
    async fn a_short_silence_changes_nothing_that_is_shown() {
        let view: View = Arc::clone(&two_managers().await);
        let voters = status(&[1, 2], &[]);
        let following = follow(&view, &voters, &BTreeMap::new(), &mut BTreeMap::new(), Instant::now());
        assert_eq!(plan(&view, &voters, &following), []);
    }
}
