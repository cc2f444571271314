//! The previous spec of a service: when an update replaces it, and how long it keeps what it refers to in use.

use std::time::Duration;

use jiff::Timestamp;
use mesh_base::access_rule::{ALLOW_LABEL, MODE_LABEL};
use mesh_deployment::planner::Purpose;
use mesh_model::firewall::EGRESS_LABELS;
use mesh_model::service::{
    KEPT_LABEL, KEYS_LABEL, OWN_LABELS, PORT_LABEL, Service, ServiceMode, ServiceSpec, UpdateOrder, UpdateState,
    UpdateStatus,
};
use mesh_model::state::TaskState;
use mesh_model::task::{Task, TaskSpec};
use mesh_store::{Key, Tables, is_current};

use crate::{Error, types};

/// Where the spec of an update comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The client has read it from the service, as `service update` does.
    Service,
    /// The client has made it anew, as `stack deploy` does.
    File,
    /// `meshctl stack deploy` completes its last update with the final access rule.
    Amendment,
    /// `meshctl stack rollback` has taken it from a revision.
    Revision,
}

impl Origin {
    /// The API returns a runtime with each spec, and no file has one.
    pub fn of(sent: &types::ServiceSpec, purpose: Option<Purpose>) -> Self {
        if purpose == Some(Purpose::FinalRule) {
            Self::Amendment
        } else if purpose == Some(Purpose::Rollback) {
            Self::Revision
        } else if sent.task_template.runtime.is_empty() {
            Self::File
        } else {
            Self::Service
        }
    }
}

/// Gives a service its new spec. If that changes nothing but the credentials, the previous spec stays, so that a repeated
/// deployment can still be rolled back, and an update in progress goes on. A service with data also keeps it in place of one that has
/// not worked, so that a rollback leads to a running task. One that a rollback has left is kept only while a task still runs it.
///
/// A service that is at rest and gets its own spec back has that as its previous one too, as in Swarm. Shepherd compares the two to learn
/// whether a tag has moved.
///
/// A new rule for callers, clients or egress leaves an unfinished update as it is: a paused one would replace the tasks that still serve, and a failing one roll
/// back to itself. The rule holds after that rollback too.
pub(crate) fn set_spec(view: &Tables, service: &mut Service, spec: ServiceSpec, origin: Origin, now: Timestamp) {
    let state = service.update_status.as_ref().map(|status| status.state);
    let is_rolling_back = matches!(state, Some(UpdateState::RollbackStarted | UpdateState::RollbackPaused));
    if differs_in_rule_only(&service.spec, &spec)
        && (origin == Origin::Amendment || is_rolling_back || is_updating(view, service))
    {
        service.previous_spec.iter_mut().for_each(|previous| copy_rule(&spec, previous));
        service.spec = spec;
        return;
    }
    let is_confirmed = origin == Origin::Service
        && spec.task.registry_auth == service.spec.task.registry_auth
        && !is_updating(view, service);
    let would_run = |previous: &&ServiceSpec| previous.mode != ServiceMode::Replicated { replicas: 0 };
    let has_data = service.spec.task.container.writes_shared_files();
    let is_abandoned = has_data && is_abandoned(view, service);
    let keeps_previous = has_data
        && service
            .previous_spec
            .as_deref()
            .filter(would_run)
            .is_some_and(|previous| has_other_tasks(previous, &service.spec))
        && !has_worked(view, service, now)
        && !is_abandoned;
    service.has_served |= has_other_tasks(&service.spec, &spec) && serves(view, service, now);
    let before = std::mem::replace(&mut service.spec, spec);
    let is_changed = settings(&before) != settings(&service.spec);
    if is_changed {
        // Swarm replaces the tasks for new ports, so clients wait for an update to complete. Here none may be outdated.
        let has_new_ports = before.endpoint != service.spec.endpoint && !service.spec.mode.is_job();
        service.update_status = has_new_ports.then(|| UpdateStatus::begun(now));
        if origin == Origin::Revision && has_other_tasks(&before, &service.spec) && can_roll_back(&service.spec) {
            service.update_status = Some(requested_rollback(now));
        }
    }
    if (is_changed || is_confirmed) && !keeps_previous {
        service.previous_spec_version = Some(service.spec_version);
        service.previous_spec = Some(Box::new(before));
    } else if is_abandoned {
        // Only the update status says so, which is cleared below.
        (service.previous_spec, service.previous_spec_version) = (None, None);
    }
    // Any other update resumes a paused one, and clients would take the outcome of an earlier one for its own.
    service
        .update_status
        .take_if(|status| !matches!(status.state, UpdateState::Updating | UpdateState::RollbackStarted));
}

