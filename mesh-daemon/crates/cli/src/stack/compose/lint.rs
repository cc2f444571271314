//! Warns of entries that Docker accepts, and that have no effect.

use std::net::IpAddr;

use super::super::super::container_spec::address_first;
use super::diagnostics::Diagnostics;
use super::services;
use super::spanned::Node;

/// Warns of service keys that have no effect.
pub(super) fn ineffective_keys(tree: &Node, diagnostics: &Diagnostics) {
    for (key, service) in services(tree) {
        let warn = |node: &Node, text: &str| diagnostics.warn(format!("{}: service {key}: {text}", node.at));
        for host in service.get("extra_hosts").into_iter().flat_map(Node::items) {
            if let Some(text) = host.text().filter(|text| !is_host_entry(text)) {
                warn(host, &format!("extra_hosts entry \"{text}\" has no effect: write NAME:IP-ADDRESS"));
            }
        }
    }
}

fn is_host_entry(text: &str) -> bool {
    let line = address_first(text).unwrap_or_default();
    line.split_whitespace().next().is_some_and(|address| address == "host-gateway" || address.parse::<IpAddr>().is_ok())
}
