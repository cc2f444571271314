//! Finds the credentials and digests of a stack's images, before anything is changed.

use std::collections::BTreeMap;

use anyhow::Result;

use super::super::client::{Client, is_not_found};
use super::super::digests::{self, Digests, Missing};
use super::super::registry;
use super::compose::Stack;
use super::desired::DesiredStack;
use super::field_reader::Fields;
use super::namespace::IMAGE;
use super::objects::Declared;
use crate::types::{Distribution, PushedImage, Service};

/// Options for access to registries.
#[derive(clap::Args)]
pub(super) struct RegistryOpts {
    /// Query the registry to resolve image digest and supported platforms (default: always, or a service's pull_policy).
    #[arg(long, value_enum)]
    resolve_image: Option<Resolve>,
    /// Send registry authentication details to Swarm agents.
    #[arg(long)]
    with_registry_auth: bool,
}

/// When to resolve a tag to a digest. `Changed`: only if the file names another image than the deployed service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Resolve {
    Always,
    Changed,
    Never,
}

/// The outcome of the lookups.
#[derive(Default)]
pub(super) struct Images {
    /// The credentials to send, by service name.
    pub(super) auths: BTreeMap<String, String>,
    pub(super) digests: Digests,
}

/// Pins the images of `desired`, and reports those that no node could get. `existing` has the deployed services by name.
pub(super) fn resolve(
    client: &Client,
    options: &RegistryOpts,
    desired: &mut DesiredStack,
    existing: &BTreeMap<String, Service>,
    stack: &Stack,
    built: BTreeMap<String, Distribution>,
) -> Result<Images> {
    let mut images = Images::default();
    images.digests.built = built;
    let policy = |key: &str| {
        let own = match Fields::of(Some(&stack.tree)).below("services").below(key).text("pull_policy").as_str() {
            "" => Resolve::Always,
            "never" => Resolve::Never,
            _ => Resolve::Changed,
        };
        options.resolve_image.unwrap_or(own)
    };
    let pushed = if desired.services.keys().any(|key| policy(key) == Resolve::Never) {
        pushed_names(client)?
    } else {
        Vec::new()
    };
    for (key, Declared { at, spec }) in &mut desired.services {
        let platforms =
            spec.task_template.placement.as_ref().map(|it| it.platforms.clone()).filter(|it| !it.is_empty());
        let image = &mut spec.task_template.container_spec.get_or_insert_default().image;
        let auth = if options.with_registry_auth { registry::auth(image)? } else { None };
        *image = registry::tagged(image);
        let before = existing.get(&spec.name).map(|before| &before.spec);
        let same = before.filter(|before| before.labels.get(IMAGE) == spec.labels.get(IMAGE));
        let deployed = same.map(|before| &before.task_template);
        let present = before.map(|before| &before.task_template);
        let looks_up = match policy(key) {
            _ if images.digests.built.contains_key(&*image) => true,
            Resolve::Always => true,
            Resolve::Changed => deployed.is_none(),
            // The managers would pin it anyway, and the revision has to record that digest. They ask no registry.
            Resolve::Never => pushed.iter().any(|name| is_called(image, name)),
        };
        if looks_up && let Some(Missing(why)) = images.digests.pin(client, spec, present, auth.as_deref())? {
            stack.diagnostics.error(at, format!("service {key}: {why} (--resolve-image never skips this check)"));
        }
        if let Some(deployed) = deployed.filter(|_| !looks_up) {
            digests::keep(&mut spec.task_template, deployed);
        }
        if let Some(platforms) = platforms {
            spec.task_template.placement.get_or_insert_default().platforms = platforms;
        }
        images.auths.extend(auth.map(|auth| (spec.name.clone(), auth)));
    }
    Ok(images)
}

/// dockerd has no pushed images.
fn pushed_names(client: &Client) -> Result<Vec<String>> {
    match client.get::<Vec<PushedImage>>("/mesh/images") {
        Err(error) if is_not_found(&error) => Ok(Vec::new()),
        images => Ok(images?.into_iter().filter(|it| it.is_tagged).map(|it| it.name).collect()),
    }
}

/// Whether a reference is a spelling of a short name.
fn is_called(image: &str, name: &str) -> bool {
    let image = image.strip_prefix("index.docker.io/").or_else(|| image.strip_prefix("docker.io/")).unwrap_or(image);
    image.strip_prefix("library/").unwrap_or(image) == name
}
