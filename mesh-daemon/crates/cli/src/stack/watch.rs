//! Watches all services of a deployment at once, until each has converged or one no longer can.

use std::time::{Duration, Instant};

use anyhow::Result;
use jiff::Timestamp;

use super::super::batch;
use super::super::client::Client;
use super::super::columns::{line, warn};
use super::super::service::progress;
use super::failure;
use super::namespace::Namespace;
use super::readiness::{self, Readiness};
use super::service_change::Submitted;
use crate::types::{Service, ServiceSpec, Task};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After the first failure, the other services get this long to show theirs.
const FAILURE_GRACE: Duration = Duration::from_secs(2);
/// A task that fits no node may yet get the resources of one that is stopping.
const UNSCHEDULABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A node whose daemon is away has returned, or is down, after the longest restart grace period.
const RESTART_TIMEOUT: Duration = Duration::from_secs(130);
/// A task that ends sooner may be part of a crash loop.
const SHORT_LIFE: Duration = Duration::from_mins(1);
/// A global service has its tasks within this time.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the daemon may be unreachable, as while it restarts.
pub(super) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// What a shell reports after SIGINT.
const INTERRUPTED: u8 = 130;

/// A service, and what was last seen of it.
struct Watched {
    submitted: Submitted,
    /// Its spec at the first look.
    spec: Option<ServiceSpec>,
    /// Its progress as it is printed, and since when.
    status: (String, Instant),
    ready_since: Option<Instant>,
    state: Readiness,
}

impl Watched {
    fn new(submitted: Submitted, now: Instant) -> Self {
        Self {
            submitted,
            spec: None,
            status: (String::new(), now),
            ready_since: None,
            state: Readiness::Pending(String::new()),
        }
    }

    /// `timeout` counts from the last progress; zero is none.
    fn observe(&mut self, service: &Service, tasks: &[Task], timeout: Duration, now: Instant) -> Readiness {
        let service = &self.submitted.view_of(service.clone());
        let is_unchanged = self.submitted.unchanged.is_some();
        if self.spec.is_none() && is_unchanged {
            self.submitted.baseline = self.submitted.baseline.max(readiness::last_retried(tasks));
        }
        if readiness::is_superseded(service, self.spec.get_or_insert_with(|| service.spec.clone())) {
            return Readiness::Failed("another client has changed it during this deployment".to_owned());
        }
        let is_nowhere = is_nowhere(service, tasks);
        let found = match readiness::decide(service, tasks, self.submitted.baseline) {
            // No node may be meant to run it.
            Readiness::Pending(_) if is_nowhere && !self.submitted.was_on_nodes => Readiness::Ready,
            found => found,
        };
        let status = status(service, tasks, &found);
        if status != self.status.0 {
            self.status = (status, now);
        }
        self.ready_since = (found == Readiness::Ready).then(|| self.ready_since.unwrap_or(now));
        let has_no_failure = tasks.iter().all(|task| ["running", "shutdown"].contains(&task.status.state.as_str()));
        let is_proven = readiness::is_job(&service.spec)
            || if is_unchanged {
                !tasks.is_empty() && has_no_failure
            } else {
                // With `failure_action: continue` an update completes whatever its tasks do.
                service.update_status.as_ref().is_some_and(|update| update.state == "completed") && has_no_failure
            };
        let (waited, proof) = (now - self.status.1, progress::monitor(service) + short_life(tasks, Timestamp::now()));
        match found {
            Readiness::Ready if !is_proven && self.ready_since.is_some_and(|since| now - since < proof) => {
                Readiness::Pending(String::new())
            }
            Readiness::Pending(_) if is_nowhere && waited > PLACEMENT_TIMEOUT => {
                Readiness::Failed("it has lost all its tasks, because no node meets its constraints".to_owned())
            }
            Readiness::Pending(error) if fits_no_node(&service.spec, &error, waited) => Readiness::Failed(error),
            Readiness::Pending(_) if !timeout.is_zero() && waited > timeout => Readiness::Failed(format!(
                "no progress for {} seconds (--wait-timeout): {}",
                timeout.as_secs(),
                self.status.0
            )),
            found => found,
        }
    }
}

