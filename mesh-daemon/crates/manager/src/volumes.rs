//! The controller of volumes. [`mesh_volume`] decides; this keeps the nodes' answers, and turns the decisions into actions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Key, Tables};
use mesh_volume::{Doubt, Grant, Need, Place, Question, Registry, Slot, Survey, Survivor};

use super::action::Action;
use super::orchestrator::later;

/// The nodes are asked again for a task that goes on waiting, after a time that doubles from the first of these to the second.
const ASK_BACKOFF: (Duration, Duration) = (Duration::from_secs(4), Duration::from_mins(1));
/// The time between two looks at the tasks that wait for their data or have outlived a recovery.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Further questions wait for an answer to one of these.
const MAX_QUESTIONS: usize = 4;
/// The changes of one action, which is one transaction at most.
const MAX_CHANGES: usize = 64;

/// A question, and the tasks that its answer is for.
#[derive(Debug, Clone)]
pub struct Inquiry {
    /// What the nodes are asked.
    pub question: Question,
    tasks: Vec<TaskId>,
}

/// What the leader remembers. A new one asks again.
#[derive(Default)]
pub(crate) struct Volumes {
    /// Each was asked for after its task was created, so it shows what the user has done to the volumes before that.
    answers: BTreeMap<TaskId, Answer>,
    asked: BTreeSet<TaskId>,
    questions: usize,
    /// The services with tasks that have outlived a recovery.
    watched: BTreeSet<ServiceId>,
}

struct Answer {
    survey: Arc<Survey>,
    at: Timestamp,
    backoff: Duration,
}

/// The volumes during one pass.
pub(crate) struct Placement<'a> {
    pub(crate) registry: Registry,
    volumes: &'a mut Volumes,
    now: Timestamp,
    wanted: Vec<(TaskId, Slot, Need)>,
    /// For the tasks with a home that the scheduler has assigned.
    grants: BTreeMap<TaskId, Grant>,
    /// When the first task stops waiting for the rest of its stack.
    stack_due: Option<Timestamp>,
}

impl Volumes {
    pub(crate) fn begin(&mut self, view: &Tables, now: Timestamp) -> Placement<'_> {
        let needs = |task: &Arc<Task>| task.status.state == TaskState::Pending || task.restored_at.is_some();
        self.answers.retain(|id, _| {
            view.tasks().get(*id).is_some_and(|it| it.desired_state <= TaskState::Complete && needs(it))
        });
        let (wanted, grants, stack_due) = Default::default();
        Placement { registry: Registry::new(view), volumes: self, now, wanted, grants, stack_due }
    }

    pub(crate) fn answer(&mut self, inquiry: Inquiry, survey: Survey, at: Timestamp) {
        let survey = Arc::new(survey);
        self.questions = self.questions.saturating_sub(1);
        for task in inquiry.tasks {
            self.asked.remove(&task);
            let backoff = self.answers.get(&task).map_or(ASK_BACKOFF.0, |it| ASK_BACKOFF.1.min(2 * it.backoff));
            self.answers.insert(task, Answer { survey: Arc::clone(&survey), at, backoff });
        }
    }

    /// Whether a task depends on what the nodes say, which no event of the store announces.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.answers.is_empty() || !self.watched.is_empty()
    }
}

