//! `meshctl stack deploy`. Validates the whole stack before creating anything, and skips unchanged objects.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};

use super::super::batch::{self, ProgramExit};
use super::super::client::{Client, filters};
use super::super::columns::warn;
use super::super::push::Program;
use super::builds::{StackBuilds, Then};
use super::compose::{Builds, ComposeError, Node, Stack};
use super::deployment::{Deployment, DeploymentOpts};
use super::desired::DesiredStack;
use super::field_reader::Fields;
use super::history::{self, DEPLOYED, History, UNFINISHED};
use super::images::{self, RegistryOpts};
use super::namespace::Namespace;
use super::network_rules::NetworkRules;
use super::references::References;
use super::{Files, port_conflicts, preflight, rollback, versions};
use crate::types::{Revision, Service};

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
    /// Wait for the services to converge, and undo the deployment if one does not.
    #[arg(long)]
    rollback_on_failure: bool,
    #[command(flatten)]
    options: DeploymentOpts,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let mut options = args.options.clone();
    if args.rollback_on_failure {
        ensure!(
            options.detach != Some(true),
            "--rollback-on-failure waits for the services, and cannot be used with --detach"
        );
        options.detach = Some(false);
    }
    let stack = super::read(&args.files, if args.build { Builds::Run } else { Builds::Ignore })?;
    let name = namespace(args, &stack)?;
    let builds = StackBuilds::new(&stack, &name);
    let mut desired = DesiredStack::new(&stack, &name).map_err(batch::bare)?;
    let (built, lookups) =
        builds.run(client, args.builder, if options.dry_run { Then::Discard } else { Then::Send })?;
    // After the builds, which may take minutes.
    let live = name.services(client)?;
    let keep: BTreeSet<_> = desired.services.keys().chain(&stack.inactive).map(|key| name.of(key)).collect();
    let (pruned, existing): (Vec<_>, Vec<_>) =
        live.iter().cloned().partition(|it| args.prune && !keep.contains(&it.spec.name));
    let existing = existing.into_iter().map(|service| (service.spec.name.clone(), service)).collect();

    let mut references = check(client, &stack, &name, &mut desired, &existing)?;
    let images = images::resolve(client, &args.registry, &mut desired, &existing, &stack, lookups)?;
    let specs: BTreeMap<_, _> =
        desired.services.iter().map(|(key, service)| (key.clone(), service.spec.clone())).collect();
    if let Some(conflict) = port_conflicts::find(client, &Vec::from_iter(specs.values().cloned()), &pruned)? {
        stack.diagnostics.push(ComposeError::anywhere(conflict));
    }
    stack.diagnostics.check().map_err(batch::bare)?;
    images.digests.warn();

    let (dependencies, rules) = (&stack.dependencies, references.rules.clone());
    let mut deployment =
        Deployment { name: &name, live: &live, pruned, specs, dependencies, rules, auths: images.auths };
    deployment.follow_live(&options, |replicas| replicas.is_none());
    let (history, mut start) = (History::new(client, &name), None);
    if options.dry_run {
        references.print_missing(&desired)?;
    } else {
        built.into_iter().try_for_each(|image| image.commit(client, &mut deployment.specs))?;
        history.keep_live(&live)?;
        if args.rollback_on_failure {
            start = history.starting_point(&live)?;
        }
        references.create(client, &desired)?;
    }
    deployment.specs.values_mut().try_for_each(|spec| references.resolve(spec))?;
    if options.dry_run {
        return deployment.print_plan(client, &options, desired.networks.own.into_values().map(|it| it.spec).collect());
    }
    match deployment.run(client, &options, DEPLOYED)? {
        (revision, Err(error)) if args.rollback_on_failure && !error.is::<ProgramExit>() => {
            warn(&format!("{error:#}"));
            Err(take_back(client, &name, revision.as_ref(), start, references.rules, &options)?)
        }
        (_, result) => {
            let current = Vec::from_iter(desired.payloads.into_iter().map(|(kind, payload)| (kind, payload.spec.name)));
            result.and_then(|()| versions::collect(client, &name, &history, &current))
        }
    }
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
    Ok(references)
}

/// Rolls back after the revision `failed`, to `start` or else to the last good one, and returns the verdict.
fn take_back(
    client: &Client,
    name: &Namespace<'_>,
    failed: Option<&Revision>,
    start: Option<u64>,
    rules: NetworkRules,
    options: &DeploymentOpts,
) -> Result<anyhow::Error> {
    let not = |why: &str| Ok(batch::bare(format!("Stack {} is not rolled back: {why}", name.text())));
    let Some(failed) = failed else { return not("the swarm has kept no revision") };
    if failed.outcome != UNFINISHED && rollback::is_good(failed) {
        return not("this deployment has changed nothing");
    }
    let (history, live) = (History::new(client, name), name.services(client)?);
    let revisions = history.list()?;
    if revisions.last().is_some_and(|last| last.number != failed.number) {
        return not("another deployment has begun since");
    }
    let is_target = |it: &&Revision| it.number < failed.number && (Some(it.number) == start || rollback::is_good(it));
    let Some(target) = revisions.iter().rfind(is_target) else {
        return not("no earlier revision has worked");
    };
    let specs = if Some(target.number) == start {
        (target.number, history.services(target.number)?)
    } else {
        rollback::without_pauses(&history, target, &history::specs(&live))?
    };
    rollback::check_volumes(name, &live, &specs)?;
    rollback::to(client, name, specs, rules.reversed(client)?, options)?;
    Ok(batch::bare(format!(
        "Revision {} of stack {} has failed, and was rolled back to {}",
        failed.number,
        name.text(),
        target.number
    )))
}

/// The stack name: the argument, or else the file's `name`.
fn namespace<'a>(args: &'a Args, stack: &'a Stack) -> Result<Namespace<'a>> {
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
    Namespace::new(name)
}
