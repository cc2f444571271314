//! The revisions of a stack: judges them before a deployment, and shows them in `stack history` and `stack diff`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use mesh_deployment::difference::between;
use mesh_deployment::planner::{DEPLOYED, FAILED, FOUND, Live, SUBMITTED, SUCCEEDED, UNFINISHED, World};
use mesh_deployment::spec::{is_job, is_rolled_back, keeps_data, volumes};

use super::super::client::{Client, escape, is_not_found, is_refusal};
use super::super::columns::{self, Listing, line, warn};
use super::super::formatter::ago;
use super::super::table::Output;
use super::difference;
use super::namespace::Namespace;
use super::passwords::Passwords;
use crate::digests::image_of;
use crate::types::{Revision, ServiceReason, ServiceSpec, ServiceState};

/// The outcomes with which a rollback may choose a revision unasked.
const GOOD: [&str; 2] = [SUCCEEDED, SUBMITTED];
/// The outcomes of a revision without a verdict.
const OPEN: [&str; 2] = [UNFINISHED, SUBMITTED];

pub(super) struct History<'a> {
    client: &'a Client,
    name: &'a Namespace<'a>,
    path: String,
}

pub(super) fn changed_names(before: &[ServiceSpec], after: &[ServiceSpec]) -> BTreeSet<String> {
    between(before, after).into_iter().map(|it| it.name).collect()
}

/// The revision of the last deployment or rollback.
pub(super) fn last_deployed(revisions: &[Revision]) -> Option<&Revision> {
    revisions.iter().rfind(|revision| revision.description != FOUND)
}

pub(super) fn is_good(revision: &Revision) -> bool {
    GOOD.contains(&revision.outcome.as_str())
}

/// The outcome that the worst condition stands for. A service that waits for its node counts as working, unless it has `changed`.
fn judge<'a>(services: impl Iterator<Item = &'a Live>, changed: &BTreeSet<String>) -> &'static str {
    let outcome = |Live { service, condition }: &Live| match condition.reason {
        ServiceReason::NoAddress => UNFINISHED,
        _ if condition.state.has_converged() || service.schedule.is_some() => SUCCEEDED,
        _ if condition.is_paused && condition.state == ServiceState::Failed => FAILED,
        ServiceReason::ServerErrors
        | ServiceReason::CrashLoop
        | ServiceReason::GivenUp
        | ServiceReason::Exited
        | ServiceReason::LostAllNodes => FAILED,
        ServiceReason::HomeAway if !changed.contains(&service.spec.name) => SUBMITTED,
        // Its task is on its way out of a drained node.
        _ if condition.running > 0 && !changed.contains(&service.spec.name) && !is_job(&service.spec) => SUBMITTED,
        // Nothing shows that it works, so no rollback may choose it.
        _ if condition.done == 0 || is_job(&service.spec) => UNFINISHED,
        _ => SUBMITTED,
    };
    let all = BTreeSet::from_iter(services.map(outcome));
    [FAILED, UNFINISHED, SUBMITTED].into_iter().find(|it| all.contains(it)).unwrap_or(SUCCEEDED)
}

impl<'a> History<'a> {
    pub(super) fn new(client: &'a Client, name: &'a Namespace<'a>) -> Self {
        Self { client, name, path: format!("/mesh/stacks/{}/revisions", escape(name.text())) }
    }

    /// Oldest first, without their services.
    pub(super) fn list(&self) -> Result<Vec<Revision>> {
        match self.client.get(&self.path) {
            // dockerd keeps none.
            Err(error) if is_not_found(&error) => Ok(Vec::new()),
            answer => answer,
        }
    }

    /// The same for commands that need some.
    pub(super) fn existing(&self) -> Result<Vec<Revision>> {
        let revisions: Vec<Revision> = self.client.get(&self.path)?;
        ensure!(
            !revisions.is_empty(),
            "stack {} has no revisions: `meshctl stack deploy` makes them",
            self.name.text()
        );
        Ok(revisions)
    }

