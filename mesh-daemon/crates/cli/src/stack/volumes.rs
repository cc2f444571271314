//! Finds the volumes on which a service would start without the data that its file means.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::super::client::{Client, is_not_found};
use super::compose::Stack;
use super::desired::DesiredStack;
use super::field_reader::Fields;
use super::namespace::Namespace;
use crate::types::{NodeVolumes, Service, ServiceSpec};

/// Reports external volumes that no node has, and those that an included file would rename. `existing` has the deployed services.
pub(super) fn check(
    client: &Client,
    stack: &Stack,
    name: &Namespace<'_>,
    desired: &DesiredStack,
    existing: &BTreeMap<String, Service>,
) -> Result<()> {
    let wanted = BTreeSet::from_iter(desired.services.values().flat_map(|service| sources(&service.spec)));
    let mounted = BTreeSet::from_iter(existing.values().flat_map(|service| sources(&service.spec)));
    let mut external = Vec::new();
    for (key, node) in Fields::of(Some(&stack.tree)).entries("volumes") {
        let (volume, default) = (Fields::of(Some(node)), name.of(key));
        let Some(given) = volume.some_text("name").filter(|given| wanted.contains(given.as_str())) else { continue };
        if stack.merged_volumes.contains(key) && given != default && mounted.contains(default.as_str()) {
            let advice =
                format!("give it `name: {default}` where you declare it again, or `name: {given}` to change to that");
            stack
                .diagnostics
                .error(&node.at, format!("volume {key} is deployed as {default}, and is now {given}: {advice}"));
        }
        // Only a node can expand a template.
        if volume.bool("external") && !mounted.contains(given.as_str()) && !given.contains("{{") {
            external.push((given, &node.at));
        }
    }
    if external.is_empty() {
        return Ok(());
    }
    let nodes: Vec<NodeVolumes> = match client.get("/mesh/volumes") {
        // dockerd knows only its own volumes.
        Err(error) if is_not_found(&error) => return Ok(()),
        answer => answer?,
    };
    let known =
        BTreeSet::from_iter(nodes.iter().flat_map(|node| node.volumes.iter().chain(&node.recorded)).map(|it| &it.name));
    let silent = nodes.iter().find(|node| !node.error.is_empty());
    let silent = silent.map(|node| format!(", or try again when {} answers", node.node)).unwrap_or_default();
    for (volume, at) in external.into_iter().filter(|(volume, _)| !known.contains(volume)) {
        let advice = format!("correct the name, or run `docker volume create {volume}` on a node{silent}");
        stack
            .diagnostics
            .error(at, format!("volume \"{volume}\" is declared as external, but no node has it: {advice}"));
    }
    Ok(())
}

fn sources(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    spec.task_template.container_spec.iter().flat_map(|container| &container.mounts).map(|mount| mount.source.as_str())
}
