//! Decides what becomes of the keys that `docker stack` drops, and rewrites the tree so that later stages see only
//! those that are applied.
//!
//! A file that is deployed again keeps its meaning, whatever has been upgraded and whatever a node has come to allow. So each service
//! records in [`KEYS_LABEL`] what it goes without, and only `--adopt-keys` ends that. No service goes without a key that confines it: the
//! deployment is refused until the user adopts or removes that.

mod confinement;
mod mounts;
mod names;
mod numbers;
mod ports;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::container::ContainerSpec;
use mesh_model::extension::label;
use mesh_model::permission::Permissions;
use mesh_model::service::KEYS_LABEL;

use super::context::LoadContext;
use super::spanned::{Node, Value};
use super::{Builds, Stack};
use crate::types::ServiceSpec;

pub(in crate::stack) use self::mounts::warn_of_lost_options;

/// The values of [`KEYS_LABEL`]. Keys that no node has allowed follow the first after [`EXCEPT`].
const ALL: &str = "all";
const EXCEPT: &str = " except ";
const DOCKER: &str = "docker";
const NEEDS_MESH: &str = "it needs a swarm of mesh";

/// What is known of the swarm and the deployed stack.
#[derive(Default)]
pub(in crate::stack) struct Deployed {
    /// The services of the stack, by their key in the file.
    pub(in crate::stack) services: BTreeMap<String, ServiceSpec>,
    /// The services that meshctl has last deployed without [`KEYS_LABEL`], because it had no key to withhold from them. Any other that lacks
    /// the label is Docker's, whose deployments remove it.
    pub(in crate::stack) unmarked: BTreeSet<String>,
    /// Whether the swarm is one of mesh. Docker applies no [extensions](mesh_model::extension).
    pub(in crate::stack) is_mesh: bool,
    /// What each node allows.
    pub(in crate::stack) nodes: Vec<Permissions>,
    /// Whether the user has passed `--adopt-keys`.
    pub(in crate::stack) adopts: bool,
}

/// Judges the keys of one service.
struct Judge<'a> {
    key: &'a str,
    context: LoadContext<'a>,
    builds: Builds,
    deployed: &'a Deployed,
    /// Whether the service has the keys of Compose.
    is_adopted: bool,
    /// The keys that this service goes without, because no node has allowed them or Docker has dropped them.
    withheld: BTreeSet<&'static str>,
    /// A line for each key that `--adopt-keys` would apply.
    adoptable: Vec<String>,
}

/// Applies, refuses or drops each such key.
pub(in crate::stack) fn settle(stack: &mut Stack, deployed: &Deployed) {
    let Stack { tree, folder, environment, diagnostics, builds, budget, .. } = stack;
    let (unread, doubts) = (&Default::default(), &Default::default());
    let context = LoadContext { folder, environment, unread, diagnostics, doubts, budget, ports: &0.into() };
    let (before, mut aliases, mut adoptable) = (tree.clone(), Vec::new(), Vec::new());
    for (key, service) in tree.get_mut("services").and_then(Node::map_mut).into_iter().flatten() {
        let mut judge = Judge {
            key,
            context,
            builds: *builds,
            deployed,
            is_adopted: deployed.has_adopted(key),
            withheld: BTreeSet::new(),
            adoptable: Vec::new(),
        };
        judge.numbers(service, &before);
        judge.confinement(service);
        judge.settings(service);
        judge.mounts(service);
        judge.ports(service);
        aliases.extend(judge.names(service, &before));
        judge.mark(service);
        adoptable.append(&mut judge.adoptable);
    }
    names::add_aliases(tree, aliases, diagnostics);
    confinement::refuse_bridge_options(tree, diagnostics);
    confinement::declare_host_network(tree);
    if !adoptable.is_empty() {
        let head = match deployed.is_mesh {
            true => {
                "These keys have no effect, as when the stack was deployed. `--adopt-keys` applies them from now on:"
            }
            false => {
                "These keys have no effect under Docker. Once the stack runs on mesh, `--adopt-keys` applies them:"
            }
        };
        diagnostics.warn(format!("{head}\n    {}", adoptable.join("\n    ")));
    }
}

impl Deployed {
    /// A service that does not exist yet has no meaning to keep.
    fn has_adopted(&self, key: &str) -> bool {
        let is_marked = |spec: &ServiceSpec| spec.labels.get(KEYS_LABEL).is_some_and(|it| it.starts_with(ALL));
        self.services.get(key).map_or(self.is_mesh, |live| is_marked(live) || self.is_mesh && self.adopts)
    }
}

