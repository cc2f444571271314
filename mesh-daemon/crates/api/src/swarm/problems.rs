//! Node problems, as a manager reports them in warnings and metrics.

use mesh_control::services::shadowed;
use mesh_model::node::Node;
use mesh_model::problem::Problem;
use mesh_store::Tables;

use crate::ApiContext;
use crate::http::stale::is_stale;

/// Maximum number of problems that `docker info` lists.
const MAX_LINES: usize = 20;

/// The problems of all nodes. Empty without a leader, because node records are then stale.
pub(crate) fn all<'a>(api: &ApiContext, view: &'a Tables) -> Vec<(&'a Node, Problem)> {
    let Some(cluster) = view.cluster().filter(|_| !is_stale()) else { return Vec::new() };
    let (now, mut all) = (api.node.now(), Vec::new());
    for node in view.nodes().iter() {
        let observed = node.observed_problems(now, cluster.spec.ca.node_cert_expiry);
        let observed = observed.chain(node.manager_problem(|node| api.node.has_vote(node.id)));
        all.extend(observed.chain(node.reported_problems().cloned()).map(|problem| (&**node, problem)));
    }
    all
}

/// Formats problems for `docker info`, except those that this node already reports itself.
pub(crate) fn warnings(api: &ApiContext, view: &Tables) -> Vec<String> {
    let (own, mut all) = (api.node.local().node_id, all(api, view));
    all.retain(|(node, problem)| Some(node.id) != own || !node.reported_problems().any(|it| it == problem));
    let lines = all.iter().map(|(node, problem)| format!("WARNING: node {}: {}", node.name_or_id(), problem.message));
    let more = all.len().checked_sub(MAX_LINES).filter(|more| *more > 0);
    let more = more.map(|more| format!("WARNING: and {more} more: see `meshctl doctor`"));
    lines.take(MAX_LINES).chain(more).chain(shadowed(view.services().iter(), view)).collect()
}
