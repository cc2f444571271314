//! The orchestrator: reconciles a service's tasks with its spec.
//!
//! [`Orchestrator::plan`] is level-triggered and idempotent, so it recovers from lost events and writes. It depends only
//! on the store and the time, so every leader decides alike: what it must remember, it writes to the store
//! ([`mesh_model::history`]), ahead of the actions that follow from it.
//!
//! Order: `reinstatement`, `constraints`, `homes`, duplicate tasks (`surplus`), slots (`replicated`, `global`, `job`, `schedule`), the failures
//! of an update (`monitor`), `drain`, `restart` and `succession`, `update`, `rebalance`.

mod constraints;
mod drain;
mod global;
mod inheritance;
mod job;
mod monitor;
mod reaper;
pub(crate) mod rebalance;
mod reinstatement;
mod replicated;
mod reservations;
mod restart;
mod schedule;
mod slot;
mod succession;
mod surplus;
mod update;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use mesh_model::id::{ServiceId, TaskId};
use mesh_model::reason::INTERRUPTED;
use mesh_model::reason::Reason;
use mesh_model::service::{Service, ServiceMode, UpdateOrder};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Tables, is_current, template};

use self::reservations::Reservations;
pub(super) use self::slot::later;
use self::slot::{NodeFit, Slot, SlotId, node_fit};
pub(super) use self::succession::left_behind;
use self::succession::{Inherited, Start};
use super::action::{Action, has_text};
use super::task_ids::{Ids, TaskIds};

/// Decides which tasks there should be.
pub struct Orchestrator {
    ids: TaskIds,
}

/// The result of planning one service.
#[derive(Debug, Default)]
pub struct Plan {
    /// The actions to apply.
    pub actions: Vec<Action>,
    /// When to plan again if nothing changes.
    pub wake: Option<Timestamp>,
}

impl Plan {
    fn wake_at(&mut self, time: Timestamp) {
        self.wake = Some(self.wake.map_or(time, |wake| wake.min(time)));
    }
}

/// Inputs shared by all planning steps.
struct Context<'a> {
    view: &'a Tables,
    slots: &'a BTreeMap<SlotId, Slot>,
    /// The tasks of other services that these slots may follow, once they are needed.
    inherited: OnceCell<Inherited>,
    reservations: Reservations,
    /// The slots that get a task in this plan.
    refilled: BTreeSet<SlotId>,
    ids: &'a mut TaskIds,
    now: Timestamp,
}

