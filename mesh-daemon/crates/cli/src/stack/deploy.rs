//! `meshctl stack deploy`. Validates the whole stack before creating anything, and skips unchanged objects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::super::batch;
use super::super::client::{Client, filters};
use super::super::columns::{line, warn};
use super::super::service::progress;
use super::compose::{ComposeError, Node, Stack};
use super::desired::DesiredStack;
use super::field_reader::Fields;
use super::images::{self, RegistryOpts};
use super::namespace::Namespace;
use super::references::References;
use super::service_change::Planner;
use super::{Files, port_conflicts, preflight, rollout};
use crate::types::Service;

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
    /// Maximum duration in seconds to wait for a dependency to be healthy or complete (0 = unlimited).
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    wait_timeout: u64,
    /// Exit immediately instead of waiting for the stack services to converge.
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set)]
    detach: bool,
    /// Suppress progress output.
    #[arg(short, long)]
    quiet: bool,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let stack = super::read(&args.files)?;
    let name = namespace(args, &stack)?;
    let mut desired = DesiredStack::new(&stack, &name).map_err(batch::bare)?;
    let query = filters(&[("label", &name.filter())]);
    let existing: Vec<Service> = client.get(&format!("/services{query}"))?;
    let keep: BTreeSet<_> = desired.services.keys().chain(&stack.inactive).map(|key| name.of(key)).collect();
    let (pruned, existing): (Vec<_>, Vec<_>) =
        existing.into_iter().partition(|service| args.prune && !keep.contains(&service.spec.name));
    let mut existing: BTreeMap<_, _> =
        existing.into_iter().map(|service| (service.spec.name.clone(), service)).collect();

    let (mut references, diagnostics) = (References::default(), &stack.diagnostics);
    references.find_networks(client, &desired, &query, diagnostics)?;
    references.find_payloads(client, &desired, diagnostics)?;
    preflight::check(client, &desired, &references, &existing, diagnostics)?;
    let images = images::resolve(client, &args.registry, &mut desired, &existing, &stack)?;
    let mut specs: Vec<_> = desired.services.values().map(|service| service.spec.clone()).collect();
    if let Some(conflict) = port_conflicts::find(client, &specs, &pruned)? {
        diagnostics.push(ComposeError::anywhere(conflict));
    }
    diagnostics.check().map_err(batch::bare)?;
    images.digests.warn();

    for service in pruned {
        line(format!("Removing service {}", service.spec.name))?;
        client.delete(&format!("/services/{}", service.id))?;
    }
    references.create(client, &desired)?;
    specs.iter_mut().try_for_each(|spec| references.resolve(spec))?;
    let released = port_conflicts::release(client, &specs, &mut existing)?;
    let planner = Planner { client, existing: &existing, auths: &images.auths, is_ordered: stack.is_ordered() };
    let specs = desired.services.into_keys().zip(specs).collect();
    let submitted = rollout::run(&planner, specs, &stack.dependencies, Duration::from_secs(args.wait_timeout));
    let wait = |id: &String| if args.detach { Ok(()) } else { progress::wait(client, id, args.quiet) };
    let deployed = submitted.and_then(|converging| converging.iter().try_for_each(wait));
    let taken = port_conflicts::check_taken(client, &released);
    if let (Err(_), Err(closed)) = (&deployed, &taken) {
        warn(&format!("{closed:#}"));
    }
    deployed.and(taken)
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
