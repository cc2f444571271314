//! Restart policies and pending restarts in `docker ps` and `docker inspect`. To the runtime such a container has exited.

use mesh_model::standalone::Restart;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_runtime::Status;

use super::runs::restarts;
use crate::{ApiContext, types};

const RESTARTING: &str = "restarting";
/// Docker's exit code of a container that failed to start.
const START_FAILED: i32 = 128;

/// Completes a list entry.
pub(super) fn in_summary(
    api: &ApiContext,
    container: &Status,
    mut summary: types::ContainerSummary,
) -> types::ContainerSummary {
    if restarts(api, container).is_pending {
        RESTARTING.clone_into(&mut summary.state);
        summary.status = format!("Restarting{}", summary.status.strip_prefix("Exited").unwrap_or_default());
    }
    summary
}

/// Completes the details.
pub(super) fn in_details(api: &ApiContext, one: &Status, task: Option<&Task>, details: &mut types::ContainerDetails) {
    let (name, limit) = match task.map(|task| task.options.restart).unwrap_or_default() {
        Restart::No => ("no", 0),
        Restart::Always => ("always", 0),
        Restart::UnlessStopped => ("unless-stopped", 0),
        Restart::OnFailure(limit) => ("on-failure", limit),
    };
    let policy = &mut details.host_config.restart_policy;
    (policy.name, policy.maximum_retry_count) = (name.to_owned(), limit.into());
    // A failure without an exit code is that of a start, which the runtime has not recorded.
    if let Some(status) =
        task.filter(|task| task.service_id.is_none()).map(|task| &task.status).filter(|_| !details.state.running)
        && matches!(status.state, TaskState::Failed | TaskState::Rejected)
        && status.container.as_ref().is_none_or(|container| container.exit_code == 0)
    {
        (details.state.exit_code, details.state.error) = (START_FAILED, status.err.clone());
    }
    let restarts = restarts(api, one);
    details.restart_count = restarts.count.into();
    if restarts.is_pending {
        RESTARTING.clone_into(&mut details.state.status);
        (details.state.running, details.state.restarting) = (true, true);
    }
}
