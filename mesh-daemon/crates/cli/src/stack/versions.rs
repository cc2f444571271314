//! Secrets and configs are immutable, so a changed one becomes the next version, `NAME.vN`, and the services roll over to it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use mesh_model::https::SECRET_LABELS;
use mesh_model::service::STACK_LABEL;

use super::super::batch;
use super::super::client::{Client, filters, is_not_found};
use super::super::columns::{line, warn};
use super::super::payload::PayloadKind;
use super::desired::DesiredStack;
use super::history::History;
use super::namespace::Namespace;
use super::objects::Declared;
use crate::types::{self, Payload, PayloadSpec, PayloadVersion, Service};

/// Gives each object the name of the version with its content. The managers compare, because only they can read a secret.
pub(super) fn choose(client: &Client, desired: &mut DesiredStack) -> Result<()> {
    let ask = |(kind, Declared { spec, .. }): &(PayloadKind, Declared<PayloadSpec>)| {
        let version = match client.post::<PayloadVersion>(&format!("/mesh/versions/{kind}"), spec) {
            // dockerd refuses new content under an old name.
            Err(error) if is_not_found(&error) => spec.name.clone(),
            answer => answer?.name,
        };
        Ok(((*kind, spec.name.clone()), version))
    };
    let versions: BTreeMap<_, _> = batch::in_parallel(&desired.payloads, Ok, ask)?.into_iter().collect();
    let rename = |kind, name: &mut String| {
        if let Some(version) = versions.get(&(kind, name.clone())) {
            name.clone_from(version);
        }
    };
    desired.payloads.iter_mut().for_each(|(kind, payload)| rename(*kind, &mut payload.spec.name));
    for container in desired.services.values_mut().filter_map(|it| it.spec.task_template.container_spec.as_mut()) {
        container.secrets.iter_mut().for_each(|secret| rename(PayloadKind::Secret, &mut secret.secret_name));
        container.configs.iter_mut().for_each(|config| rename(PayloadKind::Config, &mut config.config_name));
    }
    for labels in desired.services.values_mut().map(|service| &mut service.spec.labels) {
        let stack = labels.get(STACK_LABEL).cloned().unwrap_or_default();
        for (_, name) in labels.iter_mut().filter(|(label, _)| SECRET_LABELS.contains(&label.as_str())) {
            let declared = [format!("{stack}_{}", name.trim()), name.trim().to_owned()];
            let version = declared.into_iter().find_map(|declared| versions.get(&(PayloadKind::Secret, declared)));
            version.into_iter().for_each(|version| name.clone_from(version));
        }
    }
    Ok(())
}

/// The name that all versions of an object share. That of an inline config ends in a hash.
fn family(name: &str) -> &str {
    let is_hash = |(_, hash): &(&str, &str)| hash.len() == 8 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    let versioned = types::payload_version(name).map(|(base, _)| base);
    types::payload_stem(versioned.or_else(|| Some(name.rsplit_once('-').filter(is_hash)?.0)).unwrap_or(name))
}

/// Removes the earlier versions of the `current` objects that no service, previous spec or revision uses.
pub(super) fn collect(
    client: &Client,
    name: &Namespace<'_>,
    history: &History<'_>,
    current: &[(PayloadKind, String)],
) -> Result<()> {
    let mut earlier = Vec::new();
    for kind in BTreeSet::from_iter(current.iter().map(|(kind, _)| *kind)) {
        let own = || current.iter().filter(|(of, _)| *of == kind).map(|(_, name)| name);
        // Other stacks may refer to a name that the file has chosen.
        let is_chosen = |own: &str| family(own) == own && !own.starts_with(&name.of(""));
        let is_earlier = |it: &Payload| {
            own().all(|name| *name != it.spec.name)
                && own().any(|name| family(name) == family(&it.spec.name))
                && !is_chosen(&it.spec.name)
        };
        let all: Vec<Payload> = client.get(&format!("/{kind}s{}", filters(&[("label", &name.filter())])))?;
        earlier.extend(all.into_iter().filter(is_earlier).map(|payload| (kind, payload)));
    }
    if earlier.is_empty() {
        return Ok(());
    }
    let mut used: BTreeSet<_> = history.list()?.into_iter().flat_map(|revision| revision.payloads).collect();
    let services: Vec<Service> = client.get("/services")?;
    let specs = services.into_iter().flat_map(|service| service.previous_spec.into_iter().chain([service.spec]));
    for container in specs.filter_map(|spec| spec.task_template.container_spec) {
        used.extend(container.secrets.into_iter().map(|secret| secret.secret_id));
        used.extend(container.configs.into_iter().map(|config| config.config_id));
    }
    for (kind, payload) in earlier.into_iter().filter(|(_, payload)| !used.contains(&payload.id)) {
        line(format!("Removing {kind} {}", payload.spec.name))?;
        if let Err(error) = client.delete(&format!("/{kind}s/{}", payload.id)) {
            warn(&format!("Failed to remove {kind} {}: {error:#}", payload.spec.name));
        }
    }
    Ok(())
}

#[test]
fn versions_and_hashes_are_of_one_family() {
    assert_eq!(
        ["s_db", "s_db.v12", "s_db-0a1b2c3d", "s_db.vault", "s_db-old"].map(family),
        ["s_db", "s_db", "s_db", "s_db.vault", "s_db-old"]
    );
}
