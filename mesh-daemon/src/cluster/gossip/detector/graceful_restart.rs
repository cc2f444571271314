//! Members that do not answer: is somebody keeping their place?
//!
//! A daemon that ends, crashes or hangs leaves its tasks running and its packet path in force. Beside it a
//! holder has its listening socket, so that the kernel there takes connections as long as one of the two
//! lives. Whoever misses a member knocks: a connection that is taken says that the machine and its processes
//! are there and the daemon is *away*; one that is refused, or not answered, says that they are not. The knock
//! begins with the suspicion, so that the death of a machine is not believed later for it.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::State;

use super::{Detector, Event, Identity, Liveness, MAX_DIRECT_FANOUT, NodeKey, Transmit};

/// So long a member that the protocol holds for dead is doubted only, until a knock is answered: the holder's
/// kernel answers within a round trip.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// Who has been away for longer is dead, whoever keeps its place: a daemon that hangs keeps its own.
pub const MAX_RESTART_GRACE: Duration = Duration::from_secs(120);
/// How many places are knocked at, at a time; who is missed beyond that is taken for dead unasked.
const MAX_PROBES: usize = 64;

/// What a knock has brought.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortState {
    /// Not answered yet.
    Asked,
    /// Somebody has the socket.
    Held,
    /// Nobody has: refused, or silence.
    Empty,
}

/// A member that does not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GracefulRestart {
    generation: u64,
    port_state: PortState,
    /// The protocol holds it for dead, and the end of its absence is set.
    down: bool,
    /// No knock changes anything any more: it has been away for too long, or it said good-bye.
    over: bool,
}

/// The members that do not answer.
pub(super) type GracefulRestarts = BTreeMap<NodeKey, GracefulRestart>;

impl Detector {
    /// Begins to knock where somebody is missed, and forgets who is back.
    pub(super) fn mark_restarting(&mut self, now: Duration) {
        if !std::mem::take(&mut self.unseen) {
            return;
        }
        // Among many a suspicion is a rumour to all, and most are groundless: there only death is asked about.
        let asks_early = self.protocol.num_members() <= MAX_DIRECT_FANOUT;
        let missed = |state: State| state == State::Down || (state == State::Suspect && asks_early);
        let absent: BTreeMap<NodeKey, (Identity, State)> = self
            .others()
            .filter(|member| missed(member.state()))
            .map(|member| (member.id().node, (*member.id(), member.state())))
            .collect();
        self.restarts
            .retain(|node, restart| absent.get(node).is_some_and(|(id, _)| id.generation == restart.generation));
        let mut probes = self.restarts.values().filter(|restart| !restart.over).count();
        for (node, (id, state)) in absent {
            let generation = id.generation;
            let restart = *self.restarts.entry(node).or_insert_with(|| {
                let over = probes >= MAX_PROBES;
                if !over {
                    probes += 1;
                    self.out.push(Transmit::TcpProbe { node, generation, at: id.address });
                    self.timers.add(now + PROBE_TIMEOUT, Event::Unanswered(node, generation));
                }
                let port_state = if over { PortState::Empty } else { PortState::Asked };
                GracefulRestart { generation, port_state, down: false, over }
            });
            if state == State::Down && !restart.down {
                self.restarts.insert(node, GracefulRestart { down: true, ..restart });
                if !restart.over {
                    self.timers.add(now + MAX_RESTART_GRACE, Event::Overdue(node, generation));
                }
            }
        }
    }

    /// A node has said good-bye: there is nothing to ask.
    pub(super) fn has_left(&mut self, id: Identity) {
        let restart =
            GracefulRestart { generation: id.generation, port_state: PortState::Empty, down: true, over: true };
        self.restarts.insert(id.node, restart);
    }

    /// Whether knocks at this one's place are still of use.
    pub fn is_missed(&self, node: NodeKey, generation: u64) -> bool {
        self.restarts.get(&node).is_some_and(|restart| restart.generation == generation && !restart.over)
    }

    /// What a knock has brought.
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
            |restart: &GracefulRestart| restart.generation == generation && restart.port_state == PortState::Asked;
        if self.restarts.get(&node).is_some_and(asked) {
            self.probed(node, generation, PortState::Empty);
        }
    }

    pub(super) fn overdue(&mut self, node: NodeKey, generation: u64) {
        self.probed(node, generation, PortState::Empty);
        if let Some(restart) = self.restarts.get_mut(&node).filter(|restart| restart.generation == generation) {
            restart.over = true;
        }
    }

    /// What is believed of a member.
    pub(super) fn liveness(&self, member: &foca::Member<Identity>) -> Liveness {
        let id = member.id();
        let restart = self.restarts.get(&id.node).filter(|restart| restart.generation == id.generation);
        match (member.state(), restart.map(|restart| restart.port_state)) {
            (State::Down, Some(PortState::Held)) => Liveness::Away,
            (State::Down, Some(PortState::Asked)) => Liveness::Suspect,
            (State::Down, Some(PortState::Empty) | None) => Liveness::Down,
            (State::Suspect, _) => Liveness::Suspect,
            (State::Alive, _) => Liveness::Alive,
        }
    }
}