impl Context<'_> {
    /// Builds a new task for a slot.
    fn task(&mut self, service: &Service, slot_id: SlotId, desired: TaskState) -> Box<Task> {
        let mut task = Task::new(self.ids.draw(self.view, self.now), Some(service.id), template(service));
        task.spec_version = service.spec_version;
        task.service_name.clone_from(&service.spec.annotations.name);
        task.service_labels.clone_from(&service.spec.annotations.labels);
        task.desired_state = desired;
        "created".clone_into(&mut task.status.message);
        task.status.timestamp = self.now;
        task.job_iteration = service.spec.mode.is_job().then_some(service.iteration());
        // The user has allowed two writers for an update, not for the return of a node.
        let mut earlier = self.slots.get(&slot_id).into_iter().flat_map(|slot| &slot.tasks);
        let follows_lost_writer = earlier.any(|it| {
            let may_return = it.is_spared() || !slot::is_finished(it) && is_lost(self.view, it);
            may_return && it.spec.container.writes_shared_files()
        });
        task.starts_first = starts_first(service) && !follows_lost_writer;
        let before = self.slots.get(&slot_id).and_then(Slot::newest);
        if let Some(before) = before.filter(|it| it.job_iteration == task.job_iteration) {
            task.history = restart::inherit(service.spec_version, before, self.now);
        }
        task.predecessor = self.slots.get(&slot_id).and_then(|slot| inheritance::predecessor(service, slot));
        self.refilled.insert(slot_id);
        match slot_id {
            SlotId::Slot(number) => task.slot = number,
            SlotId::Node(node) => task.node_id = Some(node),
        }
        Box::new(task)
    }

    /// Builds the task that takes the place of `old`.
    fn replacement(&mut self, service: &Service, slot_id: SlotId, old: &Task) -> Box<Task> {
        let mut new = self.task(service, slot_id, TaskState::Ready);
        if keeps_spec(self.view, service, old) {
            (new.spec, new.spec_version, new.endpoint) = (old.spec.clone(), old.spec_version, old.endpoint.clone());
            new.history = restart::inherit(old.spec_version, old, self.now);
        }
        new
    }

    /// Creates the task of a slot without a live one. It waits for the tasks that are still stopping there.
    fn fill(&mut self, service: &Service, slot_id: SlotId) -> Action {
        let mut task = self.task(service, slot_id, goal(service));
        if service.imported.as_ref().is_some_and(|it| it.has_completed) && service.previous_spec.is_none() {
            task.desired_state = if service.spec.mode.is_job() { TaskState::Complete } else { TaskState::Shutdown };
            (task.status.state, task.status.message) = (TaskState::Complete, "ran under Docker".to_owned());
            task.is_last_attempt = !service.spec.mode.is_job();
        } else if !starts_first(service) && self.is_occupied(service, slot_id, &task) {
            // Clients wait for the autoscaler's tasks, so those do not wait for a removed one that has no data.
            let is_harmless =
                |it: &Arc<Task>| it.desired_state == TaskState::Remove && !it.spec.container.writes_shared_files();
            task.starts_first = service.spec.autoscale().is_some()
                && !task.spec.container.writes_shared_files()
                && self.slots.get(&slot_id).is_some_and(|slot| slot.tasks.iter().all(is_harmless));
            if !task.starts_first {
                task.desired_state = TaskState::Ready;
            }
        }
        Action::Create(task)
    }

    /// Whether a slot has a live task, or one that must not be restarted.
    fn is_filled(&self, service: &Service, slot: &Slot) -> bool {
        let ended = slot.newest().is_some_and(|task| {
            // One that still runs was on a lost node, where it may have done its work.
            task.desired_state == TaskState::Shutdown
                && (task.status.state.is_terminal() || task.status.state == TaskState::Running)
                && task.status.state != TaskState::Shutdown
                && restart::is_given_up(service, task)
        });
        slot.is_live() || ended
    }
}

impl Orchestrator {
    /// Creates an orchestrator.
    #[must_use]
    pub fn new(ids: Ids) -> Self {
        Self { ids: TaskIds::new(ids) }
    }

    /// Plans the actions for one service.
    pub fn plan(&mut self, view: &Tables, id: ServiceId, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let Some(service) = view.services().get(id) else {
            let tasks = slot::tasks(view, id).filter(|task| task.desired_state < TaskState::Remove);
            plan.actions.extend(tasks.map(|task| Action::SetDesiredState { task: task.id, state: TaskState::Remove }));
            reaper::plan(view, id, 0, &mut plan);
            return plan;
        };
        // Wait for the allocator. If it fails, tasks are still created, to show the error.
        if service.endpoint.is_none() && service.allocation_error.is_empty() {
            return plan;
        }
        let mut slots = slot::slots(view, service);
        if reinstatement::plan(view, service, slots.values(), now, &mut plan) {
            return plan;
        }
        constraints::plan(view, service, &mut slots, &mut plan);
        succession::plan(view, service, slots.values(), &mut plan);
        surplus::plan(view, service, &mut slots, &mut plan);
        let (inherited, reservations, refilled) = Default::default();
        let mut context = Context { view, slots: &slots, inherited, reservations, refilled, ids: &mut self.ids, now };
        let staying = match service.schedule() {
            Some((schedule, status)) => schedule::plan(&mut context, service, (&schedule, status), &mut plan),
            None => fill_slots(&mut context, service, &mut plan),
        };
        let updatable: Vec<_> = staying.iter().copied().filter(|slot| !global::is_paused(view, slot)).collect();
        let progress = monitor::plan(&context, service, &updatable, &mut plan);
        let last_replica = drain::last_replica(&context, service, &staying);
        for slot in &staying {
            replace_ended(&mut context, service, slot, last_replica, &mut plan);
            let live = slot.live().filter(|task| task.desired_state == TaskState::Ready);
            for task in live {
                match context.start(service, slot, task) {
                    Start::Now => plan.actions.push(Action::SetDesiredState { task: task.id, state: goal(service) }),
                    Start::At(time) => plan.wake_at(time),
                    Start::After(before) => plan.actions.extend(say_it_waits(view, task, before)),
                }
            }
        }
        if !service.spec.mode.is_job() {
            update::plan(&mut context, service, &updatable, progress, &mut plan);
            rebalance::plan(&mut context, service, &staying, &mut plan);
        }
        let limit = view.cluster().map_or(5, |cluster| cluster.spec.orchestration.task_history_retention_limit);
        reaper::plan(view, id, limit, &mut plan);
        plan
    }
}

