//! `meshctl service`: manages swarm services.

mod container;
pub(super) mod logs;
mod opts;
mod pretty;
pub(super) mod progress;
pub(super) mod update_flags;
mod update_rm;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use mesh_deployment::planner::Live;

use self::progress::Asked;
use super::batch::{self, Batch};
use super::client::{self, Client, escape, filters, is_not_found};
use super::columns::{Listing, Style, line, warn};
use super::digests::{Digests, Missing};
use super::formatter::{ago, image, short};
use super::{conditions, registry, shlex, task};
use crate::types;

/// The label with which the managers own the count of a service.
pub(super) const AUTOSCALE_LABEL: &str = "mesh.autoscale.replicas";

#[derive(Subcommand)]
pub(super) enum Command {
    /// Create a new service.
    Create(Box<Create>),
    /// List services.
    Ls {
        #[command(flatten)]
        style: Style,
    },
    /// List the tasks of one or more services.
    Ps {
        /// Service names or IDs.
        #[arg(required = true)]
        services: Vec<String>,
        #[command(flatten)]
        style: task::PsStyle,
    },
    /// Display detailed information on one or more services.
    Inspect {
        #[command(flatten)]
        services: batch::InspectOpts,
        /// Print the information in a human friendly format.
        #[arg(long, conflicts_with = "output")]
        pretty: bool,
    },
    /// Update a service.
    Update(Box<Update>),
    /// Scale one or multiple replicated services.
    Scale {
        /// Number of tasks per service (SERVICE=REPLICAS).
        #[arg(required = true)]
        scales: Vec<String>,
        #[command(flatten)]
        waiting: WaitOpts,
    },
    /// Revert changes to a service's configuration.
    Rollback {
        /// Service name or ID.
        service: String,
        #[command(flatten)]
        waiting: WaitOpts,
    },
    /// Replace the tasks of one or more services, as an update would.
    Restart {
        /// Service names or IDs.
        #[arg(required = true)]
        services: Vec<String>,
        #[command(flatten)]
        waiting: WaitOpts,
    },
    /// Fetch the logs of a service or task.
    Logs(logs::Args),
    /// Remove one or more services.
    Rm {
        /// Service names or IDs.
        #[arg(required = true)]
        services: Vec<String>,
    },
}

#[derive(clap::Args)]
pub(super) struct Create {
    /// Service image.
    image: String,
    /// Command and arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
    /// Service name.
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Service mode ("replicated", "global", "replicated-job", "global-job").
    #[arg(long, default_value = "replicated")]
    mode: String,
    /// Number of job tasks to run concurrently (default equal to --replicas).
    #[arg(long)]
    max_concurrent: Option<u64>,
    #[command(flatten)]
    edits: opts::ServiceOpts,
    #[command(flatten)]
    how: ApplyOpts,
}

#[derive(clap::Args)]
pub(super) struct Update {
    /// Service name or ID.
    service: String,
    /// Service image tag.
    #[arg(long)]
    image: Option<String>,
    /// Service command args.
    #[arg(long, allow_hyphen_values = true)]
    args: Option<String>,
    /// Force update even if no changes require it.
    #[arg(long)]
    force: bool,
    /// Rollback to previous specification.
    #[arg(long)]
    rollback: bool,
    #[command(flatten)]
    edits: opts::ServiceOpts,
    #[command(flatten)]
    removals: update_rm::UpdateRmOpts,
    #[command(flatten)]
    how: ApplyOpts,
}

/// Options for waiting until a service converges.
#[derive(clap::Args)]
pub(super) struct WaitOpts {
    /// Exit immediately instead of waiting for the service to converge.
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    detach: bool,
    /// Suppress progress output.
    #[arg(short, long)]
    quiet: bool,
}

impl WaitOpts {
    /// The service before a change, if there will be a verdict on that.
    fn before(&self, client: &Client, id: &str) -> Result<Option<Live>> {
        if self.detach { Ok(None) } else { conditions::of(client, id) }
    }

    fn wait(&self, client: &Client, id: &str, asked: Asked<'_>) -> Result<()> {
        if self.detach { Ok(()) } else { progress::wait(client, id, asked, self.quiet) }
    }
}

/// Options for submitting a spec.
#[derive(clap::Args)]
pub(super) struct ApplyOpts {
    #[command(flatten)]
    waiting: WaitOpts,
    /// Do not query the registry to resolve image digest and supported platforms.
    #[arg(long)]
    no_resolve_image: bool,
    /// Send registry authentication details to swarm agents.
    #[arg(long)]
    with_registry_auth: bool,
}

