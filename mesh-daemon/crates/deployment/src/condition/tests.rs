//! Tests of the verdict.

use serde_json::{from_value, json};

use super::*;

/// A task is "STATE DESIRED-STATE NODE", followed by `old` if it has an earlier spec.
fn verdict(mode: &str, delay: i64, update: &str, tasks: &str) -> String {
    let run = |index: u64| mode.ends_with("Job").then(|| json!({"Index": index}));
    let spec = json!({"Mode": {mode: {}}, "TaskTemplate": {"RestartPolicy": {"Delay": delay * 1_000_000_000}}});
    let service = json!({"Spec": spec, "UpdateStatus": {"State": update}, "JobStatus": run(9).map(|it| json!({"JobIteration": it}))});
    let task = |(at, text): (i64, &str)| -> mesh_api_types::Task {
        let (words, time) = (Vec::from_iter(text.split(' ')), Timestamp::from_second(at).unwrap());
        from_value(json!({"ID": format!("{at} {text}"), "CreatedAt": time, "Status": {"State": words[0], "Timestamp": time},
            "DesiredState": words[1], "Slot": u8::from(mode == "Replicated"), "NodeID": words[2], "JobIteration": run(12 - words.len() as u64)})).unwrap()
    };
    let tasks = Vec::from_iter((0..).zip(tasks.split_terminator(',')).map(task));
    let current = tasks.iter().map(|it| it.id.clone()).filter(|id| !id.ends_with("old")).collect();
    let found = of_json(&from_value(service).unwrap(), &tasks, &current, Timestamp::from_second(4).unwrap());
    format!("{:?} {:?}", found.state, found.reason)
}

#[test]
fn a_job_has_converged_when_complete_and_a_service_when_all_tasks_run_its_spec() {
    for (mode, update, tasks, expected) in [
        ("ReplicatedJob", "", "complete complete a", "Complete None"),
        ("ReplicatedJob", "", "complete complete a old", "Progressing Starting"),
        ("ReplicatedJob", "", "running complete a", "Progressing Starting"),
        ("ReplicatedJob", "", "failed shutdown a,ready ready a", "Failed TaskFailed"),
        ("ReplicatedJob", "", "failed shutdown a", "Failed GivenUp"),
        ("GlobalJob", "", "", "Progressing Starting"),
        ("GlobalJob", "", "complete complete a,running complete b", "Progressing Starting"),
        ("GlobalJob", "", "complete complete a,failed complete b", "Progressing Starting"),
        ("Global", "", "running running a,shutdown shutdown b", "Healthy None"),
        ("Global", "", "", "Idle NoEligibleNode"),
        ("Replicated", "", "starting running a", "Progressing Starting"),
        ("Replicated", "", "running running a old", "Progressing Updating"),
        ("Replicated", "", "failed shutdown a,running running a", "Healthy None"),
        ("Replicated", "updating", "running running a", "Progressing Updating"),
        ("Replicated", "paused", "ready ready a", "Failed UpdatePaused"),
        ("Replicated", "", "failed shutdown a old", "Failed TaskFailed"),
        ("Replicated", "", "failed shutdown a", "Failed GivenUp"),
        ("Replicated", "", "complete shutdown a", "Failed GivenUp"),
        ("Replicated", "updating", "rejected shutdown a", "Failed TaskFailed"),
        (
            "Replicated",
            "",
            "failed shutdown a,failed shutdown a,failed shutdown a,running running a",
            "Failed CrashLoop",
        ),
    ] {
        assert_eq!(verdict(mode, 5, update, tasks), expected, "{mode} {update} {tasks}");
    }
}

#[test]
fn a_periodic_service_is_idle_once_its_last_run_has_ended_well() {
    for (seconds, ends, expected) in
        [(60, "complete", true), (60, "failed complete", true), (60, "complete failed", false), (59, "complete", false)]
    {
        let tasks = ends.replace(' ', " shutdown a,") + " shutdown a,ready ready a";
        assert_eq!(verdict("Replicated", seconds, "", &tasks) == "Idle BetweenRuns", expected, "{seconds} {ends}");
    }
}

#[test]
fn a_job_has_failed_once_its_last_attempt_was_stopped_with_its_node() {
    use mesh_model::id::{ServiceId, TaskId};
    let mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
    let service =
        Service::new(ServiceId::from_u128(1), mesh_model::service::ServiceSpec { mode, ..Default::default() });
    for state in [TaskState::Running, TaskState::Shutdown] {
        let mut task = Task::new(TaskId::from_u128(1), Some(service.id), service.spec.task.clone());
        (task.slot, task.is_last_attempt, task.desired_state, task.status.state) =
            (1, true, TaskState::Shutdown, state);
        let (view, all) = (&Tables::default(), &[Arc::new(task)]);
        let found = Observed { view, service: &service, all, now: Timestamp::UNIX_EPOCH }.condition();
        assert_eq!(
            (found.state, found.reason, &*found.error),
            (ServiceState::Failed, ServiceReason::GivenUp, mesh_model::reason::INTERRUPTED)
        );
    }
}

#[test]
fn a_service_whose_slots_have_all_exited_with_0_is_complete_unless_it_is_a_server() {
    let done = "complete shutdown 1";
    for (labels, ports, tasks, expected) in [
        (json!({}), json!([]), [done, "complete shutdown 2"], "Complete None"),
        (json!({}), json!([]), [done, "running running 2"], "Progressing Starting"),
        (json!({}), json!([]), [done, "failed shutdown 2"], "Failed GivenUp"),
        (json!({}), json!([{"TargetPort": 80}]), [done, "complete shutdown 2"], "Failed Exited"),
        (json!({"traefik.enable": "true"}), json!([]), [done, "complete shutdown 2"], "Failed Exited"),
        (json!({"traefik.enable": "false"}), json!([]), [done, "complete shutdown 2"], "Complete None"),
        (json!({"caddy_0": "a.test"}), json!([]), [done, "running running 2"], "Degraded Exited"),
    ] {
        let task = json!({"RestartPolicy": {"Condition": "none"}});
        let spec = json!({"Labels": labels, "Mode": {"Replicated": {"Replicas": 2}}, "TaskTemplate": task});
        let service = from_value(json!({"Spec": spec, "Endpoint": {"Ports": ports}})).unwrap();
        let tasks: [mesh_api_types::Task; 2] = tasks.map(|text| {
            let words = Vec::from_iter(text.split(' '));
            let slot: u64 = words[2].parse().unwrap();
            from_value(json!({"ID": text, "Status": {"State": words[0]}, "DesiredState": words[1], "Slot": slot, "NodeID": "a"})).unwrap()
        });
        let found = of_json(&service, &tasks, &tasks.iter().map(|it| it.id.clone()).collect(), Timestamp::UNIX_EPOCH);
        assert_eq!(format!("{:?} {:?}", found.state, found.reason), expected, "{labels} {tasks:?}");
    }
}
