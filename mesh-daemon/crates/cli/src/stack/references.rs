//! Finds and creates the networks, secrets and configs that the services of a stack refer to.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};

use anyhow::{Context as _, Result};
use mesh_base::cidr::Cidr;
use mesh_deployment::planner::rule_of;

use super::super::batch;
use super::super::client::{Client, escape, is_not_found};
use super::super::columns::{line, warn};
use super::super::payload::PayloadKind;
use super::compose::{ComposeError, Diagnostics};
use super::desired::DesiredStack;
use super::objects::HOST_NETWORK;
use crate::types::{self, ServiceSpec};

/// The objects that exist, by name.
#[derive(Default)]
pub(super) struct References {
    networks: BTreeMap<String, String>,
    /// The new rules of the networks whose rule changes.
    pub(super) rules: BTreeMap<String, types::Labels>,
    payloads: BTreeMap<(PayloadKind, String), types::Payload>,
}

impl References {
    /// Looks up the networks that `query` selects as the stack's own, and reports those that are missing or taken.
    pub(super) fn find_networks(
        &mut self,
        client: &Client,
        desired: &DesiredStack,
        query: &str,
        diagnostics: &Diagnostics,
    ) -> Result<()> {
        let own: Vec<types::Network> = client.get(&format!("/networks{query}"))?;
        for network in &own {
            let Some(wanted) = desired.networks.own.get(&network.name) else { continue };
            self.rules.extend(new_rule(network, &wanted.spec).map(|rule| (network.name.clone(), rule)));
            for setting in changed_settings(network, &wanted.spec) {
                let advice = "a network cannot be changed: give it another name, or remove the stack first";
                let text = format!("network {} exists with another setting of `{setting}`, and {advice}", network.name);
                diagnostics.error(&wanted.at, text);
            }
            if network.attachable && !wanted.spec.attachable {
                warn(&format!("network {} keeps its former setting of `attachable`", network.name));
            }
        }
        self.networks.extend(own.into_iter().map(|network| (network.name, network.id)));
        for other in client.get::<Vec<types::Network>>("/networks")? {
            if other.scope == "swarm"
                && !self.has_network(&other.name)
                && let Some(network) = desired.networks.own.get(&other.name)
            {
                let advice = "rename it or declare it as external";
                diagnostics.error(&network.at, format!("network with name {} already exists: {advice}", other.name));
            }
        }
        for (name, at) in &desired.networks.external {
            // Every node also has a local network called `host`.
            let scope = if name == HOST_NETWORK { "?scope=swarm" } else { "" };
            let why = match client.get::<types::Network>(&format!("/networks/{}{scope}", escape(name))) {
                Ok(network) if network.scope == "swarm" || name == HOST_NETWORK => {
                    self.networks.insert(name.clone(), network.id);
                    continue;
                }
                Ok(network) => format!("it is not in the right scope: \"{}\" instead of \"swarm\"", network.scope),
                Err(error) if is_not_found(&error) => {
                    "could not be found. You need to create a swarm-scoped network before the stack is deployed"
                        .to_owned()
                }
                Err(error) => return Err(error),
            };
            diagnostics.error(at, format!("network \"{name}\" is declared as external, but {why}"));
        }
        Ok(())
    }

    /// Looks up secrets and configs, and reports external ones that are missing.
    pub(super) fn find_payloads(
        &mut self,
        client: &Client,
        desired: &DesiredStack,
        diagnostics: &Diagnostics,
    ) -> Result<()> {
        let own: Vec<_> = desired.payloads.iter().map(|(kind, own)| (*kind, own.spec.name.clone())).collect();
        let mut used = Vec::new();
        for container in
            desired.services.values().filter_map(|service| service.spec.task_template.container_spec.as_ref())
        {
            used.extend(container.secrets.iter().map(|secret| (PayloadKind::Secret, secret.secret_name.clone())));
            used.extend(container.configs.iter().map(|config| (PayloadKind::Config, config.config_name.clone())));
        }
        for kind in [PayloadKind::Secret, PayloadKind::Config] {
            if own.iter().chain(&used).any(|(other, _)| *other == kind) {
                let all: Vec<types::Payload> = client.get(&format!("/{kind}s"))?;
                self.payloads.extend(all.into_iter().map(|payload| ((kind, payload.spec.name.clone()), payload)));
            }
        }
        for (kind, name) in BTreeSet::from_iter(used.iter().filter(|key| !own.contains(key))) {
            let versions = self.payloads.keys().filter(|(other, _)| other == kind);
            let versions =
                versions.filter_map(|(_, other)| types::payload_version(other).filter(|(base, _)| base == name));
            if let Some((_, last)) = versions.max() {
                warn(&format!("The external {kind} {name} has a later version: to use that, name {name}.v{last}"));
            }
        }
        for (kind, name) in used.into_iter().filter(|key| !self.payloads.contains_key(key) && !own.contains(key)) {
            diagnostics.push(ComposeError::anywhere(format!("{kind} not found: {name}")));
        }
        Ok(())
    }

    pub(super) fn has_network(&self, name: &str) -> bool {
        self.networks.contains_key(name)
    }