impl Placement<'_> {
    /// Brings the claims of these services up to date. They come before all other actions, which may remove the tasks that they follow.
    pub(crate) fn plan(&mut self, services: &BTreeSet<ServiceId>, actions: &mut Vec<Action>) {
        let (mut of_tasks, watched) = (Vec::new(), std::mem::take(&mut self.volumes.watched));
        for id in services.union(&watched) {
            self.registry.record(*id);
            let misplaced =
                self.registry.tasks().by_key(Key::Service(*id)).filter(|task| self.registry.is_misplaced(task));
            of_tasks
                .extend(misplaced.map(|task| Action::SetDesiredState { task: task.id, state: TaskState::Shutdown }));
            let tasks = self.registry.tasks().by_key(Key::Service(*id));
            let survivors = tasks.filter(|it| it.restored_at.is_some() && it.desired_state <= TaskState::Complete);
            for task in Vec::from_iter(survivors.filter(|it| it.status.state.is_on_node()).cloned()) {
                self.volumes.watched.insert(*id);
                of_tasks.extend(self.judge(&task));
            }
        }
        if services.iter().any(|id| self.registry.services().get(*id).is_none()) {
            self.registry.collect();
        }
        actions.extend(self.registry.take_changes().chunks(MAX_CHANGES).map(|it| Action::Volumes(it.to_vec())));
        actions.extend(of_tasks);
    }

    fn judge(&mut self, task: &Task) -> Option<Action> {
        let Some(slot) = Slot::of_task(&self.registry, task) else { return Some(Action::Confirm(task.id)) };
        let is_asked = slot.policy.keeps_data() && slot.volumes().next().is_some();
        let is_whole = |it: &Answer| self.registry.nodes().iter().all(|node| it.survey.copies.contains_key(&node.id));
        let survey = match self.volumes.answers.get(&task.id) {
            _ if !is_asked => Arc::default(),
            Some(answer) if is_whole(answer) && !task.is_unverified => Arc::clone(&answer.survey),
            Some(_) | None => self.survey(task, &slot, Need::All)?,
        };
        match self.registry.judge(&slot, task, &survey, self.now) {
            Survivor::Watched => None,
            Survivor::Verified => Some(Action::Verify(task.id)),
            Survivor::Confirmed => Some(Action::Confirm(task.id)),
            Survivor::Stopped => Some(Action::SetDesiredState { task: task.id, state: TaskState::Shutdown }),
        }
    }

    /// Where a task may start. None until the nodes have answered, and the rest of a new stack has come.
    pub(crate) fn place(&mut self, task: &Task, slot: &Slot) -> Option<Result<Place, Doubt>> {
        let need = mesh_volume::need(&self.registry, slot);
        let survey = if need == Need::Nothing { Arc::default() } else { self.survey(task, slot, need)? };
        let place = mesh_volume::place(&self.registry, slot, &survey, self.now);
        let is_new = need != Need::Nothing && place.as_ref().is_ok_and(|place| place.homes.is_empty());
        if is_new && let Some(due) = self.registry.stack_complete_at(slot, self.now) {
            self.stack_due = Some(self.stack_due.map_or(due, |other| other.min(due)));
            return None;
        }
        Some(place)
    }

    fn survey(&mut self, task: &Task, slot: &Slot, need: Need) -> Option<Arc<Survey>> {
        let answer = self.volumes.answers.get(&task.id).filter(|it| !it.survey.is_outdated(&self.registry));
        let is_fresh = answer.is_some_and(|it| (it.at..later(it.at, it.backoff)).contains(&self.now));
        if !is_fresh && !self.volumes.asked.contains(&task.id) {
            self.wanted.push((task.id, slot.clone(), need));
        }
        answer.map(|it| Arc::clone(&it.survey))
    }

    /// Notes the scheduler's decision.
    pub(crate) fn assign(&mut self, task: &Task, slot: &Slot, place: &Place, node: NodeId) {
        self.grants.insert(task.id, self.registry.grant(slot, place, node));
        self.registry.assign(slot, node);
    }

    /// The grant of a task that is assigned in this pass.
    pub(crate) fn grant(&mut self, task: &Task, node: NodeId) -> Grant {
        self.grants.remove(&task.id).unwrap_or_else(|| self.registry.plain_grant(task, node))
    }

    /// What the nodes have to be asked, and when the next pass is due.
    pub(crate) fn end(self) -> (Option<Inquiry>, Option<Timestamp>) {
        let poll = self.volumes.is_waiting().then(|| later(self.now, POLL_INTERVAL));
        let wake = poll.into_iter().chain(self.stack_due).min();
        if self.wanted.is_empty() || self.volumes.questions >= MAX_QUESTIONS {
            return (None, wake);
        }
        let names = |slot: &Slot| Vec::from_iter(slot.volumes().cloned());
        let home = |(_, slot, need): &(_, Slot, Need)| {
            if let Need::Home(node) = need { Some((*node, names(slot))) } else { None }
        };
        let question = Question {
            prefixes: self.wanted.iter().flat_map(|(_, slot, _)| names(slot)).collect(),
            homes: self.wanted.iter().map(home).collect::<Option<_>>().unwrap_or_default(),
        };
        let tasks = Vec::from_iter(self.wanted.iter().map(|(task, ..)| *task));
        self.volumes.asked.extend(&tasks);
        self.volumes.questions += 1;
        (Some(Inquiry { question, tasks }), wake)
    }
}
