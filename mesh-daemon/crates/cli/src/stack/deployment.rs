//! What a deployment and a rollback share: records a revision, submits the services, watches them and gives the verdict.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::Result;
use mesh_base::access_rule::{ALLOW_LABEL, AccessRule};

use super::super::batch::{self, ProgramExit};
use super::super::client::Client;
use super::super::columns::{line, warn};
use super::super::service::AUTOSCALE_LABEL;
use super::compose::Dependencies;
use super::history::{self, FAILED, History, SUBMITTED, SUCCEEDED, UNFINISHED};
use super::interim_rules::{self, InterimRules};
use super::namespace::Namespace;
use super::network_rules::NetworkRules;
use super::pruning::{Pruning, volumes};
use super::readiness::is_job;
use super::service_change::Planner;
use super::{difference, interim_networks, port_conflicts, preflight, rollout, watch};
use crate::types::{Labels, NetworkCreateRequest, Revision, Service, ServiceSpec, StackPlan};

#[derive(Clone, clap::Args)]
pub(super) struct DeploymentOpts {
    /// Show what would change, field by field, and change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Leave the number of replicas of deployed services as it is.
    #[arg(long)]
    pub(super) keep_replicas: bool,
    /// Maximum duration in seconds to wait for a dependency, or for the progress of a service (0 = unlimited).
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    wait_timeout: u64,
    /// Exit immediately instead of waiting for the stack services to converge (default: unless the output is a terminal).
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) detach: Option<bool>,
    /// Suppress progress output.
    #[arg(short, long)]
    quiet: bool,
}

impl DeploymentOpts {
    fn is_watched(&self) -> bool {
        !self.detach.unwrap_or_else(|| !std::io::stdout().is_terminal())
    }
}

/// The services of a stack as they are, and as they are to be.
pub(super) struct Deployment<'a> {
    pub(super) name: &'a Namespace<'a>,
    pub(super) live: &'a [Service],
    /// Those of them that are removed.
    pub(super) pruned: Vec<Service>,
    /// The specs to submit, by their key in `dependencies`.
    pub(super) specs: BTreeMap<String, ServiceSpec>,
    pub(super) dependencies: &'a Dependencies,
    pub(super) rules: NetworkRules,
    /// The registry credentials to send, by service name.
    pub(super) auths: BTreeMap<String, String>,
}

