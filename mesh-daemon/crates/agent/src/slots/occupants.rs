//! Decides which container of this node keeps a task from starting. Pure.

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use mesh_model::assignment::AssignedTask;
use mesh_model::id::{ServiceId, TaskId};
use mesh_model::meta::Version;
use mesh_model::places::Places;
use mesh_model::state::TaskState;
use mesh_model::task::Task;

/// The containers of this node, and what the managers intend with their tasks.
#[derive(Default)]
pub(super) struct Occupants {
    containers: BTreeMap<TaskId, Occupant>,
    intents: BTreeMap<TaskId, Intent>,
    /// The number of exits so far.
    exits: u64,
}

struct Occupant {
    slot: String,
    places: Places,
    phase: Phase,
}

/// How far a container has come. Of two at one place, the greater has written last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// An earlier daemon has created it, and may have begun to start it.
    Created,
    /// It was the nth to end. Only exclusive tasks are remembered.
    Ended(u64),
    /// It may have processes.
    Started,
}

struct Intent {
    service: Option<ServiceId>,
    slot: u64,
    spec_version: Version,
    /// The places as the spec spells them, which the managers compare.
    spelt: Places,
    course: Course,
    /// Whether a wanted task has the same service and places, and if it is exclusive the same slot.
    is_carried_on: bool,
    is_exclusive: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Course {
    /// It is to run. Such tasks share a slot on purpose, as in a start-first update.
    Wanted,
    /// It is to run, although its service has [left](Task::is_left_behind) one of its places.
    LeftBehind,
    /// It has ended, and the managers have yet to decide on a successor.
    Undecided,
    /// It is to stop.
    Unwanted,
}

impl Course {
    fn of(task: &Task) -> Self {
        match (task.desired_state, task.status.state.is_terminal()) {
            (TaskState::Running, true) => Self::Undecided,
            (desired, has_ended) if has_ended || desired > TaskState::Complete => Self::Unwanted,
            _ if task.is_left_behind => Self::LeftBehind,
            _ => Self::Wanted,
        }
    }

    const fn is_to_run(self) -> bool {
        matches!(self, Self::Wanted | Self::LeftBehind)
    }
}

impl Occupant {
    const fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended(_))
    }
}

impl Occupants {
    /// Takes the managers' intent from the assignments.
    pub(super) fn follow(&mut self, tasks: &OrdMap<TaskId, AssignedTask>) {
        let all = || tasks.values().map(|assigned| &assigned.task);
        let use_of = |task: &Task| {
            let places = task.spec.container.places();
            (task.service_id, (places.has_template() || task.is_exclusive()).then_some(task.slot), places)
        };
        let uses: BTreeSet<_> = all().filter(|task| Course::of(task).is_to_run()).map(use_of).collect();
        let intent = |task: &Task| Intent {
            service: task.service_id,
            slot: task.slot,
            spec_version: task.spec_version,
            spelt: task.spec.container.places(),
            course: Course::of(task),
            is_carried_on: uses.contains(&use_of(task)),
            is_exclusive: task.is_exclusive(),
        };
        self.intents = all().map(|task| (task.id, intent(task))).collect();
        let is_exclusive = |task: &TaskId| self.intents.get(task).is_some_and(|intent| intent.is_exclusive);
        self.containers.retain(|task, occupant| !occupant.has_ended() || is_exclusive(task));
    }

    pub(super) fn insert(&mut self, task: TaskId, slot: &str, places: Places, phase: Phase) {
        self.containers.insert(task, Occupant { slot: slot.to_owned(), places, phase });
    }

    /// Records that a task has no processes. Returns whether that is news.
    pub(super) fn end(&mut self, task: TaskId) -> bool {
        let Some(occupant) = self.containers.get_mut(&task) else { return false };
        match occupant.phase {
            Phase::Ended(_) => return false,
            Phase::Created => drop(self.containers.remove(&task)),
            Phase::Started => {
                self.exits += 1;
                occupant.phase = Phase::Ended(self.exits);
            }
        }
        true
    }

