//! What would stop if a host were switched off after its drain.

use mesh_deployment::condition::whereabouts;
use mesh_model::node::{Node, NodeState, Reachability};
use mesh_model::reason::Reason;
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_placement::{Candidate, FilterFailures, Filters};
use mesh_store::{Key, Tables};
use mesh_volume::{Registry, Slot};

use crate::types::Shutdown;

/// Judges a node before or after its drain. `has_vote` tells the voters of Raft.
pub fn judge(view: &Tables, node: &Node, has_vote: impl Fn(&Node) -> bool) -> Shutdown {
    let mut verdict = Shutdown { stops: Vec::from_iter(quorum(view, node, has_vote)), ..Shutdown::default() };
    let mut services = Vec::from_iter(view.services().iter());
    services.sort_by_key(|service| &service.spec.annotations.name);
    let registry = Registry::new(view);
    let mut others = Candidate::all(view.nodes().iter().filter(|other| other.id != node.id), view.tasks().iter());
    others.iter_mut().for_each(|other| other.avoid_encrypted(view.networks().iter()));
    for service in services {
        let name = &service.spec.annotations.name;
        let is_served_elsewhere = whereabouts::serving_nodes(view, service).any(|other| other != node.id);
        let is_its = || whereabouts::last_nodes(view, service).contains(&node.id);
        if is_served_elsewhere || !is_its() || !whereabouts::is_to_serve(view, service) {
            continue;
        }
        match obstacle(view, &registry, service, node, &mut others) {
            Some(why) => {
                verdict.stops.push(format!("service {name} has no task while the host is off: {why}"));
                verdict.stopping.push(name.clone());
            }
            None => verdict.moving.push(name.clone()),
        }
    }
    let is_anonymous = |(target, name): &(&str, &str)| {
        target.starts_with('/') && view.services().named(name).is_some_and(|service| !service.spec.mode.is_global())
    };
    let anonymous = registry.unclaimed_data(node.id).into_iter().filter(is_anonymous);
    let anonymous = anonymous.filter(|(_, name)| !verdict.stopping.iter().any(|stopping| stopping == name));
    let left = |(target, name)| {
        format!("service {name} starts elsewhere without its files in {target}, which is an anonymous volume")
    };
    verdict.stops.extend(Vec::from_iter(anonymous.map(left)));
    let running = view.tasks().by_key(Key::Node(node.id)).filter(|task| task.status.state == TaskState::Running);
    verdict.stops.extend(running.filter_map(|task| interruption(view, task)));
    let moves = registry.open_moves().filter(|open| open.from == node.id || open.to == Some(node.id));
    verdict.stops.extend(moves.map(|open| format!("the move of volume {} cannot end", open.volumes.join(", "))));
    verdict
}

/// The work of a running task that no successor takes up where it stops.
fn interruption(view: &Tables, task: &Task) -> Option<String> {
    let Some(id) = task.service_id else {
        let why = if task.one_off.is_some() { "it is a command of `meshctl run`" } else { "it belongs to no service" };
        return Some(format!("container {} stops: {why}", task.name()));
    };
    let service = view.services().get(id).filter(|service| service.spec.mode.is_job())?;
    Some(format!("a run of job {} is cut short", service.spec.annotations.name))
}

/// A manager that has been drained for its own shutdown is as good as off.
fn quorum(view: &Tables, node: &Node, has_vote: impl Fn(&Node) -> bool) -> Option<String> {
    let voters = Vec::from_iter(view.nodes().by_key(Key::Manager).filter(|manager| has_vote(manager)));
    let is_up = |manager: &Node| {
        manager.status.state == NodeState::Ready
            && manager.manager.as_ref().is_some_and(|status| status.reachability == Reachability::Reachable)
            && manager.description.as_ref().is_none_or(|description| !description.leaving)
    };
    let left = voters.iter().filter(|manager| manager.id != node.id && is_up(manager)).count();
    let (all, needed) = (voters.len(), voters.len() / 2 + 1);
    (has_vote(node) && left < needed).then(|| {
        format!(
            "the swarm loses its quorum: {left} of {all} managers would be up, and it needs {needed}; \
             tasks keep running, but nothing can be changed or moved"
        )
    })
}

/// Why no task of the service starts on another node. Those that do take their room on the `others`.
fn obstacle(
    view: &Tables,
    registry: &Registry,
    service: &Service,
    node: &Node,
    others: &mut [Candidate],
) -> Option<String> {
    let live = Vec::from_iter(
        view.tasks().by_key(Key::Service(service.id)).filter(|task| task.desired_state <= TaskState::Running),
    );
    let is_tied = |slot: Slot| {
        service.spec.keeps_data()
            && registry.home_node(&slot).is_some_and(|(home, _)| home == node.id)
            && (service.spec.waits() || registry.has_data(&slot))
    };
    if !live.is_empty() && live.iter().all(|task| Slot::of_service(service, task.slot).is_some_and(is_tied)) {
        return Some("its data is on this node".to_owned());
    }
    let (placed, unplaced): (Vec<&Task>, Vec<&Task>) = live.into_iter().map(AsRef::as_ref).partition(|task| {
        task.node_id.is_some_and(|other| other != node.id) && task.status.state >= TaskState::Assigned
    });
    if !placed.is_empty() {
        return None;
    }
    if service.spec.mode.is_global() {
        return Some("no other node can take it".to_owned());
    }
    let refusals = Vec::from_iter(unplaced.iter().map(|task| rehearse(task, others).err()));
    let reason = refusals.into_iter().collect::<Option<Vec<_>>>()?.pop()?;
    Some(format!("no other node can take it: {reason}"))
}

/// Places a successor of the task on the node with the fewest tasks that it fits, as the scheduler would.
fn rehearse(task: &Task, others: &mut [Candidate]) -> Result<(), Reason> {
    let (filters, mut refusals) = (Filters::new(task), FilterFailures::default());
    let fitting =
        others.iter_mut().filter(|other| filters.failed_filter(other).map(|filter| refusals.add(filter)).is_none());
    let chosen = fitting.min_by_key(|other| other.task_count());
    chosen.ok_or_else(|| refusals.explain())?.place(task);
    Ok(())
}
