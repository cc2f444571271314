//! Plans and submits the creation or update of one service of a stack.

use std::collections::BTreeMap;

use anyhow::Result;
use mesh_base::access_rule::{self, ALLOW_LABEL};

use super::super::client::{Client, filters};
use super::super::columns::{line, warn};
use super::super::{batch, registry};
use super::readiness::{self, Readiness};
use crate::types::{Created, Service, ServiceSpec, Task, TaskSpec};

/// Compares specs with the deployed services.
pub(super) struct Planner<'a> {
    pub(super) client: &'a Client,
    /// The deployed services by name.
    pub(super) existing: &'a BTreeMap<String, Service>,
    /// The registry credentials to send, by service name.
    pub(super) auths: &'a BTreeMap<String, String>,
    /// Whether some service waits for another, which no file of `docker stack` can ask for.
    pub(super) is_ordered: bool,
    /// The names of all services of the deployment.
    pub(super) names: &'a [String],
}

/// A planned creation or update of a service.
pub(super) struct ServiceChange<'a> {
    before: Option<&'a Service>,
    /// The version that an update replaces; 0 for a new service.
    version: u64,
    spec: ServiceSpec,
    auth: Option<String>,
    /// Whether it is a job that runs with every deployment, as with `docker stack deploy`.
    runs_again: bool,
    names: &'a [String],
}

/// A service after its change.
#[derive(Default)]
pub(super) struct Submitted {
    pub(super) id: String,
    pub(super) name: String,
    /// Its version before the change; 0 if it is new.
    pub(super) baseline: u64,
    /// Its stored spec, if it needed no change.
    pub(super) unchanged: Option<ServiceSpec>,
    /// Whether it is a global service that had tasks before it got this spec.
    pub(super) was_on_nodes: bool,
    /// When its last update or rollback before the change began. That one goes on if the change leaves the spec as it is.
    pub(super) earlier_update: Option<String>,
}

impl Submitted {
    /// The service as this deployment judges it.
    pub(super) fn view_of(&self, service: Service) -> Service {
        let begun = service.update_status.as_ref().and_then(|update| update.started_at.as_ref());
        if begun.is_some() && begun == self.earlier_update.as_ref() { readiness::as_updated(service) } else { service }
    }
}

impl<'a> Planner<'a> {
    /// Plans a change and prints it.
    pub(super) fn plan(&self, spec: ServiceSpec) -> Result<ServiceChange<'a>> {
        let runs_again = readiness::is_job(&spec);
        ServiceChange { runs_again, ..self.change(spec)? }.announce()
    }

    /// As [`Planner::plan`], for a job that runs again only if it has changed or failed.
    pub(super) fn plan_once(&self, spec: ServiceSpec) -> Result<ServiceChange<'a>> {
        let mut change = self.change(spec)?;
        // Any update runs a job again: a new token is no reason.
        if let Some(before) = change.before.filter(|_| change.is_same_spec()) {
            let last_run = Submitted { id: before.id.clone(), baseline: before.version.index, ..Submitted::default() };
            match readiness::query(self.client, &last_run, &before.spec)? {
                Readiness::Failed(_) => change.spec.task_template.force_update += 1,
                // It is retrying, and may need the new credentials.
                Readiness::Pending(error) if !error.is_empty() => {}
                Readiness::Ready | Readiness::Pending(_) => change.auth = None,
            }
        }
        change.announce()
    }

    /// The version to update. Scaling during a wait is no conflict, but another task template is.
    fn version(&self, before: &Service) -> Result<u64> {
        if !self.is_ordered {
            return Ok(before.version.index);
        }
        let now: Service = self.client.get(&format!("/services/{}", before.id))?;
        Ok(if now.spec.task_template == before.spec.task_template { now.version.index } else { before.version.index })
    }

    /// Pairs a spec with its credentials and the deployed service.
    fn change(&self, mut spec: ServiceSpec) -> Result<ServiceChange<'a>> {
        let before = self.existing.get(&spec.name);
        let version = before.map_or(Ok(0), |before| self.version(before))?;
        spec.task_template.force_update = before.map_or(0, |before| before.spec.task_template.force_update);
        let auth = self.auths.get(&spec.name).cloned();
        Ok(ServiceChange { before, version, auth, spec, runs_again: false, names: self.names })
    }
}

