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
}

/// A planned creation or update of a service.
pub(super) struct ServiceChange<'a> {
    before: Option<&'a Service>,
    spec: ServiceSpec,
    auth: Option<String>,
}

/// A service after its change.
pub(super) struct Submitted {
    pub(super) id: String,
    pub(super) name: String,
    /// Its version before the change; 0 if it is new.
    pub(super) baseline: u64,
}

impl<'a> Planner<'a> {
    /// Plans a change and prints it.
    pub(super) fn plan(&mut self, spec: ServiceSpec) -> Result<ServiceChange<'a>> {
        self.resolve(spec)?.announce()
    }

    /// As [`Planner::plan`], for a job that runs again only if it has changed or failed.
    pub(super) fn plan_once(&mut self, spec: ServiceSpec) -> Result<ServiceChange<'a>> {
        let mut change = self.resolve(spec)?;
        // Any update runs a job again: neither an unreachable registry nor a new token is a reason.
        if change.spec.task_template.container_spec.as_ref().is_some_and(|container| !container.image.contains('@')) {
            change.keep_digest();
        }
        if let Some(before) = change.before.filter(|_| change.is_same_spec()) {
            match readiness::query(self.client, &before.id, before.version.index)? {
                Readiness::Failed(_) => change.spec.task_template.force_update += 1,
                // It is retrying, and may need the new credentials.
                Readiness::Pending(error) if !error.is_empty() => {}
                Readiness::Ready | Readiness::Pending(_) => change.auth = None,
            }
        }
        change.announce()
    }

    /// Adds the credentials and the digest of the image.
    fn resolve(&mut self, spec: ServiceSpec) -> Result<ServiceChange<'a>> {
        let mut change = ServiceChange { before: self.existing.get(&spec.name), spec, auth: None };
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
                Some(before) => ("update", format!("/services/{}/update?version={baseline}", before.id)),
            };
            let failed = |error| batch::bare(format!("failed to {verb} service {}: {error:#}", self.spec.name));
            response = client.post_with(&path, &self.spec, &registry::headers(self.auth.as_deref())).map_err(failed)?;
        }
        response.warnings.iter().for_each(|line| warn(line));
        let id = self.before.map_or(response.id, |before| before.id.clone());
        Ok(Submitted { id, name: self.spec.name, baseline })
    }
}