    pub(super) fn services(&self, number: u64) -> Result<Vec<ServiceSpec>> {
        Ok(self.client.get::<Revision>(&format!("{}/{number}", self.path))?.services)
    }

    fn has(&self, revision: Option<&Revision>, specs: &[ServiceSpec]) -> Result<bool> {
        let Some(revision) = revision else { return Ok(false) };
        Ok(between(&self.services(revision.number)?, specs).is_empty())
    }

    /// The last revision, if it has no verdict and a service has rolled back from it.
    pub(super) fn undone(&self, live: &World) -> Result<Option<u64>> {
        let revisions = self.list()?;
        let [.., before, last] = &revisions[..] else { return Ok(None) };
        if !OPEN.contains(&last.outcome.as_str()) {
            return Ok(None);
        }
        let (before, wanted) = (self.services(before.number)?, self.services(last.number)?);
        let [changed, missed] = [before, wanted].map(|it| changed_names(&it, &live.specs()));
        let is_back = |(name, it): (&String, &Live)| {
            is_rolled_back(&it.service) && missed.contains(name) && !changed.contains(name)
        };
        Ok(live.services.iter().any(is_back).then_some(last.number))
    }

    /// Makes sure that a revision has the `live` services before they are changed. Without a verdict, their conditions decide its outcome.
    /// Returns false if the swarm keeps no such revision.
    pub(super) fn keep_live(&self, live: &World) -> Result<bool> {
        if let Some(number) = self.undone(live)? {
            self.finish(number, FAILED)?;
        }
        let (revisions, specs) = (self.list()?, live.specs());
        let is_halfway = self.is_halfway(&revisions, &specs)?;
        let good = self.last_succeeded(&revisions)?;
        let changed = changed_names(&good, &specs);
        if let Some(last) = revisions.last()
            && self.has(Some(last), &specs)?
        {
            // What has failed for a cause that has passed, such as a missing node, is worth returning to.
            let outcome = judge(live.services.values(), &changed);
            let is_news = last.outcome != outcome && (OPEN.contains(&last.outcome.as_str()) || outcome == SUCCEEDED);
            if is_news && !is_halfway {
                self.finish(last.number, outcome)?;
            }
            return Ok(true);
        }
        // No rollback runs a job: one that has changed is nothing to return to, and one that a rollback has left is no failure.
        if specs.is_empty()
            || changed.iter().all(|name| good.iter().chain(&specs).any(|it| it.name == *name && is_job(it)))
        {
            return Ok(true);
        }
        let counts = |it: &&Live| !is_job(&it.service.spec) || changed.contains(&it.service.spec.name);
        // A service keeps the status of a rollback through later deployments that leave it alone.
        let is_past = last_deployed(&revisions).is_some_and(is_good);
        let outcome = match judge(live.services.values().filter(counts), &changed) {
            _ if !is_past && live.services.values().any(|it| is_rolled_back(&it.service)) => FAILED,
            outcome if is_halfway && outcome != FAILED => UNFINISHED,
            outcome => outcome,
        };
        let found = Revision {
            services: specs,
            description: FOUND.to_owned(),
            outcome: outcome.to_owned(),
            ..Revision::default()
        };
        Ok(self.create(&found)?.is_some())
    }

    /// The revision with the `live` services, to which a deployment returns if it fails. An earlier one would undo more than the
    /// deployment, such as the change of a password. None if they are what another deployment has left broken.
    pub(super) fn starting_point(&self, live: &World) -> Result<Option<u64>> {
        let revisions = self.list()?;
        if !self.has(revisions.last(), &live.specs())? || self.is_halfway(&revisions, &live.specs())? {
            return Ok(None);
        }
        let services = live.services.values().filter(|it| !is_job(&it.service.spec));
        let is_sound = last_deployed(&revisions).is_none_or(is_good)
            || GOOD.contains(&judge(services, &changed_names(&self.last_succeeded(&revisions)?, &live.specs())));
        Ok(revisions.last().filter(|_| is_sound).map(|last| last.number))
    }

