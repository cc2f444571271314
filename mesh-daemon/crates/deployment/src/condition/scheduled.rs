//! The verdict on a scheduled job.

use std::sync::Arc;

use jiff::SignedDuration;
use mesh_api_types::{ServiceReason, ServiceState};
use mesh_model::schedule::RunResult;
use mesh_store::node_matches;

use super::{Observed, Verdict, is_unplaced};

/// How late a run may begin.
const DUE_TIMEOUT: SignedDuration = SignedDuration::from_mins(5);

impl Observed<'_> {
    /// None for other services. A failure lasts until a run succeeds.
    pub(super) fn of_schedule(&self, running: u64, expected: u64) -> Option<Verdict<'_>> {
        let (schedule, status) = self.service.schedule()?;
        if !self.service.allocation_error.is_empty() {
            return Some((ServiceState::Failed, ServiceReason::NoAddress, None));
        }
        if self.service.endpoint.is_none() {
            return Some((ServiceState::Progressing, ServiceReason::NoAddress, None));
        }
        let constraints = &self.service.spec.task.placement.constraints;
        let has_no_node = !constraints.is_empty() && !self.view.nodes().iter().any(|it| node_matches(it, constraints));
        let has_failed = status.last_end.is_some_and(|(result, _)| result != RunResult::Succeeded);
        if has_no_node && !has_failed && status.running_since.is_none() {
            return Some((ServiceState::Idle, ServiceReason::NoEligibleNode, None));
        }
        if has_failed {
            let waiting = self.starting().find(|task| is_unplaced(task)).map(Arc::as_ref);
            let has_timed_out = status.last_end.is_some_and(|(result, _)| result == RunResult::TimedOut);
            let witness = waiting.or_else(|| self.last_crash(|task| self.is_current(task) && !has_timed_out));
            return Some((ServiceState::Failed, ServiceReason::RunFailed, witness));
        }
        let is_late = schedule.after(status.since).is_none_or(|due| self.now.duration_since(due) > DUE_TIMEOUT);
        if status.skipped_at.is_some() || is_late {
            return Some((ServiceState::Degraded, ServiceReason::Overdue, None));
        }
        if status.running_since.is_none() {
            return Some((ServiceState::Idle, ServiceReason::BetweenRuns, None));
        }
        let own = self.fault(running, expected).filter(|(.., witness)| witness.is_some_and(|it| self.is_current(it)));
        own.or(Some((ServiceState::Progressing, ServiceReason::Starting, None)))
    }
}
