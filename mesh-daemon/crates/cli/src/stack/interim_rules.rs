//! Widens access rules while services wait for their dependencies. A pruned client stays allowed while it serves in place of its
//! successor, and a new client is allowed before its server has its turn.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use mesh_base::access_rule::{ALLOW_LABEL, AccessRule};

use super::super::client::Client;
use super::super::network::relabel;
use super::network_rules::{NetworkRules, set_rule};
use super::readiness::is_job;
use crate::types::{Labels, Service, ServiceSpec};

/// The final labels of those that get a wider rule first, by name.
pub(super) struct InterimRules {
    services: BTreeMap<String, Labels>,
    networks: BTreeMap<String, Labels>,
}

impl InterimRules {
    /// Adds the names in `lingering` to the new rules whose old ones allow them.
    pub(super) fn begin<'a>(
        lingering: &[String],
        live: &[Service],
        specs: impl Iterator<Item = &'a mut ServiceSpec>,
        rules: &mut NetworkRules,
    ) -> Self {
        // A second update would run a job again.
        let services = specs.filter(|spec| !is_job(spec)).filter_map(|spec| {
            let before = &live.iter().find(|it| it.spec.name == spec.name)?.spec.labels;
            Some((spec.name.clone(), widen(before, &mut spec.labels, lingering)?))
        });
        let networks =
            rules.labels().filter_map(|(name, before, after)| Some((name.clone(), widen(before, after, lingering)?)));
        Self { services: services.collect(), networks: networks.collect() }
    }

    /// Sets the final rules, once the pruned services are gone. `names` has the services of the deployment.
    pub(super) fn end(self, client: &Client, names: &[String]) -> Result<()> {
        for (name, labels) in self.services {
            let mut service = client.get(&format!("/services/{name}"))?;
            set_rule(client, &mut service, &labels, names, true)
                .with_context(|| format!("failed to update service {name}"))?;
        }
        self.networks.into_iter().try_for_each(|(name, labels)| relabel(client, &name, labels, Vec::new()).map(drop))
    }
}

/// Adds to the present rules of the `waiting` services those of `names` that their new rules allow.
pub(super) fn admit_early<'a>(
    client: &Client,
    waiting: impl Iterator<Item = &'a ServiceSpec>,
    existing: &mut BTreeMap<String, Service>,
    names: &[String],
) -> Result<()> {
    for spec in waiting.filter(|spec| !is_job(spec)) {
        let Some(service) = existing.get_mut(&spec.name) else { continue };
        let mut labels = service.spec.labels.clone();
        widen(&spec.labels, &mut labels, names);
        set_rule(client, service, &labels, names, false)
            .with_context(|| format!("failed to update service {}", spec.name))?;
    }
    Ok(())
}

/// Adds to the rule in `labels` those of `names` that only the `other` rule allows. Returns `labels` as they were, if it has added one.
fn widen(other: &Labels, labels: &mut Labels, names: &[String]) -> Option<Labels> {
    let rule = |labels| AccessRule::in_network(labels, &Labels::new());
    let (other, own, original) = (rule(other)?, rule(labels)?, labels.clone());
    let denied = names.iter().filter(|name| other.allows(name) && !own.allows(name));
    labels.get_mut(ALLOW_LABEL)?.extend(denied.map(|name| format!(",{name}")));
    (*labels != original).then_some(original)
}

#[test]
fn an_interim_rule_allows_nobody_whom_both_rules_deny() {
    let labels = |sources: &str| Labels::from([(ALLOW_LABEL.to_owned(), sources.to_owned())]);
    for (before, after, interim) in
        [("old", "new", "new,old"), ("o*", "new", "new,old"), ("other", "new", "new"), ("old", "*", "*")]
    {
        let mut wanted = labels(after);
        let last = widen(&labels(before), &mut wanted, &["old".to_owned()]);
        assert_eq!((wanted, last), (labels(interim), (after != interim).then(|| labels(after))));
    }
}