pub(super) fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Create(create) => self::create(client, *create),
        Command::Ls { style } => ls(client, &style, Vec::new()),
        Command::Ps { services, style } => ps(client, &services, &style),
        Command::Inspect { services, pretty: true } => {
            batch::for_each(&services.names, |name| pretty::print(client, name))
        }
        Command::Inspect { services, pretty: false } => {
            batch::inspect(client, &services.names, |name| format!("/services/{}", escape(name)))
        }
        Command::Update(update) => self::update(client, *update),
        Command::Scale { scales, waiting } => scale(client, &scales, &waiting),
        Command::Rollback { service, waiting } => roll_back(client, &service, &waiting),
        Command::Restart { services, waiting } => batch::for_each(&services, |name| restart(client, name, &waiting)),
        Command::Logs(args) => logs::run(client, &args),
        Command::Rm { services } => {
            Batch::new(&services).for_each_printing(|name| client.delete(&format!("/services/{}", escape(name))))
        }
    }
}

pub(super) fn get(client: &Client, name: &str) -> Result<types::Service> {
    client.get(&format!("/services/{}", escape(name)))
}

fn create(client: &Client, create: Create) -> Result<()> {
    let mut spec = types::ServiceSpec { name: create.name, ..types::ServiceSpec::default() };
    spec.mode = opts::mode(&create.mode, create.edits.replicas, create.max_concurrent)?;
    let container = spec.task_template.container_spec.get_or_insert_with(types::ContainerSpec::default);
    container.args = create.args;
    container.image = create.image;
    create.edits.put(client, &mut spec)?;
    let auth = create.how.auth(&spec)?;
    let digests = create.how.resolve(client, &mut spec, None, auth.as_deref())?;
    let created: types::Created = client.post_with("/services/create", &spec, &registry::headers(auth.as_deref()))?;
    created.warnings.iter().for_each(|line| warn(line));
    digests.warn();
    line(&created.id)?;
    create.how.waiting.wait(client, &created.id, Asked::Update(None))
}

impl ApplyOpts {
    /// Credentials for the image's registry, if `--with-registry-auth` is set.
    fn auth(&self, spec: &types::ServiceSpec) -> Result<Option<String>> {
        let container = spec.task_template.container_spec.as_ref();
        container.filter(|_| self.with_registry_auth).map_or(Ok(None), |container| registry::auth(&container.image))
    }

    /// Pins the image to a digest, or at least a tag. Fails if no node could get it.
    fn resolve(
        &self,
        client: &Client,
        spec: &mut types::ServiceSpec,
        deployed: Option<&types::TaskSpec>,
        auth: Option<&str>,
    ) -> Result<Digests> {
        let mut digests = Digests::default();
        if self.no_resolve_image {
            let container = spec.task_template.container_spec.get_or_insert_default();
            container.image = registry::tagged(&container.image);
        } else if let Some(Missing(why)) = digests.pin(client, spec, deployed, auth)? {
            bail!("{why} (--no-resolve-image skips this check)");
        }
        Ok(digests)
    }
}

/// Lists services, with the additional filters `more`.
pub(super) fn ls(client: &Client, style: &Style, more: Vec<(&str, &str)>) -> Result<()> {
    let mut wanted = client::filter_pairs(&style.filter)?;
    wanted.extend(more);
    let query = filters(&wanted).replace('?', "&");
    let mut services: Vec<types::Service> = client.get(&format!("/services?status=true{query}"))?;
    services.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    style.print(
        &services,
        |service| short(&service.id),
        |services| {
            let mut list = Listing::new(["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"]);
            for service in services {
                let container = service.spec.task_template.container_spec.clone().unwrap_or_default();
                let (mode, replicas) = count(service);
                list.push([
                    short(&service.id),
                    service.spec.name.clone(),
                    mode.to_owned(),
                    replicas,
                    image(&container.image).to_owned(),
                    ports(service),
                ]);
            }
            list
        },
    )
}

pub(super) fn count(service: &types::Service) -> (&'static str, String) {
    let status = service.service_status.clone().unwrap_or_default();
    let running = format!("{}/{}", status.running_tasks, status.desired_tasks);
    let mode = &service.spec.mode;
    let most = service.spec.task_template.placement.as_ref().map_or(0, |placement| placement.max_replicas);
    let completed = |total: u64| format!("{running} ({}/{total} completed)", status.completed_tasks);
    match (&mode.global, &mode.replicated_job, &mode.global_job) {
        (Some(_), _, _) => ("global", running),
        (_, Some(job), _) => ("replicated job", completed(job.total_completions.unwrap_or(0))),
        (_, _, Some(_)) => ("global job", completed(status.completed_tasks + status.desired_tasks)),
        (None, None, None) if most > 0 => ("replicated", format!("{running} (max {most} per node)")),
        (None, None, None) => ("replicated", running),
    }
}

