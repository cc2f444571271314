//! Placement constraints, such as `node.labels.zone==a`.
//!
//! Syntax, keys and messages are SwarmKit's. Keys and values are compared case-insensitively.

use std::net::IpAddr;

use mesh_base::cidr::Cidr;

use crate::node::{Node, Role};
use crate::resources::Placement;

/// A condition that a node must meet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Constraint {
    key: String,
    equal: bool,
    value: String,
}

/// Why a text is not a constraint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidConstraint {
    /// It has neither `==` nor `!=`.
    #[error("constraint expected one operator from ==, !=")]
    Operator,
    /// The key is invalid.
    #[error("key '{0}' is invalid")]
    Key(String),
    /// The value is invalid.
    #[error("value '{0}' is invalid")]
    Value(String),
}

const NODE_LABEL: &str = "node.labels.";
/// Begins a key, and the name of a node label that stands for a label of the engine.
pub const ENGINE_LABEL: &str = "engine.labels.";
/// The node label with a second id that constraints may name: the one that the host had in Docker's swarm.
pub const FORMER_ID_LABEL: &str = "node.id";

/// The value of `engine.labels.NAME`.
#[must_use]
pub fn engine_label<'a>(node: &'a Node, name: &str) -> Option<&'a String> {
    let own = node.description.as_ref().and_then(|description| description.engine.labels.get(name));
    own.or_else(|| node.spec.annotations.labels.get(&format!("{ENGINE_LABEL}{name}")))
}

impl Constraint {
    /// Reads `KEY==VALUE` or `KEY!=VALUE`.
    pub fn parse(text: &str) -> Result<Self, InvalidConstraint> {
        let (at, equal) = [("==", true), ("!=", false)]
            .into_iter()
            .filter_map(|(operator, equal)| Some((text.find(operator)?, equal)))
            .min()
            .ok_or(InvalidConstraint::Operator)?;
        let (key, value) = (text[..at].trim(), text[at + 2..].trim());
        if !is_key(key) {
            return Err(InvalidConstraint::Key(key.to_owned()));
        }
        if value.is_empty() || !value.chars().all(is_value_char) {
            return Err(InvalidConstraint::Value(value.to_owned()));
        }
        Ok(Self { key: key.to_owned(), equal, value: value.to_owned() })
    }

    /// Whether it asks for one node by its id or host name.
    #[must_use]
    pub fn names_one_node(&self) -> bool {
        self.equal && self.is_about_identity()
    }

    /// Whether its key is the id or the host name.
    #[must_use]
    pub fn is_about_identity(&self) -> bool {
        ["node.id", "node.hostname"].iter().any(|key| self.key.eq_ignore_ascii_case(key))
    }

    /// Whether it asks for the host of this name, or for any other.
    fn is_about_host(&self, name: &str) -> bool {
        self.key.eq_ignore_ascii_case("node.hostname") && self.value.eq_ignore_ascii_case(name)
    }

    /// Whether no node with this address meets it.
    #[must_use]
    pub fn excludes_address(&self, address: &str) -> bool {
        self.key.eq_ignore_ascii_case("node.ip") && !self.compare_address(address)
    }

    /// Whether the node meets the constraint. An unknown key matches no node.
    #[must_use]
    pub fn matches(&self, node: &Node) -> bool {
        let key = self.key.to_lowercase();
        let description = node.description.as_ref();
        let platform = description.map(|description| &description.platform);
        match key.as_str() {
            "node.id" => match node.spec.annotations.labels.get(FORMER_ID_LABEL) {
                Some(former) if former.eq_ignore_ascii_case(&self.value) => self.equal,
                Some(_) | None => self.compare(&node.id.to_string()),
            },
            "node.hostname" if node.former_hostnames.iter().any(|name| self.is_about_host(name)) => self.equal,
            "node.hostname" => self.compare(description.map_or("", |description| &description.hostname)),
            "node.ip" => self.compare_address(&node.status.addr),
            "node.role" => self.compare(match node.role {
                Role::Worker => "worker",
                Role::Manager => "manager",
            }),
            "node.platform.os" => self.compare(platform.map_or("", |platform| &platform.os)),
            "node.platform.arch" => self.compare(platform.map_or("", |platform| architecture(&platform.architecture))),
            _ if key.starts_with(NODE_LABEL) => {
                let label = &self.key[NODE_LABEL.len()..];
                self.compare(node.spec.annotations.labels.get(label).map_or("", String::as_str))
            }
            _ if key.starts_with(ENGINE_LABEL) => {
                self.compare(engine_label(node, &self.key[ENGINE_LABEL.len()..]).map_or("", String::as_str))
            }
            _ => false,
        }
    }

    fn compare(&self, seen: &str) -> bool {
        let wanted =
            if self.key.eq_ignore_ascii_case("node.platform.arch") { architecture(&self.value) } else { &self.value };
        wanted.eq_ignore_ascii_case(seen) == self.equal
    }

    /// Compares with an address or subnet. An invalid node address is in no subnet.
    fn compare_address(&self, seen: &str) -> bool {
        let seen: Option<IpAddr> = seen.parse().ok();
        let within = match (self.value.parse::<IpAddr>(), self.value.parse::<Cidr>()) {
            (Ok(address), _) => seen == Some(address),
            (_, Ok(network)) => seen.is_some_and(|seen| network.contains(seen)),
            _ => return false,
        };
        within == self.equal
    }
}

/// Normalises an architecture: nodes report `uname -m`, images use Go's names.
#[must_use]
pub fn architecture(word: &str) -> &str {
    match word {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        _ => word,
    }
}

fn is_key(text: &str) -> bool {
    let mut chars = text.chars();
    chars.next().is_some_and(|first| first.is_ascii_alphabetic() || first == '_')
        && text.len() > 1
        && chars.all(|char| char.is_ascii_alphanumeric() || "-_./".contains(char))
}

fn is_value_char(char: char) -> bool {
    char.is_ascii_alphanumeric() || char.is_ascii_whitespace() || ":-_.*()?+[]\\^$|/".contains(char)
}

impl Placement {
    /// Whether a constraint asks for the host of this name, or for any other.
    #[must_use]
    pub fn names_host(&self, hostname: &str) -> bool {
        self.constraints
            .iter()
            .filter_map(|text| Constraint::parse(text).ok())
            .any(|constraint| constraint.is_about_host(hostname))
    }
}
