//! The agent's side of gossip: it names the peers, reports the local tasks that have stopped, and reads what the peers report.

pub(crate) mod encryption;
pub(crate) mod lost_tasks;
pub(crate) mod node_report;
pub(crate) mod reach;
mod silent_hosts;
pub(crate) mod tunnels;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_cluster::gossip::{self, Liveness, Members, NodeKey, Peer};
use mesh_model::ailment::Sickness;
use mesh_model::assignment::{Assignments, Backend};
use mesh_model::id::{NodeId, TaskId};
use mesh_model::network::HOST_ID;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use self::lost_tasks::Endangered;
use self::node_report::{Broadcaster, LocalBackends, NodeReport, TunnelState};
use self::silent_hosts::SilentHosts;
use self::tunnels::{Targets, Tunnels};
use super::desired::GossipState;
use super::outliers::{Doubt, Doubts};
use crate::network::task_network::{Readiness, TaskNetwork};
use crate::snapshot::part::set_if_changed;

/// The time that peers have to answer a daemon which has started without a manager.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The further time for the TCP probes of those that have not.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// By this time after its start, a leader has marked the nodes down that have not registered.
const LEADER_TIMEOUT: Duration = Duration::from_secs(35);

/// What follows for the local tasks from the reports of all nodes.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct PeerStatus {
    /// The local tasks that are sick, once the rule of ejection has been applied.
    pub(super) sick: BTreeMap<TaskId, Sickness>,
    /// See [`GossipState::lacks_substitution`].
    pub(super) lacks_substitution: bool,
}

/// This node's view of the others.
pub(super) struct Peers {
    own: NodeId,
    gossip: gossip::Handle,
    members: watch::Receiver<Arc<Members>>,
    /// Whether the user is draining this node.
    draining: watch::Receiver<bool>,
    broadcaster: Broadcaster,
    /// The peers in the assignments.
    known: Vec<Peer>,
    started_at: Instant,
    /// Whether those of `known` that never answered have been probed.
    is_probed: bool,
    is_settled: bool,
    /// How long a node that hears nobody believes its own probes over the leader.
    leader_timeout: Duration,
    /// The nodes that were dead and have not reported since. After a reboot, their last report lists none of the lost tasks.
    unconfirmed: BTreeSet<NodeId>,
    silent_hosts: SilentHosts,
    pub(super) endangered: watch::Sender<Endangered>,
    pub(super) targets: watch::Sender<Targets>,
    tunnels: watch::Receiver<Tunnels>,
    doubts: watch::Receiver<Doubts>,
    status: watch::Sender<PeerStatus>,
    /// The time of the last pass.
    followed_at: Instant,
}

impl Peers {
    pub(super) fn new(
        own: NodeId,
        gossip: gossip::Handle,
        draining: watch::Receiver<bool>,
        broadcaster: Broadcaster,
        tunnels: watch::Receiver<Tunnels>,
        doubts: watch::Receiver<Doubts>,
        status: watch::Sender<PeerStatus>,
    ) -> Self {
        let (members, started_at) = (gossip.members(), Instant::now());
        Self {
            own,
            gossip,
            members,
            draining,
            broadcaster,
            known: Vec::new(),
            started_at,
            is_probed: false,
            is_settled: false,
            leader_timeout: LEADER_TIMEOUT,
            unconfirmed: BTreeSet::new(),
            silent_hosts: SilentHosts::default(),
            endangered: watch::Sender::default(),
            targets: watch::Sender::default(),
            tunnels,
            doubts,
            status,
            followed_at: started_at,
        }
    }