    /// Whether the last deployment has changed only some of its services. Their tasks may all run, and yet not find each other. Not if a
    /// database has got a new volume: the revision before would serve older data.
    fn is_halfway(&self, revisions: &[Revision], live: &[ServiceSpec]) -> Result<bool> {
        let Some(last) = last_deployed(revisions).filter(|it| !is_good(it)) else { return Ok(false) };
        let Some(before) = revisions.iter().rfind(|it| it.number < last.number && is_good(it)) else {
            let is_missing = |it: &ServiceSpec| !is_job(it) && live.iter().all(|has| has.name != it.name);
            return Ok(self.services(last.number)?.iter().any(is_missing));
        };
        let (before, wanted) = (self.services(before.number)?, self.services(last.number)?);
        let [mut planned, made] = [&wanted[..], live].map(|specs| between(&before, specs));
        planned.retain(|own| !before.iter().chain(&wanted).any(|it| it.name == own.name && is_job(it)));
        let done = planned.iter().filter(|own| made.iter().any(|it| it.covers(own))).count();
        let mut data = live.iter().filter(|it| keeps_data(it)).flat_map(volumes);
        let has_same_data = data.all(|volume| before.iter().flat_map(volumes).any(|it| it == volume));
        Ok((1..planned.len()).contains(&done) && has_same_data)
    }

    /// The names of the specs that differ from the last revision which has worked. None do if there is no such revision.
    pub(super) fn untried(&self, specs: &[ServiceSpec]) -> Result<BTreeSet<String>> {
        let good = self.last_succeeded(&self.list()?)?;
        Ok(if good.is_empty() { BTreeSet::new() } else { changed_names(&good, specs) })
    }

    fn last_succeeded(&self, revisions: &[Revision]) -> Result<Vec<ServiceSpec>> {
        let last = revisions.iter().rfind(|revision| revision.outcome == SUCCEEDED);
        last.map_or(Ok(Vec::new()), |revision| self.services(revision.number))
    }

    /// The last revision, if a deployment changes nothing and so needs no other than that for the `wanted` one.
    pub(super) fn repeated(&self, live: &World, wanted: &Revision) -> Result<Option<Revision>> {
        // A rollback that leaves a failed job has the services of the revision that it takes back, and must not mend its outcome.
        let is_repeated = |last: &Revision| last.description == wanted.description || last.outcome != FAILED;
        let last = self.list()?.pop().filter(|last| last.description != FOUND && is_repeated(last));
        let is_same =
            between(&live.specs(), &wanted.services).is_empty() && self.has(last.as_ref(), &wanted.services)?;
        Ok(last.filter(|_| is_same))
    }

    /// Warns of the images that a deployment brings back after a rollback, which moves no tag.
    pub(super) fn warn_of_returns(&self, live: &World, wanted: &[ServiceSpec]) -> Result<()> {
        let has = |specs: &[ServiceSpec], spec: &ServiceSpec| {
            specs.iter().any(|it| it.name == spec.name && image_of(&it.task_template) == image_of(&spec.task_template))
        };
        let (now, mut is_undone) = (live.specs(), false);
        // A service that is renamed keeps its image.
        let is_in_use = |spec: &ServiceSpec| {
            !live.services.contains_key(&spec.name)
                && now.iter().any(|it| image_of(&it.task_template) == image_of(&spec.task_template))
        };
        let mut new = Vec::from_iter(wanted.iter().filter(|spec| !has(&now, spec) && !is_in_use(spec)));
        let revisions = if new.is_empty() { Vec::new() } else { self.list()? };
        let is_rollback = |it: &Revision| ![DEPLOYED, FOUND].contains(&it.description.as_str());
        let first = revisions.iter().position(|it| it.outcome == FAILED || is_rollback(it));
        for revision in first.into_iter().flat_map(|at| &revisions[at.saturating_sub(2)..]).rev() {
            let then = self.services(revision.number)?;
            for spec in new.extract_if(.., |spec| has(&then, spec)) {
                let has_undone_it = revision.outcome == FAILED
                    && live.services.get(&spec.name).is_some_and(|it| is_rolled_back(&it.service));
                if is_undone || has_undone_it {
                    let (name, image, number) = (&spec.name, image_of(&spec.task_template), revision.number);
                    warn(&format!(
                        "WARNING: service {name} gets the image of revision {number} again, which was rolled back: {image}"
                    ));
                }
            }
            is_undone = is_rollback(revision) || is_undone && revision.description == FOUND;
        }
        Ok(())
    }

