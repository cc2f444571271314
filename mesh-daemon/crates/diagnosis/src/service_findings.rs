//! Puts the condition of a service into words, with advice, for `doctor` and `explain`.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use mesh_base::finding::{Finding, Level};
use mesh_deployment::condition::{CRASH_LOOP, Observed, last_end};
use mesh_model::id::NodeId;
use mesh_model::inspection::Inspections;
use mesh_model::node::{Availability, Node, NodeState};
use mesh_model::reason::{Filter, Obstacle, Reason};
use mesh_model::schedule::{RunResult, TIMEOUT_LABEL};
use mesh_model::service::{PERIODIC_DELAY, REBALANCE_LABEL, Service};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Tables, is_current, node_matches};

use crate::types::{Condition, ServiceReason, ServiceState};

pub(super) const CHECK: &str = "service";

/// The target ports of one service that are checked, and the sockets, tasks and images that a finding names.
pub(super) const MAX_LISTED: usize = 8;

/// A service with its condition, and what the nodes know of its tasks.
pub struct Examined<'a> {
    observed: Observed<'a>,
    /// The verdict that the findings put into words.
    pub condition: Condition,
    pub(super) inspections: &'a Inspections,
}

impl<'a> std::ops::Deref for Examined<'a> {
    type Target = Observed<'a>;

    fn deref(&self) -> &Self::Target {
        &self.observed
    }
}

/// The nodes on which these tasks run.
pub(super) fn nodes_of<'a>(view: &Tables, tasks: impl Iterator<Item = &'a Arc<Task>>) -> Vec<Arc<Node>> {
    let running = tasks.filter(|task| task.status.state == TaskState::Running);
    let nodes: BTreeSet<NodeId> = running.filter_map(|task| task.node_id).collect();
    nodes.into_iter().filter_map(|node| view.nodes().get(node).cloned()).collect()
}

impl<'a> Examined<'a> {
    /// Judges the service by `all` its tasks.
    pub fn new(
        view: &'a Tables,
        service: &'a Service,
        all: &'a [Arc<Task>],
        inspections: &'a Inspections,
        now: Timestamp,
    ) -> Self {
        let observed = Observed { view, service, all, now };
        Self { condition: observed.condition(), observed, inspections }
    }

    pub(super) fn name(&self) -> &str {
        &self.service.spec.annotations.name
    }

    /// Names a task and its node, as in `web.1 on node2`.
    pub(super) fn label(&self, task: &Task) -> String {
        let slot = if task.slot == 0 { String::new() } else { format!(".{}", task.public_slot()) };
        let node = self.node(task).map(|node| format!(" on {}", node.name())).unwrap_or_default();
        format!("{}{slot}{node}", self.name())
    }

    /// When the earliest task was created that has failed and left its slot without a running one.
    pub(super) fn failed_run(&self) -> Option<Timestamp> {
        let idle = self.failing_slots().filter(|tasks| !tasks.iter().any(|task| self.is_running(task)));
        let began = idle.filter_map(|tasks| Some(last_end(&tasks)?.meta.created_at)).min();
        began.filter(|_| self.tasks().is_some())
    }

    /// The cause that a task shows, and what to do.
    pub(super) fn cause(&self, task: &Task) -> (String, String) {
        let name = self.name();
        let error = task.status.err.trim().replace(char::is_control, " ");
        let reason = task.status.reason();
        let is_interrupted =
            task.is_last_attempt && task.status.state != TaskState::Complete && !self.has_crashed(task);
        let fix = match task.status.state {
            _ if is_interrupted => {
                format!("check what it has done; `meshctl service update --force {name}` runs it again")
            }
            _ if lacked_memory(task) => {
                let limit = task.spec.resources.limits.memory_bytes >> 20;
                match limit {
                    0 => "its node has run out of memory: give the services there limits and reservations".to_owned(),
                    _ => format!("its limit is {limit} MiB: raise that with `meshctl service update --limit-memory`"),
                }
            }
            _ if matches!(reason, Some(Reason::Unhealthy { .. })) => {
                "its health check has failed: try that command in the image, and give a slow start a start period"
                    .to_owned()
            }
            _ if matches!(reason, Some(Reason::NoProgram(_))) => {
                "correct its command, or add that program to the image".to_owned()
            }
            _ if self.has_used_up_attempts(task) => {
                format!(
                    "an exit with 0 counts as an attempt: run `meshctl service update --restart-max-attempts 0 {name}`"
                )
            }
            TaskState::Rejected if task.node_id.is_none() => {
                "bring its volumes to one node, as the error says".to_owned()
            }
            TaskState::Rejected => "correct the image, mount or option that the error names".to_owned(),
            _ if let Some(Reason::WaitsForHome { obstacle, .. }) = &reason => {
                let is_there = matches!(obstacle, Obstacle::Occupied(_) | Obstacle::Unfit(_));
                let fix = if is_there { "make the task fit that node" } else { "bring that node back" };
                format!("{fix}; `meshctl volume choose` gives the data up, or starts its standby copy")
            }
            TaskState::Pending if let Some(home) = self.home(task) => {
                format!(
                    "it has last run on {home}, and starts without that data elsewhere: bring that node back, or make the task fit it"
                )
            }
            _ if self.absent_nodes(task).next().is_some() => {
                "bring such a node back, or give it what it waits for on another".to_owned()
            }
            state if state < TaskState::Running => "give it what it waits for, or ask for less".to_owned(),
            _ => format!("see `meshctl service logs {name}`"),
        };
        let no_error = if is_interrupted { mesh_model::reason::INTERRUPTED } else { "its program has exited with 0" };
        let error = if error.is_empty() { no_error } else { &error };
        let error = error.trim_end_matches(':');
        (format!("{}: {error}{}", self.label(task), self.obstacles(task)), fix)
    }

