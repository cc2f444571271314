//! Keeps a service answering while the nodes of all its running replicas are drained.

use std::time::Duration;

use jiff::Timestamp;
use mesh_model::id::TaskId;
use mesh_model::node::Availability;
use mesh_model::service::{Service, ServiceMode};
use mesh_model::state::TaskState;
use mesh_model::task::Task;

use super::slot::{Slot, has_ended_by_itself, has_no_node, later};
use super::{Context, starts_first};

/// The longest wait for another replica. It leaves time for a stop within the minute that a shutdown waits.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(45);

/// The task that stays on its drained node because no replica runs elsewhere yet, and until when.
pub(super) fn last_replica(context: &Context<'_>, service: &Service, slots: &[&Slot]) -> Option<(TaskId, Timestamp)> {
    if !matches!(service.mode(), ServiceMode::Replicated { .. }) || starts_first(service) {
        return None;
    }
    let is_drained = |task: &Task| {
        let node = task.node_id.and_then(|node| context.view.nodes().get(node));
        node.is_some_and(|node| node.availability() == Availability::Drain)
    };
    let live = || slots.iter().flat_map(|slot| slot.live().map(move |task| (*slot, task)));
    let running = || live().filter(|(_, task)| task.status.state == TaskState::Running);
    let (own, last) = running().next().filter(|_| running().all(|(_, task)| is_drained(task)))?;
    let is_on_its_way = |slot: &Slot, task: &Task| {
        let has_failed =
            has_ended_by_itself(task) || slot.before(task).last().is_some_and(|it| has_ended_by_itself(it));
        !has_failed && !has_no_node(task)
    };
    // A task on a drained node gets its successor in this plan.
    let begun = live().filter(|(slot, _)| slot.slot_id != own.slot_id).filter_map(|(slot, task)| {
        if is_drained(task) { Some(context.now) } else { is_on_its_way(slot, task).then_some(task.meta.created_at) }
    });
    let until = later(begun.max()?.min(context.now), HANDOVER_TIMEOUT);
    (context.now < until).then_some((last.id, until))
}
