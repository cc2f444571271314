//! Leaves out the services whose `profiles` are all inactive.

use std::collections::BTreeSet;

use super::diagnostics::Diagnostics;
use super::spanned::{Map, Node};

/// Removes inactive services, and the secrets and configs that only they use. Returns the keys of those services.
pub(super) fn select(tree: &mut Node, active: &[String], diagnostics: &Diagnostics) -> BTreeSet<String> {
    let Some(services) = tree.get_mut("services").and_then(Node::map_mut) else { return BTreeSet::new() };
    let mut inactive = Map::new();
    for (key, mut service) in std::mem::take(services) {
        let profiles = service.map_mut().and_then(|service| service.remove("profiles"));
        let profiles: Vec<_> = profiles.iter().flat_map(Node::items).filter_map(Node::plain).collect();
        if profiles.is_empty() || active.iter().any(|profile| profile == "*" || profiles.contains(profile)) {
            services.insert(key, service);
        } else {
            diagnostics.warn(format!("Skipping service {key}: it needs --profile {}", profiles.join(" or ")));
            inactive.insert(key, service);
        }
    }
    let unused =
        ["secrets", "configs"].map(|section| (section, &sources(&inactive, section) - &sources(services, section)));
    for (section, unused) in unused {
        if let Some(objects) = tree.get_mut(section).and_then(Node::map_mut) {
            objects.retain(|key, _| !unused.contains(key));
        }
    }
    inactive.into_keys().collect()
}

fn sources(services: &Map, section: &str) -> BTreeSet<String> {
    let references = services.values().filter_map(|service| service.get(section)).flat_map(Node::items);
    references.filter_map(|reference| reference.get("source")?.plain()).collect()
}
