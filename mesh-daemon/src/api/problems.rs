//! What is wrong with the nodes of the swarm, as a manager tells it.

use std::sync::Arc;

use super::Shared;
use super::router::is_stale;
use crate::model::listener;
use crate::model::node::Node;
use crate::model::problem::Problem;
use crate::model::service::Service;
use crate::store::Tables;

/// `docker info` has at most so many lines of them.
const MAX_LINES: usize = 20;

/// All of them. Without a leader nobody keeps the records true, so there are none.
pub(super) fn all<'a>(api: &Shared, view: &'a Tables) -> Vec<(&'a Node, Problem)> {
    let Some(cluster) = view.cluster().filter(|_| !is_stale()) else { return Vec::new() };
    let (now, mut all) = (api.cluster.now(), Vec::new());
    for node in view.nodes().iter() {
        let observed = node.observed_problems(now, cluster.spec.ca.node_cert_expiry);
        let observed = observed.chain(node.manager_problem(|node| api.cluster.has_vote(node.id)));
        all.extend(observed.chain(node.reported_problems().cloned()).map(|problem| (&**node, problem)));
    }
    all
}

/// As lines of `docker info`, but for those that this node tells of itself.
pub(super) fn warnings(api: &Shared, view: &Tables) -> Vec<String> {
    let (own, mut all) = (api.cluster.local().node_id, all(api, view));
    all.retain(|(node, problem)| Some(node.id) != own || !node.reported_problems().any(|it| it == problem));
    let lines = all.iter().map(|(node, problem)| format!("WARNING: node {}: {}", name(node), problem.message));
    let more = all.len().checked_sub(MAX_LINES).filter(|more| *more > 0);
    let more = more.map(|more| format!("WARNING: and {more} more: see `meshctl doctor`"));
    lines.take(MAX_LINES).chain(more).chain(shadowed(view.services().iter(), view)).collect()
}

/// Ports that these services take from programs of nodes, as warnings.
pub(super) fn shadowed<'a>(services: impl Iterator<Item = &'a Arc<Service>>, view: &'a Tables) -> Vec<String> {
    let lines = listener::shadowed(services.map(|service| &service.spec), view.nodes().iter().map(AsRef::as_ref));
    lines.into_iter().map(|line| format!("WARNING: {line}")).collect()
}

/// A node that has never spoken has no name.
pub(super) fn name(node: &Node) -> String {
    if node.name().is_empty() { node.id.to_string() } else { node.name().to_owned() }
}
