//! Decides whether a service is ready: a job when it is complete, another service when all its tasks
//! run, or are between periodic runs. A task with a health check runs only once it is healthy.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

use super::super::client::{Client, filters};
use super::super::service::progress::between_runs;
use super::namespace::Namespace;
use super::service_change::Submitted;
use crate::types::{Service, ServiceSpec, Task};

/// Failures of one replica after which a service counts as failed, although the swarm keeps restarting it. A job
/// follows its restart policy instead.
const MAX_FAILURES: usize = 3;

#[derive(Debug, PartialEq)]
pub(super) enum Readiness {
    Ready,
    /// With the latest task error, if any.
    Pending(String),
    Failed(String),
}

pub(super) fn is_job(spec: &ServiceSpec) -> bool {
    spec.mode.replicated_job.is_some() || spec.mode.global_job.is_some()
}

/// Queries a service. Failures before its baseline do not count. Fails if it no longer runs the containers of `expected`.
pub(super) fn query(client: &Client, submitted: &Submitted, expected: &ServiceSpec) -> Result<Readiness> {
    let id = submitted.id.as_str();
    // Tasks first: a rollback makes the old tasks up to date, and must not go unseen.
    let tasks: Vec<Task> = client.get(&format!("/tasks{}", filters(&[("service", id), ("_up-to-date", "true")])))?;
    let service = submitted.view_of(client.get(&format!("/services/{id}"))?);
    ensure!(
        !is_superseded(&service, expected),
        "service {} was changed by another client during this deployment",
        expected.name
    );
    Ok(decide(&service, &tasks, submitted.baseline))
}

/// The tasks that have their service's spec, for all services of a stack.
pub(super) fn current_tasks(client: &Client, name: &Namespace<'_>) -> Result<BTreeMap<String, Vec<Task>>> {
    let tasks: Vec<Task> =
        client.get(&format!("/tasks{}", filters(&[("label", &name.filter()), ("_up-to-date", "true")])))?;
    let mut by_service = BTreeMap::<_, Vec<_>>::new();
    tasks.into_iter().for_each(|task| by_service.entry(task.service_id.clone()).or_default().push(task));
    Ok(by_service)
}

/// A baseline for a service that this deployment leaves unchanged: the operator may have removed the cause of its failures so far.
pub(super) fn past_failures(client: &Client, id: &str) -> Result<u64> {
    let tasks: Vec<Task> = client.get(&format!("/tasks{}", filters(&[("service", id)])))?;
    Ok(last_retried(&tasks))
}

/// The version of the last task that has ended, if the swarm still tries; else 0.
pub(super) fn last_retried(tasks: &[Task]) -> u64 {
    let (ended, live): (Vec<_>, Vec<_>) = tasks.iter().partition(|task| task.desired_state == "shutdown");
    ended.iter().map(|task| task.version.index).max().filter(|_| !live.is_empty()).unwrap_or(0)
}

/// Whether another client has replaced the container spec. A rollback is a failure of the service instead.
pub(super) fn is_superseded(service: &Service, expected: &ServiceSpec) -> bool {
    service.spec.task_template.container_spec != expected.task_template.container_spec
        && service.update_status.as_ref().is_none_or(|update| !update.state.starts_with("rollback"))
}

/// Lets a rollback count as an update, for a service that it has given the wanted spec.
pub(super) fn as_updated(mut service: Service) -> Service {
    if let Some(update) = &mut service.update_status {
        update.state = update.state.replace("rollback_started", "updating").replace("rollback_", "");
    }
    service
}

/// Whether a task waits for a node that is down or drained, which says nothing about its spec.
pub(super) fn waits_for_home(error: &str) -> bool {
    error.starts_with("waits for node")
        && ["is down", "is away", "is drained or paused"].iter().any(|why| error.contains(why))
}

