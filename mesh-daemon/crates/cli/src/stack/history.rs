//! The revisions of a stack: records them around a deployment, and shows them in `stack history` and `stack diff`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;

use super::super::client::{Client, escape, is_not_found};
use super::super::columns::{self, Listing, line, warn};
use super::super::formatter::ago;
use super::super::table::Output;
use super::difference;
use super::namespace::Namespace;
use super::pruning::{keeps_data, volumes};
use super::readiness::{self, Readiness};
use crate::types::{Revision, Service, ServiceSpec};

pub(super) const UNFINISHED: &str = "unfinished";
pub(super) const SUBMITTED: &str = "submitted";
pub(super) const SUCCEEDED: &str = "succeeded";
pub(super) const FAILED: &str = "failed";
/// The outcomes with which a rollback may choose a revision unasked.
pub(super) const GOOD: [&str; 2] = [SUCCEEDED, SUBMITTED];
/// The outcomes of a revision that nobody has watched to its end.
const OPEN: [&str; 2] = [UNFINISHED, SUBMITTED];
/// The description of a revision that has the services of a file.
pub(super) const DEPLOYED: &str = "deploy";
/// The description of a revision that has what ran before a deployment, if no other has that.
pub(super) const FOUND: &str = "as found";
/// What precedes the target's number in the description of a rollback.
pub(super) const ROLLBACK: &str = "rollback to ";

pub(super) struct History<'a> {
    client: &'a Client,
    name: &'a Namespace<'a>,
    path: String,
}

pub(super) fn specs(services: &[Service]) -> Vec<ServiceSpec> {
    services.iter().map(|service| service.spec.clone()).collect()
}

pub(super) fn changed_names(before: &[ServiceSpec], after: &[ServiceSpec]) -> BTreeSet<String> {
    difference::between(before, after).into_iter().map(|it| it.name).collect()
}

/// The revision of the last deployment or rollback.
pub(super) fn last_deployed(revisions: &[Revision]) -> Option<&Revision> {
    revisions.iter().rfind(|revision| revision.description != FOUND)
}

impl<'a> History<'a> {
    pub(super) fn new(client: &'a Client, name: &'a Namespace<'a>) -> Self {
        Self { client, name, path: format!("/mesh/stacks/{}/revisions", escape(name.text())) }
    }

