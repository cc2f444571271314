//! What comes before the first service gets its spec: the plan, the revision, interim networks and interim rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_api_types::{DeploymentLine, DeploymentRequest, Labels, LineKind, Revision, ServiceReason, ServiceSpec};
use mesh_base::access_rule::{ALLOW_LABEL, AccessRule};
use mesh_model::service::OWN_LABELS;

use super::progress::{Phase, Progress};
use super::rules::{rule_of, widen, with_rule};
use super::step::{Stage, Step, Verdict, mark};
use super::{Change, DEPLOYED, Live, Planner, Purpose, Timers, Turn, UNFINISHED, World, order, submitted};
use crate::difference::fields;
use crate::spec::{count, is_job, port_name, published, volumes};

/// What a deployment would do if it began now.
pub struct Plan {
    /// The specs that it would submit.
    pub services: Vec<ServiceSpec>,
    /// The names of the services that it would remove.
    pub pruned: BTreeSet<String>,
    /// The names of the jobs that it would run even if their specs stay.
    pub repeated: Vec<String>,
    /// The revision that it would record, which has all services of the stack afterwards.
    pub revision: Revision,
    /// What it would say before its first change.
    pub remarks: Vec<DeploymentLine>,
}

impl Plan {
    /// Takes the first step of the deployment, which writes nothing.
    pub fn new(stack: &str, request: &DeploymentRequest, world: &World) -> Self {
        let mut progress = Progress::default();
        let mut planner = Planner { stack, request, world, progress: &mut progress };
        planner.begin();
        let (services, revision) =
            (submitted(&request.release).map(|spec| planner.fitted(spec)).collect(), planner.revision());
        let is_due = |name| planner.progress.pass.steps.get(name).is_some_and(|step: &Step| step.is_due);
        let jobs = submitted(&request.release).filter(|spec| is_job(spec)).map(|spec| &spec.name);
        let repeated = jobs.filter(|name| !planner.is_awaited(name) || is_due(*name)).cloned().collect();
        Self { services, repeated, revision, pruned: progress.pass.pruned, remarks: progress.log }
    }
}

