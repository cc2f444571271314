//! Stops duplicate tasks in a slot, keeping the best one.
//!
//! A slot has two live tasks on purpose during an update, a drain or a rebalance. Then they differ in spec
//! or node eligibility, or the move is recorded. Any other duplicate, from a late write or an older version, is
//! surplus.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Tables, is_current};

use super::job::is_of_run;
use super::rebalance::wait;
use super::slot::{NodeFit, Slot, SlotId, is_cut_off, is_live, node_fit};
use super::{Action, Plan};

/// Stops surplus tasks, and updates `slots` for the later planning steps.
pub(super) fn plan(view: &Tables, service: &Service, slots: &mut BTreeMap<SlotId, Slot>, plan: &mut Plan) {
    for slot in slots.values_mut().filter(|slot| slot.live().nth(1).is_some()) {
        let is_of_before = |task: &Task| service.spec.mode.is_job() && !is_of_run(service, task);
        // The restart policy handles terminal tasks.
        let counts = |task: &Task| is_live(task) && !task.status.state.is_terminal() && !is_of_before(task);
        let tasks: Vec<_> = slot.tasks.iter().filter(|task| counts(task)).cloned().collect();
        let claims: Vec<_> = tasks.iter().enumerate().map(|(age, task)| Claim::new(view, service, task, age)).collect();
        let has_moved = |task: &Arc<Task>| service.last_move.is_some_and(|last| last.task == task.id);
        let moves_tasks = wait(&service.spec.annotations.labels).is_some() || tasks.last().is_some_and(has_moved);
        for (task, claim) in tasks.iter().zip(&claims) {
            let is_outdone = claims.iter().any(|other| other.supersedes(claim, moves_tasks));
            if !is_outdone || (!claim.runs && has_moved(task)) {
                continue;
            }
            plan.actions.push(Action::SetDesiredState { task: task.id, state: TaskState::Shutdown });
            for stopped in slot.tasks.iter_mut().filter(|other| other.id == task.id) {
                Arc::make_mut(stopped).desired_state = TaskState::Shutdown;
            }
        }
    }
}

/// The rank of a task within its slot.
struct Claim {
    /// Whether its spec is current, whether its node is eligible, and whether that reaches what it calls.
    fits: (bool, bool, bool),
    runs: bool,
    state: TaskState,
    /// Its index in the slot, oldest first.
    age: usize,
}

impl Claim {
    fn new(view: &Tables, service: &Service, task: &Task, age: usize) -> Self {
        let state = task.status.state;
        let fits = (is_current(view, service, task), node_fit(view, task) == NodeFit::Fine, !is_cut_off(view, task));
        Self { fits, runs: state == TaskState::Running, state, age }
    }

    /// Whether this task makes `other` surplus. A running task yields only to another running task.
    fn supersedes(&self, other: &Self, moves_tasks: bool) -> bool {
        match self.fits.cmp(&other.fits) {
            Ordering::Less => false,
            Ordering::Greater => self.runs,
            // The older task has the connections and volumes, so it wins unless the slot is being moved.
            Ordering::Equal if self.runs && other.runs && moves_tasks => self.age > other.age,
            Ordering::Equal => (self.state, other.age) > (other.state, self.age),
        }
    }
}