/// Whether a task has waited for a node in vain. One that waits for its home names only the constraints.
pub(super) fn fits_no_node(spec: &ServiceSpec, error: &str, waited: Duration) -> bool {
    // The task of a global service waits for its own node.
    let is_away = spec.mode.global.is_some() && error.contains("not available for new tasks");
    let patience = if is_away { RESTART_TIMEOUT } else { UNSCHEDULABLE_TIMEOUT };
    (error.starts_with("no suitable node") || error.contains("constraints not satisfied")) && waited > patience
}

/// The longest life of a task that has just ended by itself, soon after its start. Its successor has to outlive that.
fn short_life(tasks: &[Task], now: Timestamp) -> Duration {
    let life = |task: &Task| {
        let [begun, ended] = [&task.created_at, &task.status.timestamp].map(|time| time.parse::<Timestamp>().ok());
        let (life, ago) = (ended?.duration_since(begun?).unsigned_abs(), now.duration_since(ended?).unsigned_abs());
        (life < SHORT_LIFE && ago < 2 * SHORT_LIFE).then_some(life)
    };
    let ended = tasks.iter().filter(|task| ["failed", "complete"].contains(&task.status.state.as_str()));
    ended.filter_map(life).max().unwrap_or_default()
}

/// Whether it is a global service without a task on any node.
fn is_nowhere(service: &Service, tasks: &[Task]) -> bool {
    let is_placed = |task: &Task| task.desired_state != "shutdown" || task.status.state != "shutdown";
    service.spec.mode.global.is_some()
        && !tasks.iter().any(is_placed)
        && service.update_status.as_ref().is_none_or(|update| update.state == "completed")
}

fn status(service: &Service, tasks: &[Task], found: &Readiness) -> String {
    let live = || tasks.iter().filter(|task| task.desired_state != "shutdown" && task.desired_state != "remove");
    let state = if readiness::is_job(&service.spec) { "complete" } else { "running" };
    let done = live().filter(|task| task.status.state == state).count() + progress::between_runs(service, tasks.iter());
    let mode = &service.spec.mode;
    let wanted =
        mode.replicated.as_ref().map(|it| it.replicas).or(mode.replicated_job.as_ref().map(|it| it.total_completions));
    // A global update creates its tasks one by one, so they tell no total.
    let total = wanted.map(|wanted| format!(" out of {}", wanted.unwrap_or(1))).unwrap_or_default();
    let counts = format!("{done}{total} tasks {state}");
    match found {
        Readiness::Pending(error) if !error.is_empty() => format!("{counts}: {}", error.trim_end()),
        Readiness::Pending(_) | Readiness::Ready | Readiness::Failed(_) => counts,
    }
}

/// Fails with the cause for each service that has failed.
pub(super) fn run(
    client: &Client,
    name: &Namespace<'_>,
    services: Vec<Submitted>,
    timeout: Duration,
    is_quiet: bool,
) -> Result<()> {
    let mut watched: Vec<_> = services.into_iter().map(|service| Watched::new(service, Instant::now())).collect();
    let (mut interrupts, mut failed_at) = (client.interrupts()?, None);
    let say = |text: String| if is_quiet { Ok(()) } else { line(text) };
    let mut pause = |time| {
        if !client.sleep_or_interrupt(&mut interrupts, time) {
            return Ok(());
        }
        warn(&format!(
            "The deployment continues unwatched, and is not rolled back: see `meshctl stack ps {}`",
            name.text()
        ));
        Err(anyhow::Error::from(batch::ProgramExit(INTERRUPTED)))
    };
    let mut answered_at = Instant::now();
    let is_open = |it: &Watched| matches!(it.state, Readiness::Pending(_));
    loop {
        // Tasks first: a rollback makes the old tasks up to date, and must not go unseen.
        let begun = Instant::now();
        let (tasks, services) =
            match readiness::current_tasks(client, name).and_then(|it| Ok((it, name.services(client)?))) {
                Err(_) if answered_at.elapsed() < RECONNECT_TIMEOUT => {
                    pause(RECONNECT_INTERVAL)?;
                    continue;
                }
                answer => answer?,
            };
        client.take_doubt();
        let now = Instant::now();
        answered_at = now;
        // One that has converged may still fail while others have not.
        for it in watched.iter_mut().filter(|it| !matches!(it.state, Readiness::Failed(_))) {
            let was_ready = it.state == Readiness::Ready;
            let (tasks, before) = (tasks.get(&it.submitted.id).map_or(&[][..], Vec::as_slice), it.status.0.clone());
            it.state = match services.iter().find(|service| service.id == it.submitted.id) {
                Some(service) => it.observe(service, tasks, timeout, now),
                None => Readiness::Failed("it was removed".to_owned()),
            };
            match &it.state {
                Readiness::Ready if was_ready => {}
                Readiness::Ready => {
                    if tasks.is_empty() && it.spec.as_ref().is_some_and(|spec| spec.mode.global.is_some()) {
                        warn(&format!("Service {} has no tasks: no node meets its constraints", it.submitted.name));
                    }
                    say(format!("verify: Service {} converged", it.submitted.name))?;
                }
                Readiness::Failed(_) => failed_at = failed_at.or(Some(now)),
                Readiness::Pending(_) if it.status.0 != before => {
                    say(format!("{}: {}", it.submitted.name, it.status.0))?
                }
                Readiness::Pending(_) => {}
            }
        }
        if !watched.iter().any(is_open) || failed_at.is_some_and(|at| now - at > FAILURE_GRACE) {
            return failed_at.map_or(Ok(()), |_| Err(report(client, &watched)));
        }
        // A large stack is asked for at most half of the time.
        pause(POLL_INTERVAL.max(begun.elapsed()))?;
    }
}

