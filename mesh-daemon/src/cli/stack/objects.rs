//! Converts the top-level networks, secrets and configs of a Compose file to specs.

use std::collections::{BTreeMap, BTreeSet};

use super::compose::{ComposeError, Map, Node};
use super::field_reader::Fields;
use super::namespace::Namespace;
use crate::api::types::{self, Driver, Ipam, IpamConfig, NetworkCreateRequest, PayloadSpec};

/// The network of services that name none.
pub(super) const DEFAULT_NETWORK: &str = "default";

/// Maximum file size, above the size limit of a config.
const MAX_BYTES: u64 = 1 << 20;

/// Networks to create, and external networks that must exist, with their declarations for error positions.
pub(super) struct Networks<'a> {
    pub(super) own: BTreeMap<String, NetworkCreateRequest>,
    pub(super) external: Vec<(String, &'a Node)>,
}

/// The networks that at least one service uses.
pub(super) fn networks<'a>(tree: &'a Node, name: &Namespace<'_>) -> Networks<'a> {
    let mut used = BTreeSet::new();
    for (_, service) in Fields::of(Some(tree)).entries("services") {
        let names: Vec<_> = Fields::of(Some(service)).entries("networks").map(|(name, _)| name.as_str()).collect();
        if names.is_empty() {
            used.insert(DEFAULT_NETWORK);
        }
        used.extend(names);
    }
    let declared = Fields::of(Some(tree)).below("networks");
    let mut networks = Networks { own: BTreeMap::new(), external: Vec::new() };
    for key in used {
        let node = declared.node(key);
        let network = Fields::of(node);
        if let Some(node) = node.filter(|_| network.bool("external")) {
            networks.external.push((network.text("name"), node));
            continue;
        }
        let called = network.some_text("name").unwrap_or_else(|| name.of(key));
        networks.own.insert(called.clone(), request(called, network, name));
    }
    networks
}

fn request(called: String, network: Fields<'_>, name: &Namespace<'_>) -> NetworkCreateRequest {
    let options = network.labels("driver_opts");
    let driver = network.text("driver");
    NetworkCreateRequest {
        name: called,
        driver: if driver.is_empty() { "overlay".to_owned() } else { driver },
        internal: network.bool("internal"),
        attachable: network.bool("attachable"),
        labels: Some(name.label(network.labels("labels"))),
        options: (!options.is_empty()).then_some(options),
        ipam: ipam(network.below("ipam")),
        ..NetworkCreateRequest::default()
    }
}

fn ipam(ipam: Fields<'_>) -> Option<Ipam> {
    let driver = ipam.text("driver");
    let subnet = |node: &Node| IpamConfig { subnet: Fields::of(Some(node)).text("subnet"), ..IpamConfig::default() };
    let config: Vec<_> = ipam.items("config").iter().map(subnet).collect();
    if driver.is_empty() && config.is_empty() {
        return None;
    }
    Some(Ipam { driver, config: Some(config), ..Ipam::default() })
}

/// Specs of the secrets that are not external.
pub(super) fn secrets(tree: &Node, name: &Namespace<'_>) -> Result<Vec<PayloadSpec>, ComposeError> {
    non_external(tree, "secrets")
        .map(|(key, node, map)| {
            let fields = Fields(Some(map));
            let driver = fields.text("driver");
            let spec = PayloadSpec {
                name: name.of_object(key, map),
                labels: name.label(fields.labels("labels")),
                templating: templating(fields),
                ..PayloadSpec::default()
            };
            if driver.is_empty() {
                return Ok(PayloadSpec { data: data("secrets", key, node, fields)?, ..spec });
            }
            let driver = Driver { name: driver, options: fields.labels("driver_opts"), ..Driver::default() };
            Ok(PayloadSpec { driver: Some(driver), ..spec })
        })
        .collect()
}

/// Specs of the configs that are not external.
pub(super) fn configs(tree: &Node, name: &Namespace<'_>) -> Result<Vec<PayloadSpec>, ComposeError> {
    non_external(tree, "configs")
        .map(|(key, node, map)| {
            let fields = Fields(Some(map));
            Ok(PayloadSpec {
                name: name.of_object(key, map),
                labels: name.label(fields.labels("labels")),
                data: data("configs", key, node, fields)?,
                templating: templating(fields),
                ..PayloadSpec::default()
            })
        })
        .collect()
}

fn non_external<'a>(tree: &'a Node, section: &str) -> impl Iterator<Item = (&'a String, &'a Node, &'a Map)> {
    let objects = Fields::of(Some(tree)).entries(section);
    let mapped = objects.filter_map(|(key, node)| Some((key, node, node.map()?)));
    mapped.filter(|(_, _, map)| !Fields(Some(map)).bool("external"))
}

fn templating(fields: Fields<'_>) -> Option<Driver> {
    Some(Driver { name: fields.some_text("template_driver")?, ..Driver::default() })
}

/// The base64-encoded content of an object's `file`.
fn data(section: &str, key: &str, node: &Node, fields: Fields<'_>) -> Result<String, ComposeError> {
    let Some(path) = fields.some_text("file") else {
        return Err(ComposeError::at(&node.at, format!("{section}.{key} needs a file, or external: true")));
    };
    let fail = |why: String| fields.error_at("file", format!("{section}.{key}.file: {path}: {why}"));
    let length = std::fs::metadata(&path).map_err(|error| fail(error.to_string()))?.len();
    if length > MAX_BYTES {
        return Err(fail(format!("file is larger than {MAX_BYTES} bytes")));
    }
    let bytes = std::fs::read(&path).map_err(|error| fail(error.to_string()))?;
    Ok(types::base64::encode(&bytes))
}
