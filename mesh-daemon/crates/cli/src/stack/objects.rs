//! Converts the top-level networks, secrets and configs of a Compose file to specs.

use std::collections::{BTreeMap, BTreeSet};

use mesh_base::access_rule::is_label;
use sha2::{Digest as _, Sha256};

use super::super::columns::warn;
use super::super::input;
use super::super::payload::PayloadKind;
use super::compose::{ComposeError, Node, Span, Stack};
use super::field_reader::Fields;
use super::namespace::Namespace;
use crate::types::{self, Driver, Ipam, IpamConfig, NetworkCreateRequest, PayloadSpec, rules};

/// The network of services that name none.
pub(super) const DEFAULT_NETWORK: &str = "default";

/// The predefined network of the node's own interfaces.
pub(super) const HOST_NETWORK: &str = "host";

/// A spec with the position of its declaration.
pub(super) struct Declared<T> {
    pub(super) at: Span,
    pub(super) spec: T,
}

/// Networks to create, and external networks that must exist, by name.
pub(super) struct Networks {
    pub(super) own: BTreeMap<String, Declared<NetworkCreateRequest>>,
    pub(super) external: Vec<(String, Span)>,
}

/// The networks that at least one service uses.
pub(super) fn networks(tree: &Node, name: &Namespace<'_>) -> Networks {
    let mut used = BTreeSet::new();
    for (_, service) in Fields::of(Some(tree)).entries("services") {
        let names: Vec<_> = Fields::of(Some(service)).entries("networks").map(|(name, _)| name.as_str()).collect();
        if names.is_empty() && service.get("network_mode").is_none() {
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
            if let Some(label) = network.labels("labels").keys().find(|label| is_label(label)) {
                warn(&format!(
                    "The external network {key} does not get the label {label}: use `meshctl network update`"
                ));
            }
            networks.external.push((network.text("name"), node.at.clone()));
            continue;
        }
        let called = network.some_text("name").unwrap_or_else(|| name.of(key));
        let at = node.unwrap_or(tree).at.clone();
        networks.own.insert(called.clone(), Declared { at, spec: request(called, network, name) });
    }
    networks
}

fn request(called: String, network: Fields<'_>, name: &Namespace<'_>) -> NetworkCreateRequest {
    let options = network.labels("driver_opts");
    let driver = network.text("driver");
    NetworkCreateRequest {
        name: called,
        driver: if driver.is_empty() { "overlay".to_owned() } else { driver },
        enable_ipv4: network.some_bool("enable_ipv4"),
        enable_ipv6: network.some_bool("enable_ipv6"),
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
    let subnet = |subnet: Fields<'_>| IpamConfig {
        subnet: subnet.text("subnet"),
        ip_range: subnet.text("ip_range"),
        gateway: subnet.text("gateway"),
        auxiliary_addresses: subnet.labels("aux_addresses"),
        ..IpamConfig::default()
    };
    let config: Vec<_> = ipam.items("config").iter().map(|node| subnet(Fields::of(Some(node)))).collect();
    let options = Some(ipam.labels("options")).filter(|options| !options.is_empty());
    if driver.is_empty() && config.is_empty() && options.is_none() {
        return None;
    }
    Some(Ipam { driver, options, config: Some(config), ..Ipam::default() })
}

/// Specs of the secrets and configs that are not external.
pub(super) fn payloads(stack: &Stack, name: &Namespace<'_>) -> Vec<(PayloadKind, Declared<PayloadSpec>)> {
    let mut all: Vec<(PayloadKind, Declared<PayloadSpec>)> = Vec::new();
    for kind in [PayloadKind::Secret, PayloadKind::Config] {
        for (key, node) in Fields::of(Some(&stack.tree)).entries(&format!("{kind}s")) {
            let (fields, path) = (Fields::of(Some(node)), format!("{kind}s.{key}"));
            if fields.bool("external") || kind == PayloadKind::Secret && is_only_for_builds(stack, key) {
                continue;
            }
            let mut spec = PayloadSpec {
                name: payload_name(stack, name, kind, key),
                labels: name.label(fields.labels("labels")),
                templating: fields.some_text("template_driver").map(|name| Driver { name, ..Driver::default() }),
                ..PayloadSpec::default()
            };
            if let Err(why) = rules::payload_name(&spec.name) {
                let text =
                    format!("{path}: {why}: \"{}\" ({} characters): set another `name`", spec.name, spec.name.len());
                stack.diagnostics.error(node.at_field("name"), text);
            }
            let driver = fields.text("driver");
            if kind == PayloadKind::Secret && !driver.is_empty() {
                spec.driver = Some(Driver { name: driver, options: fields.labels("driver_opts"), ..Driver::default() });
            } else {
                spec.data = types::base64::encode(&stack.diagnostics.recover(data(stack, &path, node)));
            }
            // Several keys may declare the same object.
            all.retain(|(of, other)| (*of, &other.spec.name, &other.spec.data) != (kind, &spec.name, &spec.data));
            all.push((kind, Declared { at: node.at.clone(), spec }));
        }
    }
    all
}

/// Whether a secret stays on this machine: a build uses it, and no task does.
fn is_only_for_builds(stack: &Stack, key: &str) -> bool {
    let services = || Fields::of(Some(&stack.tree)).entries("services").map(|(_, node)| Fields::of(Some(node)));
    let uses = |user: Fields<'_>| user.items("secrets").iter().any(|it| Fields::of(Some(it)).text("source") == key);
    services().any(|service| uses(service.below("build"))) && !services().any(uses)
}

/// The name of a secret or config in the swarm: its explicit `name`, or else the prefixed key.
///
/// Configs are immutable, so the default name of an inline config ends in a hash of its content, and an edit rolls out
/// as a new config. A secret's does not, because the hash would allow guessing it.
pub(super) fn payload_name(stack: &Stack, name: &Namespace<'_>, kind: PayloadKind, key: &str) -> String {
    let file = Fields::of(Some(&stack.tree));
    let object = file.below(&format!("{kind}s")).below(key);
    let explicit = object.some_text("name");
    // `docker compose config` spells out the default name.
    let is_default = explicit.as_ref().is_none_or(|explicit| *explicit == format!("{}_{key}", file.text("name")));
    let base = explicit.unwrap_or_else(|| name.of(key));
    let content =
        object.some_text("content").or_else(|| stack.environment.get(&object.some_text("environment")?).cloned());
    match content.filter(|_| kind == PayloadKind::Config && is_default).map(Sha256::digest) {
        Some(hash) => format!("{base}-{:08x}", u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])),
        None => base,
    }
}

/// The content of a secret or config, from its one source.
fn data(stack: &Stack, path: &str, node: &Node) -> Result<Vec<u8>, ComposeError> {
    let mut sources = ["file", "content", "environment"].into_iter().filter_map(|key| Some((key, node.get(key)?)));
    let (Some((key, source)), None) = (sources.next(), sources.next()) else {
        let text = format!("{path} needs exactly one of file, content, environment and external: true");
        return Err(ComposeError::at(&node.at, text));
    };
    let text = source.text().unwrap_or_default();
    let read = match key {
        "file" => input::read_file(text),
        "content" => Ok(text.into()),
        _ => stack
            .environment
            .get(text)
            .map(|value| value.clone().into())
            .ok_or_else(|| "variable is not set".to_owned()),
    };
    let data: Vec<u8> = read.map_err(|why| ComposeError::at(&source.at, format!("{path}.{key}: {text}: {why}")))?;
    stack.budget.spend(&source.at, || data.len()).map(|()| data)
}
