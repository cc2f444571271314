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

/// The task that stays on its drained node because no replica runs elsewhere yet, and until when. The slots that get a task in this
/// plan must have it by now.
pub(super) fn last_replica(context: &Context<'_>, service: &Service, slots: &[&Slot]) -> Option<(TaskId, Timestamp)> {
    let is_moved = match service.mode() {
        ServiceMode::Replicated { .. } if !starts_first(service) => true,
        ServiceMode::Global => false,
        ServiceMode::Replicated { .. } | ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => return None,
    };
    let is_drained = |task: &Task| {
        let node = task.node_id.and_then(|node| context.view.nodes().get(node));
        node.is_some_and(|node| node.availability() == Availability::Drain)
    };
    let live = || slots.iter().flat_map(|slot| slot.live().map(move |task| (*slot, task)));
    let running = || live().filter(|(_, task)| task.status.state == TaskState::Running);
    let (own, last) = running().next().filter(|_| running().all(|(_, task)| is_drained(task)))?;
    let is_on_its_way = |slot: &Slot, task: &Task| {
        // What a reboot has ended is no sign of a crash loop.
        let failures = slot.before(task).collect::<Vec<_>>().into_iter().rev().take_while(|it| has_ended_by_itself(it));
        !has_ended_by_itself(task) && !has_no_node(task) && failures.count() < 2
    };
    let begun =
        live().filter(|(slot, _)| slot.slot_id != own.slot_id).filter_map(|(slot, task)| match is_drained(task) {
            // It gets its successor in this plan.
            true => is_moved.then_some(context.now),
            false => is_on_its_way(slot, task).then_some(task.meta.created_at),
        });
    let begun = begun.chain((!context.refilled.is_empty()).then_some(context.now));
    let until = later(begun.max()?.min(context.now), HANDOVER_TIMEOUT);
    (context.now < until).then_some((last.id, until))
}
