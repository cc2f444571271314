//! Decides when a service of Docker's is written, so that Swarm ends up with the tasks that its spec asks for.
//!
//! Swarm compares a service with its tasks only at certain events, and has two states that it never leaves by itself:
//!
//! - A task that it restarts while the service is scaled to 0 keeps running. Any write of the service ends it.
//! - A task that waits for a node stays pending if its service is written, even unchanged, and the scheduler then finds no node
//!   (`noSuitableNode` in SwarmKit). Only a new task is placed.

use mesh_api_types::{ImportService, Service, ServiceSpec, Task};
use mesh_deployment::spec::is_job;

/// Stops a global service, which cannot be scaled.
const NOWHERE: &str = "node.id==moved-to-mesh";

/// The spec without tasks. A constraint would stop only one replica at a time.
pub(super) fn parked(mut spec: ServiceSpec) -> ServiceSpec {
    if let Some(mode) = &mut spec.mode.replicated {
        mode.replicas = Some(0);
    } else {
        let constraints = &mut spec.task_template.placement.get_or_insert_default().constraints;
        constraints.retain(|constraint| constraint != NOWHERE);
        constraints.push(NOWHERE.to_owned());
    }
    spec
}

pub(super) fn is_parked(spec: &ServiceSpec) -> bool {
    *spec == parked(spec.clone())
}

pub(super) fn may_run(task: &Task) -> bool {
    let has_ended = ["complete", "shutdown", "failed", "rejected", "orphaned"].contains(&&*task.status.state);
    !has_ended && (!task.node_id.is_empty() || is_wanted(task))
}

fn is_wanted(task: &Task) -> bool {
    !["shutdown", "remove"].contains(&&*task.desired_state)
}

/// Whether a task waits for a node, so that a write of its service may strand it.
pub(super) fn is_unplaced(task: &Task) -> bool {
    task.node_id.is_empty() && may_run(task)
}

/// Whether a service may be in one of the two states. Writing its [parked] spec ends both, and stops nothing that should run.
pub(super) fn may_be_stuck(planned: &ImportService, service: &Service, tasks: &[Task]) -> bool {
    let live = Vec::from_iter(tasks.iter().filter(|task| task.service_id == service.id && may_run(task)));
    if live.is_empty() || is_job(&service.spec) {
        return false;
    }
    if is_parked(&service.spec) {
        return live.into_iter().any(is_wanted);
    }
    let gets_spec_back =
        planned.id == service.id && planned.version != service.version.index && !planned.imported.has_completed;
    gets_spec_back && live.into_iter().all(is_unplaced)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// A task's state, its desired state and its node.
    type Shown = [&'static str; 3];

    const RUNS: Shown = ["running", "running", "a"];
    const STOPS: Shown = ["running", "remove", "a"];
    const WAITS: Shown = ["pending", "running", ""];
    const DROPPED: Shown = ["pending", "remove", ""];
    const FAILED: Shown = ["failed", "shutdown", "a"];

    fn check(planned: &ImportService, replicas: u64, tasks: &[Shown]) -> bool {
        let spec = json!({"Mode": {"Replicated": {"Replicas": replicas}}});
        let service = from_value(json!({"ID": "web", "Version": {"Index": 2}, "Spec": spec})).unwrap();
        let task = |[state, desired, node]: &Shown| {
            let task = json!({"ServiceID": "web", "Status": {"State": state}, "DesiredState": desired, "NodeID": node});
            from_value(task).unwrap()
        };
        may_be_stuck(planned, &service, &Vec::from_iter(tasks.iter().map(task)))
    }

    fn planned() -> ImportService {
        ImportService { id: "web".to_owned(), version: 1, ..ImportService::default() }
    }

    #[test]
    fn a_parked_service_is_written_again_while_swarm_wants_one_of_its_tasks() {
        assert!(check(&planned(), 0, &[FAILED, RUNS]));
        assert!(check(&planned(), 0, &[STOPS, WAITS]));
        assert!(!check(&planned(), 0, &[STOPS, DROPPED, FAILED]));
    }

    #[test]
    fn another_service_is_parked_only_if_all_its_tasks_wait_and_it_gets_its_spec_back() {
        assert!(check(&planned(), 2, &[WAITS, WAITS, FAILED]));
        assert!(!check(&planned(), 2, &[WAITS, RUNS]));
        assert!(!check(&planned(), 2, &[FAILED]));

        let mut completed = planned();
        completed.imported.has_completed = true;
        let untouched = ImportService { version: 2, ..planned() };
        let replaced = ImportService { id: "former".to_owned(), ..planned() };
        for planned in [completed, untouched, replaced] {
            assert!(!check(&planned, 2, &[WAITS]));
        }
    }
}