/// Gives the service the slots that its mode asks for, and returns those that continue.
fn fill_slots<'a>(context: &mut Context<'a>, service: &Service, plan: &mut Plan) -> Vec<&'a Slot> {
    let slots = context.slots;
    match service.mode() {
        ServiceMode::Replicated { replicas } => replicated::plan(context, service, slots, replicas, plan),
        ServiceMode::Global => global::plan(context, service, slots, plan),
        ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob if service.is_between_runs() => Vec::new(),
        ServiceMode::ReplicatedJob { max_concurrent, total_completions } => {
            job::begin(context, service, slots, plan);
            job::replicated(context, service, slots, (max_concurrent, total_completions), plan);
            slots.values().collect()
        }
        ServiceMode::GlobalJob => {
            job::begin(context, service, slots, plan);
            job::global(context, service, slots, plan)
        }
    }
}

/// The desired state of a service's started tasks.
fn goal(service: &Service) -> TaskState {
    if service.spec.mode.is_job() { TaskState::Complete } else { TaskState::Running }
}

/// Tells users why a prepared task does not start. The next report of its node replaces the text.
fn say_it_waits(view: &Tables, task: &Task, before: TaskId) -> Option<Action> {
    let is_kept = slot::has_full_disk(view, task) && view.tasks().get(before).is_some_and(|it| slot::is_live(it));
    let reason = if is_kept {
        Reason::Other("waits for free space on the node's disk".to_owned())
    } else {
        Reason::WaitsForTask(before)
    };
    let is_new = task.status.state == TaskState::Ready && !has_text(task, Some(&reason));
    is_new.then_some(Action::SetReason { task: task.id, reason: Some(reason) })
}

/// Whether a new task of the service may run beside its predecessor.
fn starts_first(service: &Service) -> bool {
    service.update_config().order == UpdateOrder::StartFirst && !service.spec.mode.is_job()
}

/// Whether an outdated task passes its own spec on. A slot with data gets a new spec only from the update, which first
/// prepares a successor: so a crash during an update that cannot work costs no more than any other.
fn keeps_spec(view: &Tables, service: &Service, task: &Task) -> bool {
    slot::guards_data(task) && !starts_first(service) && !service.spec.mode.is_job() && !is_current(view, service, task)
}

/// The slot's other live tasks, without the successors that `task` does not yet make way for.
fn others<'a>(context: &Context<'_>, service: &Service, slot: &'a Slot, task: &Task) -> Vec<&'a Arc<Task>> {
    let view = context.view;
    let keeps = keeps_spec(view, service, task);
    let is_awaited = |other: &Task| {
        keeps
            && other.desired_state == TaskState::Ready
            && is_current(view, service, other)
            && !context.is_due(service, other)
    };
    slot.live().filter(|other| other.id != task.id && !is_awaited(other)).collect()
}

