//! The nodes on which a service depends: those that serve for it now, and those that have last.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::NodeId;
use mesh_model::node::NodeState;
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Key, Tables};

use super::task_count;

/// The nodes that answer, and have a task of the service that runs and is to go on.
pub fn serving_nodes<'a>(view: &'a Tables, service: &Service) -> impl Iterator<Item = NodeId> + use<'a> {
    let tasks = view.tasks().by_key(Key::Service(service.id));
    let running =
        tasks.filter(|task| task.status.state == TaskState::Running && task.desired_state <= TaskState::Running);
    let is_ready = |id: &NodeId| view.nodes().get(*id).is_some_and(|node| node.status.state == NodeState::Ready);
    running.filter_map(|task| task.node_id).filter(is_ready)
}

/// The node of each slot's last task that has run. It is there, or was until its node was drained or lost.
#[must_use]
pub fn last_nodes(view: &Tables, service: &Service) -> BTreeSet<NodeId> {
    let mut last = BTreeMap::<_, &Task>::new();
    for task in view.tasks().by_key(Key::Service(service.id)).filter(|task| has_run(task)) {
        let newest = last.entry((task.slot, task.node_id.filter(|_| task.slot == 0))).or_insert(task);
        if task.meta.created_at > newest.meta.created_at {
            *newest = task;
        }
    }
    last.into_values().filter_map(|task| task.node_id).collect()
}

/// Whether the service is meant to have a running task all the time.
#[must_use]
pub fn is_to_serve(view: &Tables, service: &Service) -> bool {
    !service.spec.mode.is_job()
        && !service.spec.is_periodic()
        && !service.is_one_shot()
        && task_count::expected(view, service, &task_count::tasks(view, service)) > 0
}

/// The node that does not answer, if the service has no task because of that.
#[must_use]
pub fn stranded_on(view: &Tables, service: &Service) -> Option<NodeId> {
    if serving_nodes(view, service).next().is_some() || !is_to_serve(view, service) {
        return None;
    }
    absent_node(view, service)
}

/// One of its [last nodes](last_nodes) that does not answer.
#[must_use]
pub fn absent_node(view: &Tables, service: &Service) -> Option<NodeId> {
    let is_absent = |id: &NodeId| view.nodes().get(*id).is_some_and(|node| node.status.state != NodeState::Ready);
    last_nodes(view, service).into_iter().find(is_absent)
}

fn has_run(task: &Task) -> bool {
    task.status.container.is_some()
        && task.status.state >= TaskState::Running
        && task.status.state != TaskState::Rejected
}