    /// Returns its number. A swarm that refuses a revision still gets its deployment.
    pub(super) fn create(&self, revision: &Revision) -> Result<Option<u64>> {
        match self.client.post::<Revision>(&self.path, revision) {
            Err(error) if is_not_found(&error) => {}
            Err(error) if is_refusal(&error) => {
                warn(&format!("No revision of stack {} is kept: {error:#}", self.name.text()))
            }
            created => return Ok(Some(created.context("record the revision")?.number)),
        }
        Ok(None)
    }

    pub(super) fn finish(&self, number: u64, outcome: &str) -> Result<()> {
        let revision = Revision { outcome: outcome.to_owned(), ..Revision::default() };
        self.client.post_empty(&format!("{}/{number}", self.path), &revision).context("record the outcome")
    }

    pub(super) fn remove(&self) -> Result<()> {
        self.client.delete(&self.path).or_else(|error| if is_not_found(&error) { Ok(()) } else { Err(error) })
    }

    /// `stack history`.
    pub(super) fn print(&self, output: Output) -> Result<()> {
        let revisions = self.existing()?;
        if output == Output::Json {
            return columns::json(&revisions);
        }
        let (mut listing, now) =
            (Listing::new(["REVISION", "CREATED", "OUTCOME", "DESCRIPTION", "CHANGED"]), Timestamp::now());
        let mut before = None::<Vec<_>>;
        for Revision { number, created_at, outcome, description, .. } in revisions {
            let changed = match self.services(number) {
                // A reader sees no environment, and so cannot tell what has changed.
                Err(error) if is_refusal(&error) && !is_not_found(&error) => "(hidden)".to_owned(),
                services => {
                    let services = services?;
                    let changed = before.replace(services.clone()).map(|before| changed_names(&before, &services));
                    Vec::from_iter(changed.unwrap_or_default()).join(", ")
                }
            };
            listing.push([number.to_string(), ago(&created_at, now), outcome, description, changed]);
        }
        listing.print()?;
        if let Some(last) = before
            && !between(&last, &self.name.world(self.client)?.specs()).is_empty()
        {
            warn(&format!("The services differ from the last revision: see `meshctl stack diff {}`", self.name.text()));
        }
        Ok(())
    }

    /// `stack diff`: from a revision, by default the last, to another or to the services as they are.
    pub(super) fn print_difference(
        &self,
        from: Option<u64>,
        to: Option<u64>,
        shows_passwords: bool,
        output: Output,
    ) -> Result<()> {
        let from = from.or(self.existing()?.last().map(|last| last.number)).unwrap_or_default();
        let before = self.services(from)?;
        let after = to.map_or_else(|| Ok(self.name.world(self.client)?.specs()), |to| self.services(to))?;
        let passwords = (!shows_passwords).then(|| Passwords::of(before.iter().chain(&after)));
        let differences = difference::readable(self.client, &before, &after, passwords.as_ref())?;
        match output {
            Output::Json => columns::json(&differences),
            Output::Table if differences.is_empty() => line(format!("No difference from revision {from}")),
            Output::Table => difference::print(&differences),
        }
    }
}
