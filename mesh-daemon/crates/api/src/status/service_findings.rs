//! What is wrong with a service, for `doctor` and `explain`.

use std::collections::{BTreeMap, BTreeSet};

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use mesh_model::home::WAITS_FOR_HOME;

use mesh_base::finding::{Finding, Level};
use mesh_model::id::NodeId;
use mesh_model::inspection::Inspections;
use mesh_model::node::{Availability, Node, NodeState};
use mesh_model::service::{PERIODIC_DELAY, REBALANCE_LABEL, Service};
use mesh_model::state::TaskState;
use mesh_model::task::{RestartCondition, Task};
use mesh_runtime::Exit;
use mesh_store::{Key, Tables, is_current, node_matches};

use super::cut_off::Parties;
use super::earlier_calls::EarlierCalls;
use super::explain::bans::of_tasks;
use super::flow_findings::{LATELY, bans, denials, rate_limits};
use super::flows::{self, ask_each};
use super::wrong_addresses;
use crate::ApiContext;
use crate::swarm::access_rules;
use crate::swarm::services::task_count;
use crate::types::Flow;

pub(super) const CHECK: &str = "service";
/// In the error of a task that has lost a process to the OOM killer.
const OUT_OF_MEMORY: &str = ": out of memory";
/// The end of a task counts for so long.
const RECENT: SignedDuration = SignedDuration::from_mins(10);
/// So many recent ends in one slot are a crash loop.
const CRASH_LOOP: usize = 3;
/// A task that has run for so long works: it has left a crash loop, and an exit with 0 is the end of its work.
const STEADY: SignedDuration = SignedDuration::from_mins(1);
/// A task without an error may take so long to start.
pub(super) const START_TIMEOUT: SignedDuration = SignedDuration::from_mins(1);

/// The target ports of one service that are checked, and the sockets, tasks and images that a finding names.
pub(super) const MAX_LISTED: usize = 8;

/// A service with what is known of its tasks.
pub(super) struct Examined<'a> {
    pub(super) view: &'a Tables,
    pub(super) service: &'a Service,
    pub(super) all: &'a [Arc<Task>],
    pub(super) inspections: &'a Inspections,
    pub(super) now: Timestamp,
}

/// The findings of all services; none on a worker.
pub(super) async fn of_all(api: &ApiContext) -> Vec<Finding> {
    let Ok(view) = api.store().map(|store| store.view()) else { return Vec::new() };
    let nodes = nodes_of(&view, view.tasks().iter());
    // A caller may have ended, and have been the only task of its node.
    let senders = || view.nodes().iter().cloned().collect();
    let (inspections, flows, ever) = tokio::join!(
        inspect(api, nodes),
        flows::collect(api, senders(), Some(flows::RECENT_SECONDS)),
        flows::collect(api, senders(), None)
    );
    let is_removed = |name: &str| !name.contains([':', '(']) && view.services().by_name(name).next().is_none();
    let (mut flows, mut lookups) = (flows.flows, flows.failed_lookups);
    flows.retain(|flow| !is_removed(&flow.source));
    let mistakes = wrong_addresses::find(&view, &inspections, flows.iter(), api.node.now());
    // A service that has got another one's address is not to blame for that one's clients.
    let misled = BTreeSet::from_iter(mistakes.iter().map(|mistake| mistake.flow.key()));
    let mut findings = wrong_addresses::findings(mistakes.iter());
    flows.retain(|flow| !is_removed(&flow.destination) && !misled.contains(&flow.key()));
    findings.extend([denials(&view, &flows, LATELY), bans(&flows, LATELY), rate_limits(&flows)].concat());
    let kept_out = of_tasks(&view, &flows).map(|(_, it)| Finding { level: Level::Warning, ..it });
    findings.extend(capped(kept_out, MAX_LISTED, "see `meshctl flows --drops`"));
    let mut inward = BTreeMap::<_, Vec<_>>::new();
    for flow in &flows {
        inward.entry(&flow.destination).or_default().push(flow);
    }
    let services: BTreeMap<_, _> = view.services().iter().map(|it| (&it.spec.annotations.name, it)).collect();
    let (mut healthy, mut failed) = (0, BTreeMap::new());
    let doubts = view.networks().iter().flat_map(|network| access_rules::network_doubts(&view, &network.spec));
    findings.extend(doubts.map(|doubt| Finding::warning("rule", doubt, "")));
    for service in services.into_values() {
        let all = &Vec::from_iter(view.tasks().by_key(Key::Service(service.id)).cloned());
        let examined = Examined { view: &view, service, all, inspections: &inspections, now: api.node.now() };
        failed.extend(examined.failed_run().map(|began| (service.spec.annotations.name.as_str(), began)));
        let inward = inward.get(&service.spec.annotations.name).map_or(&[][..], Vec::as_slice);
        let own = [
            examined.tasks(),
            examined.update(),
            examined.images(),
            examined.target_ports(),
            examined.calls_to_none(inward, LATELY),
            examined.calls_without_route(),
            examined.backlog(None),
            examined.spread(),
            examined.killed_processes().or_else(|| examined.killed_run()),
        ];
        let doubts = access_rules::doubts(&view, service).into_iter();
        let own = own.into_iter().flatten().chain(examined.refusals(inward, LATELY));
        let own: Vec<_> = own.chain(doubts.map(|it| Finding::warning("rule", it, ""))).collect();
        healthy += usize::from(own.is_empty());
        findings.extend(own);
    }
    findings.extend(Parties::of(&view).tolerated(&inspections, &ever.flows));
    let earlier = EarlierCalls { view: &view, failed, now: api.node.now() };
    let named = BTreeSet::from_iter(flows.iter().filter(|it| it.has_trouble()).map(Flow::key).chain(misled));
    let others = ever.flows.into_iter().filter(|it| it.has_trouble() && !named.contains(&it.key()));
    findings.extend(earlier.findings(&inspections, others.collect()));
    lookups.extend(ever.failed_lookups.into_iter().filter(|lookup| earlier.may_be_cause(lookup)));
    findings.extend(wrong_addresses::failed_lookups(&view, &lookups));
    findings.extend((healthy != 0).then(|| Finding::ok(CHECK, format!("{healthy} without a problem"))));
    findings
}