    /// The node that has the volumes of a task which fits no node.
    fn home(&self, task: &Task) -> Option<String> {
        let slot = mesh_volume::Slot::of_task(self.view, task).filter(|_| fits_no_node(task))?;
        let registry = mesh_volume::Registry::new(self.view);
        let (_, name) = registry.home_node(&slot).filter(|_| registry.has_data(&slot))?;
        Some(name.to_owned())
    }

    /// The nodes that meet the constraints of a task without a node, but take no task.
    fn absent_nodes(&self, task: &Task) -> impl Iterator<Item = &Arc<Node>> {
        let is_unplaced = fits_no_node(task);
        self.view.nodes().iter().filter(move |node| {
            let fits =
                || task.node_id.is_none_or(|id| id == node.id) && node_matches(node, &task.spec.placement.constraints);
            is_unplaced && !node.takes_tasks() && fits()
        })
    }

    /// What the scheduler only counts: the constraints that no node meets, and the nodes that do but take no task.
    fn obstacles(&self, task: &Task) -> String {
        if !fits_no_node(task) && !task.status.reason().is_some_and(|reason| reason.has_filter(Filter::Constraints)) {
            return String::new();
        }
        let constraints = &task.spec.placement.constraints;
        let away = self.absent_nodes(task).map(|node| {
            let state = match node.availability() {
                Availability::Drain => "drained",
                Availability::Pause => "paused",
                Availability::Active => "not ready",
            };
            format!("{} is {state}", node.name())
        });
        let parts = [("; its constraints are ", listed(constraints.iter().cloned())), ("; ", listed(away))];
        parts.into_iter().filter(|(_, list)| !list.is_empty()).map(|(start, list)| start.to_owned() + &list).collect()
    }

    /// What the condition says of the service's tasks. A service that works may still have a warning of what has just happened.
    pub fn tasks(&self) -> Option<Finding> {
        let Condition { reason, running, expected, ref task_id, .. } = self.condition;
        let name = self.name();
        let witness = self.all_tasks().find(|task| task.id.to_string() == *task_id).map(Arc::as_ref);
        let crashes = self.crashes();
        let has_run = witness.is_none_or(|task| task.status.state != TaskState::Rejected);
        match reason {
            ServiceReason::NoAddress if self.condition.state == ServiceState::Progressing => None,
            ServiceReason::CrashLoop if has_run => {
                Some(self.count(witness, &format!(", in a crash loop ({crashes} ends in 10 minutes)")))
            }
            ServiceReason::CrashLoop
            | ServiceReason::GivenUp
            | ServiceReason::TaskFailed
            | ServiceReason::NoAddress => Some(self.count(witness, "")),
            ServiceReason::NoNode
            | ServiceReason::NodeAway
            | ServiceReason::HomeAway
            | ServiceReason::Blocked
            | ServiceReason::Stalled => {
                if running < expected {
                    Some(self.count(witness, ""))
                } else {
                    self.stall()
                }
            }
            ServiceReason::Exited => {
                let found =
                    format!("{} has exited with 0, and its restart policy leaves it stopped", self.label(witness?));
                Some(
                    self.finding(found, "keep its program in the foreground; a task that is meant to end can be a job"),
                )
            }
            ServiceReason::SiteDown => Some(self.finding(format!("{name}: {}", self.condition.error), "")),
            ServiceReason::ServerErrors => Some(self.finding(
                format!("{name}: {}", self.condition.error),
                format!("see `meshctl service logs {name}`; `meshctl service rollback {name}` takes the update back"),
            )),
            ServiceReason::RunFailed | ServiceReason::Overdue => self.schedule(witness),
            ServiceReason::BetweenRuns if self.service.schedule_status.is_some() => None,
            _ if self.has_no_node(|_| true) => {
                Some(self.finding(
                    format!("{name} has no task: no node meets its constraints"),
                    "label a node, or change them",
                ))
            }
            ServiceReason::BetweenRuns => self.recovery().or_else(|| {
                let delay = self.restart_delay();
                Some(Finding::ok(
                    CHECK,
                    format!("{name} has exited with 0, and runs again after its restart delay of {delay:#}"),
                ))
            }),
            ServiceReason::Starting
            | ServiceReason::Updating
            | ServiceReason::SiteStarting
            | ServiceReason::UpdatePaused
            | ServiceReason::NoEligibleNode
            | ServiceReason::LostAllNodes
            | ServiceReason::NoQuorum
            | ServiceReason::None => self.recovery(),
        }
    }

