//! The kinds of steps, their random selection, and the disruption that each may cause.

use std::fmt;

use anyhow::{Context as _, Result};
use rand::rngs::StdRng;
use rand::{RngExt as _, seq::IndexedRandom as _};

use crate::cluster::{Cluster, NODES};

/// How many kinds there are.
pub(crate) const STEPS: usize = KINDS.len();

/// The fault or operation of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A daemon crashes and restarts.
    Crash,
    /// A daemon is stopped and started.
    Restart,
    /// A daemon is suspended for a while.
    Hang,
    /// Everything on a machine is killed, and its daemon begins again.
    Machine,
    /// The tasks of a node are killed.
    Tasks,
    /// They are killed together with its daemon, on a machine that lives.
    OutOfMemory,
    /// All daemons are replaced.
    Upgrade,
    /// The swarm gets another root, and every node another certificate.
    Rotate,
    /// Commands that must be refused.
    Wrong,
    /// A link is down for less than the failure timeout.
    Flap,
    /// A link is down until the node is declared down.
    Cut,
    /// A machine's outgoing frames are dropped until it is declared down.
    OneWay,
    /// The switch passes nothing from or to a node for up to 12 s.
    Blink,
    /// The same while all its processes stand still, as for a snapshot.
    Pause,
    /// The same for all nodes, which run on.
    Switch,
    /// A link loses some frames.
    Loss,
    /// A link is slow.
    Delay,
    /// A replica is slow, stuck, deaf or closed for a while.
    Sick,
    /// A manager returns with an older Raft log.
    OldDisk,
    /// A clock jumps, and back.
    Clock,
    /// A disk is full for a while.
    Disk,
    /// A worker becomes a manager.
    Promote,
    /// A manager becomes a worker.
    Demote,
    /// A worker leaves, is removed and joins again.
    Rejoin,
    /// A node is emptied and takes tasks again.
    Drain,
    /// The service gets another number of tasks.
    Scale,
    /// All tasks of all services are replaced, one after the other.
    Update,
    /// The leader's daemon is killed while the database is updated.
    Leader,
    /// No leader is elected for a while, and meanwhile tasks crash and daemons restart.
    Quorum,
    /// The database moves to another node, and something fails meanwhile.
    Move,
    /// Nothing happens but the load.
    Idle,
    /// A service with megabytes of configs comes and goes.
    Configs,
    /// A service with thousands of ports comes and goes.
    Ports,
    /// A service whose image does not exist comes and goes.
    Missing,
    /// A service whose tasks end at once comes and goes.
    Loop,
}

const KINDS: [Kind; 35] = [
    Kind::Tasks,
    Kind::OutOfMemory,
    Kind::Upgrade,
    Kind::Rotate,
    Kind::Wrong,
    Kind::Crash,
    Kind::Restart,
    Kind::Hang,
    Kind::Machine,
    Kind::Flap,
    Kind::Cut,
    Kind::OneWay,
    Kind::Blink,
    Kind::Pause,
    Kind::Switch,
    Kind::Loss,
    Kind::Delay,
    Kind::Sick,
    Kind::OldDisk,
    Kind::Clock,
    Kind::Disk,
    Kind::Promote,
    Kind::Demote,
    Kind::Rejoin,
    Kind::Drain,
    Kind::Scale,
    Kind::Update,
    Kind::Leader,
    Kind::Quorum,
    Kind::Move,
    Kind::Idle,
    Kind::Configs,
    Kind::Ports,
    Kind::Missing,
    Kind::Loop,
];

impl Kind {
    /// The kind of this name, in any case.
    pub(crate) fn named(name: &str) -> Result<Self> {
        let found = KINDS.into_iter().find(|kind| format!("{kind:?}").eq_ignore_ascii_case(name));
        found.with_context(|| format!("no kind of step {name:?}; there are {KINDS:?}"))
    }

