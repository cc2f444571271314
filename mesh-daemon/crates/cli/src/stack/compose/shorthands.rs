//! Expands the keys of Compose that stand for others: `volumes_from`, `use_api_socket` and `cpu_quota`.

use std::path::Path;

use super::budget::Budget;
use super::context::LoadContext;
use super::error::ComposeError;
use super::project::MAX_DEPTH;
use super::services;
use super::spanned::{Map, Node, Value};

const DOCKER_SOCKET: &str = "/var/run/docker.sock";
/// The kernel's default for `cpu_period`, in microseconds.
const DEFAULT_PERIOD_US: u32 = 100_000;
/// The services that one `volumes_from` may visit, by all ways together.
const MAX_VISITS: usize = 8 * MAX_DEPTH;

/// Expands them in the merged files.
pub(super) fn expand(tree: &mut Node, &LoadContext { diagnostics, budget, .. }: &LoadContext<'_>) {
    let borrowers = services(tree).filter(|(_, service)| service.get("volumes_from").is_some());
    let borrowed = Vec::from_iter(
        borrowers.map(|(key, service)| (key.clone(), diagnostics.recover(borrowed(tree, service, &mut 0, budget)))),
    );
    let Some(services) = tree.get_mut("services").and_then(Node::map_mut) else { return };
    for (key, mounts) in borrowed {
        let Some(service) = services.get_mut(&key) else { continue };
        service.take("volumes_from");
        // The last of several lenders wins.
        mounts.into_iter().rev().for_each(|mount| add_mount(service, mount));
    }
    for (key, service) in services {
        if let Some(node) = service.take("use_api_socket").filter(|it| it.value == Value::Bool(true)) {
            let fields = [("type", "bind"), ("source", DOCKER_SOCKET), ("target", DOCKER_SOCKET)];
            let mount = Map::from_iter(fields.map(|(name, text)| (name.to_owned(), node.with_text(text))));
            add_mount(service, node.with_value(Value::Map(mount)));
        }
        diagnostics.recover(cpu_quota(key, service));
    }
}

/// A mount of the service's own at the same target wins.
fn add_mount(service: &mut Node, mount: Node) {
    let target = |mount: &Node| Some(Path::new(mount.get("target")?.text()?).to_owned());
    if !service.get("volumes").into_iter().flat_map(Node::items).any(|own| target(own) == target(&mount)) {
        service.push(&["volumes"], mount);
    }
}

/// The mounts that a service gets by `volumes_from`.
fn borrowed(tree: &Node, service: &Node, visits: &mut usize, budget: &Budget) -> Result<Vec<Node>, ComposeError> {
    let mut all = Vec::new();
    for entry in service.get("volumes_from").into_iter().flat_map(Node::items) {
        let text = entry.text().unwrap_or_default();
        let refuse =
            |why: &str| Err(ComposeError::at(&entry.at, format!("volumes_from \"{text}\" is not supported: {why}")));
        let (key, mode) =
            text.trim_start_matches("service:").split_once(':').unwrap_or((text.trim_start_matches("service:"), "rw"));
        let Some(lender) = tree.get("services").and_then(|all| all.get(key)).filter(|_| ["ro", "rw"].contains(&mode))
        else {
            return refuse("name a service of the stack, and at most :ro or :rw");
        };
        *visits += 1;
        if *visits > MAX_VISITS {
            return refuse(&format!("it is circular, or leads to more than {MAX_VISITS} services"));
        }
        budget.spend(&entry.at, || lender.get("volumes").map_or(0, Node::bytes))?;
        let own = lender
            .get("volumes")
            .into_iter()
            .flat_map(Node::items)
            .filter(|it| it.get("type").and_then(Node::text) != Some("tmpfs"));
        let mut mounts = [borrowed(tree, lender, visits, budget)?, own.cloned().collect()].concat();
        if mounts.is_empty() || mounts.iter().any(|mount| mount.get("source").is_none()) {
            return refuse("tasks share only named volumes and binds: give that service's volumes names");
        }
        for mount in mounts.iter_mut().filter(|_| mode == "ro") {
            mount.set(&["read_only"], entry.with_value(Value::Bool(true)));
        }
        all.append(&mut mounts);
    }
    Ok(all)
}

fn cpu_quota(key: &str, service: &mut Node) -> Result<(), ComposeError> {
    let number = |node: &Node| node.plain()?.parse::<u32>().ok().filter(|number| *number > 0);
    let Some((quota, node)) = service.take("cpu_quota").and_then(|node| Some((number(&node)?, node))) else {
        return Ok(());
    };
    let period = service.take("cpu_period").as_ref().and_then(number).unwrap_or(DEFAULT_PERIOD_US);
    let cpus = node.with_text((f64::from(quota) / f64::from(period)).to_string());
    match service.section(&["deploy", "resources", "limits"]).and_then(|limits| limits.insert("cpus".to_owned(), cpus))
    {
        Some(_) => Err(ComposeError::at(&node.at, format!("service {key}: cpu_quota and cpus exclude each other"))),
        None => Ok(()),
    }
}