    /// Creates the stack's missing objects, and updates the labels of its secrets and configs.
    pub(super) fn create(&mut self, client: &Client, desired: &DesiredStack) -> Result<()> {
        for (name, network) in &desired.networks.own {
            if self.has_network(name) {
                continue;
            }
            line(format!("Creating network {name}"))?;
            let failed = |error| batch::bare(format!("failed to create network {name}: {error:#}"));
            let created: types::NetworkCreated = client.post("/networks/create", &network.spec).map_err(failed)?;
            self.networks.insert(name.clone(), created.id);
        }
        for (kind, payload) in &desired.payloads {
            let (spec, name) = (&payload.spec, &payload.spec.name);
            let failed = |verb: &str, error| batch::bare(format!("failed to {verb} {kind} {name}: {error:#}"));
            match self.payloads.get(&(*kind, name.clone())) {
                // Never true of a secret: the API omits its data, so only the managers can compare it.
                Some(stored) if stored.spec == *spec => {}
                Some(stored) => {
                    let path = format!("/{kind}s/{}/update?version={}", stored.id, stored.version.index);
                    client.post_empty(&path, spec).map_err(|error| failed("update", error))?;
                }
                None => {
                    line(format!("Creating {kind} {name}"))?;
                    let created = client.post::<types::Created>(&format!("/{kind}s/create"), spec);
                    let id = created.map_err(|error| failed("create", error))?.id;
                    self.payloads.insert((*kind, name.clone()), types::Payload { id, ..types::Payload::default() });
                }
            }
        }
        Ok(())
    }

    /// Names the objects that [`Self::create`] would create, and takes their names for their IDs.
    pub(super) fn print_missing(&mut self, desired: &DesiredStack) -> Result<()> {
        for (name, rule) in &self.rules {
            rule.iter().try_for_each(|(label, value)| line(format!("~ network {name}: {label}={value}")))?;
        }
        for name in desired.networks.own.keys() {
            if let Entry::Vacant(missing) = self.networks.entry(name.clone()) {
                line(format!("+ network {name}"))?;
                missing.insert(name.clone());
            }
        }
        for (kind, payload) in &desired.payloads {
            if self
                .payloads
                .get(&(*kind, payload.spec.name.clone()))
                .is_some_and(|it| it.spec.labels != payload.spec.labels)
            {
                line(format!("~ {kind} {}: its labels change", payload.spec.name))?;
            }
            if let Entry::Vacant(missing) = self.payloads.entry((*kind, payload.spec.name.clone())) {
                line(format!("+ {kind} {}", payload.spec.name))?;
                missing.insert(types::Payload { id: payload.spec.name.clone(), ..types::Payload::default() });
            }
        }
        Ok(())
    }

    /// Fills in secret and config IDs, and replaces network names by IDs.
    pub(super) fn resolve(&self, spec: &mut ServiceSpec) -> Result<()> {
        for network in &mut spec.task_template.networks {
            let id = self.networks.get(&network.target);
            network.target.clone_from(id.with_context(|| format!("network {} not found", network.target))?);
        }
        let id = |kind: PayloadKind, name: &str| {
            let found = self.payloads.get(&(kind, name.to_owned()));
            found.map(|payload| payload.id.clone()).with_context(|| format!("{kind} not found: {name}"))
        };
        let Some(container) = &mut spec.task_template.container_spec else { return Ok(()) };
        for secret in &mut container.secrets {
            secret.secret_id = id(PayloadKind::Secret, &secret.secret_name)?;
        }
        for config in &mut container.configs {
            config.config_id = id(PayloadKind::Config, &config.config_name)?;
        }
        Ok(())
    }
}

/// None if the network's rule stays. A label that the file lacks stays too, because a deployment must not open a network by chance.
fn new_rule(has: &types::Network, wanted: &types::NetworkCreateRequest) -> Option<types::Labels> {
    let (name, [all, new]) =
        (&has.name, [&has.labels, &wanted.labels].map(|labels| labels.clone().unwrap_or_default()));
    let (before, after) = (rule_of(&all), rule_of(&new));
    for label in before.keys().filter(|label| !after.contains_key(*label)) {
        warn(&format!("network {name} keeps its label {label}: `meshctl network update --label-rm` removes it"));
    }
    for label in new.keys().filter(|label| !after.contains_key(*label) && all.get(*label) != new.get(*label)) {
        warn(&format!(
            "network {name} does not get the file's label {label}: `meshctl network update --label-add` sets it"
        ));
    }
    Some(before.clone().into_iter().chain(after).collect()).filter(|rule| *rule != before)
}

/// The settings of the file that a network lacks, and those that confine its traffic and that the file lacks.
fn changed_settings(has: &types::Network, wanted: &types::NetworkCreateRequest) -> impl Iterator<Item = &'static str> {
    let is_encrypted =
        |options: Option<&BTreeMap<String, String>>| options.is_some_and(|it| it.contains_key("encrypted"));
    let subnets = |ipam: &types::Ipam| {
        Vec::from_iter(ipam.config.iter().flatten().filter_map(|it| it.subnet.parse().ok().map(Cidr::network)))
    };
    let settings = [
        ("subnet", wanted.ipam.iter().flat_map(subnets).any(|subnet| !subnets(&has.ipam).contains(&subnet))),
        ("attachable", wanted.attachable && !has.attachable),
        ("internal", has.internal != wanted.internal),
        ("encrypted", is_encrypted(has.options.as_ref()) != is_encrypted(wanted.options.as_ref())),
    ];
    settings.into_iter().filter_map(|(name, differs)| differs.then_some(name))
}
