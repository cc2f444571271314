//! Counts the recent failures of services on each node, from the histories of their slots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::meta::Version;
use mesh_model::service::PERIODIC_DELAY;
use mesh_model::state::TaskState;
use mesh_model::task::Task;

/// This many failures of a service within [`WINDOW`] rank a node last.
const MAX_FAILURES: usize = 5;
const WINDOW: Duration = Duration::from_mins(5);
/// Failures that a slot remembers; the oldest is forgotten.
const MAX_PER_SLOT: usize = 32;

/// The number of recent failures by node, service and spec version.
#[derive(Debug, Default)]
pub struct Failures(BTreeMap<(NodeId, Option<ServiceId>, Version), usize>);

impl Failures {
    /// The failures that these tasks have inherited.
    pub fn of<'a>(tasks: impl Iterator<Item = &'a Arc<Task>>, now: Timestamp) -> Self {
        let mut newest = BTreeMap::new();
        for task in tasks.filter(|task| task.desired_state <= TaskState::Complete) {
            let known = newest.entry((task.service_id, task.slot)).or_insert(task);
            *known = std::cmp::max_by_key(*known, task, |task| task.meta.created_at);
        }
        let mut failures = Self::default();
        for task in newest.into_values() {
            for (node, _) in recent(task, now) {
                *failures.0.entry((node, task.service_id, task.spec_version)).or_default() += 1;
            }
        }
        failures
    }

    /// The failures that the successor of a task inherits. An early exit with 0 is one.
    #[must_use]
    pub fn after(task: &Task, now: Timestamp) -> Vec<(NodeId, Timestamp)> {
        let is_early =
            task.status.state == TaskState::Complete && task.was_brief() && task.spec.restart.delay < PERIODIC_DELAY;
        let own =
            task.node_id.filter(|_| is_early || matches!(task.status.state, TaskState::Failed | TaskState::Rejected));
        let mut all: Vec<_> = recent(task, now).chain(own.map(|node| (node, now))).collect();
        all.drain(..all.len().saturating_sub(MAX_PER_SLOT));
        all
    }

    /// Whether the node ranks last for this spec version.
    pub(super) fn too_many(&self, node: NodeId, service: Option<ServiceId>, version: Version) -> bool {
        self.0.get(&(node, service, version)).is_some_and(|failures| *failures >= MAX_FAILURES)
    }
}

fn recent(task: &Task, now: Timestamp) -> impl Iterator<Item = (NodeId, Timestamp)> {
    task.history.failures.iter().copied().filter(move |(_, time)| now.duration_since(*time).unsigned_abs() <= WINDOW)
}