impl ServiceChange<'_> {
    fn is_same_spec(&self) -> bool {
        self.before.is_some_and(|before| before.spec.clone().with_defaults() == self.spec.clone().with_defaults())
    }

    /// Submitting the same spec resumes a paused update, whose cause may be gone.
    fn is_update(&self) -> bool {
        let update = self.before.and_then(|before| before.update_status.as_ref());
        !self.is_same_spec() || update.is_some_and(|update| update.state.ends_with("paused"))
    }

    fn is_needed(&self) -> bool {
        self.auth.is_some() || self.runs_again || self.is_update()
    }

    fn announce(self) -> Result<Self> {
        let name = &self.spec.name;
        // The daemon stores credentials without an update, except that new ones run a job again.
        let is_update = self.is_update() || (self.is_needed() && readiness::is_job(&self.spec));
        line(match self.before {
            None => format!("Creating service {name}"),
            Some(before) if is_update => format!("Updating service {name} (id: {})", before.id),
            Some(before) => format!("Unchanged service {name} (id: {})", before.id),
        })?;
        Ok(self)
    }

    fn was_on_nodes(&self, client: &Client) -> Result<bool> {
        let Some(before) = self.before.filter(|before| before.spec.mode.global.is_some()) else { return Ok(false) };
        let tasks: Vec<Task> = client.get(&format!("/tasks{}", filters(&[("service", &before.id)])))?;
        let constraints = |task: &TaskSpec| task.placement.clone().unwrap_or_default().constraints;
        // Also when a deployment is repeated whose constraints have ended them.
        let were_excluded = !tasks.is_empty()
            && tasks.iter().all(|task| constraints(&task.spec) != constraints(&self.spec.task_template));
        Ok(were_excluded || !self.is_same_spec() && tasks.iter().any(|task| task.desired_state == "running"))
    }

    /// No earlier failure counts against an update, which may resume or return to the failed task's spec.
    fn baseline(&self, client: &Client) -> Result<u64> {
        let Some(before) = self.before else { return Ok(0) };
        if !self.is_update() {
            return Ok(before.version.index);
        }
        let tasks: Vec<Task> = client.get(&format!("/tasks{}", filters(&[("service", &before.id)])))?;
        Ok(tasks.iter().map(|task| task.version.index).fold(before.version.index, u64::max))
    }

    pub(super) fn submit(self, client: &Client) -> Result<Submitted> {
        let baseline = self.baseline(client)?;
        let was_on_nodes = self.was_on_nodes(client)?;
        let mut response = Created::default();
        if self.is_needed() {
            let (verb, path) = match self.before {
                None => ("create", "/services/create".to_owned()),
                Some(before) => ("update", format!("/services/{}/update?version={}", before.id, self.version)),
            };
            let failed = |error| batch::bare(format!("failed to {verb} service {}: {error:#}", self.spec.name));
            response = client.post_with(&path, &self.spec, &registry::headers(self.auth.as_deref())).map_err(failed)?;
        }
        print_warnings(&response.warnings, self.names);
        let id = self.before.map_or(response.id, |before| before.id.clone());
        let unchanged = self.before.filter(|_| !self.is_needed()).map(|before| before.spec.clone());
        let earlier_update = self.before.and_then(|before| before.update_status.as_ref()?.started_at.clone());
        Ok(Submitted { id, name: self.spec.name, baseline, unchanged, was_on_nodes, earlier_update })
    }
}

/// Omits those about a source of a rule that the deployment creates later. `names` has all its services.
pub(super) fn print_warnings(warnings: &[String], names: &[String]) {
    let is_early = |line: &str| {
        let rest = line.split_once(&format!("{ALLOW_LABEL} names ")).and_then(|(_, rest)| rest.split_once(','));
        rest.is_some_and(|(source, _)| names.iter().any(|name| access_rule::matches(source, name)))
    };
    warnings.iter().filter(|line| !is_early(line)).for_each(|line| warn(line));
}
