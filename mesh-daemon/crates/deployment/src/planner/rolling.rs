//! Gives each service its spec as soon as its dependencies are ready, and then watches all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_api_types::{DeploymentState, LineKind, PortConfig, ServiceReason, ServiceSpec};
use mesh_model::autoscale::REPLICAS_LABEL;

use super::preparing::left_running;
use super::progress::Phase;
use super::rules::{rule_of, widen, with_rule};
use super::step::{Stage, Verdict};
use super::{Change, Live, Planner, Purpose, Timers, Turn, order, submitted};
use crate::condition::is_one_shot;
use crate::spec::{is_job, is_web_port, protocol, published, site_names, without_sites};

/// How long a rollback waits for the present attempt of a job that it removes. A migration must not be cut off.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for the allocator to release a port. After it, the daemon's refusal names the port.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
/// After the first failure, the other services get this long to show theirs.
const FAILURE_GRACE: Duration = Duration::from_secs(2);

impl<'a> Planner<'a> {
    pub(super) fn roll(&mut self, timers: &mut Timers, now: Duration) -> Turn {
        self.await_dependencies(timers, now)?;
        let (release, world, steps) = (self.release(), self.world, &self.progress.pass.steps);
        let unready =
            steps.iter().filter(|(_, it)| it.stage < Stage::Submitted).map(|(name, _)| name.as_str()).collect();
        let (blocked, is_submitted) = (order::blocked(&release.dependencies, &unready), unready.is_empty());
        let pending =
            submitted(release).filter(|spec| steps.get(&spec.name).is_some_and(|it| it.stage == Stage::Pending));
        let (later, next): (Vec<_>, Vec<_>) = pending.partition(|spec| blocked.contains(spec.name.as_str()));
        self.progress.pass.pruned.retain(|name| world.services.contains_key(name));
        let is_due = |name: &&String| {
            world.services.get(*name).is_some_and(|Live { service, condition }| {
                let is_busy = release.returns_to.is_some() && is_job(&service.spec) && condition.is_busy;
                !is_busy && order::makes_way(&service.spec, &next, &later, world)
            })
        };
        let mut changes = Vec::from_iter(self.progress.pass.pruned.iter().filter(is_due).cloned().map(Change::Remove));
        if let Some(releases) = self.release_ports(&next).filter(|_| timers.held(now) < RELEASE_TIMEOUT) {
            changes.extend(releases);
            return Some(changes);
        }
        changes.extend(next.into_iter().map(|spec| self.change(spec)));
        if !changes.is_empty() || !is_submitted {
            timers.held_since = None;
            return Some(changes);
        }
        if !self.progress.pass.pruned.is_empty() && timers.held(now) < ATTEMPT_TIMEOUT {
            return Some(changes);
        }
        std::mem::take(&mut self.progress.pass.pruned).iter().for_each(|job| self.progress.warn(left_running(job)));
        self.enter(if self.request.is_watched { Phase::Verifying } else { Phase::Settling })
    }

    fn verdicts(&self, stages: &[Stage], timers: &mut Timers, now: Duration) -> Vec<(&'a String, &'a Live, Verdict)> {
        let judge = |(name, live): (&'a String, &'a Live)| {
            let step = self.progress.pass.steps.get(name).filter(|it| stages.contains(&it.stage))?;
            Some((
                name,
                live,
                step.verdict(live, timers.services.entry(name.clone()).or_default(), self.timeout(), now),
            ))
        };
        self.world.services.iter().filter_map(judge).collect()
    }

    fn set_stage(&mut self, name: &str, stage: Stage) -> Option<Stage> {
        Some(std::mem::replace(&mut self.progress.pass.steps.get_mut(name)?.stage, stage))
    }

