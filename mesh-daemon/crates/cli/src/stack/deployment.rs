//! What `stack deploy` and `stack rollback` share: they make a request, and print its plan or submit it.

use anyhow::{Context as _, Result};
use hyper::StatusCode;
use mesh_deployment::planner::{Plan, World};

use super::super::client::{ApiError, Client, escape};
use super::super::columns::{line, warn};
use super::namespace::Namespace;
use super::passwords::Passwords;
use super::watch::{Audience, Watcher, interrupted};
use super::{difference, local_driver, preflight};
use crate::types::{DeploymentRequest, LineKind, NetworkCreateRequest, Release, ServiceSpec, StackPlan};

#[derive(clap::Args)]
pub(super) struct DeploymentOpts {
    /// Show what would change, field by field, and change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// With --dry-run, print values that look like passwords too.
    #[arg(long)]
    show_passwords: bool,
    /// Leave the number of replicas of deployed services as it is.
    #[arg(long)]
    keep_replicas: bool,
    /// Maximum duration in seconds to wait for a dependency, or for the progress of a service (0 = unlimited).
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    wait_timeout: u64,
    /// Exit immediately instead of waiting for the stack services to converge.
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub(super) detach: bool,
    /// Suppress progress output.
    #[arg(short, long)]
    quiet: bool,
}

/// A deployment that is yet to be submitted.
pub(super) struct Deployment<'a> {
    client: &'a Client,
    name: &'a Namespace<'a>,
    world: &'a World,
    options: &'a DeploymentOpts,
    pub(super) request: DeploymentRequest,
    pub(super) plan: Plan,
}

impl<'a> Deployment<'a> {
    pub(super) fn new(
        client: &'a Client,
        name: &'a Namespace<'a>,
        world: &'a World,
        release: Release,
        options: &'a DeploymentOpts,
    ) -> Self {
        let request = DeploymentRequest {
            // Hexadecimal digits are digits of an ID too.
            id: format!("{:025x}", rand::random::<u128>() >> 32),
            release,
            timeout_seconds: options.wait_timeout,
            is_watched: !options.detach,
            keeps_replicas: options.keep_replicas,
            ..DeploymentRequest::default()
        };
        Self { client, name, world, options, plan: Plan::new(name.text(), &request, world), request }
    }

    fn removed(&self) -> Vec<String> {
        self.plan.pruned.iter().filter_map(|name| Some(self.world.services.get(name)?.service.id.clone())).collect()
    }

    /// `networks` are those that the file declares.
    pub(super) fn print_plan(&self, networks: Vec<NetworkCreateRequest>) -> Result<()> {
        let Plan { services, revision, remarks, .. } = &self.plan;
        for remark in remarks {
            if remark.kind == LineKind::Step { line(&remark.text)? } else { warn(&remark.text) }
        }
        let (before, after) = (self.world.specs(), &revision.services);
        let passwords = Passwords::of(before.iter().chain(after));
        let passwords = Some(&passwords).filter(|_| !self.options.show_passwords);
        let differences = difference::readable(self.client, &before, after, passwords)?;
        difference::print(&differences)?;
        let plan = StackPlan { networks, services: services.clone(), removed: self.removed(), ..StackPlan::default() };
        for warning in preflight::warnings(self.client, &plan)? {
            warn(&passwords.map(|it| it.hide_in(&warning)).unwrap_or(warning));
        }
        for job in self.plan.repeated.iter().filter(|job| differences.iter().all(|it| it.name != **job)) {
            line(format!("Job {job} would run again"))?;
        }
        line(format!("Dry run: {} of the services of stack {} would change", differences.len(), self.name.text()))
    }

    /// The daemon may refuse a renamed database, and must do so while its predecessor exists.
    fn check_successors(&self) -> Result<()> {
        let is_new = |spec: &&ServiceSpec| !self.world.services.contains_key(&spec.name);
        let (services, removed) = (Vec::from_iter(self.plan.services.iter().filter(is_new).cloned()), self.removed());
        if services.is_empty() || removed.is_empty() {
            return Ok(());
        }
        preflight::warnings(self.client, &StackPlan { services, removed, ..StackPlan::default() }).map(drop)
    }

    /// Hands it to the leader, and watches it.
    pub(super) fn run(&self) -> Result<()> {
        self.check_successors()?;
        let (client, stack) = (self.client, self.name.text());
        let audience = match (self.request.is_watched, self.options.quiet) {
            (false, _) => Audience::Detached,
            (true, true) => Audience::Quiet,
            (true, false) => Audience::Watching,
        };
        let mut watcher = Watcher::new(client, stack, audience)?;
        watcher.passwords = Passwords::of(&self.plan.services);
        let path = format!("/mesh/stacks/{}/deployments", escape(stack));
        let Some(submitted) = watcher.persist(|| client.post_empty(&path, &self.request)) else {
            return Err(interrupted(&format!(
                "The deployment may have been submitted: see `meshctl stack watch {stack}`"
            )));
        };
        let Err(error) = submitted else { return watcher.follow(&self.request.id) };
        match error.downcast_ref() {
            // dockerd stores no deployments.
            Some(ApiError { status: StatusCode::NOT_FOUND, .. }) => {}
            Some(ApiError { status: StatusCode::NOT_IMPLEMENTED, message }) => {
                warn(&format!("WARNING: this deployment stops if meshctl does, because {message}"))
            }
            Some(_) | None => return Err(error).context("submit the deployment, and record the revision"),
        }
        local_driver::run(client, self.name, &self.request, watcher)
    }
}