pub(super) fn decide(service: &Service, tasks: &[Task], baseline: u64) -> Readiness {
    let (mode, is_job) = (&service.spec.mode, is_job(&service.spec));
    let update = service.update_status.clone().unwrap_or_default();
    if update.state.starts_with("rollback") && service.version.index > baseline {
        return Readiness::Failed(format!("its update was rolled back: {}", update.message));
    }
    let replicas = mode.replicated.as_ref().map(|replicated| replicated.replicas.unwrap_or(1));
    let wanted = replicas.or(mode.replicated_job.as_ref().map(|job| job.total_completions.unwrap_or(1)));
    let iteration = service.job_status.as_ref().map(|status| &status.job_iteration);
    let is_live = |task: &&Task| task.desired_state != "shutdown";
    let is_done = |task: &&Task| match is_job {
        true => task.status.state == "complete",
        false => task.status.state == "running" && is_live(task),
    };
    let is_failure = |task: &&Task| {
        ["failed", "rejected", "complete"].contains(&task.status.state.as_str()) && task.version.index > baseline
    };
    let mut slots: BTreeMap<(u64, &str), Vec<&Task>> = BTreeMap::new();
    for task in tasks.iter().filter(|task| task.job_iteration.as_ref() == iteration && task.desired_state != "remove") {
        slots.entry((task.slot, if wanted.is_none() { task.node_id.as_str() } else { "" })).or_default().push(task);
    }
    // A global service leaves stopped tasks behind on nodes that it no longer runs on.
    if mode.global.is_some() && slots.values().flatten().any(is_live) {
        slots.retain(|_, slot| slot.iter().any(is_live));
    }
    let (done, open): (Vec<_>, Vec<_>) =
        slots.values().partition(|slot| slot.iter().any(is_done) || between_runs(service, slot.iter().copied()) != 0);
    if done.len() as u64 >= wanted.unwrap_or(slots.len().max(1) as u64) && update.state != "updating" {
        return Readiness::Ready;
    }
    let has_failed = |slot: &&Vec<&Task>| {
        let (failures, is_over) = (slot.iter().copied().filter(is_failure).count(), !slot.iter().any(is_live));
        // An update that goes on gives the slot another task, or pauses.
        if is_job {
            is_over
        } else {
            failures >= MAX_FAILURES || (failures > 0 && is_over && update.state != "updating")
        }
    };
    let is_failed = update.state == "paused" || open.iter().any(has_failed);
    let is_news = |task: &&&Task| is_failed || is_live(task) || task.version.index > baseline;
    let errors = open.iter().copied().flatten().filter(is_news).filter(|task| !task.status.err.is_empty());
    // The successor of a failed task may say only that it waits for that one.
    let error = errors.max_by_key(|task| (is_failed && is_failure(task), task.version.index));
    let error = error.map(|task| task.status.err.clone());
    if is_failed {
        let has_exited = open.iter().copied().flatten().any(|task| is_failure(task) && task.status.state == "complete");
        let end = if has_exited { "its program has exited with 0" } else { "a task has stopped" };
        return Readiness::Failed(error.unwrap_or_else(|| end.to_owned()));
    }
    Readiness::Pending(error.unwrap_or_default())
}

#[test]
fn a_job_is_ready_when_complete_and_a_service_when_all_tasks_run() {
    use serde_json::{from_value, json};
    // A task is "STATE DESIRED-STATE SLOT VERSION"; the version is also a job's iteration. The baseline is 5.
    for (mode, update, tasks, expected) in [
        ("ReplicatedJob", "", "complete complete 0 9", "Ready"),
        ("ReplicatedJob", "", "complete complete 0 2", "Pending"),
        ("ReplicatedJob", "", "running complete 0 9", "Pending"),
        ("ReplicatedJob", "", "failed shutdown 0 9,ready ready 0 9", "Pending"),
        ("ReplicatedJob", "", "failed shutdown 0 9", "Failed"),
        ("GlobalJob", "", "", "Pending"),
        ("GlobalJob", "", "complete complete 0 9,running complete 1 9", "Pending"),
        ("Global", "", "running running 0 9,shutdown shutdown 1 9", "Ready"),
        ("Replicated", "", "starting running 1 9", "Pending"),
        ("Replicated", "", "failed shutdown 1 8,running running 1 9", "Ready"),
        ("Replicated", "updating", "running running 1 9", "Pending"),
        ("Replicated", "rollback_completed", "running running 1 9", "Failed"),
        ("Replicated", "paused", "ready ready 1 9", "Failed"),
        ("Replicated", "", "failed shutdown 1 2", "Pending"),
        ("Replicated", "", "failed shutdown 1 9", "Failed"),
        ("Replicated", "", "complete shutdown 1 9", "Failed(\"its program has exited with 0"),
        ("Replicated", "updating", "rejected shutdown 1 9", "Pending"),
        ("Replicated", "", "failed shutdown 1 6,failed shutdown 1 7,failed running 1 8", "Failed"),
    ] {
        let iteration = |index: u64| mode.ends_with("Job").then(|| json!({"Index": index}));
        let service = json!({"Version": {"Index": 9}, "Spec": {"Mode": {mode: {}}}, "UpdateStatus": {"State": update},
            "JobStatus": iteration(9).map(|iteration| json!({"JobIteration": iteration}))});
        let task = |text: &str| -> Task {
            let words: Vec<_> = text.split(' ').collect();
            let [slot, version] = [2, 3].map(|at| words[at].parse::<u64>().unwrap());
            from_value(json!({"Status": {"State": words[0]}, "DesiredState": words[1], "Slot": slot,
                "Version": {"Index": version}, "JobIteration": iteration(version)}))
            .unwrap()
        };
        let found = decide(&from_value(service).unwrap(), &Vec::from_iter(tasks.split_terminator(',').map(task)), 5);
        assert!(format!("{found:?}").starts_with(expected), "{mode} {update} {tasks}: {found:?}");
    }
}

