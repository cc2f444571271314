//! `meshctl stack deploy`. Validates the whole stack before creating anything, and skips unchanged objects.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use mesh_deployment::planner::DEPLOYED;
use mesh_model::permission::Permissions;

use super::super::batch;
use super::super::client::{Client, filters, is_not_found};
use super::super::columns::warn;
use super::super::push::Program;
use super::builds::{StackBuilds, Then};
use super::compose::{Builds, ComposeError, Node, Stack, keys};
use super::deployment::{Deployment, DeploymentOpts};
use super::desired::DesiredStack;
use super::field_reader::Fields;
use super::history::History;
use super::images::{self, RegistryOpts};
use super::namespace::Namespace;
use super::references::References;
use super::{Files, kept_labels, port_conflicts, preflight, rollback, versions, volumes};
use crate::types::{Dependency, Release, Service};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Stack name (default: `name` in the Compose file).
    stack: Option<String>,
    #[command(flatten)]
    files: Files,
    /// Prune services that are no longer referenced.
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    registry: RegistryOpts,
    /// Build the images of the `build` sections on this machine, and push them to the swarm.
    #[arg(long)]
    build: bool,
    /// Program that builds (default: the first that works).
    #[arg(long, value_enum, env = "MESH_BUILDER")]
    builder: Option<Program>,
    /// Apply, from now on, the keys of the file that the deployed stack goes without.
    #[arg(long)]
    adopt_keys: bool,
    /// Undo the deployment if a service does not converge.
    #[arg(long)]
    rollback_on_failure: bool,
    #[command(flatten)]
    options: DeploymentOpts,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let options = &args.options;
    ensure!(
        !(args.rollback_on_failure && options.detach),
        "--rollback-on-failure waits for the services, and cannot be used with --detach"
    );
    let mut stack = super::read(&args.files, if args.build { Builds::Run } else { Builds::Ignore })?;
    let name = stack_name(args, &stack)?;
    let name = Namespace::new(&name)?;
    keys::settle(&mut stack, &deployed(client, &name, args)?);
    stack.diagnostics.take_warnings().iter().for_each(|warning| warn(warning));
    let builds = StackBuilds::new(&stack, &name);
    let mut desired = DesiredStack::new(&stack, &name).map_err(batch::bare)?;
    let (built, lookups) =
        builds.run(client, args.builder, if options.dry_run { Then::Discard } else { Then::Send })?;
    // After the builds, which may take minutes.
    let world = name.world(client)?;
    let kept: BTreeSet<_> = desired.services.keys().chain(&stack.inactive).map(|key| name.of(key)).collect();
    let live = world.services.iter().map(|(name, it)| (name.clone(), Service::clone(&it.service)));
    let (pruned, existing): (BTreeMap<_, _>, _) = live.partition(|(name, _)| args.prune && !kept.contains(name));
    let history = History::new(client, &name);
    kept_labels::carry(
        &history,
        &world,
        desired.services.values_mut().map(|it| &mut it.spec),
        kept_labels::Origin::File,
    )?;
    let mut references = check(client, &stack, &name, &mut desired, &existing)?;
    let images = images::resolve(client, &args.registry, &mut desired, &existing, &stack, lookups)?;
    let mut services = BTreeMap::from_iter(desired.services.values().map(|it| (it.spec.name.clone(), it.spec.clone())));
    if let Some(conflict) =
        port_conflicts::find(client, &Vec::from_iter(services.values().cloned()), &pruned.into_keys().collect())?
    {
        stack.diagnostics.push(ComposeError::anywhere(conflict));
    }
    stack.diagnostics.check().map_err(batch::bare)?;
    images.digests.warn();

    if options.dry_run {
        references.print_missing(&desired)?;
    } else {
        built.into_iter().try_for_each(|image| image.commit(client, &mut services))?;
        history.keep_live(&world)?;
        references.create(client, &desired)?;
    }
    services.values_mut().try_for_each(|spec| references.resolve(spec))?;
    let named = |it: &Dependency| Dependency { service: name.of(&it.service), ..it.clone() };
    let dependencies =
        stack.dependencies.iter().map(|(key, all)| (name.of(key), all.iter().map(named).collect())).collect();
    let (kept, rules, auths) = (args.prune.then_some(kept), references.rules, images.auths);
    let release = Release { services, dependencies, kept, rules, auths, ..Release::default() };
    let mut deployment = Deployment::new(client, &name, &world, release, options);
    history.warn_of_returns(&world, &deployment.plan.services)?;
    if options.dry_run {
        return deployment.print_plan(desired.networks.own.into_values().map(|it| it.spec).collect());
    }
    deployment.request.revision = history.repeated(&world, &deployment.plan.revision)?;
    deployment.request.untried = history.untried(&deployment.plan.services)?;
    if args.rollback_on_failure {
        rollback::add_fallback(client, &name, &world, &mut deployment.request)?;
    }
    deployment.run()?;
    let current = Vec::from_iter(desired.payloads.into_iter().map(|(kind, payload)| (kind, payload.spec.name)));
    versions::collect(client, &name, &history, &current)
}