/// The status with which the orchestrator follows a service's `rollback_config`.
pub(crate) fn requested_rollback(now: Timestamp) -> UpdateStatus {
    let message = "manually requested rollback".to_owned();
    UpdateStatus { state: UpdateState::RollbackStarted, message, ..UpdateStatus::begun(now) }
}

/// The default policy of a rollback is `stop-first`, which would cost a service with `start-first` its clients.
fn can_roll_back(spec: &ServiceSpec) -> bool {
    !spec.mode.is_job() && (spec.rollback.is_some() || spec.update().order == UpdateOrder::StopFirst)
}

/// Whether a task has run for the monitor period.
fn serves(view: &Tables, service: &Service, now: Timestamp) -> bool {
    let mut tasks = view.tasks().by_key(Key::Service(service.id));
    let monitor = service.spec.update().monitor;
    !service.spec.mode.is_job()
        && tasks.any(|task| task.status.state == TaskState::Running && age(task, now) >= monitor)
}

/// The time since a task has entered its state.
fn age(task: &Task, now: Timestamp) -> Duration {
    Duration::try_from(now.duration_since(task.status.timestamp)).unwrap_or_default()
}

/// Whether the specs differ in labels that mesh reads, and in nothing else.
pub(crate) fn differs_in_own_labels_only(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let without = |spec: &ServiceSpec| {
        let mut spec = ServiceSpec { docker: None, ..spec.clone() };
        spec.annotations.labels.retain(|key, _| !key.starts_with(OWN_LABELS));
        // The client's own count is in its spelling of the task.
        spec.task.force_update = 0;
        spec
    };
    one.annotations.labels != other.annotations.labels && without(one) == without(other)
}

fn differs_in_rule_only(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let mut one = settings(one);
    let other = settings(other);
    let differs = one != other;
    copy_rule(&other, &mut one);
    differs && one == other
}

fn copy_rule(from: &ServiceSpec, to: &mut ServiceSpec) {
    let labels = &mut to.annotations.labels;
    let is_rule = |key: &String| {
        [ALLOW_LABEL, MODE_LABEL].contains(&&**key) || EGRESS_LABELS.contains(&&**key) || key.starts_with(PORT_LABEL)
    };
    labels.retain(|key, _| !is_rule(key));
    labels.extend(from.annotations.labels.clone().into_iter().filter(|(key, _)| is_rule(key)));
    if let Some(original) = to.docker.as_mut().and_then(serde_json::Value::as_object_mut) {
        original.insert("Labels".to_owned(), serde_json::json!(labels));
    }
}

fn has_other_tasks(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    one.endpoint != other.endpoint || settings(one).task != settings(other).task
}

/// Whether tasks show that the service's spec works.
fn has_worked(view: &Tables, service: &Service, now: Timestamp) -> bool {
    let tasks = view.tasks().by_key(Key::Service(service.id));
    let (current, others): (Vec<_>, Vec<_>) = tasks.partition(|task| is_current(view, service, task));
    let runs = |task: &Task| task.status.state == TaskState::Running;
    match service.update_status.as_ref().map(|status| status.state) {
        // The cause may have passed. But a task that keeps crashing runs now and then too.
        Some(UpdateState::Paused | UpdateState::RollbackPaused) => {
            current.iter().any(|task| runs(task) && age(task, now) > service.spec.update().monitor)
                && !others.iter().any(|task| runs(task))
        }
        Some(UpdateState::Updating | UpdateState::RollbackStarted) | None => current.iter().any(|task| runs(task)),
        // An update of no replicas completes too.
        Some(UpdateState::Completed | UpdateState::RollbackCompleted) => current.iter().any(|task| has_started(task)),
    }
}

