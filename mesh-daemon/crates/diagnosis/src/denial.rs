//! The rule that denies a source, and the change that allows it.

use std::collections::BTreeSet;
use std::slice::from_ref;
use std::sync::Arc;

use mesh_base::access_rule::{ALLOW_LABEL, AccessRule};
use mesh_model::network::Network;
use mesh_store::Tables;

use super::party::Party;
use crate::types::Flow;

/// Where the user mends a rule.
#[derive(Clone, Copy)]
pub enum Remedy {
    /// A command mends a rule that is in force.
    Command,
    /// The file mends a rule that is only planned, which a command would put in force.
    File,
}

/// A rule that does not allow a source.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Denial {
    /// `service` or `network`.
    pub(super) kind: &'static str,
    /// The service or network that has the label.
    pub(super) owner: String,
    pub(super) rule: AccessRule,
}

impl Denial {
    /// The denial of a source in one network, or with all the destination's networks at its published ports.
    pub(super) fn of(from: &str, to: &Party, networks: &[Arc<Network>]) -> Option<Self> {
        let rule = to.rule_in(networks).filter(|rule| from != to.name() && !rule.allows(from))?;
        let own = &to.service.spec.annotations;
        // A label of the service would also replace the rules of its other networks.
        let inherited =
            networks.iter().map(|network| &network.spec.annotations).filter(|_| !own.labels.contains_key(ALLOW_LABEL));
        let inherited = inherited.filter_map(|network| {
            Some(("network", &network.name, AccessRule::in_network(&own.labels, &network.labels)?))
        });
        let (kind, owner, rule) =
            inherited.min_by_key(|(_, _, rule)| rule.is_audit).unwrap_or(("service", &own.name, rule));
        Some(Self { kind, owner: owner.clone(), rule })
    }

    /// On any way that a flow may have taken. The rule may have been mended since.
    pub(super) fn of_flow(view: &Tables, flow: &Flow) -> Option<Self> {
        Self::on_any_way(&Party::find(view, &flow.source).ok()?, &Party::find(view, &flow.destination).ok()?)
    }

    pub(super) fn on_any_way(source: &Party, to: &Party) -> Option<Self> {
        let shared = source.shared_networks(to).map(from_ref);
        shared.chain([&to.networks[..]]).find_map(|networks| Self::of(source.name(), to, networks))
    }

    /// The one change that allows these sources too.
    pub(super) fn advice(&self, sources: &BTreeSet<&str>, remedy: Remedy) -> String {
        let Self { kind, owner, rule } = self;
        let wider = Vec::from_iter(rule.sources.iter().map(String::as_str).chain(sources.iter().copied())).join(",");
        let whom = if sources.len() == 1 { "it" } else { "them" };
        let reach = if *kind == "network" { " at all services of the network" } else { "" };
        let how = match remedy {
            Remedy::Command => format!("`meshctl {kind} update --label-add '{ALLOW_LABEL}={wider}' {owner}`"),
            Remedy::File => format!("give {kind} {owner} the label {ALLOW_LABEL}={wider}"),
        };
        format!("to allow {whom}{reach}: {how}")
    }
}
