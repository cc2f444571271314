//! `meshctl stack rollback`: deploys the specs of an earlier revision. Jobs, networks and the files in volumes stay as they are.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use mesh_base::access_rule::{ALLOW_LABEL, AccessRule};
use mesh_deployment::difference;
use mesh_deployment::planner::{DEPLOYED, FAILED, FOUND, Plan, UNFINISHED, World};
use mesh_deployment::spec::{check_volumes, is_job, keeps_data, volumes, writable};

use super::super::client::Client;
use super::super::{batch, digests};
use super::deployment::{Deployment, DeploymentOpts};
use super::history::{self, History, is_good};
use super::kept_labels::{self, Origin};
use super::namespace::Namespace;
use super::port_conflicts;
use crate::types::{DeploymentRequest, Labels, Mount, Network, NodeVolumes, Payload, Release, Revision, ServiceSpec};

/// The number of a revision, and the specs to deploy for it.
type Target = (u64, Vec<ServiceSpec>);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Stack name.
    stack: String,
    /// Revision to return to (default: the last good one before the latest change).
    revision: Option<u64>,
    #[command(flatten)]
    options: DeploymentOpts,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let name = Namespace::new(&args.stack)?;
    let (history, live) = (History::new(client, &name), name.world(client)?);
    history.existing()?;
    let target = match args.revision {
        Some(number) => Some((number, history.services(number)?)),
        None => previous(&history, &live)?,
    };
    let mut target = target.with_context(|| {
        format!(
            "stack {0} has no earlier revision that worked and differs from what runs: see `meshctl stack history {0}`",
            args.stack
        )
    })?;
    if args.revision.is_none() {
        check_volumes(name.text(), &live.specs(), target.0, &target.1).map_err(anyhow::Error::msg)?;
    }
    kept_labels::carry(&history, &live, target.1.iter_mut(), Origin::Revision)?;
    let (number, mut deployment) = (target.0, Deployment::new(client, &name, &live, release(target), &args.options));
    let problems = problems(client, &live.specs(), &deployment.plan)?.join("\n");
    if !problems.is_empty() {
        return Err(batch::bare(format!("{problems}\nStack {} cannot return to revision {number}", name.text())));
    }
    if args.options.dry_run {
        return deployment.print_plan(Vec::new());
    }
    anyhow::ensure!(
        history.keep_live(&live)? || args.revision.is_some(),
        "later releases may have worked and have no revision: if you mean revision {number}, name it"
    );
    deployment.request.revision = history.repeated(&live, &deployment.plan.revision)?;
    deployment.run()
}

/// The last good revision that differs from what runs. Scaling since the last deployment is not what a user means to undo.
fn previous(history: &History<'_>, live: &World) -> Result<Option<Target>> {
    let without_jobs = |mut specs: Vec<ServiceSpec>| {
        specs.retain(|spec| !is_job(spec));
        specs
    };
    let unscaled = |specs: &[ServiceSpec]| {
        let mut specs = specs.to_vec();
        specs.iter_mut().filter_map(|spec| spec.mode.replicated.as_mut()).for_each(|mode| mode.replicas = None);
        specs
    };
    let undone = history.undone(live)?;
    let (mut revisions, live) = (history.list()?, without_jobs(live.specs()));
    // The services may have undone a failed deployment by themselves, or not have begun it, and must not go back further.
    let is_abandoned = |it: &Revision| it.outcome == FAILED || it.outcome == UNFINISHED && it.description == DEPLOYED;
    if undone.is_some() || history::last_deployed(&revisions).is_some_and(is_abandoned) {
        let good = revisions.iter().rfind(|it| is_good(it) && Some(it.number) != undone);
        return good.map(|it| without_pauses(history, it, &live)).transpose();
    }
    if let Some(at) = revisions.iter().rposition(|revision| revision.description != FOUND)
        && difference::between(&unscaled(&without_jobs(history.services(revisions[at].number)?)), &unscaled(&live))
            .is_empty()
    {
        revisions.truncate(at);
    }
    for revision in revisions.iter().rev().filter(|revision| is_good(revision)) {
        let target = without_pauses(history, revision, &live)?;
        if !difference::between(&without_jobs(target.1.clone()), &live).is_empty() {
            return Ok(Some(target));
        }
    }
    Ok(None)
}

/// A service that was scaled to 0 by hand, as for maintenance, keeps its `live` count. One that was renamed since gets its last deployed one.
fn without_pauses(history: &History<'_>, revision: &Revision, live: &[ServiceSpec]) -> Result<Target> {
    let mut specs = history.services(revision.number)?;
    let deployed = history.list()?.into_iter().rfind(|it| it.number < revision.number && it.description != FOUND);
    let deployed = deployed.map(|it| history.services(it.number)).transpose()?.unwrap_or_default();
    for spec in specs.iter_mut().filter(|_| revision.description != DEPLOYED) {
        let now =
            live.iter().chain(&deployed).find(|it| it.name == spec.name).and_then(|it| it.mode.replicated.as_ref());
        if let (Some(now), Some(mode)) = (now, spec.mode.replicated.as_mut().filter(|it| it.replicas == Some(0))) {
            mode.replicas = now.replicas;
        }
    }
    Ok((revision.number, specs))
}

fn release((number, specs): Target) -> Release {
    let services = specs.into_iter().map(|spec| (spec.name.clone(), spec)).collect();
    Release { services, kept: Some(BTreeSet::new()), returns_to: Some(number), ..Release::default() }
}