    /// Oldest first, without their services.
    pub(super) fn list(&self) -> Result<Vec<Revision>> {
        match self.client.get(&self.path) {
            // dockerd and older daemons keep none.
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
        Ok(difference::between(&self.services(revision.number)?, specs).is_empty())
    }

    /// The last revision, if nobody has watched it and a service has rolled back from it.
    pub(super) fn undone(&self, live: &[Service]) -> Result<Option<u64>> {
        let revisions = self.list()?;
        let [.., before, last] = &revisions[..] else { return Ok(None) };
        if !OPEN.contains(&last.outcome.as_str()) {
            return Ok(None);
        }
        let (before, wanted) = (self.services(before.number)?, self.services(last.number)?);
        let [changed, missed] = [before, wanted].map(|it| changed_names(&it, &specs(live)));
        let is_back = |it: &Service| {
            let has_rolled_back = it.update_status.as_ref().is_some_and(|update| update.state.starts_with("rollback"));
            has_rolled_back && missed.contains(&it.spec.name) && !changed.contains(&it.spec.name)
        };
        Ok(live.iter().any(is_back).then_some(last.number))
    }

    /// Makes sure that a revision has the `live` services before they are changed. If nobody has watched them, their tasks decide
    /// its outcome.
    pub(super) fn keep_live(&self, live: &[Service]) -> Result<()> {
        if let Some(number) = self.undone(live)? {
            self.finish(number, FAILED)?;
        }
        let (revisions, specs) = (self.list()?, specs(live));
        let (good, is_halfway) = (self.last_succeeded(&revisions)?, self.is_halfway(&revisions, &specs)?);
        if let Some(last) = revisions.last()
            && self.has(Some(last), &specs)?
        {
            let is_open = OPEN.contains(&last.outcome.as_str()) && !is_halfway;
            let live = Vec::from_iter(live.iter().cloned().map(readiness::as_updated));
            return if is_open { self.finish(last.number, self.judge(&live, &good)?) } else { Ok(()) };
        }
        let changed = changed_names(&good, &specs);
        // No rollback runs a job: one that has changed is nothing to return to, and one that a rollback has left is no failure.
        let is_job =
            |name: &String| good.iter().chain(&specs).any(|spec| spec.name == *name && readiness::is_job(spec));
        if !live.is_empty() && !changed.iter().all(is_job) {
            let counts = |it: &&Service| !readiness::is_job(&it.spec) || changed.contains(&it.spec.name);
            // A service keeps the status of a rollback through later deployments that leave it alone.
            let is_past = last_deployed(&revisions).is_some_and(|it| GOOD.contains(&it.outcome.as_str()));
            let seen = |it: &Service| if is_past { readiness::as_updated(it.clone()) } else { it.clone() };
            let outcome = self.judge(&Vec::from_iter(live.iter().filter(counts).map(seen)), &good)?;
            self.create(specs, FOUND, if is_halfway && outcome != FAILED { UNFINISHED } else { outcome })?;
        }
        Ok(())
    }

    /// The revision with the `live` services, to which a deployment returns if it fails. An earlier one would undo more than the
    /// deployment, such as the change of a password. None if they are what another deployment has left broken.
    pub(super) fn starting_point(&self, live: &[Service]) -> Result<Option<u64>> {
        let revisions = self.list()?;
        if !self.has(revisions.last(), &specs(live))? || self.is_halfway(&revisions, &specs(live))? {
            return Ok(None);
        }
        let services = live.iter().filter(|it| !readiness::is_job(&it.spec)).cloned().map(readiness::as_updated);
        let is_sound = last_deployed(&revisions).is_none_or(|it| GOOD.contains(&it.outcome.as_str()))
            || GOOD.contains(&self.judge(&Vec::from_iter(services), &self.last_succeeded(&revisions)?)?);
        Ok(revisions.last().filter(|_| is_sound).map(|last| last.number))
    }

    /// Whether the last deployment has changed only some of its services. Their tasks may all run, and yet not find each other. Not if a
    /// database has got a new volume: the revision before would serve older data.
    fn is_halfway(&self, revisions: &[Revision], live: &[ServiceSpec]) -> Result<bool> {
        let is_good = |it: &Revision| GOOD.contains(&it.outcome.as_str());
        let Some(last) = last_deployed(revisions).filter(|it| !is_good(it)) else { return Ok(false) };
        let Some(before) = revisions.iter().rfind(|it| it.number < last.number && is_good(it)) else {
            let is_missing = |it: &ServiceSpec| !readiness::is_job(it) && live.iter().all(|has| has.name != it.name);
            return Ok(self.services(last.number)?.iter().any(is_missing));
        };
        let (before, wanted) = (self.services(before.number)?, self.services(last.number)?);
        let [mut planned, made] = [&wanted[..], live].map(|specs| difference::between(&before, specs));
        planned.retain(|own| !before.iter().chain(&wanted).any(|it| it.name == own.name && readiness::is_job(it)));
        let done = planned.iter().filter(|own| made.iter().any(|it| it.covers(own))).count();
        let mut data = live.iter().filter(|it| keeps_data(it)).flat_map(volumes);
        let has_same_data = data.all(|volume| before.iter().flat_map(volumes).any(|it| it == volume));
        Ok((1..planned.len()).contains(&done) && has_same_data)
    }

    fn last_succeeded(&self, revisions: &[Revision]) -> Result<Vec<ServiceSpec>> {
        let last = revisions.iter().rfind(|revision| revision.outcome == SUCCEEDED);
        last.map_or(Ok(Vec::new()), |revision| self.services(revision.number))
    }

    /// A service that waits for its node counts as working only with one of the `good` specs.
    fn judge(&self, live: &[Service], good: &[ServiceSpec]) -> Result<&'static str> {
        let changed = changed_names(good, &specs(live));
        let tasks = readiness::current_tasks(self.client, self.name)?;
        let own = |it: &Service| tasks.get(&it.id).map_or(&[][..], Vec::as_slice);
        let found: Vec<_> = live.iter().map(|it| readiness::decide(it, own(it), 0)).collect();
        // Nothing shows that it works, so no rollback may choose it.
        let is_untried = |(it, found): (&Service, &Readiness)| {
            let runs = !readiness::is_job(&it.spec) && own(it).iter().any(|task| task.status.state == "running");
            let waits = matches!(found, Readiness::Pending(error) if readiness::waits_for_home(error));
            *found != Readiness::Ready && !own(it).is_empty() && !runs && (!waits || changed.contains(&it.spec.name))
        };
        Ok(match found.iter().any(|it| matches!(it, Readiness::Failed(_))) {
            true => FAILED,
            false if found.iter().all(|it| *it == Readiness::Ready) => SUCCEEDED,
            false if live.iter().zip(&found).any(is_untried) => UNFINISHED,
            false => SUBMITTED,
        })
    }