/// As `autoscaled 2-10`, or `asleep 0-3`.
pub(super) fn autoscale_range(service: &types::Service) -> Option<String> {
    let types::Autoscale { min, max, .. } = service.autoscale.as_ref()?;
    let is_asleep = service.spec.mode.replicated.as_ref()?.replicas == Some(0);
    Some(format!("{} {min}-{max}", if is_asleep { "asleep" } else { "autoscaled" }))
}

/// The range, the count and the reason for it.
pub(super) fn autoscale_state(service: &types::Service) -> Option<String> {
    let (step, replicas) = (service.autoscale.as_ref()?, service.spec.mode.replicated.as_ref()?.replicas?);
    let last = match ago(&step.changed_at, jiff::Timestamp::now()).to_lowercase() {
        _ if step.reason.is_empty() => format!("at {replicas} from its start"),
        when => format!("scaled to {replicas} {when} ({})", step.reason),
    };
    Some(format!("{}, {last}", autoscale_range(service)?))
}

/// The run that is under way, the last result and the next time of a scheduled job.
pub(super) fn schedule_state(service: &types::Service) -> Option<String> {
    let types::Schedule { next_run, running_since, last_result, last_end, last_success, .. } =
        service.schedule.as_ref()?;
    let when = |time: &str| ago(time, jiff::Timestamp::now()).to_lowercase();
    let running = (!running_since.is_empty()).then(|| format!("a run began {}", when(running_since)));
    let last = (!last_end.is_empty()).then(|| format!("last run {} {}", last_result.replace('_', " "), when(last_end)));
    let success =
        (last_success != last_end && !last_success.is_empty()).then(|| format!("last success {}", when(last_success)));
    let next = next_run.parse::<jiff::Timestamp>().map(|time| format!("next run at {}", time.strftime("%F %R UTC")));
    Some(Vec::from_iter([running, last, success, next.ok()].into_iter().flatten()).join(", "))
}

/// The replica that the swarm has last moved by itself, while that runs.
fn last_move(client: &Client, service: &types::Service, tasks: &[types::Task]) -> Option<String> {
    let last = service.last_move.as_ref()?;
    let task = tasks.iter().find(|task| task.id == last.task_id && task.status.state == "running")?;
    let name = |id: &str| Some(client.get::<types::Node>(&format!("/nodes/{id}")).ok()?.description.hostname);
    let (from, to, when) =
        (name(&last.from_node_id)?, name(&task.node_id)?, ago(&last.at, jiff::Timestamp::now()).to_lowercase());
    Some(format!("{}.{}: moved from {from} to {to} {when}, to spread the replicas", service.spec.name, task.slot))
}

fn ports(service: &types::Service) -> String {
    let published = service.endpoint.ports.iter().filter(|port| port.publish_mode == "ingress");
    let text = published.map(|port| format!("*:{}->{}/{}", port.published_port, port.target_port, port.protocol));
    text.collect::<Vec<_>>().join(", ")
}

fn ps(client: &Client, names: &[String], style: &task::PsStyle) -> Result<()> {
    let (mut tasks, mut states) = (Vec::new(), Vec::new());
    let looked = batch::for_each(names, |name| {
        let service = get(client, name).map_err(|error| match is_not_found(&error) {
            true => batch::bare(format!("no such service: {name}")),
            false => error,
        })?;
        let mut wanted = client::filter_pairs(&style.filter)?;
        wanted.push(("service", &service.id));
        states.extend(
            autoscale_state(&service)
                .or_else(|| schedule_state(&service))
                .map(|state| format!("{}: {state}", service.spec.name)),
        );
        let own: Vec<types::Task> = client.get(&format!("/tasks{}", filters(&wanted)))?;
        states.extend(last_move(client, &service, &own));
        states.extend(crate::volume::standby_states(client, &service));
        tasks.extend(own);
        Ok(())
    });
    if looked.is_ok() || !tasks.is_empty() {
        task::print(client, tasks, style)?;
    }
    // On stderr, since scripts parse the table.
    states.iter().for_each(|state| warn(state));
    looked
}

