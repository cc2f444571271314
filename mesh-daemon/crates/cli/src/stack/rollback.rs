//! `meshctl stack rollback`: deploys the specs of an earlier revision. Jobs, networks and the files in volumes stay as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use mesh_base::access_rule::{ALLOW_LABEL, AccessRule};

use super::super::client::Client;
use super::super::columns::{line, warn};
use super::super::{batch, digests};
use super::compose::Dependencies;
use super::deployment::{Deployment, DeploymentOpts};
use super::history::{self, DEPLOYED, FAILED, FOUND, GOOD, History, ROLLBACK, UNFINISHED};
use super::namespace::Namespace;
use super::network_rules::NetworkRules;
use super::pruning::{keeps_data, volumes, writable};
use super::readiness::{self, Readiness, is_job};
use super::{difference, port_conflicts};
use crate::types::{Labels, Mount, Network, NodeVolumes, Payload, Revision, Service, ServiceSpec, Task};

/// How long a rollback waits for the present attempt of a job that it removes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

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
    let (history, live) = (History::new(client, &name), name.services(client)?);
    history.existing()?;
    let target = match args.revision {
        Some(number) => Some((number, history.services(number)?)),
        None => previous(&history, &live)?,
    };
    let target = target.with_context(|| {
        format!(
            "stack {0} has no earlier revision that worked and differs from what runs: see `meshctl stack history {0}`",
            args.stack
        )
    })?;
    if args.revision.is_none() {
        check_volumes(&name, &live, &target)?;
    }
    to(client, &name, target, NetworkRules::default(), &args.options)
}

/// Refuses a revision that nobody has named, if it would give a database another volume. Only the user knows which has the latest data.
pub(super) fn check_volumes(name: &Namespace<'_>, live: &[Service], (number, target): &Target) -> Result<()> {
    let (live, stack) = (history::specs(live), name.text());
    let Some((left, former)) = exchanged_volume(&live, target) else { return Ok(()) };
    bail!(
        "stack {stack} is not rolled back: revision {number} mounts volume {former} instead of {left}, and may serve older data. Deploy a \
         corrected file, or accept that with `meshctl stack rollback {stack} {number}`"
    )
}

/// A volume or directory that a database has, and the one that it would get for it. A renamed database is any service that returns.
fn exchanged_volume<'a>(live: &'a [ServiceSpec], target: &'a [ServiceSpec]) -> Option<(&'a str, &'a str)> {
    let has = |specs: &[ServiceSpec], name: &str| specs.iter().any(|it| it.name == name);
    let sources = |spec| writable(spec).map(|it| it.source.as_str());
    live.iter().filter(|it| keeps_data(it) && !is_job(it)).find_map(|now| {
        let is_renamed = !has(target, &now.name);
        let is_former = |it: &&ServiceSpec| it.name == now.name || is_renamed && !is_job(it) && !has(live, &it.name);
        let then = BTreeSet::from_iter(target.iter().filter(is_former).flat_map(sources));
        let now = BTreeSet::from_iter(sources(now));
        Some((*now.difference(&then).next()?, *then.difference(&now).next()?))
    })
}

pub(super) fn is_good(revision: &Revision) -> bool {
    GOOD.contains(&revision.outcome.as_str())
}

