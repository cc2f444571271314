//! Reads `depends_on` as a graph, and turns the services that must complete into jobs.
//!
//! A dependency without a condition waits for nothing, as in Swarm, so it may be undefined or circular.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mesh_model::schedule::SCHEDULE_LABEL;

use super::diagnostics::Diagnostics;
use super::services;
use super::spanned::{Node, Value};
use crate::types::{Dependencies, Dependency};

const STARTED: &str = "service_started";
const HEALTHY: &str = "service_healthy";
const COMPLETED: &str = "service_completed_successfully";

fn entries(service: &Node) -> impl Iterator<Item = (&String, &Node)> {
    service.get("depends_on").and_then(Node::map).into_iter().flatten()
}

fn condition(entry: &Node) -> &str {
    entry.get("condition").and_then(Node::text).unwrap_or(STARTED)
}

fn is_required(entry: &Node) -> bool {
    entry.get("required").is_none_or(|required| required.value != Value::Bool(false))
}

/// Makes a job of every service whose completion another waits for, and returns their keys.
pub(super) fn make_jobs(tree: &mut Node) -> BTreeSet<String> {
    let all = services(tree).flat_map(|(_, service)| entries(service));
    let jobs: BTreeSet<_> =
        all.filter(|(_, entry)| condition(entry) == COMPLETED).map(|(key, _)| key.clone()).collect();
    for key in &jobs {
        let Some(service) = tree.get_mut("services").and_then(|services| services.get_mut(key)) else { continue };
        let deploy = |name: &str| service.get("deploy").and_then(|deploy| deploy.get(name));
        let is_global = deploy("mode").and_then(Node::text).is_some_and(|mode| mode.starts_with("global"));
        let has_policy = deploy("restart_policy").is_some()
            || service.get("restart").is_some_and(|restart| restart.text() != Some("no"));
        let mode = service.with_text(if is_global { "global-job" } else { "replicated-job" });
        let none = service.with_text("none");
        if let Some(deploy) = service.section(&["deploy"]) {
            deploy.insert("mode".to_owned(), mode);
            deploy.retain(|key, _| key != "update_config" && key != "rollback_config");
        }
        // Swarm's default would repeat a failed job for ever.
        if !has_policy && let Some(policy) = service.section(&["deploy", "restart_policy"]) {
            policy.insert("condition".to_owned(), none);
        }
    }
    jobs
}

/// Builds the graph, and reports waits that could never end.
pub(super) fn graph(
    tree: &Node,
    jobs: &BTreeSet<String>,
    inactive: &BTreeSet<String>,
    diagnostics: &Diagnostics,
) -> Dependencies {
    let mut graph = Dependencies::new();
    let mut waits = Vec::new();
    for (key, service) in services(tree) {
        for (other, entry) in entries(service) {
            // A job has one attempt, so its dependencies must run before it starts.
            let is_awaited = condition(entry) != STARTED || jobs.contains(key);
            let is_required = is_required(entry);
            if let Some(awaited) = tree.get("services").and_then(|services| services.get(other)) {
                let labels = awaited.get("deploy").and_then(|deploy| deploy.get("labels"));
                if condition(entry) != STARTED && labels.is_some_and(|it| it.get(SCHEDULE_LABEL).is_some()) {
                    diagnostics.error(
                        &entry.at,
                        format!("service {key} cannot wait for \"{other}\", which runs only by its schedule"),
                    );
                }
                graph.entry(key.clone()).or_default().push(Dependency {
                    service: other.clone(),
                    is_awaited,
                    is_required,
                    must_run: condition(entry) == HEALTHY,
                    ..Dependency::default()
                });
                waits.extend(is_awaited.then_some((key, other, entry)));
            } else if is_awaited && is_required {
                let why = if inactive.contains(other) { "is in no active profile" } else { "is undefined" };
                diagnostics.error(&entry.at, format!("service {key} depends on service \"{other}\", which {why}"));
            } else if is_required && !inactive.contains(other) {
                let text = format!("ignoring the dependency on undefined service \"{other}\": define or remove it");
                diagnostics.warn(format!("{}: service {key}: {text}", entry.at));
            }
        }
    }
    if let Some((key, entry, back)) =
        waits.into_iter().find_map(|(key, other, entry)| Some((key, entry, route(&graph, other, key)?)))
    {
        diagnostics
            .error(&entry.at, format!("dependency cycle: {key} -> {}: remove one dependency", back.join(" -> ")));
    }
    graph
}

/// The shortest chain of dependencies from one service to another, including both.
fn route<'a>(graph: &'a Dependencies, from: &'a str, to: &str) -> Option<Vec<&'a str>> {
    let mut parents: BTreeMap<&str, Option<&str>> = BTreeMap::from([(from, None)]);
    let mut queue = VecDeque::from([from]);
    while let Some(key) = queue.pop_front() {
        if key == to {
            let mut route: Vec<_> = std::iter::successors(Some(key), |key| *parents.get(key)?).collect();
            route.reverse();
            return Some(route);
        }
        for dependency in graph.get(key).into_iter().flatten() {
            parents.entry(&dependency.service).or_insert_with(|| {
                queue.push_back(&dependency.service);
                Some(key)
            });
        }
    }
    None
}

/// Restores the list syntax where it says the same, because `docker stack` reads no other.
pub(super) fn shorten(tree: &mut Node) {
    for (_, service) in tree.get_mut("services").and_then(Node::map_mut).into_iter().flatten() {
        let is_plain = entries(service).all(|(_, entry)| condition(entry) == STARTED && is_required(entry));
        let names = entries(service).map(|(key, entry)| entry.with_text(key)).collect();
        if is_plain && let Some(node) = service.get_mut("depends_on") {
            node.value = Value::List(names);
        }
    }
}