    /// What is wrong with the runs of a scheduled job.
    fn schedule(&self, witness: Option<&Task>) -> Option<Finding> {
        let name = self.name();
        let (schedule, status) = self.service.schedule()?;
        let again = format!("`meshctl service update --force {name}` starts a run now");
        let success = status
            .last_success
            .map_or("none has succeeded".to_owned(), |at| format!("the last success was at {at:.0}"));
        let (found, fix) = match (status.last_end, status.running_since.zip(status.skipped_at)) {
            (Some((RunResult::TimedOut, at)), _) => (
                format!("its run was stopped by its timeout at {at:.0}"),
                format!("see `meshctl service logs {name}`, or raise {TIMEOUT_LABEL}"),
            ),
            (Some((RunResult::Failed, at)), _) => {
                let (cause, fix) = witness
                    .map_or((String::new(), format!("see `meshctl service ps {name}`")), |task| self.cause(task));
                (format!("its run has failed at {at:.0}; {cause}"), fix)
            }
            (_, Some((begun, at))) => (
                format!("its run of {at:.0} was skipped, because that of {begun:.0} still goes on"),
                format!("give it the label {TIMEOUT_LABEL}"),
            ),
            (_, None) if status.skipped_at.is_some() => (
                "its last run was skipped, because it had no replicas".to_owned(),
                format!("`meshctl service scale {name}=1` ends the pause"),
            ),
            (_, None) => {
                let next = schedule.after(status.since).unwrap_or(Timestamp::MAX);
                (format!("its next run is at {next:.0}"), "correct the clocks of the managers".to_owned())
            }
        };
        Some(self.finding(format!("{name}: {}; {success}", found.trim_end_matches("; ")), format!("{fix}; {again}")))
    }

    /// A finding that is broken exactly if the service has failed.
    pub(super) fn finding(&self, found: String, fix: impl Into<String>) -> Finding {
        let level = if self.condition.state == ServiceState::Failed { Level::Broken } else { Level::Warning };
        Finding { level, ..Finding::warning(CHECK, found, fix) }
    }

    /// A crash loop or a lack of memory that has passed.
    fn recovery(&self) -> Option<Finding> {
        let task = self.witness()?;
        let crashes = self.crashes();
        if crashes >= CRASH_LOOP && !self.service.spec.mode.is_job() {
            let again = format!(" again for a minute or more, after {crashes} ends in 10 minutes");
            return Some(self.count(Some(task), if task.status.state == TaskState::Rejected { "" } else { &again }));
        }
        (lacked_memory(task) && self.is_current(task)).then(|| self.count(Some(task), ""))
    }

    /// How many tasks run, with a remark, and the cause that a task shows.
    fn count(&self, witness: Option<&Task>, remark: &str) -> Finding {
        let Condition { reason, running, expected, ref error, .. } = self.condition;
        let (cause, fix) = match witness {
            _ if reason == ServiceReason::NoAddress => (error.clone(), String::new()),
            Some(task) if reason == ServiceReason::Stalled => self.slowness(task),
            Some(task) => self.cause(task),
            None => ("no other is on its way".to_owned(), format!("see `meshctl service ps {}`", self.name())),
        };
        let is_delayed = self.service.spec.task.restart.delay >= PERIODIC_DELAY
            && self.all_tasks().any(|task| task.desired_state == TaskState::Ready && !task.status.state.is_terminal());
        let delay =
            if is_delayed { format!("; its restart delay is {:#}", self.restart_delay()) } else { String::new() };
        self.finding(format!("{}: {running}/{expected} tasks run{remark}; {cause}{delay}", self.name()), fix)
    }

    /// Where a task that is about to run stays, and what to do.
    pub(super) fn start(&self) -> Option<(String, String)> {
        self.starting().next().map(|task| self.slowness(task))
    }

