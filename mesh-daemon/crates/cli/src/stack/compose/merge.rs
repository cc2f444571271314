//! Merges Compose files: later files override or extend earlier files.

use std::collections::{BTreeMap, BTreeSet};

use super::spanned::{Map, Node, Value};

/// Whose rules a merge follows: those of `docker stack` for several `-c`, or those of Compose for `include`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    Stack,
    Compose,
}

/// What makes two items of a list the same.
type MergeKey = fn(&Node) -> Option<String>;

/// The settings of networks and volumes that say where data is or who reaches it.
const WEIGHTY: [&str; 4] = ["name", "external", "internal", "driver_opts"];

/// Those that `base` has for an object which `later` declares without them: the section, the key, the later object and the setting.
pub(super) fn omitted_settings<'a>(
    base: &Node,
    later: &'a Node,
) -> Vec<(&'static str, &'a String, &'a Node, &'static str)> {
    let mut all = Vec::new();
    for section in ["networks", "volumes"] {
        let objects = later.get(section).and_then(Node::map).into_iter().flatten();
        for (key, object) in objects.filter(|(_, object)| object.get("external").is_none()) {
            let is_set =
                |setting: &str| base.below(&[section, key, setting]).is_some_and(|it| it.value != Value::Bool(false));
            let omitted = WEIGHTY.into_iter().find(|setting| is_set(setting) && object.get(setting).is_none());
            all.extend(omitted.map(|setting| (section, key, object, setting)));
        }
    }
    all
}

/// Merges `later` into `base`.
pub(super) fn merge_into(base: &mut Node, later: Node, dialect: Dialect) {
    let Value::Map(later) = later.value else { return };
    let Some(base) = base.map_mut() else { return };
    for (section, node) in later {
        let Some(before) = base.get_mut(&section) else {
            base.insert(section, node);
            continue;
        };
        match (section.as_str(), node.value) {
            ("services", Value::Map(services)) => {
                let Some(before) = before.map_mut() else { continue };
                for (name, later) in services {
                    match before.get_mut(&name) {
                        Some(before) if dialect == Dialect::Compose => extend(before, later),
                        Some(before) => service(before, later),
                        None => drop(before.insert(name, later)),
                    }
                }
            }
            (_, Value::Map(objects)) => match before.map_mut() {
                Some(before) if dialect == Dialect::Compose => merge_objects(before, objects),
                // `docker stack` replaces networks, volumes, secrets and configs whole.
                Some(before) => before.extend(objects),
                None => before.value = Value::Map(objects),
            },
            (_, value) => before.value = value,
        }
    }
}

/// Merges networks, volumes, secrets or configs key by key.
fn merge_objects(base: &mut Map, later: Map) {
    for (key, mut object) in later {
        let Some(before) = base.get_mut(&key) else {
            base.insert(key, object);
            continue;
        };
        // The name that `external` alone has given it is only a default.
        if object
            .get("name")
            .zip(object.get("external"))
            .is_some_and(|(name, external)| name.at == external.at && name.text() == Some(&key))
            && before.get("name").is_some()
        {
            object.take("name");
        }
        let pools = object.get_mut("ipam").and_then(|ipam| ipam.take("config"));
        merge_deep(before, object);
        for pool in pools.iter().flat_map(Node::items) {
            let known = before.get_mut("ipam").and_then(|ipam| ipam.get_mut("config")).map(|list| &mut list.value);
            let is_same =
                |other: &&mut Node| other.get("subnet").and_then(Node::text) == pool.get("subnet").and_then(Node::text);
            match known.and_then(|list| if let Value::List(all) = list { all.iter_mut().find(is_same) } else { None }) {
                Some(known) => merge_deep(known, pool.clone()),
                None => before.push(&["ipam", "config"], pool.clone()),
            }
        }
    }
}

/// Discards the value at a key path.
pub(super) fn reset(base: &mut Node, path: &[String]) {
    let Some((key, parents)) = path.split_last() else { return };
    if let Some(parent) = parents.iter().try_fold(base, |node, key| node.get_mut(key)).and_then(Node::map_mut) {
        parent.remove(key);
    }
}