/// Replaces tasks that are terminal, or whose node is lost, drained or too small.
fn replace_ended(
    context: &mut Context<'_>,
    service: &Service,
    slot: &Slot,
    last_replica: Option<(TaskId, Timestamp)>,
    plan: &mut Plan,
) {
    let view = context.view;
    for task in slot.live() {
        if task.status.state.is_terminal() {
            let is_over = task.status.state == TaskState::Complete || !job::is_of_run(service, task);
            if is_over && service.spec.mode.is_job() {
                continue;
            }
            replace(context, service, slot, task, plan);
            continue;
        }
        match node_fit(view, task) {
            NodeFit::Fine if context.reservations.holds(view, task) => {}
            NodeFit::Lost => replace(context, service, slot, task, plan),
            NodeFit::Fine | NodeFit::Left => match last_replica.filter(|(last, _)| *last == task.id) {
                Some((_, until)) => plan.wake_at(until),
                None => leave(context, service, slot, task, plan),
            },
        }
    }
}

fn replace(context: &mut Context<'_>, service: &Service, slot: &Slot, task: &Task, plan: &mut Plan) {
    // An update may have created the replacement already.
    let has_other = !others(context, service, slot, task).is_empty();
    let version = if keeps_spec(context.view, service, task) { task.spec_version } else { service.spec_version };
    let restarts = !has_other && restart::should_restart(service, version, task, context.now);
    let has_ended = task.status.state.is_terminal();
    // The update or drain that started it beside its predecessor would try again at once, and for ever.
    let is_newest = slot.live().last().is_some_and(|newest| newest.id == task.id);
    let retry = later(task.meta.updated_at, task.spec.restart.delay);
    if has_other
        && has_ended
        && is_newest
        && task.spec_version == service.spec_version
        && (task.meta.updated_at..retry).contains(&context.now)
    {
        plan.wake_at(retry);
        return;
    }
    if !restarts {
        let stays_empty = task.slot > 0 && (service.spec.mode.is_job() || restart::is_given_up(service, task));
        plan.actions.push(if has_other || !has_ended && !stays_empty {
            Action::SetDesiredState { task: task.id, state: TaskState::Shutdown }
        } else {
            let (why, error) =
                (restart::why_not(service, task), if has_ended { &task.status.err } else { INTERRUPTED });
            let reason = if error.is_empty() { why } else { format!("{error}; {why}") };
            Action::GiveUp { task: task.id, reason }
        });
        return;
    }
    // The task failed before its start, e.g. on a missing image: still honour the restart delay.
    let due = context.delayed(slot, task);
    if has_ended && task.desired_state == TaskState::Ready && due > context.now {
        plan.wake_at(due);
        return;
    }
    let mut new = context.replacement(service, slot.slot_id, task);
    new.history = restart::count(&new, task, context.now);
    plan.actions.push(Action::Replace { old: task.id, new });
}

/// Moves a task off an ineligible node in the service's update order. With `start-first` it stays until its replacement
/// runs or proves unschedulable.
fn leave(context: &mut Context<'_>, service: &Service, slot: &Slot, task: &Task, plan: &mut Plan) {
    let others = others(context, service, slot, task);
    let starts_first = starts_first(service);
    if others.iter().any(|other| other.status.state == TaskState::Running || slot::has_no_node(other))
        || (!others.is_empty() && !starts_first)
    {
        plan.actions.push(Action::SetDesiredState { task: task.id, state: TaskState::Shutdown });
    } else if others.is_empty() {
        if starts_first {
            plan.actions.push(Action::Create(context.task(service, slot.slot_id, TaskState::Running)));
        } else {
            let new = context.replacement(service, slot.slot_id, task);
            plan.actions.push(Action::Replace { old: task.id, new });
        }
    }
}

/// See [`NodeFit::Lost`].
fn is_lost(view: &Tables, task: &Task) -> bool {
    node_fit(view, task) == NodeFit::Lost
}
