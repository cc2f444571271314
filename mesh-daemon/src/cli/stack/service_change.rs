//! Plans and submits the creation or update of one service of a stack.

use std::collections::BTreeMap;

use anyhow::Result;

use super::super::batch;
use super::super::client::Client;
use super::super::columns::{line, warn};
use super::super::registry::{self, Digests};
use super::namespace::IMAGE;
use super::readiness::{self, Readiness};
use crate::api::types::{Created, Service, ServiceSpec};

/// Options for access to registries.
#[derive(clap::Args)]
pub(super) struct RegistryOpts {
    /// Query the registry to resolve image digest and supported platforms.
    #[arg(long, value_enum, default_value_t)]
    resolve_image: Resolve,
    /// Send registry authentication details to Swarm agents.
    #[arg(long)]
    with_registry_auth: bool,
}

/// When to resolve a tag to a digest. `Changed`: only if the file names another image than the deployed service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
enum Resolve {
    #[default]
    Always,
    Changed,
    Never,
}

/// Compares specs with the deployed services.
pub(super) struct Planner<'a> {
    pub(super) client: &'a Client,
    pub(super) options: &'a RegistryOpts,
    /// The deployed services by name.
    pub(super) existing: &'a BTreeMap<String, Service>,
    pub(super) digests: Digests,
    /// Whether some service waits for another, which no file of `docker stack` can ask for.
    pub(super) is_ordered: bool,
}

/// A planned creation or update of a service.
pub(super) struct ServiceChange<'a> {
    before: Option<&'a Service>,
    /// The version that an update replaces; 0 for a new service.
    version: u64,
    spec: ServiceSpec,
    auth: Option<String>,
}

/// A service after its change.
pub(super) struct Submitted {
    pub(super) id: String,
    pub(super) name: String,
    /// Its version before the change; 0 if it is new.
    pub(super) baseline: u64,
    /// Its stored spec, if it needed no change.
    pub(super) unchanged: Option<ServiceSpec>,
}

impl<'a> Planner<'a> {
    /// Plans a change and prints it.
    pub(super) fn plan(&mut self, spec: ServiceSpec) -> Result<ServiceChange<'a>> {
        self.resolve(spec)?.announce()
    }

    /// As [`Planner::plan`], for a job that runs again only if it has changed or failed.
    pub(super) fn plan_once(&mut self, spec: ServiceSpec) -> Result<ServiceChange<'a>> {
        let mut change = self.resolve(spec)?;
        // Any update runs a job again: a new token is no reason.
        if let Some(before) = change.before.filter(|_| change.is_same_spec()) {
            match readiness::query(self.client, &before.id, before.version.index, &before.spec)? {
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

    /// Adds the credentials and the digest of the image.
    fn resolve(&mut self, spec: ServiceSpec) -> Result<ServiceChange<'a>> {
        let before = self.existing.get(&spec.name);
        let version = before.map_or(Ok(0), |before| self.version(before))?;
        let mut change = ServiceChange { before, version, spec, auth: None };
        let task = &mut change.spec.task_template;
        task.force_update = change.before.map_or(0, |before| before.spec.task_template.force_update);
        let image = &mut task.container_spec.get_or_insert_default().image;
        if self.options.with_registry_auth {
            change.auth = registry::auth(image)?;
        }
        *image = registry::tagged(image);
        let asks_registry = match self.options.resolve_image {
            Resolve::Always => true,
            Resolve::Changed => change.before_with_same_image().is_none(),
            Resolve::Never => false,
        };
        if !asks_registry {
            change.keep_digest();
        } else if let Some(image) =
            self.digests.pin(self.client, &mut change.spec.task_template, change.auth.as_deref())
        {
            registry::warn_of_tag(&image);
        }
        // An unreachable registry must neither rerun a job nor let its dependents move to a newer image without it.
        let container = change.spec.task_template.container_spec.as_ref();
        if self.is_ordered && container.is_some_and(|container| !container.image.contains('@')) {
            change.keep_digest();
        }
        Ok(change)
    }
}

impl<'a> ServiceChange<'a> {
    fn before_with_same_image(&self) -> Option<&'a Service> {
        self.before.filter(|before| before.spec.labels.get(IMAGE) == self.spec.labels.get(IMAGE))
    }

    /// Keeps the deployed digest and platforms, if the file still names the same image.
    fn keep_digest(&mut self) {
        let Some(before) = self.before_with_same_image() else { return };
        let (before, task) = (&before.spec.task_template, &mut self.spec.task_template);
        if let (Some(before), Some(container)) = (&before.container_spec, &mut task.container_spec) {
            container.image.clone_from(&before.image);
        }
        if let Some(before) = &before.placement {
            task.placement.get_or_insert_default().platforms.clone_from(&before.platforms);
        }
    }

    fn is_same_spec(&self) -> bool {
        self.before.is_some_and(|before| before.spec.clone().with_defaults() == self.spec.clone().with_defaults())
    }

    fn is_needed(&self) -> bool {
        self.auth.is_some() || !self.is_same_spec()
    }

    fn announce(self) -> Result<Self> {
        let name = &self.spec.name;
        line(match self.before {
            None => format!("Creating service {name}"),
            Some(before) if self.is_needed() => format!("Updating service {name} (id: {})", before.id),
            Some(before) => format!("Unchanged service {name} (id: {})", before.id),
        })?;
        Ok(self)
    }

    pub(super) fn submit(self, client: &Client) -> Result<Submitted> {
        let baseline = self.before.map_or(0, |before| before.version.index);
        let mut response = Created::default();
        if self.is_needed() {
            let (verb, path) = match self.before {
                None => ("create", "/services/create".to_owned()),
                Some(before) => ("update", format!("/services/{}/update?version={}", before.id, self.version)),
            };
            let failed = |error| batch::bare(format!("failed to {verb} service {}: {error:#}", self.spec.name));
            response = client.post_with(&path, &self.spec, &registry::headers(self.auth.as_deref())).map_err(failed)?;
        }
        response.warnings.iter().for_each(|line| warn(line));
        let id = self.before.map_or(response.id, |before| before.id.clone());
        let unchanged = self.before.filter(|_| !self.is_needed()).map(|before| before.spec.clone());
        Ok(Submitted { id, name: self.spec.name, baseline, unchanged })
    }
}
