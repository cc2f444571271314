//! Scheduler filters: the conditions that a node must meet, and their messages.

use mesh_model::constraint::{Constraint, architecture};
use mesh_model::id::ServiceId;
use mesh_model::network::HOST_ID;
use mesh_model::node::NodeState;
use mesh_model::problem::{DATAPATH, ENGINE};
use mesh_model::resources::Platform;
use mesh_model::task::Task;

use super::candidate::{Candidate, host_ports};

/// A filter. Each needs a variant, an arm in [`Filters::rejects`] and a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Filter {
    /// The node is ready and active.
    Ready,
    /// Its Docker Engine answers, if it has one.
    Engine,
    /// Its data path works, or the task needs none.
    Datapath,
    /// It can encrypt, or the task is in no encrypted network.
    Encryption,
    /// The node has the resources that the task reserves.
    Resources,
    /// The node meets the constraints.
    Constraints,
    /// The image runs on the node's platform.
    Platform,
    /// The task's host-mode ports are free.
    HostPorts,
    /// The service is below its limit of replicas per node.
    MaxReplicas,
}

impl Filter {
    const ALL: [Self; 9] = [
        Self::Ready,
        Self::Engine,
        Self::Datapath,
        Self::Encryption,
        Self::Resources,
        Self::Constraints,
        Self::Platform,
        Self::HostPorts,
        Self::MaxReplicas,
    ];

    /// SwarmKit's message for this filter rejecting `nodes` nodes.
    pub(super) fn explain(self, nodes: usize) -> String {
        let on_nodes = |what: &str| match nodes {
            1 => format!("{what} on 1 node"),
            _ => format!("{what} on {nodes} nodes"),
        };
        match self {
            Self::Ready if nodes == 1 => "1 node not available for new tasks".to_owned(),
            Self::Ready => format!("{nodes} nodes not available for new tasks"),
            Self::Engine => on_nodes("Docker Engine not answering"),
            Self::Datapath => on_nodes("data path not working"),
            Self::Encryption => on_nodes("encrypted networks not supported"),
            Self::Resources => on_nodes("insufficient resources"),
            Self::Constraints => on_nodes("scheduling constraints not satisfied"),
            Self::Platform => on_nodes("unsupported platform"),
            Self::HostPorts => on_nodes("host-mode port already in use"),
            Self::MaxReplicas => "max replicas per node limit exceed".to_owned(),
        }
    }
}

/// The filters of a task, parsed once for all nodes.
pub(super) struct Filters<'a> {
    task: &'a Task,
    /// None if a constraint is invalid, which rejects every node.
    constraints: Option<Vec<Constraint>>,
    service: Option<ServiceId>,
}

impl<'a> Filters<'a> {
    pub(super) fn new(task: &'a Task) -> Self {
        let constraints = task.spec.placement.constraints.iter().map(|text| Constraint::parse(text));
        Self { task, constraints: constraints.collect::<Result<_, _>>().ok(), service: task.service_id }
    }

    /// The first condition that the node does not meet.
    pub(super) fn failed_filter(&self, node: &Candidate) -> Option<Filter> {
        Filter::ALL.into_iter().find(|filter| self.rejects(*filter, node))
    }

    fn rejects(&self, filter: Filter, node: &Candidate) -> bool {
        let placement = &self.task.spec.placement;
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
pub(super) struct FilterFailures([usize; Filter::ALL.len()]);

impl FilterFailures {
    pub(super) fn add(&mut self, filter: Filter) {
        if let Some(count) = Filter::ALL.iter().position(|one| *one == filter).and_then(|at| self.0.get_mut(at)) {
            *count += 1;
        }
    }

    /// The message for users, most frequent reason first.
    pub(super) fn explain(&self) -> String {
        let mut reasons: Vec<_> = Filter::ALL.into_iter().zip(self.0).filter(|(_, nodes)| *nodes > 0).collect();
        reasons.sort_by_key(|(_, nodes)| std::cmp::Reverse(*nodes));
        let reasons: Vec<_> = reasons.into_iter().map(|(filter, nodes)| filter.explain(nodes)).collect();
        match reasons.as_slice() {
            [] => "no suitable node".to_owned(),
            reasons => format!("no suitable node ({})", reasons.join("; ")),
        }
    }
}
