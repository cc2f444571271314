//! Merges Compose files: later files override or extend earlier files.

use super::spanned::{Map, Node, Value};

/// Merges `later` into `base`.
pub(super) fn merge_into(base: &mut Node, later: Node) {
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
                for (name, service) in services {
                    match before.get_mut(&name) {
                        Some(before) => self::service(before, service),
                        None => drop(before.insert(name, service)),
                    }
                }
            }
            // Networks, volumes, secrets and configs are replaced whole.
            (_, Value::Map(objects)) => match before.map_mut() {
                Some(before) => before.extend(objects),
                None => before.value = Value::Map(objects),
            },
            (_, value) => before.value = value,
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

fn service(before: &mut Node, later: Node) {
    let Value::Map(later) = later.value else { return };
    let Some(before) = before.map_mut() else { return };
    for (field, node) in later {
        let Some(old) = before.get_mut(&field) else {
            before.insert(field, node);
            continue;
        };
        match field.as_str() {
            "command" | "entrypoint" => *old = node,
            "secrets" | "configs" => merge_by_key(old, node, |item| item.get("source").and_then(Node::plain)),
            "volumes" => merge_by_key(old, node, |item| item.get("target").and_then(Node::plain)),
            "ports" => merge_by_key(old, node, |item| Some(port(item))),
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

/// Merges lists by key: a later item replaces the earlier item with its key. The result is sorted by key.
fn merge_by_key(old: &mut Node, later: Node, key: impl Fn(&Node) -> Option<String>) {
    let items = old.items().iter().chain(later.items()).cloned();
    let keyed: std::collections::BTreeMap<_, _> = items.map(|item| (key(&item), item)).collect();
    old.value = Value::List(keyed.into_values().collect());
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
