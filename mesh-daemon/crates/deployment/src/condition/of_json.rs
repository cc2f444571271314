//! The condition of a service whose daemon serves none, as dockerd does. It rebuilds from Docker's JSON what the verdict reads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use mesh_api_types::{self as types, Condition};
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::meta::Version;
use mesh_model::node::{Node, NodeState, Role};
use mesh_model::service::{JobStatus, Port, Service, ServiceMode, ServiceSpec, UpdateStatus};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Tx, View};

/// `current` has the IDs of those `tasks` that are up to date.
pub fn of_json(sent: &types::Service, tasks: &[types::Task], current: &BTreeSet<String>, now: Timestamp) -> Condition {
    let (mut service, mut draft, mut nodes) = (service(sent), Tx::draft(View::default()), BTreeMap::new());
    service.has_served = tasks.iter().any(|it| it.status.state == "shutdown" && !current.contains(&it.id));
    let constraints = |spec: &types::TaskSpec| spec.placement.clone().unwrap_or_default().constraints;
    for (number, it) in (1..).zip(tasks) {
        let mut task =
            Task::new(it.id.parse().unwrap_or(TaskId::from_u128(number)), Some(service.id), service.spec.task.clone());
        (task.status.state, task.desired_state) = (variant(&it.status.state), variant(&it.desired_state));
        [task.meta.created_at, task.meta.updated_at, task.status.timestamp] =
            [&it.created_at, &it.updated_at, &it.status.timestamp].map(|time| time.parse().unwrap_or(now));
        task.status.err.clone_from(&it.status.err);
        task.job_iteration = it.job_iteration.as_ref().map(|run| Version(run.index));
        task.slot = it.slot + u64::from(sent.spec.mode.replicated_job.is_some());
        task.node_id = (!it.node_id.is_empty()).then(|| *nodes.entry(&it.node_id).or_insert(NodeId::from_u128(number)));
        // A task that is restarted gets its successor in the same transaction.
        let has_successor = || {
            tasks.iter().any(|other| {
                other.slot == it.slot
                    && other.desired_state != "shutdown"
                    && (task.slot != 0 || other.node_id == it.node_id)
            })
        };
        task.is_last_attempt =
            matches!(task.status.state, TaskState::Complete | TaskState::Failed | TaskState::Rejected)
                && !has_successor();
        if current.contains(&it.id) {
            task.spec_version = service.spec_version;
        } else {
            task.spec.force_update = 1;
        }
        let is_excluded = constraints(&it.spec) != constraints(&sent.spec.task_template) && !current.contains(&it.id);
        task.spec.placement.constraints.extend(is_excluded.then(String::new));
        // Only the tasks tell which nodes are eligible.
        if let Some(id) = task.node_id.filter(|_| task.desired_state <= TaskState::Complete || task.is_last_attempt) {
            let mut node = Node::new(id, Role::Worker);
            node.status.state = NodeState::Ready;
            let _is_known = draft.create(node);
        }
        let _is_known = draft.create(task);
    }
    super::of(&draft, &service, now)
}

/// As [`Service::is_one_shot`], by its JSON.
pub fn is_one_shot(sent: &types::Service) -> bool {
    service(sent).is_one_shot()
}

fn service(sent: &types::Service) -> Service {
    let (mode, mut spec) = (&sent.spec.mode, ServiceSpec::default());
    spec.mode = match (&mode.replicated_job, &mode.global_job, &mode.global) {
        (Some(job), ..) => ServiceMode::ReplicatedJob {
            max_concurrent: job.max_concurrent.unwrap_or(1),
            total_completions: job.total_completions.unwrap_or(1),
        },
        (_, Some(_), _) => ServiceMode::GlobalJob,
        (.., Some(_)) => ServiceMode::Global,
        (None, None, None) => {
            ServiceMode::Replicated { replicas: mode.replicated.as_ref().and_then(|it| it.replicas).unwrap_or(1) }
        }
    };
    if let Some(policy) = &sent.spec.task_template.restart_policy {
        let restart = &mut spec.task.restart;
        restart.condition = variant(&policy.condition);
        restart.delay = policy.delay.map_or(restart.delay, |nanos| Duration::from_nanos(nanos.unsigned_abs()));
    }
    spec.annotations.labels.clone_from(&sent.spec.labels);
    spec.endpoint.ports.extend(sent.endpoint.ports.first().map(|_| Port::default()));
    let mut service = Service::new(ServiceId::from_u128(1), spec);
    service.meta.updated_at = sent.updated_at.parse().unwrap_or_default();
    service.job_status = sent
        .job_status
        .as_ref()
        .map(|it| JobStatus { iteration: Version(it.job_iteration.index), last_execution: None });
    service.spec_version = service.job_status.map_or(Version(1), |it| it.iteration);
    let update = sent.update_status.as_ref().filter(|it| !it.state.is_empty());
    service.update_status = update.map(|it| UpdateStatus { state: variant(&it.state), ..UpdateStatus::default() });
    service
}

fn variant<T: serde::de::DeserializeOwned + Default>(word: &str) -> T {
    serde_json::from_value(word.into()).unwrap_or_default()
}