    /// None if one has failed that is required.
    fn await_dependencies(&mut self, timers: &mut Timers, now: Duration) -> Option<()> {
        for (name, live, verdict) in self.verdicts(&[Stage::Awaited], timers, now) {
            let stage = match verdict {
                Verdict::Open => continue,
                Verdict::Ready | Verdict::Proven => Stage::Submitted,
                Verdict::Failed(why) => {
                    let (text, task) = (format!("dependency {name} failed: {why}"), &live.condition.task_id);
                    if self
                        .release()
                        .dependencies
                        .values()
                        .flatten()
                        .any(|it| it.service == *name && it.is_awaited && it.is_required)
                    {
                        self.progress.abort(DeploymentState::Failed, text, task);
                        return None;
                    }
                    self.progress.say_of(LineKind::Warning, format!("optional {text}"), task);
                    Stage::Skipped
                }
            };
            self.set_stage(name, stage);
        }
        Some(())
    }

    /// Unpublishes the ports and sites that the `next` services take from others. The API refuses a port that is in use, and no order of updates
    /// could swap two. Ingress ports change without a restart. None once all are free.
    fn release_ports(&self, next: &[&ServiceSpec]) -> Turn {
        let wanted = next.iter().flat_map(|spec| published(spec).map(move |port| (spec, port)));
        let takers =
            BTreeMap::from_iter(wanted.map(|(spec, port)| ((protocol(port), port.published_port), (&spec.name, port))));
        let site_takers =
            BTreeMap::from_iter(next.iter().flat_map(|spec| site_names(spec).map(|site| (site, &spec.name))));
        let mut changes: Turn = None;
        for (name, Live { service, .. }) in
            self.world.services.iter().filter(|(name, _)| self.progress.pass.steps.contains_key(*name))
        {
            let moves = |port: &PortConfig| {
                let taker = takers.get(&(protocol(port), port.published_port));
                let goes_to_proxy =
                    !site_takers.is_empty() && protocol(port) == "tcp" && is_web_port(port.published_port);
                goes_to_proxy
                    || taker.is_some_and(|(taker, its)| {
                        *taker != name && (its.publish_mode != "host" || port.publish_mode != "host")
                    })
            };
            if published(&service.spec).any(moves) {
                let mut spec = Box::new(service.spec.clone());
                spec.endpoint_spec.iter_mut().for_each(|endpoint| endpoint.ports.retain(|port| !moves(port)));
                changes.get_or_insert_default().push(Change::Put(spec, Purpose::Ports, None));
            } else if let Some(spec) =
                without_sites(&service.spec, |site| site_takers.get(site).is_some_and(|taker| *taker != name))
            {
                changes.get_or_insert_default().push(Change::Put(spec.into(), Purpose::Ports, None));
            } else if service.endpoint.ports.iter().any(moves) {
                changes.get_or_insert_default();
            }
        }
        changes
    }

    /// A spec with what its service keeps: the order of mounts, the count of forced updates and perhaps that of replicas.
    pub(super) fn fitted(&self, spec: &ServiceSpec) -> ServiceSpec {
        let (mut spec, live) = (spec.clone(), self.world.spec(&spec.name));
        spec.task_template.force_update = live.map_or(0, |it| it.task_template.force_update);
        let Some(live) = live else { return spec };
        spec.keep_order_of(live);
        if let Some((mode, now)) = spec.mode.replicated.as_mut().zip(live.mode.replicated.as_ref())
            && (self.request.keeps_replicas || spec.labels.contains_key(REPLICAS_LABEL))
        {
            mode.replicas = now.replicas;
        }
        if self.request.keeps_replicas && spec.mode.replicated_job.is_some() && live.mode.replicated_job.is_some() {
            spec.mode.clone_from(&live.mode);
        }
        spec
    }

