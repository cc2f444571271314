//! Keeps the running tasks of a node that returns after they were given up, unless successors have taken their place.
//!
//! The node may only have been cut off, and may be the one that has the clients. So its tasks are shut down and replaced, but
//! [spared](Task::is_spared): the node stops them only once a successor runs. One whose successor has not started is reinstated.

use std::time::Duration;

use jiff::Timestamp;
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Tables, is_current};

use super::slot::{NodeFit, Slot, is_live, later, node_fit};
use super::{Action, Plan};

/// The time that nodes get to report which of their tasks a reboot has ended.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// What becomes of a running task.
enum Fate {
    /// Its desired state holds.
    AsDesired,
    /// It runs on, until this time or until its slot changes.
    Spared(Option<Timestamp>),
    /// It has its slot again.
    Reinstated,
}

/// Returns whether a task is reinstated. The later steps then wait for the next plan.
pub(super) fn plan<'a>(
    view: &Tables,
    service: &Service,
    slots: impl Iterator<Item = &'a Slot>,
    now: Timestamp,
    plan: &mut Plan,
) -> bool {
    let mut has_reinstated = false;
    for slot in slots {
        let running = slot.tasks.iter().rev().filter(|task| task.status.state == TaskState::Running);
        for task in running.filter(|task| is_live(task) || task.is_spared()) {
            let may_return = match fate(view, service, slot, task, now) {
                Fate::AsDesired => false,
                Fate::Spared(until) => {
                    until.into_iter().for_each(|time| plan.wake_at(time));
                    true
                }
                Fate::Reinstated => {
                    let successors = slot.live().map(|it| (it.id, it.meta.version)).collect();
                    plan.actions.push(Action::Reinstate { task: task.id, successors });
                    has_reinstated = true;
                    break;
                }
            };
            if may_return != task.may_return {
                plan.actions.push(Action::Spare { task: task.id, may_return });
            }
        }
    }
    has_reinstated
}

fn fate(view: &Tables, service: &Service, slot: &Slot, task: &Task, now: Timestamp) -> Fate {
    let Some(node) = task.node_id.and_then(|node| view.nodes().get(node)) else { return Fate::AsDesired };
    let is_down = node_fit(view, task) == NodeFit::Lost;
    if is_live(task) && !is_down {
        return Fate::AsDesired;
    }
    let is_elsewhere = |other: &Task| other.node_id.is_some_and(|other| other != node.id);
    let mut later_tasks = slot.tasks.iter().skip_while(|other| other.id != task.id);
    // The successor may have written, and this task must not serve older data, not even for a moment.
    let is_superseded = task.spec.container.writes_shared_files() && later_tasks.any(|other| is_elsewhere(other));
    let is_fit = !service.spec.mode.is_job() && is_current(view, service, task);
    if is_superseded || !is_fit {
        return Fate::AsDesired;
    }
    // A successor that runs now may be dead when the node returns.
    if is_down {
        return Fate::Spared(None);
    }
    if node_fit(view, task) != NodeFit::Fine {
        return Fate::AsDesired;
    }
    let reported = node.status.since.filter(|since| *since <= now).map_or(now, |since| later(since, REPORT_TIMEOUT));
    let has_started = |other: &Task| {
        let is_let_go = is_elsewhere(other) && other.desired_state == TaskState::Running;
        !other.status.state.is_terminal() && (is_let_go || other.status.state >= TaskState::Starting)
    };
    if now < reported {
        Fate::Spared(Some(reported))
    } else if slot.runs() {
        Fate::AsDesired
    } else if slot.live().any(|other| has_started(other)) {
        Fate::Spared(None)
    } else {
        Fate::Reinstated
    }
}
