//! Graceful restart: distinguishes a node whose daemon is restarting from a dead node.
//!
//! When a daemon exits, crashes or hangs, its tasks and data path keep working. A port holder process shares its
//! listening socket, so the kernel accepts connections while either process lives. An unresponsive member gets a TCP
//! probe: if it connects, the daemon is *away*; if it is refused or times out, the node is down. The probe starts with
//! the suspicion, so it does not delay the detection of a dead machine.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::State;

use super::{Detector, Event, Identity, Liveness, MAX_DIRECT_FANOUT, NodeKey, ProbeTiming, Transmit};

/// A member that is away for longer is down even if its port is open: a hung daemon holds its own port.
pub const MAX_RESTART_GRACE: Duration = Duration::from_secs(120);

/// The result of a TCP probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortState {
    /// Not answered yet.
    Probing,
    /// A process holds the listening socket.
    Held,
    /// The connection was refused.
    Closed,
    /// The host does not answer.
    Silent,
}

/// A member that does not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GracefulRestart {
    generation: u64,
    port_state: PortState,
    /// SWIM declared the member dead, and the grace period is running.
    down: bool,
    /// Probing has ended: the grace period expired, or the member left.
    over: bool,
}

/// The members that do not answer.
pub(super) type GracefulRestarts = BTreeMap<NodeKey, GracefulRestart>;

impl Detector {
    /// Starts TCP probes of unresponsive members, and drops the entries of those that are back.
    pub(super) fn mark_restarting(&mut self, now: Duration) {
        if !std::mem::take(&mut self.restarts_stale) {
            return;
        }
        // In large clusters every node learns of each suspicion and most are false, so only dead members are probed.
        let asks_early = self.protocol.num_members() <= MAX_DIRECT_FANOUT;
        let missed = |state: State| state == State::Down || (state == State::Suspect && asks_early);
        let absent: BTreeMap<NodeKey, (Identity, State)> = self
            .others()
            .filter(|member| missed(member.state()))
            .map(|member| (member.id().node, (*member.id(), member.state())))
            .collect();
        self.restarts
            .retain(|node, restart| absent.get(node).is_some_and(|(id, _)| id.generation == restart.generation));
        let members = self.protocol.iter_membership_state().len();
        for (node, (id, state)) in absent {
            let generation = id.generation;
            let restart = *self.restarts.entry(node).or_insert_with(|| {
                let timing = ProbeTiming::of(self.round_trips.of(node), members);
                self.out.push(Transmit::TcpProbe { node, generation, at: id.address, timing });
                self.timers.add(now + timing.verdict_timeout(), Event::Unanswered(node, generation));
                GracefulRestart { generation, port_state: PortState::Probing, down: false, over: false }
            });
            if state == State::Down && !restart.down {
                self.restarts.insert(node, GracefulRestart { down: true, ..restart });
                if !restart.over {
                    self.timers.add(now + MAX_RESTART_GRACE, Event::Overdue(node, generation));
                }
            }
        }
    }

    /// Records that a node left gracefully and needs no probe.
    pub(super) fn has_left(&mut self, id: Identity) {
        let restart =
            GracefulRestart { generation: id.generation, port_state: PortState::Closed, down: true, over: true };
        self.restarts.insert(id.node, restart);
        // Another member may have passed the news on first, while the node's port was still open.
        self.stale = true;
    }

    /// Whether this member should still be probed over TCP.
    pub fn is_missed(&self, node: NodeKey, generation: u64) -> bool {
        self.restarts.get(&node).is_some_and(|restart| restart.generation == generation && !restart.over)
    }

    /// Records the result of a TCP probe.
    pub fn probed(&mut self, node: NodeKey, generation: u64, port_state: PortState) {
        if self.is_missed(node, generation)
            && let Some(restart) = self.restarts.get_mut(&node)
        {
            self.stale |= restart.port_state != port_state;
            restart.port_state = port_state;
        }
    }

    pub(super) fn unanswered(&mut self, node: NodeKey, generation: u64) {
        let asked =
            |restart: &GracefulRestart| restart.generation == generation && restart.port_state == PortState::Probing;
        if self.restarts.get(&node).is_some_and(asked) {
            self.probed(node, generation, PortState::Silent);
        }
    }

    pub(super) fn overdue(&mut self, node: NodeKey, generation: u64) {
        if let Some(restart) = self.restarts.get_mut(&node).filter(|restart| restart.generation == generation) {
            if restart.port_state == PortState::Held {
                (restart.port_state, self.stale) = (PortState::Closed, true);
            }
            restart.over = true;
        }
    }

    pub(super) fn port_state(&self, id: &Identity) -> Option<PortState> {
        self.restarts.get(&id.node).filter(|restart| restart.generation == id.generation).map(|it| it.port_state)
    }

    /// Combines a member's SWIM state with the result of its TCP probe.
    pub(super) fn liveness(&self, member: &foca::Member<Identity>) -> Liveness {
        match (member.state(), self.port_state(member.id())) {
            (State::Down, Some(PortState::Held)) => Liveness::Away,
            (State::Down, Some(PortState::Probing)) => Liveness::Suspect,
            (State::Down, Some(PortState::Closed | PortState::Silent) | None) => Liveness::Down,
            (State::Suspect, _) => Liveness::Suspect,
            (State::Alive, _) => Liveness::Alive,
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::super::super::encryption::RingKey;
    use super::super::{KeyRing, LocalIdentity, MemberEntry, MemberState, Rebroadcast, Timing};
    use super::*;

    #[test]
    fn a_node_that_has_left_is_down_even_if_a_probe_found_its_port_open() {
        let me = LocalIdentity { node: NodeKey(1), boot_id: 1 };
        let ring = KeyRing::new(vec![RingKey { number: 1, secret: [1; _] }]).unwrap();
        let mut detector =
            Detector::new(me, ([10, 0, 0, 1], 7946).into(), Timing::default(), ring, StdRng::seed_from_u64(1)).unwrap();
        let id = Identity { node: NodeKey(2), address: ([10, 0, 0, 2], 7946).into(), generation: 1 };
        for state in [MemberState::Alive, MemberState::Down] {
            detector.merge_members(vec![MemberEntry { id, incarnation: 0, state }], Rebroadcast::Silently);
            detector.apply_effects(Duration::ZERO);
        }
        detector.probed(id.node, id.generation, PortState::Held);
        assert_eq!(detector.members()[&id.node].liveness, Liveness::Away);
        detector.has_left(id);
        assert_eq!(detector.members()[&id.node].liveness, Liveness::Down);
    }
}
