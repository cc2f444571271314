//! Notices that this node has lost the managers while others have not. They replace its tasks, and its backends grow outdated.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_model::assignment::Assignments;
use mesh_model::id::NodeId;
use mesh_model::state::TaskState;
use tokio::time::Instant;

/// A node reports the lack of a session after so long, so that the election of a leader causes no gossip.
pub(super) const REPORT_DELAY: Duration = Duration::from_secs(5);
/// All nodes notice within this time that the managers have gone, or returned.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Since when this node has lacked a session that another has.
#[derive(Default)]
pub(super) struct Staleness(Option<Instant>);

impl Staleness {
    /// Returns whether it should leave the addresses to the others.
    pub(super) fn follow(&mut self, is_behind: bool) -> bool {
        self.0 = is_behind.then(|| self.0.unwrap_or_else(Instant::now));
        self.0.is_some_and(|since| since.elapsed() > SETTLE_TIMEOUT)
    }
}

/// Whether a service runs only here, and may have no successor elsewhere. The others stop using it, so only this node can serve.
pub(super) fn is_irreplaceable(assignments: &Assignments, own: NodeId) -> bool {
    let others = assignments.backends.values().filter(|it| it.node != own && !it.draining && !it.is_non_serving);
    let elsewhere = BTreeSet::from_iter(others.filter_map(|it| it.service));
    assignments.tasks.values().map(|assigned| &assigned.task).any(|task| {
        let is_bound = !task.spec.placement.constraints.is_empty() || task.slot != 0 && task.is_pinned();
        is_bound
            && task.status.state == TaskState::Running
            && task.service_id.is_some_and(|it| !elsewhere.contains(&it))
    })
}
