//! What every end of a deployment includes: the final rules, the outcome of its revision, the verdict and perhaps a rollback.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_api_types::{DeploymentState, Labels, LineKind};
use mesh_base::access_rule::ALLOW_LABEL;

use super::progress::{Phase, Undone};
use super::rules::{narrow, rule_of, widen, with_rule};
use super::step::Stage;
use super::{Change, FAILED, Planner, Purpose, SUBMITTED, SUCCEEDED, Timers, Turn, UNFINISHED, submitted};
use crate::spec::{check_volumes, is_job, is_rolled_back, port_name, published};

/// The time in which a client reads the logs of a failed task, which go with its service.
const LOGS_DELAY: Duration = Duration::from_secs(1);

impl Planner<'_> {
    /// For each rule that is still widened: the change that ends that, or the warning that there is none.
    fn narrowing(&self) -> impl Iterator<Item = Result<Change, String>> {
        let (pass, world) = (&self.progress.pass, self.world);
        let last = move |what: String, now: &Labels, before: &Labels, after: &Labels| {
            let (own, other) = match now {
                _ if now == before || now == after => return None,
                _ if *now == widen(after, before, &pass.lingering) => (after, before),
                _ if *now == widen(before, after, pass.steps.keys()) => (before, after),
                // A user has set it.
                _ => return None,
            };
            let kept = format!(
                "WARNING: {what} keeps {ALLOW_LABEL}={}, because clients of both releases run",
                now.get(ALLOW_LABEL)?
            );
            Some(narrow(now, own, other, &world.names).ok_or(kept))
        };
        let of_services = submitted(self.release()).filter(|spec| !is_job(spec)).filter_map(move |spec| {
            let (live, before) = (world.spec(&spec.name)?, &pass.steps.get(&spec.name)?.rule);
            let rule = last(format!("service {}", spec.name), &rule_of(&live.labels), before, &rule_of(&spec.labels))?;
            Some(rule.map(|rule| Change::Put(with_rule(live, rule).into(), Purpose::FinalRule, None)))
        });
        of_services.chain(pass.rules.iter().filter_map(move |(name, before)| {
            let rule = last(format!("network {name}"), world.rules.get(name)?, before, self.rules().get(name)?)?;
            Some(rule.map(|rule| Change::Relabel(name.clone(), rule)))
        }))
    }

    pub(super) fn settling(&self, outcome: Option<&'static str>) -> Vec<Change> {
        let pass = &self.progress.pass;
        // A repeated deployment makes no revision worse than it has been.
        let is_news = |it: &&str| {
            pass.outcome != *it && pass.outcome != SUCCEEDED && (*it != SUBMITTED || pass.outcome == UNFINISHED)
        };
        let conclusion =
            pass.revision.zip(outcome.filter(is_news)).map(|(number, outcome)| Change::Conclude(number, outcome));
        self.narrowing().flatten().chain(conclusion).collect()
    }

    pub(super) fn finish(&mut self, end: DeploymentState) -> Turn {
        let outcomes = [(DeploymentState::Succeeded, SUCCEEDED), (DeploymentState::Failed, FAILED)];
        let outcome = outcomes.into_iter().find_map(|(state, outcome)| (state == end).then_some(outcome));
        if let Some(changes) = self.once(self.settling(outcome), Phase::Ended(end)) {
            return Some(changes);
        }
        Vec::from_iter(self.narrowing().filter_map(Result::err)).into_iter().for_each(|kept| self.progress.warn(kept));
        // A port is not given back: its former service may have lost its allow list.
        let open =
            BTreeSet::from_iter(self.world.services.values().flat_map(|it| published(&it.service.spec)).map(port_name));
        let closed = Vec::from_iter(self.progress.pass.moving_ports.difference(&open).cloned()).join(", ");
        if !closed.is_empty() {
            self.progress
                .warn(format!("these ports are closed, because their new service has not taken them: {closed}"));
        }
        let (stack, number) =
            (self.stack, self.progress.pass.revision.map(|it| format!(" (revision {it})")).unwrap_or_default());
        let is_wanted = self.request.fallback.is_some() || !self.request.no_fallback.is_empty();
        if end == DeploymentState::Failed
            && self.progress.undone.is_none()
            && !(is_wanted && self.check_fallback().is_ok())
        {
            self.name_left();
        }
        match outcome {
            Some(SUCCEEDED) => self.progress.say(LineKind::Success, format!("Stack {stack} has converged{number}")),
            Some(_) => self.progress.say(LineKind::Verdict, format!("Stack {stack} has failed{number}")),
            None => self.progress.say(
                LineKind::Verdict,
                format!("The deployment of stack {stack} is {}{number}", mesh_api_types::word(end)),
            ),
        }
        match (end, &self.progress.undone) {
            (DeploymentState::Succeeded, Some(Undone { revision, .. })) => {
                let target = self.release().returns_to.unwrap_or_default();
                self.progress.say(
                    LineKind::Verdict,
                    format!("Revision {revision} of stack {stack} has failed, and was rolled back to {target}"),
                );
                self.enter(Phase::Ended(DeploymentState::RolledBack))
            }
            (DeploymentState::Failed, None) if is_wanted => match self.check_fallback() {
                Ok(()) => self.enter(Phase::Turning),
                Err(why) => {
                    self.progress.say(LineKind::Verdict, why);
                    None
                }
            },
            _ => None,
        }
    }

    /// Names the services that have the untried spec, and have not undone that by themselves.
    fn name_left(&mut self) {
        let is_left = |name: &&String| {
            let is_submitted = self.progress.pass.steps.get(*name).is_some_and(|step| step.stage != Stage::Pending);
            let live = self.world.services.get(*name).map(|it| &it.service);
            is_submitted && live.is_some_and(|service| !is_job(&service.spec) && !is_rolled_back(service))
        };
        self.progress.left = self.request.untried.iter().filter(is_left).cloned().collect();
        if !self.progress.left.is_empty() {
            let (names, stack) = (self.progress.left.join(", "), self.stack);
            self.progress.warn(format!(
                "These services keep the new release: {names}. `meshctl stack rollback {stack}` takes it back"
            ));
        }
    }

    fn check_fallback(&self) -> Result<(), String> {
        let not = |why: &str| Err(format!("Stack {} is not rolled back: {why}", self.stack));
        match &self.request.fallback {
            _ if self.progress.is_stopped => not("another client has intervened"),
            _ if self.progress.pass.revision.is_none() => not("the swarm has kept no revision"),
            None => not(&self.request.no_fallback),
            Some(fallback) => {
                let target = Vec::from_iter(fallback.services.values().cloned());
                check_volumes(self.stack, &self.world.specs(), fallback.returns_to.unwrap_or_default(), &target)
            }
        }
    }

    /// Begins the second and last pass.
    pub(super) fn turn(&mut self, timers: &mut Timers, now: Duration) -> Turn {
        let stays =
            |name| self.request.fallback.as_ref().and_then(|it| it.services.get(name)).is_some_and(|it| !is_job(it));
        if !self.world.services.keys().all(stays) && timers.held(now) < LOGS_DELAY {
            return Some(Vec::new());
        }
        let failed = std::mem::take(&mut self.progress.pass);
        self.progress.undone = Some(Undone { revision: failed.revision.unwrap_or_default(), rules: failed.rules });
        None
    }
}