impl Deployment<'_> {
    fn kept(&self) -> impl Iterator<Item = &Service> {
        self.live.iter().filter(|service| self.pruned.iter().all(|pruned| pruned.id != service.id))
    }

    /// Gives the specs the order of mounts and the counts that their services have now, or warns of those that lose their count unasked.
    pub(super) fn follow_live(&mut self, options: &DeploymentOpts, is_unasked: impl Fn(Option<u64>) -> bool) {
        for spec in self.specs.values_mut() {
            let deployed = self.live.iter().find(|service| service.spec.name == spec.name);
            if let Some(deployed) = deployed {
                spec.keep_order_of(&deployed.spec);
            }
            let now = deployed.and_then(|service| service.spec.mode.replicated.as_ref()?.replicas);
            let (Some(now), Some(mode)) = (now, &mut spec.mode.replicated) else { continue };
            let wanted = mode.replicas.unwrap_or(1);
            if options.keep_replicas || spec.labels.contains_key(AUTOSCALE_LABEL) {
                mode.replicas = Some(now);
            } else if wanted != now && is_unasked(mode.replicas) {
                warn(&format!(
                    "Service {} goes from {now} replicas to {wanted}: --keep-replicas leaves the count alone",
                    spec.name
                ));
            }
        }
    }

    /// All services that the stack has afterwards.
    fn wanted(&self) -> Vec<ServiceSpec> {
        let others =
            self.kept().map(|service| &service.spec).filter(|it| self.specs.values().all(|spec| spec.name != it.name));
        self.specs.values().chain(others).cloned().collect()
    }

    /// `networks` are those that the file declares.
    pub(super) fn print_plan(
        &self,
        client: &Client,
        options: &DeploymentOpts,
        networks: Vec<NetworkCreateRequest>,
    ) -> Result<()> {
        let differences =
            difference::readable(client, difference::between(&history::specs(self.live), &self.wanted()))?;
        difference::print(&differences)?;
        let (services, removed) =
            (self.specs.values().cloned().collect(), self.pruned.iter().map(|it| it.id.clone()).collect());
        let plan = StackPlan { networks, services, removed, ..StackPlan::default() };
        preflight::warnings(client, &plan)?.iter().for_each(|warning| warn(warning));
        self.warn_of_left_data();
        interim_networks::plan(client, self, options.is_watched())?;
        let is_awaited =
            |key: &String| self.dependencies.values().flatten().any(|it| it.is_awaited && it.service == *key);
        for (_, job) in self.specs.iter().filter(|(key, spec)| is_job(spec) && !is_awaited(key)) {
            if differences.iter().all(|it| it.name != job.name) {
                line(format!("Job {} would run again", job.name))?;
            }
        }
        line(format!("Dry run: {} of the services of stack {} would change", differences.len(), self.name.text()))
    }

    /// A service that is renamed together with its volume starts empty, and the daemon sees two unrelated changes.
    fn warn_of_left_data(&self) {
        let wanted = self.wanted();
        for Service { spec, .. } in &self.pruned {
            for volume in volumes(spec).filter(|volume| !wanted.iter().flat_map(volumes).any(|it| it == *volume)) {
                warn(&format!(
                    "WARNING: service {} is pruned, and no service of the stack gets the data of volume {volume}",
                    spec.name
                ));
            }
        }
    }

    /// Deploys the specs of [`interim_networks::plan`], and returns the services that are kept, by name.
    fn join_networks(&self, client: &Client, is_watched: bool, timeout: Duration) -> Result<BTreeMap<String, Service>> {
        let named = |service: &Service| (service.spec.name.clone(), service.clone());
        let (existing, mut kept) = (self.live.iter().map(named).collect(), BTreeMap::from_iter(self.kept().map(named)));
        let planner = Planner { client, existing: &existing, auths: &BTreeMap::new(), is_ordered: true, names: &[] };
        let specs = interim_networks::plan(client, self, is_watched)?;
        rollout::run_first(&planner, &specs, timeout)?;
        // The others may have been scaled meanwhile.
        for service in kept.values_mut().filter(|_| !specs.is_empty()) {
            *service = client.get(&format!("/services/{}", service.id))?;
        }
        Ok(kept)
    }

    /// A rule that still has the old name of a client denies it under the new one.
    fn warn_of_stale_rules(&self) {
        for spec in self.specs.values() {
            let sources = AccessRule::in_network(&spec.labels, &Labels::new()).unwrap_or_default().sources;
            for gone in self.pruned.iter().filter(|it| sources.contains(&it.spec.name.to_ascii_lowercase())) {
                warn(&format!(
                    "WARNING: service {}: {ALLOW_LABEL} names {}, which is pruned",
                    spec.name, gone.spec.name
                ));
            }
        }
    }

    /// The daemon may refuse a renamed database, and must do so while its predecessor exists.
    fn check_successors(&self, client: &Client) -> Result<()> {
        let is_new = |spec: &&ServiceSpec| self.live.iter().all(|it| it.spec.name != spec.name);
        let services = Vec::from_iter(self.specs.values().filter(is_new).cloned());
        let removed = Vec::from_iter(self.pruned.iter().map(|it| it.id.clone()));
        if services.is_empty() || removed.is_empty() {
            return Ok(());
        }
        preflight::warnings(client, &StackPlan { services, removed, ..StackPlan::default() }).map(drop)
    }

    /// Records the revision, and returns it with the result. `description` is that of a new one.
    pub(super) fn run(
        self,
        client: &Client,
        options: &DeploymentOpts,
        description: &str,
    ) -> Result<(Option<Revision>, Result<()>)> {
        let (name, history) = (self.name, History::new(client, self.name));
        self.check_successors(client)?;
        let revision = history.begin(self.live, self.wanted(), description)?;
        let is_watched = options.is_watched();
        client.take_doubt();
        let check_current = || revision.iter().try_for_each(|own| history.check_current(own));
        let result = self.submit(client, options, is_watched, &check_current);
        let outcome = match &result {
            Err(error) if error.is::<ProgramExit>() => return Ok((revision, result)),
            Err(error) if client.take_doubt() => {
                let advice = "nothing is rolled back; repeat the command";
                warn(&format!("{error:#}\nThe outcome for stack {} is unknown: {advice}", name.text()));
                return Ok((revision, Err(ProgramExit(1).into())));
            }
            Err(_) => FAILED,
            Ok(()) if is_watched => SUCCEEDED,
            Ok(()) => SUBMITTED,
        };
        // A repeated deployment makes no revision worse than it has been.
        let is_news = |it: &&Revision| {
            it.outcome != outcome && it.outcome != SUCCEEDED && (outcome != SUBMITTED || it.outcome == UNFINISHED)
        };
        if let Some(Err(error)) = revision.as_ref().filter(is_news).map(|it| history.finish(it.number, outcome)) {
            warn(&format!("{error:#}"));
        }
        let number = revision.as_ref().map(|it| format!(" (revision {})", it.number)).unwrap_or_default();
        let result = match result {
            Ok(()) if is_watched && !options.quiet => {
                // On stderr, as that of a failure: scripts expect stdout to end with a `verify:` line.
                warn(&format!("Stack {} has converged{number}", name.text()));
                Ok(())
            }
            Err(error) if is_watched => {
                Err(batch::bare(format!("{error:#}\nStack {} has failed{number}", name.text())))
            }
            result => result,
        };
        Ok((revision, result))
    }

    fn submit(
        mut self,
        client: &Client,
        options: &DeploymentOpts,
        is_watched: bool,
        check_current: &dyn Fn() -> Result<()>,
    ) -> Result<()> {
        self.warn_of_left_data();
        self.warn_of_stale_rules();
        let timeout = Duration::from_secs(options.wait_timeout);
        let mut existing = self.join_networks(client, is_watched, timeout)?;
        check_current()?;
        let is_ordered = self.dependencies.values().flatten().any(|dependency| dependency.is_awaited);
        let pruning = Pruning { live: self.live, remaining: self.pruned };
        let lingering = if is_ordered { pruning.lingering(&self.specs) } else { Vec::new() };
        let interim = InterimRules::begin(&lingering, self.live, self.specs.values_mut(), &mut self.rules);
        let wanted = Vec::from_iter(self.specs.values().cloned());
        self.rules.apply(client, &wanted, &mut existing)?;
        let released = port_conflicts::release(client, &wanted, &mut existing)?;
        let names = Vec::from_iter(self.specs.values().map(|spec| spec.name.clone()).chain(lingering));
        let waiting = rollout::blocked(self.dependencies, &self.specs.keys().map(String::as_str).collect());
        interim_rules::admit_early(
            client,
            waiting.iter().filter_map(|key| self.specs.get(*key)),
            &mut existing,
            &names,
        )?;
        let planner = Planner { client, existing: &existing, auths: &self.auths, is_ordered, names: &names };
        let deployed = match rollout::run(&planner, pruning, self.specs, self.dependencies, timeout, check_current) {
            Ok(submitted) if is_watched => watch::run(client, self.name, submitted, timeout, options.quiet),
            submitted => submitted.map(drop),
        };
        // After the verdict, because an update clears the status of the one before.
        let deployed = deployed.and_then(|()| interim.end(client, &names));
        let taken = port_conflicts::check_taken(client, &released);
        if let (Err(_), Err(closed)) = (&deployed, &taken) {
            warn(&format!("{closed:#}"));
        }
        deployed.and(taken)
    }
}
