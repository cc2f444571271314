//! Checks the labels of a scheduled job, and tells its user what to expect.

use mesh_model::schedule::{SCHEDULE_LABEL, Schedule};
use mesh_model::service::{Service, ServiceSpec};

use crate::Error;

/// The label of the tool swarm-cronjob. Obeying it would double each run while that tool is deployed.
const CRONJOB_LABEL: &str = "swarm.cronjob.schedule";

/// Labels without effect that an older version has stored may stay.
pub(super) fn check(spec: &ServiceSpec, current: Option<&Service>) -> Result<(), Error> {
    let own = |spec: &ServiceSpec| {
        Vec::from_iter(spec.annotations.labels.clone().into_iter().filter(|(key, _)| key.starts_with(SCHEDULE_LABEL)))
    };
    let is_misplaced = |spec: &ServiceSpec| spec.task.container.labels.contains_key(SCHEDULE_LABEL);
    // The job would run at once, and never again.
    if is_misplaced(spec) && own(spec).is_empty() && !current.is_some_and(|service| is_misplaced(&service.spec)) {
        return Err(Error::invalid(format!(
            "{SCHEDULE_LABEL} is a label of the service, and not of its containers: in a Compose file, put it below deploy.labels"
        )));
    }
    let parsed = Schedule::parse(&spec.annotations.labels);
    if current.is_some_and(|current| own(&current.spec) == own(spec)) && (parsed.is_err() || !spec.mode.is_job()) {
        return Ok(());
    }
    if parsed.map_err(Error::invalid)?.is_none() {
        return Ok(());
    }
    if !spec.mode.is_job() {
        return Err(Error::invalid(format!("label {SCHEDULE_LABEL} needs the mode replicated-job or global-job")));
    }
    // swarm-cronjob's services have no replicas.
    if spec.is_paused_job() && current.is_none_or(|service| service.schedule_status.is_none()) {
        return Err(Error::invalid(format!("label {SCHEDULE_LABEL} needs a replica: with 0 the job would never run")));
    }
    Ok(())
}

/// Names the label that replaces swarm-cronjob.
pub(super) fn warning(spec: &ServiceSpec) -> Option<String> {
    let name = &spec.annotations.name;
    let labels = &spec.annotations.labels;
    let fields = Vec::from_iter(labels.get(CRONJOB_LABEL)?.split_whitespace().take(7));
    if labels.contains_key(SCHEDULE_LABEL) {
        return Some(format!(
            "WARNING: service {name} runs twice while swarm-cronjob is deployed: remove the label {CRONJOB_LABEL}"
        ));
    }
    // That tool takes a first field for seconds.
    let pattern = fields[usize::from(fields.len() == 6)..].join(" ");
    let is_valid = Schedule::parse(&[(SCHEDULE_LABEL.to_owned(), pattern.clone())].into()).is_ok();
    let label = if is_valid { format!("{SCHEDULE_LABEL}={pattern:?}") } else { SCHEDULE_LABEL.to_owned() };
    Some(format!(
        "WARNING: service {name} needs swarm-cronjob for its schedule; without that tool, make it a job with the label {label}"
    ))
}
