//! Records on which node each slot with a local volume runs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_model::home::{Home, MAX_HOMES};
use mesh_model::node::NodeState;
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Tables, data_notice};

use super::slot::{Slot, SlotId};
use super::{Action, Plan, later};

/// Longer than nodes have to reconnect to a new leader.
const CONFIRM_DELAY: Duration = Duration::from_mins(2);
/// How long after a restore a returning node can stop a slot. Later nobody may be there to release it.
const RECOVERY_PERIOD: Duration = Duration::from_hours(1);

/// Records new homes, and those that come into use or out of it. Only a task that has served moves a home, so a slot returns to its data after a failed start on
/// an empty volume.
pub(super) fn plan(view: &Tables, service: &Service, slots: &BTreeMap<SlotId, Slot>, now: Timestamp, plan: &mut Plan) {
    confirm_tasks(view, slots, now, plan);
    if service.spec.home_policy().is_none() {
        return;
    }
    let changed = slots.range(..=SlotId::Slot(MAX_HOMES)).filter_map(|(_, slot)| {
        let before = service.homes.get(&slot.newest()?.slot);
        let counts = |task: &Task| match task.status.state {
            TaskState::Running | TaskState::Complete => true,
            TaskState::Starting | TaskState::Failed => before.is_none(),
            _ => false,
        };
        // Of two tasks in a start-first update the older one has the data.
        let task = slot.live().find(|task| counts(task) && service.spec.has_data_in(&task.spec.container))?;
        let node = view.nodes().get(task.node_id?);
        let node = node.filter(|node| before.is_none_or(|home| home.node != node.id || home.idle_since.is_some()))?;
        let notice = task.notice.clone().or_else(|| data_notice(view, service, task, node));
        let kept = before.and_then(|home| home.moved.clone()).filter(|(_, said)| Some(said) == notice.as_ref());
        let moved =
            kept.filter(|(at, _)| *at >= task.spec.force_update).or(notice.map(|it| (task.spec.force_update, it)));
        Some((task.slot, Home::after(before, node, moved)))
    });
    let used = service.homes.iter().filter(|(_, home)| home.idle_since.is_none());
    let vacated = used.filter(|(slot, _)| !slots.get(&SlotId::Slot(**slot)).is_some_and(Slot::is_live));
    let vacated = vacated.map(|(slot, home)| (*slot, home.idle(now)));
    let noticed = service
        .homes
        .iter()
        .filter_map(|(slot, home)| Some((*slot, with_notice(home, slots.get(&SlotId::Slot(*slot))?)?)));
    let confirmed = confirmed(view, service, slots, now, plan);
    let renamed = service
        .homes
        .iter()
        .filter_map(|(slot, home)| Some((*slot, with_new_name(view, home, slots.get(&SlotId::Slot(*slot))?)?)));
    let homes: Vec<_> = renamed.chain(confirmed).chain(noticed).chain(changed).chain(vacated).collect();
    if !homes.is_empty() {
        plan.actions.push(Action::Homes { service: service.id, homes });
    }
}

/// The home under the name that its node has now, as after a restore on another host. The former host may join again with older data.
fn with_new_name(view: &Tables, home: &Home, slot: &Slot) -> Option<Home> {
    let name = Some(view.nodes().get(home.node)?.name()).filter(|name| *name != home.hostname && !name.is_empty())?;
    let runs = |task: &Arc<Task>| {
        task.node_id == Some(home.node) && task.status.state == TaskState::Running && task.restored_at.is_none()
    };
    slot.live().any(runs).then(|| Home { hostname: name.to_owned(), ..home.clone() })
}

/// The home with the notice of a task that has started there, if that is new to it, or without the one that a forced
/// update has acknowledged. The slot's later tasks inherit it.
fn with_notice(home: &Home, slot: &Slot) -> Option<Home> {
    let has_started =
        |task: &&Arc<Task>| task.status.state >= TaskState::Starting && task.status.state != TaskState::Rejected;
    let task = slot.live().filter(has_started).filter(|task| task.node_id == Some(home.node)).last()?;
    let (count, moved) = (task.spec.force_update, task.notice.clone().map(|notice| (task.spec.force_update, notice)));
    let is_new = match (&home.moved, &moved) {
        (Some(known), Some(new)) => known != new && known.0 <= count,
        (Some((at, _)), None) => *at < count && task.status.state == TaskState::Running,
        (None, new) => new.is_some(),
    };
    is_new.then(|| Home { moved, ..home.clone() })
}

/// The [restored](Home::restored) homes on which a released task runs, or the backup's for so long that its node would have said otherwise.
fn confirmed(
    view: &Tables,
    service: &Service,
    slots: &BTreeMap<SlotId, Slot>,
    now: Timestamp,
    plan: &mut Plan,
) -> Vec<(u64, Home)> {
    let confirm = |(slot, home): (&u64, &Home)| {
        let restored = home.restored?;
        let mut tasks = slots.get(&SlotId::Slot(*slot))?.live().filter(|task| task.node_id == Some(home.node));
        let (task, due) = tasks.find_map(|task| Some((task, known_to_run(view, task, restored.at)?)))?;
        // The user may have released it by taking the label away for a while.
        let is_released =
            task.restored_at.is_none() && (service.spec.waits() || !service.is_doubted(*slot, &task.spec));
        if due > now && !is_released {
            plan.wake_at(due);
            return None;
        }
        Some((*slot, Home { restored: None, ..home.clone() }))
    };
    service.homes.iter().filter_map(confirm).collect()
}

/// Makes ordinary tasks of those that have run on through the recovery.
fn confirm_tasks(view: &Tables, slots: &BTreeMap<SlotId, Slot>, now: Timestamp, plan: &mut Plan) {
    for task in slots.values().flat_map(Slot::live) {
        match task.restored_at.and_then(|at| Some(known_to_run(view, task, at)?.max(later(at, RECOVERY_PERIOD)))) {
            Some(due) if due > now => plan.wake_at(due),
            Some(_) => plan.actions.push(Action::Confirm(task.id)),
            None => {}
        }
    }
}

/// The time by which a ready node would have corrected a backup that shows the task as running.
fn known_to_run(view: &Tables, task: &Task, restored_at: Timestamp) -> Option<Timestamp> {
    let node = view.nodes().get(task.node_id?).filter(|node| node.status.state == NodeState::Ready)?;
    let since = restored_at.max(node.status.since.unwrap_or(restored_at));
    (task.status.state == TaskState::Running).then(|| later(since, CONFIRM_DELAY))
}