/// The last good revision that differs from what runs. Scaling since the last deployment is not what a user means to undo.
fn previous(history: &History<'_>, live: &[Service]) -> Result<Option<Target>> {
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
    let (mut revisions, live) = (history.list()?, without_jobs(history::specs(live)));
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
pub(super) fn without_pauses(history: &History<'_>, revision: &Revision, live: &[ServiceSpec]) -> Result<Target> {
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

pub(super) fn to(
    client: &Client,
    name: &Namespace<'_>,
    (number, target): Target,
    rules: NetworkRules,
    options: &DeploymentOpts,
) -> Result<()> {
    let (history, live) = (History::new(client, name), name.services(client)?);
    let differing = history::changed_names(&history::specs(&live), &target);
    // A job of the release that is taken back must not go on trying.
    let tasks = readiness::current_tasks(client, name)?;
    let is_retrying = |it: &Service| {
        let found = readiness::decide(it, tasks.get(&it.id).map_or(&[], Vec::as_slice), 0);
        is_job(&it.spec)
            && differing.contains(&it.spec.name)
            && matches!(found, Readiness::Pending(error) if !error.is_empty())
    };
    let is_pruned = |it: &&Service| is_retrying(it) || target.iter().all(|spec| spec.name != it.spec.name);
    let pruned = live.iter().filter(is_pruned).cloned().collect();
    let (jobs, specs): (Vec<_>, Vec<_>) = target.into_iter().partition(is_job);
    let specs = specs.into_iter().map(|spec| (spec.name.clone(), spec)).collect();
    let mut deployment = Deployment {
        name,
        live: &live,
        pruned,
        specs,
        dependencies: &Dependencies::new(),
        rules,
        auths: BTreeMap::new(),
    };
    let mut problems =
        check(client, deployment.specs.values().filter(|spec| differing.contains(&spec.name)).collect())?;
    problems.extend(missing_volumes(client, &live, deployment.specs.values())?);
    problems.extend(locked_out(client, &deployment)?);
    problems.extend(port_conflicts::find(
        client,
        &Vec::from_iter(deployment.specs.values().cloned()),
        &deployment.pruned,
    )?);
    if !problems.is_empty() {
        return Err(batch::bare(format!(
            "{}\nStack {} cannot return to revision {number}",
            problems.join("\n"),
            name.text()
        )));
    }
    line(format!("Rolling stack {} back to revision {number}", name.text()))?;
    for job in jobs.iter().filter(|job| differing.contains(&job.name)) {
        warn(&format!("Job {} is not run again: what it has done to volumes or databases stays", job.name));
    }
    deployment.follow_live(options, |_| true);
    if options.dry_run {
        return deployment.print_plan(client, options, Vec::new());
    }
    history.keep_live(&live)?;
    let busy = busy_jobs(client, name, &deployment.pruned)?;
    let is_left = |it: &&Service| match deployment.pruned.iter().any(|pruned| pruned.id == it.id) {
        true => busy.contains(&it.id),
        false => is_job(&it.spec) && differing.contains(&it.spec.name) && is_busy(tasks.get(&it.id)),
    };
    for job in live.iter().filter(is_left) {
        warn(&format!("Job {0} is under way, and is left to finish: `meshctl service rm {0}` ends it", job.spec.name));
    }
    deployment.pruned.retain(|it| !busy.contains(&it.id));
    deployment.run(client, options, &format!("{ROLLBACK}{number}"))?.1
}

/// The ids of the jobs among `services` whose present attempt does not end soon. A migration must not be cut off.
fn busy_jobs(client: &Client, name: &Namespace<'_>, services: &[Service]) -> Result<BTreeSet<String>> {
    let (begun, mut busy) =
        (Instant::now(), BTreeSet::from_iter(services.iter().filter(|it| is_job(&it.spec)).map(|it| it.id.clone())));
    while !busy.is_empty() && begun.elapsed() < ATTEMPT_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
        let tasks = readiness::current_tasks(client, name)?;
        busy.retain(|id| is_busy(tasks.get(id)));
    }
    Ok(busy)
}

fn is_busy(tasks: Option<&Vec<Task>>) -> bool {
    tasks.into_iter().flatten().any(|task| ["starting", "running"].contains(&&*task.status.state))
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
fn locked_out(client: &Client, deployment: &Deployment<'_>) -> Result<Vec<String>> {
    let Deployment { live, pruned, specs, rules, .. } = deployment;
    let check_one = |network: &Network| {
        let rule = AccessRule::in_network(&Labels::new(), network.labels.as_ref()?).filter(|it| !it.is_audit)?;
        let is_in = |spec: &&ServiceSpec| spec.task_template.networks.iter().any(|it| it.target == network.id);
        let gone = pruned.iter().find(|it| !is_job(&it.spec) && rule.allows(&it.spec.name))?;
        let mut returning = specs.values().filter(is_in).filter(|spec| live.iter().all(|it| it.spec.name != spec.name));
        let denied = returning.clone().next().filter(|_| !returning.any(|it| rule.allows(&it.name)))?;
        Some(format!(
            "network {}: {ALLOW_LABEL} allows {} but not {}: first change that with `meshctl network update`",
            network.name, gone.spec.name, denied.name
        ))
    };
    let networks: Vec<Network> = client.get("/networks")?;
    Ok(networks.iter().filter(|it| !rules.changes(&it.name)).filter_map(check_one).collect())
}

/// Names the volumes that databases would get back and that no node has. Under another name, such a database would start empty.
fn missing_volumes<'a>(
    client: &Client,
    live: &[Service],
    specs: impl Iterator<Item = &'a ServiceSpec>,
) -> Result<Vec<String>> {
    let is_wanted = |mount: &&Mount| {
        // The data of a volume with a device outlasts the volume.
        let driver = mount.volume_options.as_ref().and_then(|it| it.driver_config.as_ref());
        mount.effective_kind() == "volume"
            && driver.is_none_or(|it| it.options.is_empty())
            && live.iter().filter(|it| !is_job(&it.spec)).flat_map(|it| volumes(&it.spec)).all(|it| *it != mount.source)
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

#[test]
fn volumes_are_compared_for_each_database() {
    let specs = |stack: &str| -> Vec<ServiceSpec> {
        let spec = |(name, source): (&str, &str)| {
            let mount =
                serde_json::json!({"Type": if source.starts_with('/') { "bind" } else { "volume" }, "Source": source});
            let policy = if name == "web" { "move" } else { "wait" };
            let task = serde_json::json!({"ContainerSpec": {"Mounts": [mount]}});
            serde_json::json!({"Name": name, "Labels": {"mesh.volumes": policy}, "TaskTemplate": task})
        };
        serde_json::from_value(stack.split(' ').filter_map(|it| it.split_once(':')).map(spec).collect()).unwrap()
    };
    for (live, target, exchanged) in [
        ("db:new web:old", "db:old", Some(("new", "old"))),
        ("db:/new", "db:/old", Some(("/new", "/old"))),
        ("pg:new", "db:old", Some(("new", "old"))),
        ("pg:own", "db:own web:old", None),
        ("db:own web:new", "web:old", None),
    ] {
        assert_eq!(exchanged_volume(&specs(live), &specs(target)), exchanged, "{live}");
    }
}
