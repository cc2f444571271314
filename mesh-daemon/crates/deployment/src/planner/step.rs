//! One service within a deployment: whether it is still the deployment's own, and when the deployment stops waiting for it.

use std::time::Duration;

use mesh_api_types::{Labels, Service, ServiceReason, ServiceState};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::Live;
use crate::difference::fields;
use crate::spec::{count, is_job, is_rolled_back, monitor};

/// A task that fits no node may yet get the resources of one that is stopping, and a service its addresses.
const UNSCHEDULABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A node whose daemon is away has returned, or is down, after the longest restart grace period.
const RESTART_TIMEOUT: Duration = Duration::from_secs(130);
/// The leader asks again about a site that is down within this time, and a proxy is restarted.
const SITE_TIMEOUT: Duration = Duration::from_secs(8);
/// A global service has its tasks within this time.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Step {
    pub(super) stage: Stage,
    /// Identifies the service and its container, as the deployment has found or left them. Empty while there is none.
    pub(super) mark: String,
    /// Its rule before the deployment.
    pub(super) rule: Labels,
    pub(super) is_changed: bool,
    /// The last task that had crashed when it was submitted. The operator may have removed the cause since.
    pub(super) earlier_crash: String,
    /// The replicas or completions that were asked for.
    pub(super) count: u64,
    /// Whether it is an awaited job that has to run again for the changes of others.
    pub(super) is_due: bool,
    /// Whether another service needs it healthy.
    pub(super) must_run: bool,
    /// When its last update or rollback before that began. That one goes on if the spec stays as it is.
    pub(super) earlier_update: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stage {
    #[default]
    Pending,
    /// It has its spec, and others wait for it.
    Awaited,
    Submitted,
    Converged,
    /// It has failed as an optional dependency.
    Skipped,
}

/// Since when a service has been as it is. A new driver starts anew, which only delays its verdict.
#[derive(Default)]
pub(super) struct Timer {
    /// The version whose mark was last compared.
    pub(super) version: u64,
    /// The highest count of tasks that were done, and when it was reached.
    progress: Option<(u64, Duration)>,
    /// What holds it up, and since when.
    obstacle: Option<((ServiceReason, String), Duration)>,
    converged_at: Option<Duration>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Verdict {
    Open,
    /// It has converged, which is enough for its dependants.
    Ready,
    /// It has also stayed so for its monitor period.
    Proven,
    Failed(String),
}

/// Scaling, forced updates and new labels leave the mark as it is.
pub(super) fn mark(service: &Service) -> String {
    let mut hash = Sha256::new_with_prefix(&service.id);
    for (path, value) in fields(&service.spec).iter().filter(|(path, _)| path.starts_with("ContainerSpec.")) {
        hash.update(format!("{path}={value}\n"));
    }
    hex::encode(&hash.finalize()[..8])
}

impl Step {
    /// Notes what has happened to a service before it gets its spec.
    pub(super) fn begin(&mut self, stage: Stage, before: Option<&Live>) {
        self.stage = stage;
        self.earlier_crash = before.map(|it| it.condition.last_crash.clone()).unwrap_or_default();
        self.earlier_update = before.and_then(|it| it.service.update_status.as_ref()?.started_at.clone());
    }

    /// A rollback that the write itself has begun is no failure.
    pub(super) fn accept_rollback(&mut self, stored: &Service) {
        if is_rolled_back(stored) {
            self.earlier_update = stored.update_status.as_ref().and_then(|update| update.started_at.clone());
        }
    }

    /// Why no wait can lead to what was asked for.
    fn contradiction(&self, live: &Live) -> Option<String> {
        let service = &live.service;
        let update = service.update_status.as_ref();
        if let Some(update) = update.filter(|it| is_rolled_back(service) && it.started_at != self.earlier_update) {
            return Some(format!("its update was rolled back: {}{}", update.message, self.error(live)));
        }
        if self.must_run && live.condition.state == ServiceState::Complete {
            return Some("its program has exited with 0, and another service needs it healthy".to_owned());
        }
        let least = if is_job(&service.spec) { self.count } else { self.count.min(1) };
        let now = count(&service.spec)
            .filter(|now| *now < least && service.autoscale.is_none() && service.schedule.is_none())?;
        Some(format!("it is scaled to {now}: `meshctl service scale {}={}` undoes that", service.spec.name, self.count))
    }