impl Judge<'_> {
    fn live(&self) -> Option<&ServiceSpec> {
        self.deployed.services.get(self.key)
    }

    fn mark_of_live(&self) -> Option<&str> {
        self.live()?.labels.get(KEYS_LABEL).map(String::as_str)
    }

    /// Whether the service has the meaning that `docker stack` has given it, which also drops `tmpfs`, `shm_size` and the addresses of ports.
    fn is_dockers(&self) -> bool {
        !self.is_adopted
            && self.live().is_some()
            && self.mark_of_live().map_or(!self.deployed.unmarked.contains(self.key), |it| it == DOCKER)
    }

    fn mark(&self, service: &mut Node) {
        let withheld = Vec::from_iter(self.withheld.iter().copied()).join(",");
        let mark = match (self.is_adopted, withheld.is_empty()) {
            (true, true) => ALL.to_owned(),
            (true, false) => format!("{ALL}{EXCEPT}{withheld}"),
            (false, false) => DOCKER.to_owned(),
            (false, true) => return,
        };
        service.set(&["deploy", "labels", KEYS_LABEL], service.with_text(mark));
    }

    /// Warns of a key that cannot be applied, and is no restriction.
    fn drop(&self, name: &str, node: &Node, why: &str) {
        self.context.diagnostics.warn(format!("{}: service {}: {name} has no effect: {why}", node.at, self.key));
    }

    /// Fails the deployment.
    fn fail(&self, name: &str, node: &Node, why: &str) {
        self.context.diagnostics.error(&node.at, format!("service {}: {name} cannot be applied: {why}", self.key));
    }

    fn postpone(&mut self, name: &str, node: &Node) {
        self.adoptable.push(format!("{}: service {}: {name}", node.at, self.key));
    }

    /// Whether a key that can be applied is.
    fn honours(&mut self, name: &str, node: &Node) -> bool {
        if !self.is_adopted {
            self.postpone(name, node);
        }
        self.is_adopted
    }

    /// Refuses a key that the service must not go without, unless it is applied. Returns whether it is.
    fn insists(&self, name: &str, node: &Node) -> bool {
        if !self.is_adopted {
            self.fail_unadopted(name, node);
        }
        self.is_adopted
    }

    fn fail_unadopted(&self, name: &str, node: &Node) {
        let adopt = "the service has been running without it: pass --adopt-keys to apply it, or remove it";
        self.fail(name, node, if self.deployed.is_mesh { adopt } else { NEEDS_MESH });
    }

    /// Keeps a service without a key that `docker stack` has dropped.
    fn withhold(&mut self, name: &'static str, node: &Node) {
        self.withheld.insert(name);
        self.postpone(name, node);
    }

    /// Applies a key as a container label, and returns whether it has. A service that has been running without a key which needs a node's
    /// permission goes on so, except for its devices.
    fn extend(&mut self, service: &mut Node, name: &'static str, node: &Node, value: &str) -> bool {
        let (mut wanted, is_needed) = (ContainerSpec::default(), name == "devices");
        if let Err(why) = wanted.extend_by(name, value) {
            if is_needed {
                self.fail(name, node, &why)
            } else {
                self.drop(name, node, &why)
            }
            return false;
        }
        if let Some(setting) = Permissions::default().lack(&wanted.extensions) {
            let excepted = self.mark_of_live().and_then(|it| it.split_once(EXCEPT)).map_or("", |(_, keys)| keys);
            let was_withheld = !self.deployed.adopts && excepted.split(',').any(|key| key == name);
            let is_allowed = self.deployed.nodes.iter().any(|it| it.lack(&wanted.extensions).is_none());
            let unallowed = format!("no node allows it: set {setting} in meshd.toml, or remove the key");
            match (is_allowed, is_needed) {
                (true, true) if was_withheld => self.fail_unadopted(name, node),
                (true, false) if was_withheld => self.postpone(name, node),
                (true, _) => {}
                (false, _) if is_needed && !self.deployed.is_mesh => self.fail(name, node, NEEDS_MESH),
                (false, _) if is_needed || self.is_adopted && !was_withheld => self.fail(name, node, &unallowed),
                (false, _) => self.drop(name, node, &unallowed),
            }
            if !is_allowed || was_withheld {
                self.withheld.extend(self.is_adopted.then_some(name));
                return false;
            }
        }
        if is_needed && !self.insists(name, node) {
            return false;
        }
        let is_honoured = self.honours(name, node);
        if is_honoured {
            service.set(&["labels", &label(name)], node.with_text(value));
        }
        is_honoured
    }

    /// Applies a key as a container label without adoption. `docker stack` refuses it, so no stack runs without it.
    fn extend_at_once(&self, service: &mut Node, name: &str, node: &Node, value: &str) {
        match ContainerSpec::default().extend_by(name, value) {
            Err(why) => self.fail(name, node, &why),
            Ok(()) if !self.deployed.is_mesh => self.fail(name, node, NEEDS_MESH),
            Ok(()) => service.set(&["labels", &label(name)], node.with_text(value)),
        }
    }
}

/// Removes a key. None also if it has a value that asks for nothing.
fn take(service: &mut Node, name: &str) -> Option<Node> {
    service.take(name).filter(|node| match &node.value {
        Value::Null | Value::Bool(false) => false,
        Value::Text(text) => !text.trim().is_empty(),
        Value::List(items) => !items.is_empty(),
        Value::Map(map) => !map.is_empty(),
        Value::Bool(true) | Value::Integer(_) | Value::Number(_) => true,
    })
}

/// The items of a list, or a value that stands alone.
fn entries(node: &Node) -> &[Node] {
    if let Value::List(items) = &node.value { items } else { std::slice::from_ref(node) }
}