    fn change(&self, spec: &ServiceSpec) -> Change {
        let (name, pass, mut spec) = (&spec.name, &self.progress.pass, self.fitted(spec));
        // A second update would run a job again.
        if let Some(step) = pass.steps.get(name).filter(|_| !is_job(&spec)) {
            spec = with_rule(&spec, widen(&rule_of(&spec.labels), &step.rule, &pass.lingering));
        }
        let auth = self.release().auths.get(name).cloned();
        let is_same = |it: &&Live| it.service.spec.clone().with_defaults() == spec.clone().with_defaults();
        let live = self.world.services.get(name);
        let is_due = pass.steps.get(name).is_some_and(|step| step.is_due);
        // A run that is under way is not cut off for the changes of others.
        let runs_again =
            |it: &Live| it.condition.reason == ServiceReason::GivenUp || is_due && it.condition.state.has_converged();
        let release = if self.release().returns_to.is_some() { Purpose::Rollback } else { Purpose::Release };
        let purpose = match live.filter(is_same).map(|it| &it.condition) {
            _ if is_job(&spec) && self.is_awaited(name) && live.is_some_and(runs_again) => {
                spec.task_template.force_update = spec.task_template.force_update.wrapping_add(1);
                release
            }
            None => release,
            // The same spec resumes a paused update, whose cause may be gone.
            Some(condition) if condition.is_paused => release,
            Some(_) if !is_job(&spec) && auth.is_some() => Purpose::Credentials,
            Some(_) if !is_job(&spec) => return Change::Keep(name.clone()),
            // A job that nobody waits for runs with every deployment, as under Docker.
            Some(_) if !self.is_awaited(name) => release,
            // It is retrying, and may need the new credentials.
            Some(condition) if auth.is_some() && !condition.error.is_empty() => release,
            Some(_) => return Change::Keep(name.clone()),
        };
        Change::Put(spec.into(), purpose, auth)
    }

    /// A service that has converged may still fail while others have not.
    pub(super) fn verify(&mut self, timers: &mut Timers, now: Duration) -> Turn {
        if self.progress.undone.is_none() {
            self.progress.submitted_at.get_or_insert(self.progress.log.len());
        }
        let mut open = self.verdicts(&[Stage::Submitted, Stage::Converged], timers, now);
        for (name, live, _) in open.extract_if(.., |(.., verdict)| *verdict == Verdict::Proven) {
            if self.set_stage(name, Stage::Converged) == Some(Stage::Submitted) {
                if live.condition.reason == ServiceReason::NoEligibleNode {
                    self.progress.warn(format!("Service {name} has no tasks: no node meets its constraints"));
                }
                live.condition.notices.iter().for_each(|notice| self.progress.warn(format!("WARNING: {notice}")));
                let policy = live.service.spec.task_template.restart_policy.as_ref();
                if live.condition.is_busy
                    && policy.is_some_and(|it| it.condition == "none")
                    && is_one_shot(&live.service)
                {
                    let advice = "to await its exit code, give it `mode: replicated-job`";
                    self.progress.warn(format!("Service {name} still runs, and counts as a server: {advice}"));
                }
                self.progress.say(LineKind::Progress, format!("verify: Service {name} converged"));
            }
        }
        for (name, ..) in open.iter().filter(|(.., verdict)| *verdict != Verdict::Ready) {
            self.set_stage(name, Stage::Submitted);
        }
        match open.iter().filter(|(.., verdict)| matches!(verdict, Verdict::Failed(_))).count() {
            0 if open.is_empty() => return self.enter(Phase::Finishing(DeploymentState::Succeeded)),
            failures if failures == 0 || failures < open.len() && timers.held(now) < FAILURE_GRACE => {
                return Some(Vec::new());
            }
            _ => {}
        }
        for (name, live, verdict) in open {
            let Some(step) = self.progress.pass.steps.get(name) else { continue };
            let (text, is_stuck) = match verdict {
                Verdict::Failed(why) => (format!("service {name} failed: {why}"), !step.is_changed),
                Verdict::Open | Verdict::Ready | Verdict::Proven => {
                    (format!("service {name} has not converged yet: {}", step.status(live)), false)
                }
            };
            self.progress.say_of(LineKind::Warning, text, &live.condition.task_id);
            if is_stuck {
                self.progress.warn(format!("    It is unchanged: `meshctl service update --force {name}` tries again"));
            }
        }
        self.enter(Phase::Finishing(DeploymentState::Failed))
    }
}
