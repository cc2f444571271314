//! The autoscaler: applies its `rule` to the load that nodes report, and wakes the services that clients wait for.
//!
//! It writes only [`Service::last_step`]. The orchestrator follows that count.

mod choice;
mod reports;
mod rule;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_base::report::chain;
use mesh_model::autoscale::{Load, Step};
use mesh_model::clock::Clock;
use mesh_model::id::{ServiceId, TaskId};
use mesh_model::node::NodeState;
use mesh_model::service::{Service, UpdateState};
use mesh_model::state::TaskState;
use mesh_store::{Error, Key, Rejection, Store, Tables};
use tokio::time::{Instant, MissedTickBehavior};

pub use self::reports::Reports;
use self::rule::{Observation, Proposal, Scaler};

/// Interval between observations.
const OBSERVATION_INTERVAL: Duration = Duration::from_secs(1);

/// A service, the count that it was seen with, and its new one.
type Change = (ServiceId, u64, Proposal);

/// Runs while this manager leads.
///
/// # Errors
///
/// If leadership is lost.
pub async fn lead(store: &Store, term: u64, clock: &Clock, reports: &Reports) -> Result<(), Error> {
    let (mut autoscaler, begun) = (Autoscaler::default(), Instant::now());
    let mut ticks = tokio::time::interval(OBSERVATION_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let changes: Vec<Change> = tokio::select! {
            _ = ticks.tick() => autoscaler.observe(&store.view(), reports.take(), begun.elapsed()),
            awaited = reports.awaited() => {
                awaited.into_iter().map(|service| (service, 0, (1, "a client has connected".to_owned()))).collect()
            }
        };
        // One by one, so that a service that cannot be written holds up no other.
        for (id, seen, (replicas, reason)) in changes {
            let [idle, busy] = choice::idle_and_busy(&autoscaler.slot_weights(&store.view(), id), replicas);
            let step = Step { replicas, at: clock.now(), reason, idle, busy };
            let written = store.update_fenced(Some(term), |tx| {
                let service = tx.services().get(id).filter(|service| service.spec.autoscale().is_some());
                if service.is_none_or(|service| service.replicas() != Some(seen)) {
                    return Ok(());
                }
                tx.modify::<Service>(id, |service| service.last_step = Some(step.clone()))
            });
            match written.await {
                Ok(()) => tracing::info!(service = %id, from = seen, to = replicas, reason = step.reason, "scaling"),
                Err(error @ Error::Rejected(Rejection::TermEnded { .. })) => return Err(error),
                Err(error) => tracing::warn!(service = %id, error = chain(&error), "failed to scale a service"),
            }
        }
    }
}

#[derive(Default)]
struct Autoscaler {
    scalers: BTreeMap<ServiceId, Scaler>,
    /// Since when this leader has had samples of each task. The clocks of nodes may differ from its own.
    sampled_since: BTreeMap<TaskId, Duration>,
    weights: BTreeMap<TaskId, f64>,
}

impl Autoscaler {
    /// Of the slots in which a task runs.
    fn slot_weights(&self, view: &Tables, service: ServiceId) -> BTreeMap<u64, f64> {
        let tasks = view.tasks().by_key(Key::Service(service));
        let running =
            tasks.filter(|it| (it.desired_state, it.status.state) == (TaskState::Running, TaskState::Running));
        running.map(|task| (task.slot, self.weights.get(&task.id).copied().unwrap_or(f64::INFINITY))).collect()
    }

    fn observe(
        &mut self,
        view: &Tables,
        (loads, used): (BTreeMap<TaskId, Load>, BTreeSet<ServiceId>),
        now: Duration,
    ) -> Vec<Change> {
        self.sampled_since.retain(|task, _| loads.contains_key(task));
        self.weights.retain(|task, _| loads.contains_key(task));
        let (mut before, mut changes) = (std::mem::take(&mut self.scalers), Vec::new());
        let has_stale_maps = view.nodes().iter().any(|node| node.status.state == NodeState::Disconnected);
        for service in view.services().iter() {
            let (Some(policy), Some(replicas)) = (service.spec.autoscale(), service.replicas()) else { continue };
            let is_done = |state| matches!(state, UpdateState::Completed | UpdateState::RollbackCompleted);
            let must_keep =
                has_stale_maps || service.update_status.as_ref().is_some_and(|status| !is_done(status.state));
            let mut seen =
                Observation { replicas, must_keep, is_used: used.contains(&service.id), ..Observation::default() };
            for task in
                view.tasks().by_key(Key::Service(service.id)).filter(|it| it.desired_state <= TaskState::Running)
            {
                match (task.status.state, loads.get(&task.id)) {
                    (TaskState::Running, Some(load)) => {
                        let weight = self.weights.entry(task.id).or_default();
                        *weight = choice::weight(&policy, load, *weight);
                        seen.samples.push((now - *self.sampled_since.entry(task.id).or_insert(now), load.clone()));
                    }
                    (TaskState::Running, None) => seen.unsampled += 1,
                    (state, _) => seen.is_pending |= state <= TaskState::Pending && task.status.reason().is_some(),
                }
            }
            let mut scaler = before.remove(&service.id).unwrap_or_else(|| Scaler::new(replicas, now));
            changes.extend(scaler.observe(&policy, &seen, now).map(|proposal| (service.id, replicas, proposal)));
            self.scalers.insert(service.id, scaler);
        }
        changes
    }
}