    /// Where a task without an error stays, and what to do.
    pub(super) fn slowness(&self, task: &Task) -> (String, String) {
        if task.status.state == TaskState::Starting && task.status.container.is_some() {
            let cause = format!("{} is still starting: it has not passed its health check", self.label(task));
            return (cause, "try that command in the task, as with `meshctl exec`".to_owned());
        }
        (
            format!("{} is still {}", self.label(task), task.status.state),
            format!("see `meshctl service ps {}`", self.name()),
        )
    }

    /// A task that lives on after the OOM killer has ended a process of it, such as a worker.
    pub(super) fn killed_processes(&self) -> Option<Finding> {
        let mut counts = self.all_tasks().filter_map(|task| Some((task, self.inspections.get(&task.id)?.oom_kills)));
        let (task, kills) = counts.find(|(_, kills)| *kills > 0)?;
        let found =
            format!("{}: {kills} of its processes were killed for lack of memory since its start", self.label(task));
        Some(Finding::warning(
            CHECK,
            found,
            "raise its limit with `meshctl service update --limit-memory`, or free memory on its node",
        ))
    }

    /// The last run of a slot, if it has exited with 0 although the OOM killer has ended a process of it.
    pub(super) fn killed_run(&self) -> Option<Finding> {
        let spec = &self.service.spec;
        let last = |tasks: Vec<&Task>| {
            let task = last_end(&tasks)?;
            let counts = spec.is_periodic() || spec.mode.is_job() || self.is_recent(task.status.timestamp);
            let was_killed = task.status.state == TaskState::Complete && lacked_memory(task);
            (was_killed && counts && is_current(self.view, self.service, task)).then(|| self.cause(task))
        };
        let (cause, fix) = self.slots().find_map(last)?;
        Some(Finding::warning(
            CHECK,
            format!("{} has exited with 0, but its work may be incomplete; {cause}", self.name()),
            fix,
        ))
    }

    /// The replica that the swarm has last moved by itself, while that runs.
    pub(super) fn last_move(&self) -> Option<Finding> {
        let last = self.service.last_move?;
        let task = self.view.tasks().get(last.task).filter(|task| self.is_running(task))?;
        let from = self.view.nodes().get(last.from?)?.name();
        Some(Finding::ok(CHECK, format!("{} has moved there from {from} at {:.0}", self.label(task), last.begun)))
    }

    /// Replicas that have come together on one node, as after a reboot of the other.
    pub(super) fn spread(&self) -> Option<Finding> {
        let name = self.name();
        let spec = &self.service.spec.task;
        let wanted = Vec::from_iter(self.all_tasks().filter(|task| task.desired_state <= TaskState::Running));
        let [first, _, ..] = wanted[..] else { return None };
        let is_with_it = |task: &&Arc<Task>| task.node_id == first.node_id && task.slot != 0 && self.is_running(task);
        let is_other = |node: &Arc<Node>| {
            let is_usable = node.status.state == NodeState::Ready && node.availability() == Availability::Active;
            Some(node.id) != first.node_id && is_usable && node_matches(node, &spec.placement.constraints)
        };
        let could_move = self.service.replicas() > Some(1) && !spec.container.writes_shared_files();
        let node = self.node(first).filter(|_| could_move && wanted.iter().all(is_with_it))?;
        let found = format!("{name} has all its replicas on {}, and is down if that fails", node.name());
        let unaided = if self.service.spec.annotations.labels.contains_key(REBALANCE_LABEL) {
            format!("its label {REBALANCE_LABEL} decides whether they spread by themselves")
        } else {
            "a replica moves by itself only if it listens on a port, and has no writable mount and no long-lived connection".to_owned()
        };
        let fix = format!("`meshctl service restart {name}` spreads them now; {unaided}");
        self.view.nodes().iter().any(is_other).then(|| Finding::warning(CHECK, found, fix))
    }
}

fn lacked_memory(task: &Task) -> bool {
    matches!(task.status.reason(), Some(Reason::OutOfMemory(_)))
}

fn fits_no_node(task: &Task) -> bool {
    matches!(task.status.reason(), Some(Reason::NoNode(_)))
}

/// The first findings of one check, and one that counts the others.
pub(super) fn capped(mut all: impl Iterator<Item = Finding>, max: usize, fix: &str) -> Vec<Finding> {
    let mut first = Vec::from_iter(all.by_ref().take(max));
    first.extend(all.next().map(|next| Finding::warning(&next.check, format!("and {} more", all.count() + 1), fix)));
    first
}

/// The first few, sorted and each once.
pub(super) fn listed(items: impl Iterator<Item = String>) -> String {
    let items: BTreeSet<_> = items.collect();
    let more = items.len().checked_sub(MAX_LISTED).filter(|more| *more != 0).map(|more| format!("{more} more"));
    Vec::from_iter(items.into_iter().take(MAX_LISTED).chain(more)).join(", ")
}
