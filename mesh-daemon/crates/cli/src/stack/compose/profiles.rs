//! Leaves out the services whose `profiles` are all inactive.

use std::collections::BTreeSet;

use super::diagnostics::Diagnostics;
use super::spanned::{Map, Node};

/// The variable that lists the active profiles.
pub(super) const VARIABLE: &str = "COMPOSE_PROFILES";

/// Reports a service that Compose would deploy, because it reads the list of `unread` profiles from `dotenv`.
pub(super) fn refuse_unread(tree: &Node, unread: &str, dotenv: &str, diagnostics: &Diagnostics) {
    let mut profiles = super::services(tree).filter_map(|(_, service)| service.get("profiles")).flat_map(Node::items);
    let is_active = |profile: &&Node| unread.split(',').any(|it| it == "*" || profile.text() == Some(it.trim()));
    if let Some(profile) = profiles.find(is_active) {
        let ways = format!("to use that value, export it or give --profile; to go without, export {VARIABLE}=");
        let found = format!("variable {VARIABLE} is set only in {dotenv}, which Compose reads and meshctl does not");
        diagnostics.error(&profile.at, format!("{found}: {ways}"));
    }
}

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
