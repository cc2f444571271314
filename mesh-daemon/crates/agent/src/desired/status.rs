//! What the agent's loop tells the rest of the node about the last desired state.

use mesh_model::assignment::Assignments;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{GossipState, Omitted};
use crate::peers::encryption::Stages;
use crate::peers::reach::Unreachable;

/// What the desired state encrypts, and what it lacks.
#[derive(Clone, Default)]
pub(crate) struct DesiredStatus {
    /// The nodes with which this one should encrypt, and how far it does.
    pub(crate) stages: Stages,
    pub(crate) omitted: Omitted,
    /// Whether all tasks behind published ports are on dead nodes.
    pub(crate) is_stranded: bool,
    pub(crate) unreachable: Unreachable,
}

/// Publishes the status, and logs the omissions that are new.
pub(crate) fn publish_desired(
    status: &watch::Sender<DesiredStatus>,
    stages: Stages,
    omitted: Omitted,
    gossip_state: &GossipState,
    assignments: &Assignments,
) {
    for (why, count) in omitted.iter().filter(|(why, _)| !status.borrow().omitted.contains_key(*why)) {
        tracing::error!(count, why, "omitted from the data path");
    }
    let (is_stranded, unreachable) = (gossip_state.is_stranded(assignments), gossip_state.unreachable(assignments));
    status.send_modify(|status| {
        (status.stages, status.omitted, status.is_stranded) = (stages, omitted, is_stranded);
        status.unreachable.follow(unreachable, Instant::now());
    });
}
