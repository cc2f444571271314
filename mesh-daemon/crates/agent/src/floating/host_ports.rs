//! Whether this node's ports in host mode answer. They lead to the holder's own tasks, so the address follows those.
//!
//! A handover to a host that has just become active waits up to 20 s for its task. A node on which such a task crashes three
//! times in two minutes counts as without it, until an update.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use mesh_base::cidr::Cidr;
use mesh_model::assignment::Assignments;
use mesh_model::id::TaskId;
use mesh_model::meta::Labels;
use mesh_model::service::{Port, PublishMode, port_label};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use tokio::time::Instant;

/// A node that has lost a port so often within [`LOSS_MEMORY`] counts as without it. A crash loop on all nodes would otherwise send
/// the address back and forth.
const MAX_LOSSES: usize = 3;
const LOSS_MEMORY: Duration = Duration::from_mins(2);

/// The state of the ports, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HostPorts {
    #[default]
    Served,
    /// A service has its first task here, which does not run yet.
    Starting,
    /// An update has stopped a service's task here, and its successor does not run yet.
    Updated,
    /// A service has had a task here, and none of them serves.
    Lost,
}

impl HostPorts {
    pub(super) fn of(assignments: &Assignments, stopped: &BTreeSet<TaskId>) -> Self {
        let tasks = Vec::from_iter(tasks_with_ports(assignments));

        let state = |task: &&Task| {
            let own = || tasks.iter().filter(|other| other.service_id == task.service_id);
            let has_run = || own().filter(|it| it.status.state >= TaskState::Running);
            if own().any(|it| serves(it, stopped)) {
                Self::Served
            } else if has_run().any(|it| it.spec_version == task.spec_version) {
                Self::Lost
            } else if has_run().next().is_some() {
                Self::Updated
            } else {
                Self::Starting
            }
        };
        tasks.iter().filter(|task| is_wanted(task)).map(state).max().unwrap_or_default()
    }
}

/// The services with such ports that have a task on a node, each by its lowest port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Provided {
    pub(super) served: BTreeSet<u16>,
    /// With those that are still starting.
    pub(super) assigned: BTreeSet<u16>,
}

impl Provided {
    pub(super) fn of(assignments: &Assignments, stopped: &BTreeSet<TaskId>) -> Self {
        // No client expects a port of the node's choice at the address.
        let lowest = |task| host_ports(task).map(|port| port.published_port).filter(|port| *port != 0).min();
        let wanted = || tasks_with_ports(assignments).filter(|task| is_wanted(task));
        Self {
            served: wanted().filter(|task| serves(task, stopped)).filter_map(lowest).collect(),
            assigned: wanted().filter_map(lowest).collect(),
        }
    }

    /// Whether a node that serves `theirs` has all of these and more. If neither has all, the holder stays.
    pub(super) fn is_exceeded_by(&self, theirs: &BTreeSet<u16>) -> bool {
        self.served.is_subset(theirs) && !theirs.is_subset(&self.assigned)
    }
}

/// This node's tasks of services with a port in host mode that no `bind` keeps off the floating addresses.
pub(crate) fn tasks_with_ports(assignments: &Assignments) -> impl Iterator<Item = &Task> {
    let answers = answers_at_floating(assignments);
    assignments.tasks.values().map(|assigned| &assigned.task).filter(move |task| {
        let service = task.service_id.and_then(|id| assignments.services.get(&id));
        service.is_some_and(|service| host_ports(task).any(|port| answers(&service.labels, port)))
    })
}

/// Tells by a service's labels whether its port answers at a floating address.
pub(super) fn answers_at_floating(assignments: &Assignments) -> impl Fn(&Labels, &Port) -> bool {
    let floating: BTreeSet<_> = assignments.members.values().flat_map(|member| &member.floating).collect();
    move |labels, port| {
        let is_floating = |part: &str| floating.iter().any(|it: &&Cidr| part.trim().parse() == Ok(it.address));
        labels.get(&port_label(port.published_port, "bind")).is_none_or(|bind| bind.split(',').any(is_floating))
    }
}

fn is_wanted(task: &Task) -> bool {
    task.desired_state <= TaskState::Running || task.is_spared()
}

pub(crate) fn serves(task: &Task, stopped: &BTreeSet<TaskId>) -> bool {
    is_wanted(task) && task.status.state == TaskState::Running && !stopped.contains(&task.id)
}

/// A task's ports in host mode.
pub(crate) fn host_ports(task: &Task) -> impl Iterator<Item = &Port> {
    task.endpoint.iter().flat_map(|endpoint| &endpoint.ports).filter(|port| port.publish_mode == PublishMode::Host)
}

/// The last times at which a port was lost.
#[derive(Default)]
pub(super) struct Losses {
    is_lost: bool,
    times: VecDeque<Instant>,
}

impl Losses {
    /// Returns whether the node lacks a port, or keeps losing one.
    pub(super) fn follow(&mut self, ports: HostPorts, now: Instant) -> bool {
        let was_lost = std::mem::replace(&mut self.is_lost, ports == HostPorts::Lost);
        self.times.extend((self.is_lost && !was_lost).then_some(now));
        self.times.drain(..self.times.len().saturating_sub(MAX_LOSSES));
        self.times.retain(|at| now - *at < LOSS_MEMORY);
        // An update is no crash, and may mend those before it.
        if ports == HostPorts::Updated {
            self.times.clear();
        }
        ports >= HostPorts::Updated || self.times.len() == MAX_LOSSES
    }
}

#[test]
fn a_port_that_keeps_getting_lost_counts_as_lost_until_that_is_long_ago() {
    use HostPorts::{Lost, Served, Starting};
    let (mut losses, start) = (Losses::default(), Instant::now());
    let steps = [(0, Starting), (1, Lost), (2, Served), (3, Lost), (4, Served), (5, Lost), (6, Served), (122, Served)];
    let seen = steps.map(|(seconds, ports)| losses.follow(ports, start + Duration::from_secs(seconds)));
    assert_eq!(seen, [false, true, false, true, false, true, true, false]);
}

#[test]
fn a_port_is_missing_during_an_update_and_no_longer() {
    use HostPorts::{Lost, Served, Updated};
    let (mut losses, now) = (Losses::default(), Instant::now());
    let crashes = [Lost, Served, Lost, Served, Lost, Served].map(|ports| losses.follow(ports, now));
    assert!(crashes[5]);
    for _ in 0..=MAX_LOSSES {
        assert_eq!([Updated, Served].map(|ports| losses.follow(ports, now)), [true, false]);
    }
}