    /// Whether the node cannot take tasks for a while.
    pub(crate) fn takes_the_node_away(self) -> bool {
        [Self::Machine, Self::OutOfMemory, Self::Cut, Self::OneWay, Self::Rejoin, Self::Drain, Self::Move]
            .contains(&self)
    }
}

/// One step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Step {
    pub(crate) kind: Kind,
    /// The node that it happens to.
    pub(crate) node: usize,
    /// The magnitude, 0 to 9 if it is drawn: seconds or tasks, depending on the kind.
    pub(crate) much: u64,
}

impl Step {
    /// Settles what depends on the state of the swarm.
    pub(crate) fn aimed(self, cluster: &Cluster) -> Result<Self> {
        Ok(match self.kind {
            Kind::Leader => Self { node: cluster.nodes.leader(cluster.at(NODES))?, ..self },
            Kind::Move => Self { node: crate::moves::victim(cluster, self.much)?, ..self },
            Kind::OldDisk if !cluster.managers.contains(&self.node) => Self { node: cluster.at(NODES), ..self },
            // A node that joins again is a new one, which the database does not wait for.
            Kind::Rejoin if self.node == cluster.data.home => Self { kind: Kind::Drain, ..self },
            _ => self,
        })
    }

    /// Whether it is a reason for tasks of this service to end on this node.
    pub(crate) fn may_end_tasks_of(&self, service: &str, node: &str) -> bool {
        match self.kind {
            Kind::Update => true,
            Kind::Scale => service == "web",
            Kind::Leader => service == "db",
            Kind::Move => service == "db" || node == format!("node{}", self.node + 1),
            Kind::Blink | Kind::Pause => service == "web" && node == format!("node{}", self.node + 1),
            Kind::Machine | Kind::Tasks | Kind::OutOfMemory | Kind::Cut | Kind::OneWay | Kind::Rejoin | Kind::Drain => {
                node == format!("node{}", self.node + 1)
            }
            Kind::Upgrade
            | Kind::Rotate
            | Kind::Wrong
            | Kind::Crash
            | Kind::Restart
            | Kind::Hang
            | Kind::Flap
            | Kind::Switch
            | Kind::Loss
            | Kind::Delay
            | Kind::Sick
            | Kind::OldDisk
            | Kind::Clock
            | Kind::Disk
            | Kind::Promote
            | Kind::Demote
            | Kind::Quorum
            | Kind::Idle
            | Kind::Configs
            | Kind::Ports
            | Kind::Missing
            | Kind::Loop => false,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of node{}, {}", self.kind, self.node + 1, self.much)
    }
}

/// The next step that can be done to this swarm.
///
/// # Errors
/// There is none.
pub(crate) fn draw(chance: &mut StdRng, cluster: &Cluster) -> Result<Step> {
    let can_be = |step: &Step| {
        let is_manager = cluster.managers.contains(&step.node);
        match step.kind {
            Kind::Promote => !is_manager,
            // As many as a swarm has that survives one.
            Kind::Demote => is_manager && cluster.managers.len() > 3,
            Kind::Rejoin => !is_manager,
            _ => true,
        }
    };
    let steps = std::iter::repeat_with(|| {
        let kind = KINDS.choose(chance).copied().unwrap_or(Kind::Restart);
        Step { kind, node: chance.random_range(0..NODES), much: chance.random_range(0..10) }
    });
    let mut step = steps.take(10_000).find(can_be).context("no step can be done")?;
    if step.kind == Kind::Move {
        step.much = chance.random_range(0..=crate::moves::CASES);
    }
    // Half of the faults go where the data is.
    match chance.random_range(0..6) {
        _ if [Kind::Promote, Kind::Demote, Kind::Rejoin].contains(&step.kind) => {}
        0 | 1 => step.node = cluster.data.home,
        2 => step.node = cluster.notes_node()?,
        _ => {}
    }
    step.aimed(cluster)
}