#[test]
fn a_task_that_has_ended_before_the_deployment_is_no_reason_for_its_wait() {
    use serde_json::{from_value, json};
    let service = from_value(json!({"Spec": {"Mode": {"Replicated": {}}}})).unwrap();
    let tasks = json!([
        {"Status": {"State": "failed", "Err": "lost"}, "DesiredState": "shutdown", "Slot": 1, "Version": {"Index": 4}},
        {"Status": {"State": "starting"}, "DesiredState": "running", "Slot": 1, "Version": {"Index": 9}},
    ]);
    let tasks: Vec<Task> = from_value(tasks).unwrap();
    for (baseline, reason) in [(3, "lost"), (5, "")] {
        assert_eq!(decide(&service, &tasks, baseline), Readiness::Pending(reason.to_owned()));
    }
}

#[test]
fn a_periodic_service_is_ready_once_its_last_run_has_ended_well() {
    use serde_json::{from_value, json};
    for (seconds, ends, expected) in
        [(60, "complete", true), (60, "failed complete", true), (60, "complete failed", false), (59, "complete", false)]
    {
        let template = json!({"RestartPolicy": {"Delay": seconds * 1_000_000_000_i64}});
        let service = from_value(json!({"Spec": {"Mode": {"Replicated": {}}, "TaskTemplate": template}})).unwrap();
        let task = |(index, state)| -> Task {
            let desired = if state == "ready" { state } else { "shutdown" };
            from_value(
                json!({"Status": {"State": state}, "DesiredState": desired, "Slot": 1, "Version": {"Index": index}}),
            )
            .unwrap()
        };
        let tasks = Vec::from_iter(ends.split(' ').chain(["ready"]).enumerate().map(task));
        assert_eq!(decide(&service, &tasks, 0) == Readiness::Ready, expected, "{seconds} {ends}");
    }
}

#[test]
fn earlier_failures_are_forgiven_only_while_the_swarm_retries() {
    let tasks = [("shutdown", 7), ("shutdown", 8), ("ready", 9)].map(|(desired, version)| -> Task {
        serde_json::from_value(serde_json::json!({"DesiredState": desired, "Version": {"Index": version}})).unwrap()
    });
    assert_eq!((last_retried(&tasks), last_retried(&tasks[..2])), (8, 0));
}

#[test]
fn the_job_of_another_deployment_is_not_the_awaited_one() {
    let service = |image: &str, update: &str| -> Service {
        let spec = serde_json::json!({"TaskTemplate": {"ContainerSpec": {"Image": image}}});
        serde_json::from_value(serde_json::json!({"Spec": spec, "UpdateStatus": {"State": update}})).unwrap()
    };
    for (image, update, expected) in [("a:2", "", false), ("a:3", "", true), ("a:1", "rollback_started", false)] {
        assert_eq!(is_superseded(&service(image, update), &service("a:2", "").spec), expected, "{image}");
    }
}