    pub(super) fn is_to_run(&self, task: TaskId) -> bool {
        self.intents.get(&task).is_some_and(|intent| intent.course.is_to_run())
    }

    /// The spec versions of the tasks that this one follows here; none if another is to run in its slot.
    pub(super) fn predecessors(&self, task: TaskId) -> Vec<Version> {
        let Some(own) = self.intents.get(&task) else { return Vec::new() };
        let others = self
            .intents
            .iter()
            .filter(|(other, its)| **other != task && (its.service, its.slot) == (own.service, own.slot));
        let versions = others.map(|(_, its)| (its.course == Course::Unwanted).then_some(its.spec_version));
        versions.collect::<Option<_>>().unwrap_or_default()
    }

    /// A task of this slot that is told to stop, and may still write.
    pub(super) fn stopping_writer(&self, task: TaskId, slot: &str, places: &Places) -> Option<TaskId> {
        let mut others =
            self.containers.iter().filter(|(other, it)| **other != task && !it.has_ended() && it.slot == slot);
        others.find(|(other, it)| !self.is_to_run(**other) && it.places.overlap(places)).map(|(other, _)| *other)
    }

    /// A task that keeps this one out of its slot or its places.
    pub(super) fn in_the_way(&self, task: TaskId, slot: &str, places: &Places) -> Option<TaskId> {
        let own = self.intents.get(&task);
        let mut others = self.containers.iter().filter(|(other, occupant)| **other != task && !occupant.has_ended());
        let found = others.find(|(other, occupant)| match self.intents.get(other) {
            Some(Intent { course: Course::Wanted, .. }) => false,
            // Where the specs overlap, the managers have decided already.
            Some(its @ Intent { course: Course::LeftBehind, .. }) => {
                own.is_some_and(|own| own.service != its.service && !own.spelt.overlap(&its.spelt))
                    && occupant.places.overlap(places)
            }
            its @ (Some(Intent { course: Course::Undecided | Course::Unwanted, .. }) | None) => {
                occupant.slot == slot || (its.is_none_or(|its| !its.is_carried_on) && occupant.places.overlap(places))
            }
        });
        found.map(|(other, _)| *other).or_else(|| self.holder(task, places))
    }

    /// An exclusive task of another slot that holds a place of this exclusive task.
    pub(super) fn holder(&self, task: TaskId, places: &Places) -> Option<TaskId> {
        self.holders(task, places).next().map(|(holder, ..)| holder)
    }

    /// The slot of a [holder](Self::holder) that nothing is about to stop.
    pub(super) fn lasting_holder(&self, task: TaskId, places: &Places) -> Option<&str> {
        let lasts = |(_, occupant, intent): &(_, &Occupant, &Intent)| {
            intent.course == Course::Wanted && occupant.phase == Phase::Started
        };
        self.holders(task, places).find(lasts).map(|(_, occupant, _)| occupant.slot.as_str())
    }

    /// A slot holds a place between two of its tasks too, if it has written there last.
    fn holders(&self, task: TaskId, places: &Places) -> impl Iterator<Item = (TaskId, &Occupant, &Intent)> {
        let own = self.intents.get(&task).filter(|own| own.is_exclusive);
        let others = own
            .into_iter()
            .flat_map(|own| self.exclusive().filter(|(.., its)| (its.service, its.slot) != (own.service, own.slot)));
        others.filter(|(_, occupant, _)| occupant.places.overlap(places)).filter(|(_, occupant, intent)| {
            let is_later = |(_, later, _): (_, &Occupant, _)| {
                later.phase > occupant.phase && later.places.overlap(&occupant.places)
            };
            let goes_on = intent.is_carried_on || intent.course == Course::Undecided;
            !occupant.has_ended() || (goes_on && !self.exclusive().any(is_later))
        })
    }

    fn exclusive(&self) -> impl Iterator<Item = (TaskId, &Occupant, &Intent)> {
        self.containers.iter().filter_map(|(task, occupant)| {
            self.intents.get(task).filter(|intent| intent.is_exclusive).map(|intent| (*task, occupant, intent))
        })
    }
}