/// The nodes on which these tasks run.
pub(super) fn nodes_of<'a>(view: &Tables, tasks: impl Iterator<Item = &'a Arc<Task>>) -> Vec<Arc<Node>> {
    let running = tasks.filter(|task| task.status.state == TaskState::Running);
    let nodes: BTreeSet<NodeId> = running.filter_map(|task| task.node_id).collect();
    nodes.into_iter().filter_map(|node| view.nodes().get(node).cloned()).collect()
}

/// The tasks of a node that does not answer are left out.
pub(super) async fn inspect(api: &ApiContext, nodes: Vec<Arc<Node>>) -> Inspections {
    let answers = ask_each(nodes, |node| api.peers.inspect_tasks(node)).await;
    answers.into_iter().filter_map(|(_, answer)| answer.ok()).flatten().collect()
}

impl Examined<'_> {
    pub(super) fn name(&self) -> &str {
        &self.service.spec.annotations.name
    }

    pub(super) fn all_tasks(&self) -> impl Iterator<Item = &Arc<Task>> + Clone {
        self.all.iter()
    }

    pub(super) fn node(&self, task: &Task) -> Option<&Arc<Node>> {
        self.view.nodes().get(task.node_id?)
    }

    pub(super) fn is_running(&self, task: &Task) -> bool {
        task.status.state == TaskState::Running && self.node(task).is_some_and(|it| it.status.state != NodeState::Down)
    }

    /// As `web.1 on node2`.
    pub(super) fn label(&self, task: &Task) -> String {
        let slot = if task.slot == 0 { String::new() } else { format!(".{}", task.public_slot()) };
        let node = self.node(task).map(|node| format!(" on {}", node.name())).unwrap_or_default();
        format!("{}{slot}{node}", self.name())
    }

    pub(super) fn is_recent(&self, time: Timestamp) -> bool {
        self.now.duration_since(time) < RECENT
    }

    fn restart_delay(&self) -> SignedDuration {
        self.service.spec.task.restart.delay.try_into().unwrap_or(SignedDuration::MAX)
    }

    /// Whether it has run for [`STEADY`].
    pub(super) fn is_steady(&self, task: &Task) -> bool {
        self.now.duration_since(task.status.timestamp) >= STEADY
    }

    /// Whether it has ended without being told to.
    pub(super) fn has_crashed(&self, task: &Task) -> bool {
        let may_end = self.service.spec.mode.is_job() || task.is_last_attempt || self.service.spec.is_periodic();
        let lifetime = task.status.timestamp.duration_since(task.meta.created_at);
        let is_brief = lifetime < STEADY.saturating_add(self.restart_delay());
        let is_early = task.status.state == TaskState::Complete && is_brief && !may_end;
        is_early || matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
    }

    /// Whether it has exited with 0, and only the limit of attempts keeps its slot empty.
    fn has_used_up_attempts(&self, task: &Task) -> bool {
        let is_meant_to_restart =
            task.spec.restart.condition == RestartCondition::Any && !self.service.spec.mode.is_job();
        task.is_last_attempt
            && task.status.state == TaskState::Complete
            && is_meant_to_restart
            && is_current(self.view, self.service, task)
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = Vec<&Task>> {
        let mut slots = BTreeMap::<_, Vec<&Task>>::new();
        for task in self.all_tasks() {
            slots.entry((task.slot, task.node_id.filter(|_| task.slot == 0))).or_default().push(task);
        }
        slots.into_values()
    }

    /// The slots in which no task has ended well since the last crash, as a migration does once its database is up.
    fn failing_slots(&self) -> impl Iterator<Item = Vec<&Task>> {
        self.slots().filter(|tasks| last_end(tasks).is_none_or(|task| self.has_crashed(task)))
    }

    /// When the earliest task was created that has failed and left its slot without a running one.
    fn failed_run(&self) -> Option<Timestamp> {
        let idle = self.failing_slots().filter(|tasks| !tasks.iter().any(|task| self.is_running(task)));
        let began = idle.filter_map(|tasks| Some(last_end(&tasks)?.meta.created_at)).min();
        began.filter(|_| self.tasks().is_some())
    }

    /// The recent ends of the worst slot, under the present spec.
    fn crashes(&self) -> usize {
        let count = |tasks: Vec<&Task>| {
            let tasks = tasks.into_iter().filter(|task| task.spec == self.service.spec.task);
            // What has ended with its node says nothing of the program.
            let is_lost = |task: &&Task| task.status.err == Exit::LOST && self.is_recent(task.status.timestamp);
            let lost = tasks.clone().filter(is_lost).count();
            let ended = tasks.clone().filter(|task| self.has_crashed(task) && self.is_recent(task.status.timestamp));
            let inherited = tasks.map(|it| it.history.failures.iter().filter(|(_, at)| self.is_recent(*at)).count());
            ended.count().max(inherited.max().unwrap_or(0)).saturating_sub(lost)
        };
        self.failing_slots().map(count).max().unwrap_or(0)
    }

    /// The task that tells best what goes wrong: one that waits with a reason, else the last that has ended by itself.
    fn witness(&self) -> Option<&Task> {
        let waits = |task: &Task| {
            task.desired_state <= TaskState::Complete
                && task.status.state < TaskState::Running
                && !task.status.err.is_empty()
        };
        let failing = BTreeSet::from_iter(self.failing_slots().flatten().map(|task| task.id));
        let is_telling = |task: &&Arc<Task>| {
            let is_recent =
                self.now.duration_since(task.status.timestamp) < RECENT.saturating_add(self.restart_delay());
            let has_crashed = self.has_crashed(task) && failing.contains(&task.id);
            waits(task) || self.has_used_up_attempts(task) || has_crashed && (task.is_last_attempt || is_recent)
        };
        self.all_tasks().filter(is_telling).max_by_key(|task| (waits(task), task.status.timestamp)).map(Arc::as_ref)
    }

    /// The cause that a task shows, and what to do.
    pub(super) fn cause(&self, task: &Task) -> (String, String) {
        let (name, error) = (self.name(), task.status.err.trim().replace(char::is_control, " "));
        let fix = match task.status.state {
            _ if error.contains(OUT_OF_MEMORY) => {
                let limit = task.spec.resources.limits.memory_bytes >> 20;
                match limit {
                    0 => "its node has run out of memory: give the services there limits and reservations".to_owned(),
                    _ => format!("its limit is {limit} MiB: raise that with `meshctl service update --limit-memory`"),
                }
            }
            _ if error.contains("unhealthy container") => {
                "its health check has failed: try that command in the image, and give a slow start a start period"
                    .to_owned()
            }
            _ if error.contains("not found in $PATH") => {
                "correct its command, or add that program to the image".to_owned()
            }
            _ if self.has_used_up_attempts(task) => {
                format!(
                    "an exit with 0 counts as an attempt: run `meshctl service update --restart-max-attempts 0 {name}`"
                )
            }
            TaskState::Rejected => "correct the image, mount or option that the error names".to_owned(),
            _ if error.starts_with(WAITS_FOR_HOME) => {
                let home = self.service.homes.get(&task.slot).and_then(|home| self.view.nodes().get(home.node));
                let is_there = home.is_some_and(|node| node.takes_tasks());
                let fix = if is_there { "make the task fit that node" } else { "bring that node back" };
                format!("{fix}; mesh.volumes=move gives the data up")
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
        let error = if error.is_empty() { "its program has exited with 0" } else { &error };
        // Docker's text for an unhealthy program that ends well when it is told to.
        let error = error.trim_start_matches("task: non-zero exit (0): ").trim_end_matches(':');
        (format!("{}: {error}{}", self.label(task), self.obstacles(task)), fix)
    }

    /// The node that has the volumes of a task which fits no node.
    fn home(&self, task: &Task) -> Option<&str> {
        let home = self.service.homes.get(&task.slot).filter(|_| task.status.err.starts_with("no suitable node"))?;
        Some(self.view.nodes().get(home.node).map_or(home.hostname.as_str(), |node| node.name()))
    }

    /// The nodes that meet the constraints of a task without a node, but take no task.
    fn absent_nodes(&self, task: &Task) -> impl Iterator<Item = &Arc<Node>> {
        let is_unplaced = task.status.err.starts_with("no suitable node");
        self.view.nodes().iter().filter(move |node| {
            let fits =
                || task.node_id.is_none_or(|id| id == node.id) && node_matches(node, &task.spec.placement.constraints);
            is_unplaced && !node.takes_tasks() && fits()
        })
    }

    /// What the scheduler only counts: the constraints that no node meets, and the nodes that do but take no task.
    fn obstacles(&self, task: &Task) -> String {
        if !task.status.err.starts_with("no suitable node") && !task.status.err.contains("scheduling constraints") {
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

    /// Missing tasks, a crash loop, or a recent lack of memory.
    pub(super) fn tasks(&self) -> Option<Finding> {
        let status = task_count::tasks(self.view, self.service);
        let (running, expected) = (status.running_tasks, task_count::expected(self.view, self.service, &status));
        let (crashes, witness) = (self.crashes(), self.witness());
        let is_looping = crashes >= CRASH_LOOP && (running < expected || !self.service.spec.mode.is_job());
        let was_short =
            witness.is_some_and(|it| it.status.err.contains(OUT_OF_MEMORY) && it.spec == self.service.spec.task);
        if running >= expected && !is_looping && !was_short {
            return self.absence().filter(|_| running == 0).or_else(|| self.stall());
        }
        let (cause, fix) = match witness {
            _ if !self.service.allocation_error.is_empty() => (self.service.allocation_error.clone(), String::new()),
            Some(task) => self.cause(task),
            None if running < expected
                && self.all_tasks().all(|task| task.desired_state > TaskState::Complete || self.is_running(task)) =>
            {
                ("no other is on its way".to_owned(), format!("see `meshctl service ps {}`", self.name()))
            }
            None => self.slowness(self.starting().find(|task| self.age(task) > START_TIMEOUT)?),
        };
        let has_run = witness.is_none_or(|task| task.status.state != TaskState::Rejected);
        let has_recovered = running >= expected.max(1) && (!has_run || self.serving().all(|task| self.is_steady(task)));
        let looping = match (is_looping && has_run, has_recovered) {
            (true, false) => format!(", in a crash loop ({crashes} ends in 10 minutes)"),
            (true, true) => format!(" again for a minute or more, after {crashes} ends in 10 minutes"),
            (false, _) => String::new(),
        };
        let is_delayed = self.service.spec.task.restart.delay >= PERIODIC_DELAY
            && self.all_tasks().any(|task| task.desired_state == TaskState::Ready && !task.status.state.is_terminal());
        let delay =
            if is_delayed { format!("; its restart delay is {:#}", self.restart_delay()) } else { String::new() };
        let found = format!("{}: {running}/{expected} tasks run{looping}; {cause}{delay}", self.name());
        let level = if expected != 0 && (running == 0 || is_looping && !has_recovered) {
            Level::Broken
        } else {
            Level::Warning
        };
        Some(Finding { level, ..Finding::warning(CHECK, found, fix) })
    }

    /// The tasks that are to run, and do not yet. The next run of a periodic service counts when it is late.
    pub(super) fn starting(&self) -> impl Iterator<Item = &Arc<Task>> {
        let in_time = |task: &&Task| self.age(task) <= self.restart_delay().saturating_add(START_TIMEOUT);
        let next_runs = task_count::next_runs(self.view, self.service).into_iter().filter(in_time);
        let next_runs = BTreeSet::from_iter(next_runs.map(|task| task.id));
        self.all_tasks().filter(move |task| {
            let is_wanted = task.desired_state <= TaskState::Complete && !next_runs.contains(&task.id);
            is_wanted && !task.status.state.is_terminal() && !self.is_running(task)
        })
    }

    /// Where a task that is about to run stays, and what to do.
    pub(super) fn start(&self) -> Option<(String, String)> {
        self.starting().next().map(|task| self.slowness(task))
    }

    pub(super) fn age(&self, task: &Task) -> SignedDuration {
        self.now.duration_since(task.meta.created_at)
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

    /// A service that has no task although it lacks none.
    fn absence(&self) -> Option<Finding> {
        let (name, spec) = (self.name(), &self.service.spec);
        let fits = |node: &Arc<Node>| node_matches(node, &spec.task.placement.constraints);
        if spec.mode.is_global() && !self.view.nodes().iter().any(fits) {
            let found = format!("{name} has no task: no node meets its constraints");
            return Some(Finding::warning(CHECK, found, "label a node, or change them"));
        }
        if !task_count::next_runs(self.view, self.service).is_empty() {
            let delay = self.restart_delay();
            return Some(Finding::ok(
                CHECK,
                format!("{name} has exited with 0, and runs again after its restart delay of {delay:#}"),
            ));
        }
        let has_finished = |task: &&Arc<Task>| task.is_last_attempt && task.status.state == TaskState::Complete;
        let task = self.all_tasks().find(has_finished).filter(|_| !spec.mode.is_job())?;
        let found = format!("{} has exited with 0, and its restart policy leaves it stopped", self.label(task));
        let fix = "keep its program in the foreground; a task that is meant to end can be a job";
        // One without ports may be a migration that has done its work.
        Some(if spec.endpoint.ports.is_empty() {
            Finding::warning(CHECK, found, fix)
        } else {
            Finding::broken(CHECK, found, fix)
        })
    }

    /// A task that lives on after the OOM killer has ended a process of it, such as a worker.
    fn killed_processes(&self) -> Option<Finding> {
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
            let was_killed = task.status.state == TaskState::Complete && task.status.err.contains(OUT_OF_MEMORY);
            (was_killed && counts && is_current(self.view, self.service, task)).then(|| self.cause(task))
        };
        let (cause, fix) = self.slots().find_map(last)?;
        Some(Finding::warning(
            CHECK,
            format!("{} has exited with 0, but its work may be incomplete; {cause}", self.name()),
            fix,
        ))
    }

    /// Replicas that have come together on one node, as after a reboot of the other.
    fn spread(&self) -> Option<Finding> {
        let (name, spec) = (self.name(), &self.service.spec.task);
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
        let has_label = self.service.spec.annotations.labels.contains_key(REBALANCE_LABEL);
        let other = if has_label { "wait for its label" } else { "give it the label" };
        let fix = format!("run `meshctl service update --force {name}`, or {other} {REBALANCE_LABEL}");
        self.view.nodes().iter().any(is_other).then(|| Finding::warning(CHECK, found, fix))
    }

    /// The tasks that get connections.
    pub(super) fn serving(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.all_tasks().filter(|task| self.is_running(task) && task.desired_state <= TaskState::Running)
    }
}

/// The last task of a slot that has ended by itself.
pub(super) fn last_end<'a>(slot: &[&'a Task]) -> Option<&'a Task> {
    let has_ended =
        |task: &&Task| matches!(task.status.state, TaskState::Complete | TaskState::Failed | TaskState::Rejected);
    slot.iter().copied().filter(has_ended).max_by_key(|task| task.meta.created_at)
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