/// Writes a changed spec back.
pub(super) fn put(client: &Client, service: &types::Service, query: &str, headers: &[(&str, String)]) -> Result<()> {
    let path = format!("/services/{}/update?version={}{query}", service.id, service.version.index);
    let updated: types::Updated = client.post_with(&path, &service.spec, headers)?;
    updated.warnings.iter().flatten().for_each(|line| warn(line));
    Ok(())
}

fn update(client: &Client, update: Update) -> Result<()> {
    if update.rollback {
        return roll_back(client, &update.service, &update.how.waiting);
    }
    let mut service = get(client, &update.service)?;
    let deployed = service.spec.task_template.clone();
    let spec = &mut service.spec;
    update.removals.put(client, spec)?;
    update.edits.put(client, spec)?;
    if let Some(replicas) = update.edits.replicas {
        opts::scale(spec, replicas).map_err(batch::bare)?;
    }
    spec.task_template.force_update += u64::from(update.force);
    let container = spec.task_template.container_spec.get_or_insert_with(types::ContainerSpec::default);
    if let Some(args) = update.args {
        container.args = shlex::split(&args).map_err(|why| anyhow::anyhow!("args \"{args}\": {why}"))?;
    }
    let mut digests = Digests::default();
    if let Some(image) = update.image {
        container.image = image;
        let auth = update.how.auth(spec)?;
        digests = update.how.resolve(client, spec, Some(&deployed), auth.as_deref())?;
    }
    let auth = update.how.auth(&service.spec)?;
    let before = update.how.waiting.before(client, &service.id)?;
    put(client, &service, "", &registry::headers(auth.as_deref()))?;
    digests.warn();
    line(&update.service)?;
    let is_run = update.force && service.spec.labels.contains_key(mesh_model::schedule::SCHEDULE_LABEL);
    let asked = if is_run { Asked::Run } else { Asked::Update(before.as_ref()) };
    update.how.waiting.wait(client, &service.id, asked)
}

fn scale(client: &Client, scales: &[String], waiting: &WaitOpts) -> Result<()> {
    let mut changed = Vec::new();
    let scaled = batch::for_each(scales, |scale| {
        let (name, replicas) =
            scale.split_once('=').with_context(|| format!("invalid scale \"{scale}\": expected SERVICE=REPLICAS"))?;
        let replicas = replicas.parse().with_context(|| format!("{name}: invalid replicas value {replicas}"))?;
        let mut service = get(client, name)?;
        if let Some(types::Autoscale { min, max, .. }) = service.autoscale {
            let label = format!("{AUTOSCALE_LABEL}={min}-{max}");
            return Err(batch::bare(format!(
                "{name}: its count follows its load, and stays as it is: change or remove the label {label}"
            )));
        }
        opts::scale(&mut service.spec, replicas).map_err(|why| batch::bare(format!("{name}: {why}")))?;
        let before = waiting.before(client, &service.id)?;
        put(client, &service, "", &[])?;
        line(format!("{name} scaled to {replicas}"))?;
        changed.push((service.id, before));
        Ok(())
    });
    changed.iter().try_for_each(|(id, before)| waiting.wait(client, id, Asked::Update(before.as_ref())))?;
    scaled
}

fn roll_back(client: &Client, name: &str, waiting: &WaitOpts) -> Result<()> {
    let service = get(client, name)?;
    if mesh_deployment::spec::is_job(&service.spec) {
        bail!("a job cannot be rolled back");
    }
    let is_updating =
        service.update_status.as_ref().is_some_and(|it| ["updating", "paused"].contains(&it.state.as_str()));
    if let Some(mut previous) = service.previous_spec.clone().filter(|_| !is_updating)
        && previous.task_template.force_update != service.spec.task_template.force_update
    {
        previous.task_template.force_update = service.spec.task_template.force_update;
        ensure!(
            previous != service.spec,
            "the last change of service {name} was a restart, so a rollback would change nothing: use `meshctl stack rollback`, or update it to the former values"
        );
    }
    let before = waiting.before(client, &service.id)?;
    put(client, &service, "&rollback=previous", &[])?;
    line(name)?;
    waiting.wait(client, &service.id, Asked::Rollback(before.as_ref()))
}

fn restart(client: &Client, name: &str, waiting: &WaitOpts) -> Result<()> {
    let id = get(client, name)?.id;
    let before = waiting.before(client, &id)?;
    client.post_raw(&format!("/mesh/services/{}/restart", escape(name)))?;
    line(name)?;
    waiting.wait(client, &id, Asked::Update(before.as_ref()))
}