    /// Tells gossip of the assigned members, and returns what it knows of them.
    pub(super) fn follow(&mut self, assignments: &Assignments, has_session: bool) -> GossipState {
        let others = assignments.members.values().filter(|member| member.id != self.own);
        let peers = others.filter_map(|member| {
            Some(Peer { node: NodeKey(member.id.to_u128()), address: member.gossip?, generation: None })
        });
        let peers: Vec<_> = peers.collect();
        if peers != self.known {
            let is_removed = |peer: &&Peer| !assignments.members.contains_key(&NodeId::from_u128(peer.node.0));
            self.known.iter().filter(is_removed).for_each(|peer| self.gossip.forget(peer.node));
            self.gossip.add_peers(&peers);
            (self.known, self.is_probed) = (peers, false);
        }
        self.followed_at = Instant::now();
        let age = self.followed_at - self.started_at;
        let leader_knows = has_session && age >= self.leader_timeout;
        if !leader_knows && !self.is_probed && age >= ANSWER_TIMEOUT {
            self.gossip.probe_unheard();
            self.is_probed = true;
        }
        let members = Arc::clone(&self.members.borrow_and_update());
        // The leader waits longer for a node whose daemon is away, even if its host dies meanwhile.
        if !leader_knows && members.values().any(|member| member.liveness == Liveness::Away) {
            self.leader_timeout = gossip::MAX_RESTART_GRACE;
        }
        let is_known = |peer: &Peer| {
            members
                .get(&peer.node)
                .is_some_and(|member| member.liveness == Liveness::Down || !member.metadata.is_empty())
        };
        self.is_settled |= has_session || age >= ANSWER_TIMEOUT + PROBE_TIMEOUT || self.known.iter().all(is_known);
        // A node that reaches the leader and has heard nobody is behind a firewall for gossip.
        let is_blind = leader_knows && !members.values().any(gossip::Member::was_heard);
        let mut state = if is_blind { GossipState::default() } else { gossip_state(&members, assignments) };
        self.unconfirmed.retain(|node| {
            members.get(&NodeKey(node.to_u128())).is_some_and(|member| !is_blind && !has_reported(member))
        });
        self.unconfirmed.extend(&state.dead);
        state.unconfirmed.clone_from(&self.unconfirmed);
        let backends = assignments.backends.values().take_while(|_| !state.dead.is_empty());
        let hosts = BTreeSet::from_iter(backends.map(|backend| backend.node).filter(|node| state.dead.contains(node)));
        let silent = self
            .silent_hosts
            .follow(hosts.iter().filter_map(|node| Some((*node, assignments.members.get(node)?.gossip?))));
        state.gone = lost_tasks::gone(assignments, &silent);
        state.silent = if has_session { BTreeSet::new() } else { silent };
        set_if_changed(&self.endangered, lost_tasks::endangered(assignments, &state));
        set_if_changed(&self.targets, targets(&members, assignments));
        state.indirect.extend(&self.tunnels.borrow_and_update().broken);
        state.draining.extend(self.draining.borrow_and_update().then_some(self.own));
        state
    }

    /// Whether the data path may be updated. Until then it has the previous daemon's knowledge of dead nodes and stopped tasks.
    pub(super) const fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Broadcasts the local tasks that are assigned as backends and do not serve. Adds those to `state` that the local data path must not use.
    pub(super) fn report(
        &mut self,
        assignments: &Assignments,
        links: &BTreeMap<TaskId, TaskNetwork>,
        state: &mut GossipState,
    ) {
        let serves = |backend: &&Backend| {
            let has_links = backend.networks.iter().any(|attachment| attachment.network_id != HOST_ID);
            backend.node == self.own
                && backend.service.is_some()
                && has_links
                && !backend.is_non_serving
                && !backend.draining
        };
        let is_unhealthy =
            |task: &TaskId| links.get(task).is_some_and(|linked| linked.readiness == Readiness::Unhealthy);
        let is_below = |task: &TaskId, readiness| {
            is_unhealthy(task)
                || links.get(task).is_none_or(|linked| linked.is_restarted && linked.readiness < readiness)
        };
        // The local data path comes first, or it would refuse the clients that peers send.
        let backends = assignments.backends.values().filter(serves).map(|backend| backend.id);
        let (stopped, serving): (BTreeSet<_>, _) = backends.partition(|task| is_below(task, Readiness::Linked));
        let unhealthy = stopped.iter().copied().filter(is_unhealthy).collect();
        let doubts = self.doubts.borrow_and_update().clone();
        let doubted = doubts.keys().filter(|task| serving.contains(*task));
        let (suspects, sick) = doubted.partition(|task| doubts.get(*task) == Some(&Doubt::Suspect));
        let local = LocalBackends { serving, stopped, unhealthy, sick, suspects };
        self.broadcaster.put_tasks(
            &local,
            *self.draining.borrow(),
            self.tunnels.borrow().own.max(TunnelState::Starting),
        );
        state.stopped.extend(local.stopped.iter().filter(|task| is_below(task, Readiness::Listening)));
        state.unhealthy.extend(local.unhealthy);
        state.sick.extend(local.sick);
        state.suspects.extend(local.suspects);
        let ejected = state.ejected(assignments);
        let sickness = |(task, doubt)| match doubt {
            Doubt::Sick(ailment) => Some((task, Sickness { ailment, is_ejected: ejected.contains(&task) })),
            Doubt::Suspect => None,
        };
        let sick = doubts.into_iter().filter_map(sickness).collect();
        set_if_changed(&self.status, PeerStatus { sick, lacks_substitution: state.lacks_substitution });
    }

