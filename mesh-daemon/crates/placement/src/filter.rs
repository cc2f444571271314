//! Scheduler filters: the conditions that a node must meet.

use mesh_model::constraint::{Constraint, architecture};
use mesh_model::id::ServiceId;
use mesh_model::network::HOST_ID;
use mesh_model::node::NodeState;
use mesh_model::permission::{Permissions, Setting};
use mesh_model::problem::{DATAPATH, ENGINE};
use mesh_model::reason::{Filter, Reason};
use mesh_model::resources::Platform;
use mesh_model::task::Task;

use super::candidate::{Candidate, host_ports};

/// The filters of a task, parsed once for all nodes.
#[derive(Debug)]
pub struct Filters<'a> {
    task: &'a Task,
    /// None if a constraint is invalid, which rejects every node.
    constraints: Option<Vec<Constraint>>,
    service: Option<ServiceId>,
}

impl<'a> Filters<'a> {
    /// Parses the constraints of a task.
    #[must_use]
    pub fn new(task: &'a Task) -> Self {
        let constraints = task.spec.placement.constraints.iter().map(|text| Constraint::parse(text));
        Self { task, constraints: constraints.collect::<Result<_, _>>().ok(), service: task.service_id }
    }

    /// The first condition that the node does not meet.
    #[must_use]
    pub fn failed_filter(&self, node: &Candidate) -> Option<Filter> {
        Filter::ALL.into_iter().find(|filter| self.rejects(*filter, node))
    }

    fn rejects(&self, filter: Filter, node: &Candidate) -> bool {
        let (placement, extensions) = (&self.task.spec.placement, &self.task.spec.container.extensions);
        let lack = || {
            let engine = node.node.description.as_ref().map(|description| &description.engine);
            engine.map(|engine| Permissions::of(&engine.labels)).unwrap_or_default().lack(extensions)
        };
        match filter {
            Filter::Ready => node.node.status.state != NodeState::Ready || !node.node.takes_tasks(),
            Filter::Engine => node.node.reported_problems().any(|problem| problem.kind == ENGINE),
            Filter::Datapath => {
                node.node.reported_problems().any(|problem| problem.kind == DATAPATH)
                    && self.task.networks.iter().any(|network| network.network_id != HOST_ID)
            }
            Filter::Encryption => self.task.networks.iter().any(|it| node.unusable_networks.contains(&it.network_id)),
            Filter::Resources => !node.available.has(&self.task.spec.resources.reservations),
            Filter::Constraints => match &self.constraints {
                Some(constraints) => constraints.iter().any(|constraint| !constraint.matches(&node.node)),
                None => true,
            },
            Filter::Platform => {
                let own = node.node.description.as_ref().map(|description| &description.platform);
                let fits = |wanted: &Platform| own.is_some_and(|own| runs(wanted, own));
                !placement.platforms.is_empty() && !placement.platforms.iter().any(fits)
            }
            Filter::Privileged => lack() == Some(Setting::Privileged),
            Filter::Devices => lack() == Some(Setting::Devices),
            Filter::HostPorts => host_ports(self.task).any(|port| node.host_ports.contains(&port)),
            Filter::MaxReplicas => placement.max_replicas > 0 && node.tasks_of(self.service) >= placement.max_replicas,
        }
    }
}

fn runs(wanted: &Platform, own: &Platform) -> bool {
    let same = |wanted: &str, own: &str| wanted.is_empty() || wanted.eq_ignore_ascii_case(own);
    same(architecture(&wanted.architecture), architecture(&own.architecture)) && same(&wanted.os, &own.os)
}

/// The number of nodes that each filter rejected.
#[derive(Debug, Default)]
pub struct FilterFailures([usize; Filter::ALL.len()]);

impl FilterFailures {
    /// Counts a node that the filter has rejected.
    pub fn add(&mut self, filter: Filter) {
        if let Some(count) = Filter::ALL.iter().position(|one| *one == filter).and_then(|at| self.0.get_mut(at)) {
            *count += 1;
        }
    }

    /// The most frequent filter comes first.
    #[must_use]
    pub fn explain(&self) -> Reason {
        let mut reasons: Vec<_> = Filter::ALL.into_iter().zip(self.0).filter(|(_, nodes)| *nodes > 0).collect();
        reasons.sort_by_key(|(_, nodes)| std::cmp::Reverse(*nodes));
        Reason::NoNode(reasons)
    }
}
