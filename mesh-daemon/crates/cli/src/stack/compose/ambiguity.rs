//! Refuses the values that a task might get in another form than the user means.
//!
//! A doubt arises while one file is read. It counts only if its value is still in the stack after all merges and profiles.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use super::super::passwords::Passwords;
use super::diagnostics::Diagnostics;
use super::error::Span;
use super::spanned::Node;
use super::{Builds, services};

/// The remedy that gives a file Compose's meaning.
pub(super) const USE_COMPOSE: &str = "deploy the output of `docker compose config`";

/// What was noticed about the value at each position.
#[derive(Default)]
pub(super) struct Doubts {
    /// The variables that only `.env` sets, where that changes the value.
    unread: RefCell<BTreeMap<Span, BTreeSet<String>>>,
    unset: RefCell<BTreeMap<Span, Unset>>,
    /// Further errors, by the position and the name of a variable in `environment`.
    variables: RefCell<BTreeMap<(Span, String), String>>,
}

/// A variable that nobody has set.
struct Unset {
    name: String,
    /// Whether it stands before the value's first colon.
    is_in_first_part: bool,
}

impl Doubts {
    pub(super) fn note_unread(&self, at: &Span, names: impl IntoIterator<Item = String>) {
        for name in names {
            self.unread.borrow_mut().entry(at.clone()).or_default().insert(name);
        }
    }

    pub(super) fn note_unset(&self, at: &Span, name: String, is_in_first_part: bool) {
        self.unset.borrow_mut().insert(at.clone(), Unset { name, is_in_first_part });
    }

    pub(super) fn note_variable(&self, at: &Span, name: &str, error: String) {
        self.variables.borrow_mut().insert((at.clone(), name.to_owned()), error);
    }

    /// Reports those that concern the merged stack. `dotenv` is the path of its `.env`.
    pub(super) fn report(&self, tree: &Node, builds: Builds, dotenv: &str, diagnostics: &Diagnostics) {
        let (mut first_uses, unread) = (BTreeMap::new(), self.unread.borrow());
        let sections =
            ["services", "networks", "volumes", "secrets", "configs"].into_iter().filter_map(|key| tree.get(key));
        let objects = sections.filter(|_| !unread.is_empty()).filter_map(Node::map).flatten();
        let fields = objects.filter_map(|(_, object)| object.map()).flatten();
        let counts =
            |key: &str| !key.starts_with("x-") && key != "develop" && (key != "build" || builds == Builds::Run);
        for node in fields.filter(|(key, _)| counts(key)).flat_map(|(_, node)| node.all()) {
            for name in unread.get(&node.at).into_iter().flatten() {
                first_uses.entry(name).or_insert(&node.at);
            }
        }
        for (name, at) in &first_uses {
            let found =
                format!("variable {name} is set only in {dotenv}, which Compose reads and `docker stack` does not");
            let ways = format!(
                "to use that value, export it or {USE_COMPOSE}; to go without, export {name}= or move the file away"
            );
            diagnostics.error(at, format!("{found}: {ways}"));
        }
        let refuse_unset = |node: &Node, what: &str| {
            let unset = self.unset.borrow();
            let Some(Unset { name, .. }) = unset.get(&node.at).filter(|it| !first_uses.contains_key(&it.name)) else {
                return;
            };
            let advice = format!("set it, or write ${{{name}:-}} if it may be empty");
            diagnostics.error(&node.at, format!("variable {name} is not set, and is part of {what}: {advice}"));
        };
        self.sources(tree).for_each(|node| refuse_unset(node, "the source of a mount"));
        self.passwords(tree).for_each(|node| refuse_unset(node, "what looks like a password"));
        let variables = self.variables.borrow();
        for (name, node) in services(tree).filter_map(|(_, service)| service.get("environment")?.map()).flatten() {
            variables
                .get(&(node.at.clone(), name.clone()))
                .into_iter()
                .for_each(|error| diagnostics.error(&node.at, error));
        }
    }

    /// What says where the data of a mount is, except in short syntax with the unset variable in a later part.
    fn sources<'a>(&'a self, tree: &'a Node) -> impl Iterator<Item = &'a Node> {
        let mounts = services(tree).filter_map(|(_, service)| service.get("volumes")).flat_map(Node::items);
        let volumes = tree.get("volumes").and_then(Node::map).into_iter().flatten();
        let names =
            volumes.filter_map(|(_, volume)| volume.get("name").or_else(|| volume.below(&["external", "name"])));
        let is_in_source = |source: &&Node| self.unset.borrow().get(&source.at).is_some_and(|it| it.is_in_first_part);
        let devices = options_of_volumes(tree).filter(|(key, _)| *key == "device").map(|(_, node)| node);
        mounts.filter_map(|mount| mount.get("source")).filter(is_in_source).chain(devices).chain(names)
    }

    /// The values with an unset variable that a plan would hide, and the contents of secrets.
    fn passwords<'a>(&'a self, tree: &'a Node) -> impl Iterator<Item = &'a Node> {
        let is_doubted = |node: &Node| self.unset.borrow().contains_key(&node.at);
        let hides =
            |name: &str, value: String| Passwords::default().hides(name, &serde_json::Value::from(value).to_string());
        let below = |paths: &'a [&'a [&'a str]]| {
            let of_service = move |service: &'a Node| paths.iter().filter_map(move |path| service.below(path));
            services(tree).flat_map(move |(_, service)| of_service(service))
        };
        let maps = below(&[&["environment"], &["labels"], &["deploy", "labels"], &["logging", "options"]]);
        let named = maps.filter_map(Node::map).flatten().chain(options_of_volumes(tree));
        let named = named.filter(move |(name, node)| is_doubted(node) && hides(name, node.plain().unwrap_or_default()));
        let commands = below(&[&["command"], &["entrypoint"], &["healthcheck", "test"]]).filter(move |list| {
            list.all().any(is_doubted)
                && hides("", Vec::from_iter(list.items().iter().filter_map(Node::plain)).join(" "))
        });
        let secrets = tree
            .get("secrets")
            .and_then(Node::map)
            .into_iter()
            .flatten()
            .filter_map(|(_, secret)| secret.get("content"));
        named.map(|(_, node)| node).chain(commands.flat_map(Node::all)).chain(secrets)
    }
}

fn options_of_volumes(tree: &Node) -> impl Iterator<Item = (&String, &Node)> {
    let volumes = tree.get("volumes").and_then(Node::map).into_iter().flatten();
    volumes.filter_map(|(_, volume)| volume.get("driver_opts")?.map()).flatten()
}