fn report(client: &Client, watched: &[Watched]) -> anyhow::Error {
    let lines = watched.iter().filter_map(|Watched { submitted, status, state, .. }| {
        let (verdict, why) = match state {
            Readiness::Ready => return None,
            Readiness::Failed(why) => ("failed", why),
            Readiness::Pending(_) => ("has not converged yet", &status.0),
        };
        let (name, why) = (&submitted.name, failure::explain(client, submitted, why));
        let is_stuck = submitted.unchanged.is_some() && matches!(state, Readiness::Failed(_));
        let advice =
            is_stuck.then(|| format!("\n    It is unchanged: `meshctl service update --force {name}` tries again"));
        Some(format!("service {name} {verdict}: {why}{}", advice.unwrap_or_default()))
    });
    batch::bare(Vec::from_iter(lines).join("\n"))
}

#[test]
fn a_service_must_stay_ready_and_may_not_wait_for_ever() {
    use serde_json::{from_value, json};
    let service: Service = from_value(json!({"Spec": {"Mode": {"Replicated": {"Replicas": 1}}}})).unwrap();
    // Each look is "SECONDS STATE ERROR", with a timeout of 100 s.
    for (looks, expected) in [
        (&["0 running ", "4 running "][..], "Pending"),
        (&["0 running ", "5 running "], "Ready"),
        (&["0 running ", "3 starting ", "5 running "], "Pending"),
        (&["0 pending no suitable node", "29 pending no suitable node"], "Pending"),
        (&["0 pending no suitable node", "31 pending no suitable node"], "Failed(\"no suitable node"),
        (&["0 pending constraints not satisfied", "31 pending constraints not satisfied"], "Failed"),
        (&["0 preparing ", "90 preparing slow", "150 preparing slow"], "Pending"),
        (&["0 preparing ", "101 preparing "], "Failed(\"no progress"),
    ] {
        let start = Instant::now();
        let mut watched = Watched::new(Submitted::default(), start);
        for look in looks {
            let [seconds, state, error] = look.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!() };
            let task =
                from_value(json!({"Status": {"State": state, "Err": error}, "DesiredState": "running", "Slot": 1}));
            let now = start + Duration::from_secs(seconds.parse().unwrap());
            watched.state = watched.observe(&service, &[task.unwrap()], Duration::from_secs(100), now);
        }
        assert!(format!("{:?}", watched.state).starts_with(expected), "{looks:?}: {:?}", watched.state);
    }
}

#[test]
fn a_global_service_may_have_no_node_but_not_lose_its_last() {
    let service: Service = serde_json::from_value(serde_json::json!({"Spec": {"Mode": {"Global": {}}}})).unwrap();
    for (was_on_nodes, expected) in [(false, "Ready"), (true, "Failed(\"it has lost all")] {
        let start = Instant::now();
        let mut watched = Watched::new(Submitted { was_on_nodes, ..Submitted::default() }, start);
        let [_, found] =
            [0, 6].map(|at| watched.observe(&service, &[], Duration::ZERO, start + Duration::from_secs(at)));
        assert!(format!("{found:?}").starts_with(expected), "{found:?}");
    }
}