impl Planner<'_> {
    /// Notes the stack as it is.
    pub(super) fn begin(&mut self) -> Turn {
        let (release, world) = (self.release(), self.world);
        let is_pruned = |(name, live): &(&String, &Live)| match release.services.get(*name) {
            // A job of the release that is taken back must not go on trying.
            Some(spec) => {
                let has_crashed = !live.condition.last_crash.is_empty() && !live.condition.is_flawless;
                let goes_on = !live.condition.state.has_converged() && live.condition.reason != ServiceReason::GivenUp;
                self.is_job_left(spec) && goes_on && (has_crashed || !live.condition.error.is_empty())
            }
            None => release.kept.as_ref().is_some_and(|kept| !kept.contains(*name)),
        };
        let pruned = BTreeSet::from_iter(world.services.iter().filter(is_pruned).map(|(name, _)| name.clone()));
        let due = order::due_jobs(release, submitted(release).filter(|spec| self.changes_service(spec)));
        let healthy = release.dependencies.values().flatten().filter(|it| it.must_run && it.is_required);
        let servers = BTreeSet::from_iter(healthy.map(|it| &it.service));
        let step = |spec: &ServiceSpec| {
            let found = world.services.get(&spec.name).map(|it| (mark(&it.service), rule_of(&it.service.spec.labels)));
            let (mark, rule) = found.unwrap_or_default();
            let (is_due, must_run) = (due.contains(spec.name.as_str()), servers.contains(&spec.name) && !is_job(spec));
            (spec.name.clone(), Step { mark, rule, is_due, must_run, ..Step::default() })
        };
        let ports =
            |spec: &ServiceSpec| Vec::from_iter(published(spec).map(|port| (port_name(port), spec.name.clone())));
        let holders = BTreeMap::from_iter(world.services.values().flat_map(|it| ports(&it.service.spec)));
        let moving =
            submitted(release).flat_map(ports).filter(|(port, taker)| holders.get(port).is_some_and(|it| it != taker));
        let is_new =
            |name: &&str| world.spec(name).is_none() && release.services.get(*name).is_some_and(|it| !is_job(it));
        let has_successor = order::waiting(release).iter().any(is_new);
        let rules =
            self.rules().keys().filter_map(|name| Some((name.clone(), world.rules.get(name)?.clone()))).collect();
        let repeated = self.request.revision.as_ref().filter(|_| self.progress.undone.is_none());
        let pass = &mut self.progress.pass;
        (pass.revision, pass.outcome) = repeated.map(|it| (Some(it.number), it.outcome.clone())).unwrap_or_default();
        pass.lingering = pruned
            .iter()
            .filter(|name| has_successor && world.spec(name).is_some_and(order::may_linger))
            .cloned()
            .collect();
        pass.moving_ports = moving.map(|(port, _)| port).collect();
        (pass.steps, pass.rules, pass.pruned) = (submitted(release).map(step).collect(), rules, pruned);
        if let Some(number) = release.returns_to {
            self.progress.say(LineKind::Step, format!("Rolling stack {} back to revision {number}", self.stack));
        }
        self.warnings().into_iter().for_each(|warning| self.progress.warn(warning));
        for (name, spec) in order::joins(release, &self.progress.pass.pruned, world) {
            // A spec that fails must neither replace the tasks that still serve, nor hold up its correction.
            if world.has_converged(&name) {
                self.progress
                    .say(LineKind::Step, format!("Service {name} first restarts in both its old and new networks"));
                self.progress.pass.joins.insert(name, (spec.task_template.networks, Step::default()));
            } else {
                self.progress.warn(format!(
                    "WARNING: service {name} loses its peers until it has changed networks too: it has not converged"
                ));
            }
        }
        self.enter(Phase::Recording)
    }

    /// Whether a spec changes more of its service than mesh's labels.
    fn changes_service(&self, spec: &ServiceSpec) -> bool {
        let settings = |mut spec: ServiceSpec| {
            spec.labels.retain(|key, _| !key.starts_with(OWN_LABELS));
            fields(&spec)
        };
        self.world.spec(&spec.name).is_none_or(|live| settings(live.clone()) != settings(self.fitted(spec)))
    }

    /// Whether it is a job that differs from the revision to which the stack returns.
    fn is_job_left(&self, spec: &ServiceSpec) -> bool {
        self.release().returns_to.is_some()
            && is_job(spec)
            && self.world.spec(&spec.name).map(fields) != Some(fields(spec))
    }

    fn warnings(&self) -> Vec<String> {
        let (release, pruned, mut warnings) = (self.release(), &self.progress.pass.pruned, Vec::new());
        for spec @ ServiceSpec { name, .. } in release.services.values() {
            let live = self.world.services.get(name);
            if self.is_job_left(spec) {
                warnings.push(format!("Job {name} is not run again: what it has done to volumes or databases stays"));
                warnings.extend(
                    live.filter(|it| it.condition.is_busy && !pruned.contains(name)).map(|_| left_running(name)),
                );
            }
            let is_unset = spec.mode.replicated.as_ref().is_some_and(|it| it.replicas.is_none())
                || spec.mode.replicated_job.as_ref().is_some_and(|it| it.total_completions.is_none());
            let is_unasked = is_unset || release.returns_to.is_some() && !is_job(spec);
            if let Some((now, wanted)) = live.and_then(|it| count(&it.service.spec)).zip(count(&self.fitted(spec)))
                && now != wanted
                && is_unasked
            {
                warnings.push(format!(
                    "Service {name} goes from {now} replicas to {wanted}: --keep-replicas leaves the count alone"
                ));
            }
            // A rule that still has the old name of a client denies it under the new one.
            let sources = AccessRule::in_network(&spec.labels, &Labels::new()).unwrap_or_default().sources;
            let gone = pruned.iter().filter(|it| sources.contains(&it.to_ascii_lowercase()));
            warnings.extend(
                gone.map(|gone| format!("WARNING: service {name}: {ALLOW_LABEL} names {gone}, which is pruned")),
            );
        }
        // A service that is renamed together with its volume starts empty.
        let after = self.revision().services;
        for spec @ ServiceSpec { name, .. } in pruned.iter().filter_map(|name| self.world.spec(name)) {
            for volume in volumes(spec).filter(|volume| !after.iter().flat_map(volumes).any(|it| it == *volume)) {
                warnings.push(format!(
                    "WARNING: service {name} is pruned, and no service of the stack gets the data of volume {volume}"
                ));
            }
        }
        warnings
    }

    fn revision(&self) -> Revision {
        let (release, pass) = (self.release(), &self.progress.pass);
        let others = self
            .world
            .services
            .iter()
            .filter(|(name, _)| !pass.steps.contains_key(*name) && !pass.pruned.contains(*name));
        Revision {
            services: submitted(release)
                .map(|spec| self.fitted(spec))
                .chain(others.map(|(_, it)| it.service.spec.clone()))
                .collect(),
            description: release
                .returns_to
                .map_or_else(|| DEPLOYED.to_owned(), |number| format!("rollback to {number}")),
            outcome: UNFINISHED.to_owned(),
            ..Revision::default()
        }
    }

    pub(super) fn recording(&self) -> Vec<Change> {
        Vec::from_iter(self.progress.pass.revision.is_none().then(|| Change::Record(self.revision())))
    }

    /// The deployment goes on after a failure here, because it may be the correction.
    pub(super) fn join(&mut self, timers: &mut Timers, now: Duration) -> Turn {
        let mut changes = Vec::new();
        for (name, (networks, step)) in std::mem::take(&mut self.progress.pass.joins) {
            let Some(live) = self.world.services.get(&name) else { continue };
            let verdict = if step.stage == Stage::Pending {
                let mut spec = Box::new(live.service.spec.clone());
                spec.task_template.networks.clone_from(&networks);
                changes.push(Change::Put(spec, Purpose::Join, None));
                Verdict::Open
            } else {
                step.verdict(live, timers.services.entry(name.clone()).or_default(), self.timeout(), now)
            };
            match verdict {
                Verdict::Open => drop(self.progress.pass.joins.insert(name, (networks, step))),
                Verdict::Ready | Verdict::Proven => {}
                Verdict::Failed(why) => self.progress.warn(format!(
                    "WARNING: service {name} may lose its peers until it has changed networks too: {why}"
                )),
            }
        }
        if self.progress.pass.joins.is_empty() { self.enter(Phase::Widening) } else { Some(changes) }
    }

    /// Services come first: one that is to get a rule of its own must not have its network's new rule until its turn.
    pub(super) fn widening(&self) -> Vec<Change> {
        let (pass, waiting) = (&self.progress.pass, order::waiting(self.release()));
        // An update would run the old job again.
        let of_services = submitted(self.release()).filter(|spec| !is_job(spec)).filter_map(|spec| {
            let (before, after) = (&pass.steps.get(&spec.name)?.rule, rule_of(&spec.labels));
            let rule = if before.contains_key(ALLOW_LABEL) {
                waiting.contains(spec.name.as_str()).then(|| widen(before, &after, pass.steps.keys()))?
            } else {
                Some(after).filter(|it| !it.is_empty() && !pass.rules.is_empty())?
            };
            let live = self.world.spec(&spec.name).filter(|_| rule != *before)?;
            Some(Change::Put(with_rule(live, rule).into(), Purpose::Rule, None))
        });
        let of_networks = pass.rules.iter().filter_map(|(name, before)| {
            let rule = widen(self.rules().get(name)?, before, &pass.lingering);
            (rule != *before).then(|| Change::Relabel(name.clone(), rule))
        });
        of_services.chain(of_networks).collect()
    }
}

pub(super) fn left_running(job: &str) -> String {
    format!("Job {job} is under way, and is left to finish: `meshctl service rm {job}` ends it")
}