/// Gives a deployment the revision to which it returns after a failure: what runs now, or else the last good one.
pub(super) fn add_fallback(
    client: &Client,
    name: &Namespace<'_>,
    live: &World,
    request: &mut DeploymentRequest,
) -> Result<()> {
    let history = History::new(client, name);
    let (start, own) = (history.starting_point(live)?, request.revision.as_ref());
    let is_target =
        |it: &Revision| own.is_none_or(|own| it.number < own.number) && (Some(it.number) == start || is_good(it));
    let target = history.list()?.into_iter().rfind(is_target);
    let Some(target) = target.filter(|_| !own.is_some_and(is_good)) else {
        let why = if own.is_some_and(is_good) {
            "this deployment has changed nothing"
        } else {
            "no earlier revision has worked"
        };
        why.clone_into(&mut request.no_fallback);
        return Ok(());
    };
    let mut target = if Some(target.number) == start {
        (target.number, history.services(target.number)?)
    } else {
        without_pauses(&history, &target, &live.specs())?
    };
    kept_labels::carry(&history, live, target.1.iter_mut(), Origin::Revision)?;
    let back = DeploymentRequest { release: release(target), ..DeploymentRequest::default() };
    request.no_fallback = problems(client, &live.specs(), &Plan::new(name.text(), &back, live))?.join("; ");
    request.fallback = request.no_fallback.is_empty().then_some(back.release);
    Ok(())
}

/// What keeps a stack from returning to a revision.
fn problems(client: &Client, live: &[ServiceSpec], plan: &Plan) -> Result<Vec<String>> {
    let differing = history::changed_names(live, &plan.services);
    let mut problems = check(client, plan.services.iter().filter(|spec| differing.contains(&spec.name)).collect())?;
    problems.extend(missing_volumes(client, live, plan.services.iter())?);
    problems.extend(locked_out(client, live, plan)?);
    problems.extend(port_conflicts::find(client, &plan.services, &plan.pruned)?);
    Ok(problems)
}

/// Names what the specs need and the swarm no longer has.
fn check(client: &Client, specs: Vec<&ServiceSpec>) -> Result<Vec<String>> {
    let mut ids: BTreeSet<_> = client.get::<Vec<Network>>("/networks")?.into_iter().map(|network| network.id).collect();
    for kind in ["/secrets", "/configs"] {
        ids.extend(client.get::<Vec<Payload>>(kind)?.into_iter().map(|payload| payload.id));
    }
    let check_one = |spec: &ServiceSpec| {
        let container = spec.task_template.container_spec.clone().unwrap_or_default();
        let secrets = container.secrets.iter().map(|it| ("secret", &it.secret_name, &it.secret_id));
        let configs = container.configs.iter().map(|it| ("config", &it.config_name, &it.config_id));
        let networks = spec.task_template.networks.iter().map(|it| ("network", &it.target, &it.target));
        let gone = secrets.chain(configs).chain(networks).filter(|(.., id)| !ids.contains(*id));
        let gone = gone.map(|(kind, name, _)| format!("{kind} {name} has been removed"));
        let image = digests::find_missing(client, spec, None)?.map(|missing| missing.0);
        Ok(Vec::from_iter(gone.chain(image).map(|why| format!("service {}: {why}", spec.name))))
    };
    Ok(batch::in_parallel(specs, Ok, check_one)?.concat())
}

/// Names the networks whose rules allow a service only under its present name. A revision has no networks.
fn locked_out(client: &Client, live: &[ServiceSpec], plan: &Plan) -> Result<Vec<String>> {
    let check_one = |network: &Network| {
        let rule = AccessRule::in_network(&Labels::new(), network.labels.as_ref()?).filter(|it| !it.is_audit)?;
        let is_in = |spec: &&ServiceSpec| spec.task_template.networks.iter().any(|it| it.target == network.id);
        let gone = live.iter().find(|it| plan.pruned.contains(&it.name) && !is_job(it) && rule.allows(&it.name))?;
        let mut returning =
            plan.services.iter().filter(is_in).filter(|spec| live.iter().all(|it| it.name != spec.name));
        let denied = returning.clone().next().filter(|_| !returning.any(|it| rule.allows(&it.name)))?;
        Some(format!(
            "network {}: {ALLOW_LABEL} allows {} but not {}: first change that with `meshctl network update`",
            network.name, gone.name, denied.name
        ))
    };
    let networks: Vec<Network> = client.get("/networks")?;
    Ok(networks.iter().filter_map(check_one).collect())
}

/// Names the volumes that databases would get back and that no node has. Under another name, such a database would start empty.
fn missing_volumes<'a>(
    client: &Client,
    live: &[ServiceSpec],
    specs: impl Iterator<Item = &'a ServiceSpec>,
) -> Result<Vec<String>> {
    let is_wanted = |mount: &&Mount| {
        // The data of a volume with a device outlasts the volume.
        let driver = mount.volume_options.as_ref().and_then(|it| it.driver_config.as_ref());
        mount.effective_kind() == "volume"
            && driver.is_none_or(|it| it.options.is_empty())
            && live.iter().filter(|it| !is_job(it)).flat_map(volumes).all(|it| *it != mount.source)
    };
    let databases = specs.filter(|spec| keeps_data(spec));
    let wanted = databases.flat_map(|spec| writable(spec).filter(is_wanted).map(|it| (&spec.name, &it.source)));
    let mut wanted = Vec::from_iter(wanted);
    if !wanted.is_empty() {
        let nodes: Vec<NodeVolumes> = client.get("/mesh/volumes")?;
        // Only a node can expand a template.
        let fits =
            |name: &str, source: &str| source.split_once("{{").map_or(name == source, |it| name.starts_with(it.0));
        wanted.retain(|(_, source)| !nodes.iter().flat_map(|it| &it.volumes).any(|it| fits(&it.name, source)));
    }
    let advice = "bring it back, or create it to start without its data";
    let describe = |(name, volume)| format!("service {name}: no node that answers has volume {volume}: {advice}");
    Ok(wanted.into_iter().map(describe).collect())
}
