//! What would stop if a host were switched off after its drain.

use mesh_deployment::condition::whereabouts;
use mesh_model::node::{Node, NodeState, Reachability};
use mesh_model::reason::Reason;
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_store::{Key, Tables, node_matches};
use mesh_volume::{Registry, Slot};

use crate::types::Shutdown;

/// Judges a node before or after its drain. `has_vote` tells the voters of Raft.
pub fn judge(view: &Tables, node: &Node, has_vote: impl Fn(&Node) -> bool) -> Shutdown {
    let mut verdict = Shutdown { stops: Vec::from_iter(quorum(view, node, has_vote)), ..Shutdown::default() };
    let mut services = Vec::from_iter(view.services().iter());
    services.sort_by_key(|service| &service.spec.annotations.name);
    let registry = Registry::new(view);
    for service in services {
        let name = &service.spec.annotations.name;
        let is_served_elsewhere = whereabouts::serving_nodes(view, service).any(|other| other != node.id);
        let is_its = || whereabouts::last_nodes(view, service).contains(&node.id);
        if is_served_elsewhere || !is_its() || !whereabouts::is_to_serve(view, service) {
            continue;
        }
        match obstacle(view, &registry, service, node) {
            Some(why) => verdict.stops.push(format!("service {name} has no task while the host is off: {why}")),
            None => verdict.moving.push(name.clone()),
        }
    }
    let own = view.tasks().by_key(Key::Node(node.id));
    let containers = own.filter(|task| task.service_id.is_none() && task.status.state == TaskState::Running);
    verdict.stops.extend(containers.map(|task| {
        let why = if task.one_off.is_some() { "it is a command of `meshctl run`" } else { "it belongs to no service" };
        format!("container {} stops: {why}", task.name())
    }));
    let moves = registry.open_moves().filter(|open| open.from == node.id || open.to == Some(node.id));
    verdict.stops.extend(moves.map(|open| format!("the move of volume {} cannot end", open.volumes.join(", "))));
    verdict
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

/// Why no task of the service starts on another node.
fn obstacle(view: &Tables, registry: &Registry, service: &Service, node: &Node) -> Option<String> {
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
    let constraints = &service.spec.task.placement.constraints;
    let has_other_node =
        view.nodes().iter().any(|other| other.id != node.id && other.takes_tasks() && node_matches(other, constraints));
    let is_refused =
        !live.is_empty() && live.iter().all(|task| matches!(task.status.reason(), Some(Reason::NoNode(_))));
    (!has_other_node || is_refused).then(|| "no other node can take it".to_owned())
}