    /// `timeout` counts from the last progress; zero is none.
    pub(super) fn verdict(&self, live: &Live, timer: &mut Timer, timeout: Duration, now: Duration) -> Verdict {
        let Live { service, condition } = live;
        if let Some(why) = self.contradiction(live) {
            return Verdict::Failed(why);
        }
        // The runs of a scheduled job say nothing of its new spec.
        let has_no_node = condition.reason == ServiceReason::NoEligibleNode;
        if service.schedule.is_some() && condition.reason != ServiceReason::NoAddress && !has_no_node {
            return Verdict::Proven;
        }
        let update = service.update_status.clone().unwrap_or_default();
        timer.progress.take_if(|(most, _)| condition.done > *most);
        let stalled = now.saturating_sub(timer.progress.get_or_insert((condition.done, now)).1);
        let obstacle = (condition.reason, condition.task_id.clone());
        timer.obstacle.take_if(|(before, _)| *before != obstacle);
        let waited = now.saturating_sub(timer.obstacle.get_or_insert((obstacle, now)).1);
        // An agent for a kind of node that the swarm lacks is as its author wants it.
        if has_no_node && (self.must_run || service.schedule.is_some() || !service.endpoint.ports.is_empty()) {
            let why = "it gets no task, because no node meets its constraints";
            return if waited >= PLACEMENT_TIMEOUT { Verdict::Failed(why.to_owned()) } else { Verdict::Open };
        }
        timer.converged_at = condition.state.has_converged().then(|| timer.converged_at.unwrap_or(now));
        if let Some(since) = timer.converged_at {
            // With `failure_action: continue` an update completes whatever its tasks do.
            let is_tried = condition.is_flawless && (!self.is_changed || update.state.ends_with("completed"));
            let proof = monitor(service).saturating_add(Duration::from_millis(condition.short_life_ms));
            return match (condition.state, condition.reason) {
                _ if now.saturating_sub(since) >= proof => Verdict::Proven,
                (_, ServiceReason::NoEligibleNode) => Verdict::Open,
                (ServiceState::Complete | ServiceState::Idle, ServiceReason::None) => Verdict::Proven,
                _ if is_tried => Verdict::Proven,
                _ => Verdict::Ready,
            };
        }
        let patience = match condition.reason {
            // A client reads the service and its tasks one after the other, so the cause may come with the next look.
            _ if condition.is_paused && condition.error.is_empty() => Duration::from_secs(1),
            _ if condition.is_paused => Duration::ZERO,
            ServiceReason::GivenUp | ServiceReason::Exited => Duration::ZERO,
            // An update that is rolled back says so itself.
            ServiceReason::ServerErrors if self.is_changed && update.state != "updating" => Duration::ZERO,
            ServiceReason::SiteDown => SITE_TIMEOUT,
            // A job follows its restart policy.
            ServiceReason::CrashLoop if !is_job(&service.spec) && !self.is_earlier(&condition.last_crash) => {
                Duration::ZERO
            }
            ServiceReason::LostAllNodes if waited >= PLACEMENT_TIMEOUT => {
                return Verdict::Failed("it has lost all its tasks, because no node meets its constraints".to_owned());
            }
            ServiceReason::NoNode => UNSCHEDULABLE_TIMEOUT,
            ServiceReason::NoAddress if condition.state != ServiceState::Progressing => UNSCHEDULABLE_TIMEOUT,
            ServiceReason::NodeAway => RESTART_TIMEOUT,
            _ => Duration::MAX,
        };
        match (waited >= patience, timeout.as_secs()) {
            (true, _) if condition.error.is_empty() => Verdict::Failed("a task has stopped".to_owned()),
            (true, _) => Verdict::Failed(condition.error.clone()),
            (false, seconds) if seconds == 0 || stalled <= timeout => Verdict::Open,
            (false, seconds) if self.stage == Stage::Awaited => {
                Verdict::Failed(format!("not ready after {seconds} seconds (--wait-timeout){}", self.error(live)))
            }
            (false, seconds) => {
                Verdict::Failed(format!("no progress for {seconds} seconds (--wait-timeout): {}", self.status(live)))
            }
        }
    }

    /// Whether this task had crashed before it was submitted.
    fn is_earlier(&self, task: &str) -> bool {
        !task.is_empty() && task == self.earlier_crash
    }

    /// What goes wrong since it was submitted, after a colon.
    pub(super) fn error(&self, Live { condition, .. }: &Live) -> String {
        let is_silent = condition.error.is_empty() || self.is_earlier(&condition.task_id);
        if is_silent { String::new() } else { format!(": {}", condition.error) }
    }

    pub(super) fn status(&self, live: &Live) -> String {
        // A global update creates its tasks one by one, so they tell no total.
        let total = count(&live.service.spec).map(|wanted| format!(" out of {wanted}")).unwrap_or_default();
        let state = if is_job(&live.service.spec) { "complete" } else { "running" };
        format!("{}{total} tasks {state}{}", live.condition.done, self.error(live))
    }
}

/// Judges a service that no planner drives, as a deployment would.
pub struct Trial {
    step: Step,
    timer: Timer,
}

impl Trial {
    /// For a service that has just got its spec. `before` is None if it is new.
    pub fn new(before: Option<&Live>, stored: &Live) -> Self {
        let mut step =
            Step { is_changed: true, count: count(&stored.service.spec).unwrap_or_default(), ..Step::default() };
        step.begin(Stage::Submitted, before);
        Self { step, timer: Timer::default() }
    }

