//! One task in each place: of several the best stays.
//!
//! Two live tasks are in one place on purpose while one takes over from the other: in a change that starts the new
//! one first, on the way from a node that is emptied, and in a move to a node with fewer. Until the new one runs, the
//! old one differs from it there, by its spec or its node, or the move is remembered. Whatever else has two (a
//! write that came late, the state of an older version) has one too many.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::job::is_of_run;
use super::rebalance::{Moves, wait};
use super::slot::{NodeFit, Slot, SlotId, is_live, node_fit};
use super::{Action, Plan};
use crate::model::service::Service;
use crate::model::state::TaskState;
use crate::model::task::Task;
use crate::store::{Tables, is_current};

/// Stops what is too many; from here on slots show it as stopped.
pub(super) fn plan(
    view: &Tables,
    service: &Service,
    moves: &Moves,
    slots: &mut BTreeMap<SlotId, Slot>,
    plan: &mut Plan,
) {
    for slot in slots.values_mut().filter(|slot| slot.live().nth(1).is_some()) {
        let is_of_before = |task: &Task| service.spec.mode.is_job() && !is_of_run(service, task);
        // Who has ended is replaced, or not, by its own rules.
        let counts = |task: &Task| is_live(task) && !task.status.state.is_terminal() && !is_of_before(task);
        let tasks: Vec<_> = slot.tasks.iter().filter(|task| counts(task)).cloned().collect();
        let claims: Vec<_> = tasks.iter().enumerate().map(|(age, task)| Claim::new(view, service, task, age)).collect();
        let moves_tasks = wait(&service.spec.annotations.labels).is_some();
        for (task, claim) in tasks.iter().zip(&claims) {
            let is_outdone = claims.iter().any(|other| other.supersedes(claim, moves_tasks));
            if !is_outdone || (!claim.runs && moves.is_in_progress(service.id, task.id)) {
                continue;
            }
            plan.actions.push(Action::SetDesiredState { task: task.id, state: TaskState::Shutdown });
            for stopped in slot.tasks.iter_mut().filter(|other| other.id == task.id) {
                Arc::make_mut(stopped).desired_state = TaskState::Shutdown;
            }
        }
    }
}

/// What speaks for a task of a place that has several.
struct Claim {
    /// It is what the service wants now; its node is there, and not to be emptied.
    fits: (bool, bool),
    runs: bool,
    state: TaskState,
    /// Its place among the others, the oldest first.
    age: usize,
}

impl Claim {
    fn new(view: &Tables, service: &Service, task: &Task, age: usize) -> Self {
        let state = task.status.state;
        let fits = (is_current(view, service, task), node_fit(view, task) == NodeFit::Fine);
        Self { fits, runs: state == TaskState::Running, state, age }
    }

    /// Whether this one has the place, and the other has nothing to do there any more. A task that runs gives way
    /// only to another that does.
    fn supersedes(&self, other: &Self, moves_tasks: bool) -> bool {
        match self.fits.cmp(&other.fits) {
            Ordering::Less => false,
            Ordering::Greater => self.runs,
            // Connections and volumes are with the one that has been there for longer, unless it was to be moved.
            Ordering::Equal if self.runs && other.runs && moves_tasks => self.age > other.age,
            Ordering::Equal => (self.state, other.age) > (other.state, self.age),
        }
    }
}