    /// Waits until [`Self::follow`] may give another result.
    pub(super) async fn changed(&mut self) {
        let deadlines =
            [ANSWER_TIMEOUT, ANSWER_TIMEOUT + PROBE_TIMEOUT, self.leader_timeout].map(|after| self.started_at + after);
        let due = deadlines.into_iter().find(|due| *due > self.followed_at);
        tokio::select! {
            Ok(()) = self.members.changed() => {}
            Ok(()) = self.draining.changed() => {}
            Ok(()) = self.tunnels.changed() => {}
            Ok(()) = self.doubts.changed() => {}
            () = sleep_until(due.unwrap_or(self.followed_at)), if due.is_some() => {}
            () = self.silent_hosts.changed() => {}
        }
    }
}

/// Whether the member's daemon runs and has sent a report.
fn has_reported(member: &gossip::Member) -> bool {
    member.liveness == Liveness::Alive
        && NodeReport::of(member).is_some_and(|report| report.generation == member.generation)
}

/// The nodes to probe. Encrypted networks use another protocol, so VXLAN may be closed on purpose if no task is in any other.
fn targets(members: &Members, assignments: &Assignments) -> Targets {
    let attachments = assignments.backends.values().flat_map(|backend| &backend.networks);
    let mut networks = attachments.filter_map(|attachment| assignments.networks.get(&attachment.network_id));
    if !networks.any(|network| network.vni.is_some() && !network.spec.is_encrypted()) {
        return Targets::new();
    }
    let target = |(node, member): (&NodeKey, &gossip::Member)| {
        let said = NodeReport::of(member)?.tunnels;
        let state = if has_reported(member) { said } else { TunnelState::Starting };
        (said != TunnelState::Unknown && member.liveness != Liveness::Down)
            .then_some((NodeId::from_u128(node.0), state))
    };
    members.iter().filter_map(target).collect()
}

fn gossip_state(members: &Members, assignments: &Assignments) -> GossipState {
    let (mut state, mut reports) = (GossipState::default(), BTreeMap::new());
    for (node, member) in members {
        let (node, report) = (NodeId::from_u128(node.0), NodeReport::of(member).unwrap_or_default());
        state.dead.extend((member.liveness == Liveness::Down).then_some(node));
        state.draining.extend(report.is_draining.then_some(node));
        state.indirect.extend(member.is_indirect.then_some(node));
        state.lacks_substitution |= has_reported(member) && !report.substitutes;
        reports.extend(report.names_tasks().then_some((node, report)));
    }
    for Backend { id, node, .. } in assignments.backends.values().take_while(|_| !reports.is_empty()) {
        let Some(report) = reports.get(node) else { continue };
        state.stopped.extend(report.is_stopped(*id).then_some(id));
        state.unhealthy.extend(report.is_unhealthy(*id).then_some(id));
        state.sick.extend((report.is_sick(*id) == Some(true)).then_some(id));
        state.suspects.extend((report.is_sick(*id) == Some(false)).then_some(id));
    }
    state
}

#[test]
fn a_node_that_returns_counts_once_its_new_daemon_has_reported() {
    for (reported, expected) in [(None, false), (Some(1), false), (Some(2), true)] {
        let encode = |generation| {
            let mut report = NodeReport::default();
            report.generation = generation;
            postcard::to_allocvec(&report).unwrap()
        };
        let member = gossip::Member {
            address: ([192, 0, 2, 1], gossip::PORT).into(),
            generation: 2,
            liveness: Liveness::Alive,
            is_indirect: false,
            has_ended: false,
            metadata: reported.map(encode).unwrap_or_default().into(),
        };
        assert_eq!(has_reported(&member), expected, "{reported:?}");
    }
}