    /// Records the services that a deployment is to leave, unless it changes nothing. Returns the revision that has them.
    pub(super) fn begin(
        &self,
        live: &[Service],
        wanted: Vec<ServiceSpec>,
        description: &str,
    ) -> Result<Option<Revision>> {
        // A rollback that leaves a failed job has the services of the revision that it takes back, and must not mend its outcome.
        let is_repeated = |last: &Revision| last.description == description || last.outcome != FAILED;
        let last = self.list()?.pop().filter(|last| last.description != FOUND && is_repeated(last));
        if difference::between(&specs(live), &wanted).is_empty() && self.has(last.as_ref(), &wanted)? {
            return Ok(last);
        }
        self.create(wanted, description, UNFINISHED)
    }

    /// A swarm that refuses a revision still gets its deployment. One without a leader does not: it may have one again in a moment.
    fn create(&self, services: Vec<ServiceSpec>, description: &str, outcome: &str) -> Result<Option<Revision>> {
        let revision = Revision {
            services,
            description: description.to_owned(),
            outcome: outcome.to_owned(),
            ..Revision::default()
        };
        self.client.take_doubt();
        let created = self.client.post(&self.path, &revision);
        if self.client.take_doubt() {
            return created.map(Some).context("record the revision");
        }
        if let Some(error) = created.as_ref().err().filter(|error| !is_not_found(error)) {
            warn(&format!("No revision of stack {} is kept: {error:#}", self.name.text()));
        }
        Ok(created.ok())
    }

    /// Fails if a rollback has begun after this revision. Its deployment would undo that by going on.
    pub(super) fn check_current(&self, own: &Revision) -> Result<()> {
        let is_undone = self.list()?.iter().any(|it| it.number > own.number && it.description.starts_with(ROLLBACK));
        ensure!(!is_undone, "another client has rolled the stack back during this deployment");
        Ok(())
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
        let mut before = None;
        for Revision { number, created_at, outcome, description, .. } in revisions {
            let services = self.services(number)?;
            let changed = before.map(|before: Vec<_>| difference::between(&before, &services)).unwrap_or_default();
            let changed = Vec::from_iter(changed.iter().map(|it| it.name.as_str())).join(", ");
            listing.push([number.to_string(), ago(&created_at, now), outcome, description, changed]);
            before = Some(services);
        }
        listing.print()?;
        if !difference::between(&before.unwrap_or_default(), &specs(&self.name.services(self.client)?)).is_empty() {
            warn(&format!("The services differ from the last revision: see `meshctl stack diff {}`", self.name.text()));
        }
        Ok(())
    }

    /// `stack diff`: from a revision, by default the last, to another or to the services as they are.
    pub(super) fn print_difference(&self, from: Option<u64>, to: Option<u64>, output: Output) -> Result<()> {
        let from = from.or(self.existing()?.last().map(|last| last.number)).unwrap_or_default();
        let before = self.services(from)?;
        let after = to.map_or_else(|| Ok(specs(&self.name.services(self.client)?)), |to| self.services(to))?;
        let differences = difference::readable(self.client, difference::between(&before, &after))?;
        match output {
            Output::Json => columns::json(&differences),
            Output::Table if differences.is_empty() => line(format!("No difference from revision {from}")),
            Output::Table => difference::print(&differences),
        }
    }
}