    /// The user has asked for the rollback that this service is in.
    pub fn accept_rollback(&mut self, stored: &Live) {
        self.step.accept_rollback(&stored.service);
    }

    /// None until the service has stayed converged, or has failed. A `timeout` of zero is none.
    pub fn verdict(&mut self, live: &Live, timeout: Duration, now: Duration) -> Option<Result<(), String>> {
        match self.step.verdict(live, &mut self.timer, timeout, now) {
            Verdict::Open | Verdict::Ready => None,
            Verdict::Proven => Some(Ok(())),
            Verdict::Failed(why) => Some(Err(why)),
        }
    }
}

#[test]
fn a_service_must_stay_ready_and_may_not_wait_for_ever() {
    use serde_json::{from_value, json};
    // The update's state and start, the condition, and the first second with a verdict. The timeout is 200 s.
    for (update, condition, expected) in [
        (" ", json!({"State": "healthy"}), "5 Proven"),
        (" ", json!({"State": "healthy", "ShortLife": 14_000}), "19 Proven"),
        ("completed new", json!({"State": "healthy", "IsFlawless": true}), "0 Proven"),
        ("completed new", json!({"State": "healthy"}), "5 Proven"),
        ("rollback_completed old", json!({"State": "healthy", "IsFlawless": true}), "0 Proven"),
        ("rollback_completed new", json!({"State": "healthy"}), "0 Failed"),
        ("rollback_paused old", json!({"State": "failed", "IsPaused": true}), "1 Failed"),
        (" ", json!({"State": "idle", "Reason": "no_eligible_node"}), "5 Proven"),
        (" ", json!({"State": "degraded", "Reason": "lost_all_nodes"}), "5 Failed"),
        (" ", json!({"State": "complete"}), "0 Proven"),
        (" ", json!({"State": "failed", "Reason": "exited"}), "0 Failed"),
        (" ", json!({"State": "failed", "Reason": "no_address"}), "30 Failed"),
        (" ", json!({"State": "failed", "Reason": "crash_loop"}), "0 Failed"),
        (" ", json!({"State": "failed", "Reason": "no_node"}), "30 Failed"),
        (" ", json!({"State": "failed", "Reason": "site_down"}), "8 Failed"),
        ("completed new", json!({"State": "degraded", "Reason": "server_errors"}), "0 Failed"),
        (" ", json!({"State": "failed", "Reason": "node_away"}), "130 Failed"),
        (" ", json!({"State": "failed", "Reason": "home_away"}), "201 Failed"),
        (" ", json!({"State": "failed", "Reason": "crash_loop", "LastCrash": "new"}), "0 Failed"),
        (" ", json!({"State": "failed", "Reason": "crash_loop", "LastCrash": "old"}), "201 Failed"),
    ] {
        let (state, start) = update.split_once(' ').unwrap();
        let service: Service = from_value(json!({"UpdateStatus": {"State": state, "StartedAt": start}})).unwrap();
        let (live, mut timer) =
            (Live { service: service.into(), condition: from_value(condition).unwrap() }, Timer::default());
        let step = Step {
            is_changed: true,
            earlier_crash: "old".into(),
            earlier_update: Some("old".into()),
            ..Step::default()
        };
        let mut all =
            (0..).map(|at| (at, step.verdict(&live, &mut timer, Duration::from_secs(200), Duration::from_secs(at))));
        let (at, found) = all.find(|(_, it)| !matches!(it, Verdict::Open | Verdict::Ready)).unwrap();
        assert!(format!("{at} {found:?}").starts_with(expected), "{update} {:?}: {at} {found:?}", live.condition);
    }
}

#[test]
fn only_a_new_highest_count_restarts_the_timeout() {
    let service = std::sync::Arc::new(Service::default());
    let (step, mut timer) = (Step::default(), Timer::default());
    let has_failed = |at: &u64| {
        let (done, reason) =
            if at.is_multiple_of(2) { (0, ServiceReason::TaskFailed) } else { (1, ServiceReason::Starting) };
        let condition = mesh_api_types::Condition { done, reason, task_id: at.to_string(), ..Default::default() };
        let live = Live { service: service.clone(), condition };
        step.verdict(&live, &mut timer, Duration::from_secs(15), Duration::from_secs(*at)) != Verdict::Open
    };
    assert_eq!((0..100).find(has_failed), Some(17));
}