/// Whether a rollback has left the previous spec, and no task runs it.
fn is_abandoned(view: &Tables, service: &Service) -> bool {
    let state = service.update_status.as_ref().map(|status| status.state);
    let mut tasks = view.tasks().by_key(Key::Service(service.id));
    matches!(state, Some(UpdateState::RollbackStarted | UpdateState::RollbackPaused | UpdateState::RollbackCompleted))
        && !tasks.any(|task| task.status.state == TaskState::Running && !is_current(view, service, task))
}

/// Whether the task has got beyond its preparation.
pub(crate) fn has_started(task: &Task) -> bool {
    task.status.state >= TaskState::Running && task.status.state != TaskState::Rejected
}

/// A spec without its credentials, the client's spelling of it, and the labels that only meshctl sets.
fn settings(spec: &ServiceSpec) -> ServiceSpec {
    let task = TaskSpec { registry_auth: None, docker: None, ..spec.task.clone() };
    let mut settings = ServiceSpec { task, docker: None, ..spec.clone() };
    settings.annotations.labels.retain(|label, _| ![KEYS_LABEL, KEPT_LABEL].contains(&label.as_str()));
    settings
}

/// Refuses to remove an object while an unfinished update may roll back to a spec that `uses` it.
pub fn check_unneeded(view: &Tables, kind: &str, name: &str, uses: impl Fn(&ServiceSpec) -> bool) -> Result<(), Error> {
    let mut users = view.services().iter().filter(|service| service.previous_spec.as_deref().is_some_and(&uses));
    let Some(user) = users.find(|service| !service.spec.mode.is_job() && is_updating(view, service)) else {
        return Ok(());
    };
    Err(Error::invalid(format!(
        "{kind} '{name}' is in use by service {}, whose update may roll back to it: remove it once the update has completed",
        user.spec.annotations.name
    )))
}

fn is_updating(view: &Tables, service: &Service) -> bool {
    match service.update_status.as_ref().map(|status| status.state) {
        Some(UpdateState::Updating | UpdateState::Paused) => true,
        Some(
            UpdateState::Completed
            | UpdateState::RollbackStarted
            | UpdateState::RollbackPaused
            | UpdateState::RollbackCompleted,
        ) => false,
        // The leader has not begun it yet.
        None => {
            let mut tasks = view.tasks().by_key(Key::Service(service.id));
            tasks.any(|task| task.desired_state <= TaskState::Running && !is_current(view, service, task))
        }
    }
}

#[cfg(test)]
#[tokio::test]
async fn a_database_keeps_its_previous_spec_unless_a_rollback_has_left_that_and_no_task_runs_it() {
    let spec = |image: &str| {
        let mut spec = ServiceSpec::default();
        let mount = mesh_model::container::Mount { source: "data".to_owned(), ..Default::default() };
        (spec.task.container.image, spec.task.container.mounts) = (image.to_owned(), vec![mount]);
        spec
    };
    for (state, runs_previous, deployed, expected) in [
        (UpdateState::Updating, false, "next", "previous"),
        (UpdateState::RollbackStarted, false, "next", "current"),
        (UpdateState::RollbackStarted, true, "next", "previous"),
        (UpdateState::RollbackPaused, false, "current next", "current"),
    ] {
        let now = Timestamp::UNIX_EPOCH;
        let store = mesh_store::Store::local(mesh_model::clock::Clock::new(move || now));
        let mut service = Service::new(mesh_model::id::ServiceId::from_u128(1), spec("current"));
        (service.previous_spec, service.spec_version.0) = (Some(spec("previous").into()), 1);
        service.update_status = Some(UpdateStatus { state, ..UpdateStatus::begun(now) });
        let mut task = Task::new(mesh_model::id::TaskId::from_u128(1), Some(service.id), spec("previous").task);
        task.status.state = if runs_previous { TaskState::Running } else { TaskState::Failed };
        store.update(|tx| tx.create(task.clone())).await.unwrap();
        deployed.split(' ').for_each(|image| set_spec(&store.view(), &mut service, spec(image), Origin::File, now));
        assert_eq!(service.previous_spec.unwrap().task.container.image, expected, "{state:?} {runs_previous}");
    }
}
