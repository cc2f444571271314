//! Changes the rules of a stack's existing networks, so that each service has either its old rule or its new one at any time.
//!
//! A service may wait minutes for its turn. If it is to get a label of its own, it must not have the network's new rule until then.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use mesh_base::access_rule::{ALLOW_LABEL, is_label};

use super::super::client::Client;
use super::super::columns::{line, warn};
use super::super::network::relabel;
use super::readiness::is_job;
use super::service_change::print_warnings;
use crate::types::{Labels, Network, NetworkCreateRequest, Service, ServiceSpec, Updated};

/// The changes by the name of their network.
#[derive(Clone, Default)]
pub(super) struct NetworkRules(BTreeMap<String, Change>);

/// Has only the labels that differ.
#[derive(Clone)]
struct Change {
    before: Labels,
    after: Labels,
}

impl NetworkRules {
    /// A label that the file lacks stays, because a deployment must not open a network by chance.
    pub(super) fn compare(&mut self, has: &Network, wanted: &NetworkCreateRequest) {
        let [mut before, mut after] = [&has.labels, &wanted.labels].map(|labels| labels.clone().unwrap_or_default());
        for label in before.keys().filter(|label| is_label(label) && !after.contains_key(*label)) {
            warn(&format!(
                "network {} keeps its label {label}: `meshctl network update --label-rm` removes it",
                has.name
            ));
        }
        after.retain(|label, value| is_label(label) && before.get(label) != Some(value));
        before.retain(|label, _| after.contains_key(label));
        if !after.is_empty() {
            self.0.insert(has.name.clone(), Change { before, after });
        }
    }

    pub(super) fn changes(&self, network: &str) -> bool {
        self.0.contains_key(network)
    }

    /// Each network's name, with its labels before and after.
    pub(super) fn labels(&mut self) -> impl Iterator<Item = (&String, &Labels, &mut Labels)> {
        self.0.iter_mut().map(|(name, change)| (name, &change.before, &mut change.after))
    }

    pub(super) fn print(&self) -> Result<()> {
        let mut labels = self.0.iter().flat_map(|(name, change)| change.after.iter().map(move |label| (name, label)));
        labels.try_for_each(|(name, (label, value))| line(format!("~ network {name}: {label}={value}")))
    }

    /// The changes that undo those which have been made.
    pub(super) fn reversed(mut self, client: &Client) -> Result<Self> {
        let networks: Vec<Network> = client.get("/networks")?;
        self.0.retain(|name, change| {
            let mut labels = networks.iter().filter(|it| it.name == *name).filter_map(|it| it.labels.as_ref());
            // An interim rule has more names at its end.
            let is_set = |has: &Labels, label, value| has.get(label).is_some_and(|it| it.starts_with(value));
            labels.any(|has| change.after.iter().all(|(label, value)| is_set(has, label, value)))
        });
        self.0.values_mut().for_each(|change| std::mem::swap(&mut change.before, &mut change.after));
        Ok(self)
    }

    pub(super) fn apply(
        &self,
        client: &Client,
        wanted: &[ServiceSpec],
        existing: &mut BTreeMap<String, Service>,
    ) -> Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(wanted.iter().map(|spec| spec.name.clone()));
        // An update would run the old job again.
        for spec in wanted.iter().filter(|spec| !is_job(spec) && spec.labels.keys().any(|label| is_label(label))) {
            if let Some(service) = existing.get_mut(&spec.name).filter(|it| !it.spec.labels.contains_key(ALLOW_LABEL)) {
                set_rule(client, service, &spec.labels, &names, false)
                    .with_context(|| format!("failed to update service {}", spec.name))?;
            }
        }
        self.0.iter().try_for_each(|(name, Change { before, after })| {
            line(format!("Updating network {name}"))?;
            let removed = before.keys().filter(|label| !after.contains_key(*label)).cloned().collect();
            relabel(client, name, after.clone(), removed).map(|warnings| print_warnings(&warnings, &names))
        })
    }
}

/// With `amends` the change counts as a part of the last update, which `service rollback` then undoes.
pub(super) fn set_rule(
    client: &Client,
    service: &mut Service,
    labels: &Labels,
    names: &[String],
    amends: bool,
) -> Result<()> {
    let (mut spec, path) = (service.spec.clone(), format!("/services/{}", service.id));
    spec.labels.retain(|label, _| !is_label(label));
    spec.labels.extend(labels.clone().into_iter().filter(|(label, _)| is_label(label)));
    if spec.labels != service.spec.labels {
        line(format!("Updating the rule of service {}", spec.name))?;
        let updated: Updated =
            client.post(&format!("{path}/update?version={}&mesh-amend={amends}", service.version.index), &spec)?;
        print_warnings(&updated.warnings.unwrap_or_default(), names);
        *service = client.get(&path)?;
    }
    Ok(())
}