#[test]
fn an_update_that_completes_despite_failures_proves_nothing() {
    use serde_json::{from_value, json};
    let service = json!({"Spec": {"Mode": {"Replicated": {"Replicas": 1}}}, "UpdateStatus": {"State": "completed"}});
    let tasks = [("running", "running"), ("failed", "shutdown")].map(|(state, desired)| -> Task {
        from_value(json!({"Status": {"State": state}, "DesiredState": desired, "Slot": 1})).unwrap()
    });
    let (service, now): (Service, _) = (from_value(service).unwrap(), Instant::now());
    let is_ready = |tasks: &[Task]| {
        Watched::new(Submitted::default(), now).observe(&service, tasks, Duration::ZERO, now) == Readiness::Ready
    };
    assert_eq!((is_ready(&tasks[..1]), is_ready(&tasks)), (true, false));
}

#[test]
fn a_rollback_to_the_wanted_spec_is_no_failure() {
    use serde_json::{from_value, json};
    let task = json!({"Status": {"State": "running"}, "DesiredState": "running", "Slot": 1});
    let (tasks, now) = ([from_value(task).unwrap()], Instant::now());
    for (is_earlier, state, running, expected) in [
        (true, "rollback_started", 1, "Pending"),
        (true, "rollback_completed", 1, "Ready"),
        (true, "rollback_paused", 0, "Failed"),
        (false, "rollback_completed", 1, "Failed"),
    ] {
        let spec = json!({"Mode": {"Replicated": {"Replicas": 1}}});
        let service = from_value(
            json!({"Version": {"Index": 9}, "Spec": spec, "UpdateStatus": {"State": state, "StartedAt": "1"}}),
        )
        .unwrap();
        let earlier_update = Some(if is_earlier { "1" } else { "0" }.to_owned());
        let mut watched = Watched::new(Submitted { earlier_update, ..Submitted::default() }, now);
        let found = watched.observe(&service, &tasks[..running], Duration::ZERO, now);
        assert!(format!("{found:?}").starts_with(expected), "{state}: {found:?}");
    }
}

#[test]
fn a_task_must_outlive_one_that_has_just_crashed() {
    use serde_json::{from_value, json};
    let service: Service = from_value(json!({"Spec": {"Mode": {"Replicated": {"Replicas": 1}}}})).unwrap();
    // The seconds since a task began and since it ended, and those that its successor has to run.
    for (begun, ended, needed) in [(16, 2, 19), (600, 2, 5), (616, 602, 5)] {
        let (start, now) = (Instant::now(), Timestamp::now());
        let [begun, ended] = [begun, ended].map(|ago| (now - Duration::from_secs(ago)).to_string());
        let tasks = [
            json!({"Status": {"State": "failed", "Timestamp": ended}, "CreatedAt": begun, "DesiredState": "shutdown", "Slot": 1}),
            json!({"Status": {"State": "running"}, "DesiredState": "running", "Slot": 1}),
        ];
        let (tasks, mut watched) = (tasks.map(|it| from_value(it).unwrap()), Watched::new(Submitted::default(), start));
        let is_ready = |at: &u64| {
            watched.observe(&service, &tasks, Duration::ZERO, start + Duration::from_secs(*at)) == Readiness::Ready
        };
        assert_eq!((0..30).find(is_ready), Some(needed));
    }
}

#[test]
fn a_global_service_waits_for_a_daemon_that_restarts() {
    use serde_json::{from_value, json};
    let service: Service = from_value(json!({"Spec": {"Mode": {"Global": {}}}})).unwrap();
    let status = json!({"State": "pending", "Err": "no suitable node (1 node not available for new tasks)"});
    let (tasks, start) = ([from_value(json!({"Status": status, "DesiredState": "running"})).unwrap()], Instant::now());
    let mut watched = Watched::new(Submitted::default(), start);
    let has_failed = |at| {
        matches!(
            watched.observe(&service, &tasks, Duration::ZERO, start + Duration::from_secs(at)),
            Readiness::Failed(_)
        )
    };
    assert_eq!([0, 100, 131].map(has_failed), [false, false, true]);
}