/// Gathers what decides the meaning of the file's keys.
fn deployed(client: &Client, name: &Namespace<'_>, args: &Args) -> Result<keys::Deployed> {
    let is_mesh = match client.get::<u32>("/mesh/format") {
        Err(error) if is_not_found(&error) => false,
        format => format.map(|_| true)?,
    };
    ensure!(is_mesh || !args.adopt_keys, "--adopt-keys needs a swarm of mesh: Docker cannot apply the keys");
    let services: Vec<Service> = client.get(&format!("/services{}", filters(&[("label", &name.filter())])))?;
    let (nodes, prefix): (Vec<crate::types::Node>, _) = (client.get("/nodes")?, name.of(""));
    let key = |spec: &crate::types::ServiceSpec| spec.name.strip_prefix(&prefix).unwrap_or(&spec.name).to_owned();
    let history = History::new(client, name);
    let last = history.list()?.into_iter().rfind(|it| it.description == DEPLOYED);
    let submitted = last.map(|it| history.services(it.number)).transpose()?.unwrap_or_default();
    let unmarked = submitted.iter().filter(|it| !it.labels.contains_key(mesh_model::service::KEYS_LABEL));
    Ok(keys::Deployed {
        services: services.into_iter().map(|it| (key(&it.spec), it.spec)).collect(),
        unmarked: unmarked.map(key).collect(),
        is_mesh,
        nodes: nodes.iter().map(|node| Permissions::of(&node.description.engine.labels)).collect(),
        adopts: args.adopt_keys,
    })
}

/// Looks up what the stack refers to, and reports what the swarm would refuse.
fn check(
    client: &Client,
    stack: &Stack,
    name: &Namespace<'_>,
    desired: &mut DesiredStack,
    existing: &BTreeMap<String, Service>,
) -> Result<References> {
    let (mut references, diagnostics) = (References::default(), &stack.diagnostics);
    versions::choose(client, desired)?;
    references.find_networks(client, desired, &filters(&[("label", &name.filter())]), diagnostics)?;
    references.find_payloads(client, desired, diagnostics)?;
    preflight::check(client, desired, &references, existing, diagnostics)?;
    volumes::check(client, stack, name, desired, existing)?;
    Ok(references)
}

/// The stack name: the argument, or else the file's `name`.
fn stack_name(args: &Args, stack: &Stack) -> Result<String> {
    let project = stack.tree.get("name").and_then(Node::text);
    let name =
        args.stack.as_deref().or(project).context("specify a stack name, as an argument or as `name` in the file")?;
    // `docker compose config` writes the project name into the names of all objects.
    if let Some(project) = project.filter(|project| *project != name) {
        let sections = ["networks", "volumes", "secrets", "configs"].into_iter();
        let objects = sections.flat_map(|section| Fields::of(Some(&stack.tree)).entries(section));
        let names = objects
            .filter_map(|(key, node)| node.get("name")?.text().filter(|name| *name == format!("{project}_{key}")));
        let names = Vec::from_iter(names).join(", ");
        if !names.is_empty() {
            warn(&format!(
                "Stack {name} uses names of project {project} ({names}): see `docker compose -p {name} config`"
            ));
        }
    }
    Ok(name.to_owned())
}