/// Merges services as Compose does for `extends` and `include`: a list has each item once, and aliases add up.
pub(super) fn extend(base: &mut Node, mut later: Node) {
    for (name, network) in later.get_mut("networks").and_then(Node::map_mut).into_iter().flatten() {
        let inherited = base.get("networks").and_then(|all| all.get(name)?.get("aliases"));
        if let (Some(inherited), Some(own)) = (inherited, network.get_mut("aliases")) {
            own.value = Value::List([inherited.items(), own.items()].concat());
            dedup(own);
        }
    }
    // A variable without a value overrides too.
    if let (Some(inherited), Some(own)) =
        (base.get_mut("environment").and_then(Node::map_mut), later.get("environment"))
    {
        inherited.retain(|name, _| own.get(name).is_none());
    }
    if later.get("healthcheck").and_then(|check| check.get("disable")).is_some_and(|it| it.value == Value::Bool(true)) {
        base.take("healthcheck");
    }
    let keys: [(&str, MergeKey); 3] =
        [("devices", device_target), ("secrets", secret_target), ("configs", config_target)];
    for (name, key) in keys {
        if let (Some(inherited), Some(own)) = (base.get_mut(name), later.get(name)) {
            merge_by_key(inherited, own, key);
            later.take(name);
        }
    }
    base.at = later.at.clone();
    // In Compose's order, so that a stack which was piped through Compose has the same spec.
    let mounts = [&*base, &later].into_iter().filter_map(|it| it.get("volumes")).flat_map(Node::items);
    let mut places = BTreeMap::new();
    mounts.enumerate().for_each(|(place, mount)| _ = places.entry(mount_target(mount)).or_insert(place));
    service(base, later);
    if let Some(Value::List(mounts)) = base.get_mut("volumes").map(|list| &mut list.value) {
        mounts.sort_by_cached_key(|mount| places.get(&mount_target(mount)));
    }
    let lists =
        base.map_mut().into_iter().flatten().filter(|(key, _)| !["command", "entrypoint"].contains(&key.as_str()));
    lists.for_each(|(_, list)| dedup(list));
    for list in ["constraints", "preferences"] {
        base.get_mut("deploy")
            .and_then(|deploy| deploy.get_mut("placement")?.get_mut(list))
            .into_iter()
            .for_each(dedup);
    }
}

fn dedup(list: &mut Node) {
    let mut seen = BTreeSet::new();
    if let Value::List(items) = &mut list.value {
        items.retain(|item| seen.insert(serde_json::to_string(item).unwrap_or_default()));
    }
}

fn mount_target(item: &Node) -> Option<String> {
    item.get("target").and_then(Node::plain)
}

fn secret_target(item: &Node) -> Option<String> {
    file_target(item, "/run/secrets")
}

fn config_target(item: &Node) -> Option<String> {
    file_target(item, "/")
}

/// The path of a secret or config in the container.
fn file_target(item: &Node, folder: &str) -> Option<String> {
    Some(std::path::Path::new(folder).join(item.get("target").or(item.get("source"))?.text()?).display().to_string())
}

fn device_target(item: &Node) -> Option<String> {
    let short = || item.text()?.split(':').rfind(|part| part.starts_with('/')).map(str::to_owned);
    short().or_else(|| item.get("target").or(item.get("source")).unwrap_or(item).plain())
}

/// Merges services as `docker stack` does.
pub(super) fn service(before: &mut Node, later: Node) {
    let Value::Map(later) = later.value else { return };
    let Some(before) = before.map_mut() else { return };
    for (field, node) in later {
        let Some(old) = before.get_mut(&field) else {
            before.insert(field, node);
            continue;
        };
        match field.as_str() {
            "command" | "entrypoint" => *old = node,
            "secrets" | "configs" => merge_by_key(old, &node, |item| item.get("source").and_then(Node::plain)),
            "volumes" => merge_by_key(old, &node, mount_target),
            "ports" => merge_by_key(old, &node, |item| Some(port(item))),
            "logging" if differ(old, &node, "driver") => *old = node,
            _ => merge_deep(old, node),
        }
    }
}

/// The merge key of a port: its protocol and published port or, without one, its target.
fn port(item: &Node) -> String {
    let field = |name: &str| item.get(name).and_then(Node::plain).unwrap_or_default();
    let protocol = item.get("protocol").and_then(Node::text).unwrap_or("tcp");
    let target = if field("published").is_empty() { field("target") } else { String::new() };
    format!("{:0>5} {target} {protocol}", field("published"))
}

fn differ(one: &Node, other: &Node, field: &str) -> bool {
    match (one.get(field), other.get(field)) {
        (Some(one), Some(other)) => one.value != other.value,
        (None, _) | (_, None) => false,
    }
}

/// Merges lists by key: later items replace the earlier items with their key. The result is sorted by key. Of one list, only ports with
/// different addresses share a key.
fn merge_by_key(old: &mut Node, later: &Node, key: impl Fn(&Node) -> Option<String>) {
    let keyed = |list: &Node| {
        let mut all = BTreeMap::<_, BTreeMap<_, _>>::new();
        for item in list.items() {
            all.entry(key(item)).or_default().insert(item.get("host_ip").and_then(Node::plain), item.clone());
        }
        all
    };
    let merged = BTreeMap::from_iter(keyed(old).into_iter().chain(keyed(later)));
    old.value = Value::List(merged.into_values().flat_map(BTreeMap::into_values).collect());
}

/// Merges mappings, appends lists and replaces other values.
fn merge_deep(old: &mut Node, later: Node) {
    match (&mut old.value, later.value) {
        (Value::Map(old), Value::Map(later)) => merge_maps(old, later),
        (Value::List(old), Value::List(later)) => old.extend(later),
        // Null does not override.
        (_, Value::Null) => {}
        (_, value) => *old = Node { at: later.at, value, literal: later.literal },
    }
}

/// Merges mappings. Network aliases and the health test are replaced instead of appended.
fn merge_maps(old: &mut Map, later: Map) {
    for (name, node) in later {
        match old.get_mut(&name) {
            Some(before) if ["aliases", "test"].contains(&name.as_str()) && !node.items().is_empty() => *before = node,
            Some(before) => merge_deep(before, node),
            None => drop(old.insert(name, node)),
        }
    }
}
