//! Admits the labels of rules between services, and changes the labels of a network.

use mesh_base::access_rule::{self, ALLOW_LABEL, AccessRule, CONTAINER_PREFIX, MODE_LABEL};
use mesh_model::meta::Labels;
use mesh_model::network::{HOST_ID, Network, NetworkSpec};
use mesh_model::service::Service;
use mesh_store::{Tables, Tx};

use crate::{Error, find, types};

/// Maximum number of warnings about the sources of one label, or the labels of one service.
const MAX_WARNINGS: usize = 10;

/// Checks the labels that replace `before`. An unchanged rule is no obstacle, so that its service can always be scaled.
pub(crate) fn check(labels: &Labels, before: Option<&Labels>) -> Result<(), Error> {
    if before.is_some_and(|before| has_same_rule(before, labels)) {
        return Ok(());
    }
    access_rule::check(labels).map_err(Error::invalid)
}

pub(crate) fn has_same_rule(one: &Labels, other: &Labels) -> bool {
    let [one, other] = [one, other].map(|labels| labels.iter().filter(|(key, _)| access_rule::is_label(key)));
    one.eq(other)
}

/// Checks the labels of a network that replace `before`.
pub fn check_network(spec: &NetworkSpec, before: Option<&Labels>) -> Result<(), Error> {
    if spec.ingress && spec.annotations.labels.contains_key(ALLOW_LABEL) {
        return Err(Error::invalid(format!(
            "label {ALLOW_LABEL} has no effect on the ingress network: give it to a service"
        )));
    }
    let is_new = |label: &&String| before.is_none_or(|before| !before.contains_key(*label));
    if let Some(label) = spec.annotations.labels.keys().filter(is_new).find(|label| is_foreign(label)) {
        return Err(Error::invalid(format!(
            "label {label:?} is unknown: a network has only {ALLOW_LABEL} and {MODE_LABEL}"
        )));
    }
    check(&spec.annotations.labels, before)
}

/// Whether a label is meant for mesh, and is none of a network.
fn is_foreign(label: &str) -> bool {
    super::services::labels::is_own(label) && !access_rule::is_label(label)
}

/// Where the rule of a service may not do what its author expects. The services in `coming` count as existing.
pub fn doubts(view: &Tables, service: &Service, coming: &[String]) -> Vec<String> {
    let spec = &service.spec;
    let labels = &service.spec.annotations.labels;
    let is_in_host = spec.networks().iter().any(|attachment| attachment.network_id == HOST_ID);
    // A deployment asks this of every service, and most have nothing to doubt.
    if !is_in_host && !labels.keys().chain(spec.task.container.labels.keys()).any(|key| access_rule::is_label(key)) {
        return Vec::new();
    }
    let networks = spec.networks().iter().filter_map(|attachment| view.networks().get(attachment.network_id));
    let rule =
        |own: &Labels| AccessRule::at_ports(own, networks.clone().map(|network| &network.spec.annotations.labels));
    let has_rule = rule(labels).is_some();
    let is_opened = rule(labels).is_some_and(|in_force| in_force.is_audit)
        && rule(&Labels::new()).is_some_and(|inherited| !inherited.is_audit);
    let doubts = [
        (
            spec.task.container.labels.contains_key(ALLOW_LABEL) && !labels.contains_key(ALLOW_LABEL),
            "has no effect as a container label: use --label, or deploy.labels in Compose",
        ),
        (has_rule && is_in_host, "has no effect in the host network"),
        (is_opened, "of its network is not enforced for it during its audit"),
        (!has_rule && labels.contains_key(MODE_LABEL), "is missing, so its mode has no effect"),
    ];
    let doubts =
        doubts.into_iter().filter(|(applies, _)| *applies).map(|(_, doubt)| format!("label {ALLOW_LABEL} {doubt}"));
    doubts
        .chain(unknown_sources(view, labels, coming))
        .map(|doubt| format!("service {}: {doubt}", spec.annotations.name))
        .collect()
}

/// The doubts about the rule of a network, where a misspelt label leaves all its services open.
pub fn network_doubts(view: &Tables, spec: &NetworkSpec, coming: &[String]) -> Vec<String> {
    let name = &spec.annotations.name;
    let labels = &spec.annotations.labels;
    let unknown = labels.keys().filter(|key| is_foreign(key));
    let unknown = unknown.take(MAX_WARNINGS).map(|label| format!("the label {label:?} has no effect"));
    unknown.chain(unknown_sources(view, labels, coming)).map(|doubt| format!("network {name}: {doubt}")).collect()
}

/// A source that matches no service is no error: it may be deployed later.
fn unknown_sources(view: &Tables, labels: &Labels, coming: &[String]) -> Vec<String> {
    let sources = AccessRule::in_network(labels, &Labels::new()).into_iter().flat_map(|rule| rule.sources);
    let is_known = |source: &str| match source.contains('*') {
        _ if source == "*" || source.starts_with(CONTAINER_PREFIX) => true,
        _ if coming.iter().any(|name| access_rule::matches(source, name)) => true,
        true => view.services().iter().any(|service| access_rule::matches(source, &service.spec.annotations.name)),
        false => view.services().by_name(source).next().is_some(),
    };
    let unknown = sources.filter(|source| !is_known(source)).take(MAX_WARNINGS);
    let doubt = |source: String| {
        let suffix = format!("_{source}");
        let is_short = view.services().iter().any(|service| service.spec.annotations.name.ends_with(&suffix));
        let hint = if is_short { format!(": give its full name, STACK{suffix}") } else { String::new() };
        format!("label {ALLOW_LABEL} names {source}, and there is no such service{hint}")
    };
    unknown.map(doubt).collect()
}

/// Changes the labels of a network, and returns the doubts about its rule.
pub fn relabel_network(tx: &mut Tx, name: &str, change: &types::LabelChange) -> Result<Vec<String>, Error> {
    let before = find::<Network>(tx, name)?;
    if before.is_host() || change.add.contains_key("") {
        return Err(Error::bad("a label needs a name, and an overlay network"));
    }
    let mut network = Network::clone(&before);
    let labels = &mut network.spec.annotations.labels;
    if let Some(absent) = change.remove.iter().find(|key| labels.remove(*key).is_none()) {
        return Err(Error::bad(format!("network {name} has no label {absent:?}")));
    }
    labels.extend(change.add.clone());
    check_network(&network.spec, Some(&before.spec.annotations.labels))?;
    let warnings = network_doubts(tx, &network.spec, &[]);
    tx.update(network)?;
    Ok(warnings)
}

#[test]
fn a_misspelt_label_of_a_network_is_named() {
    let labels = serde_json::json!({"mesh.alow-from": "a", ALLOW_LABEL: "*", "team": "a"});
    let spec = serde_json::from_value(serde_json::json!({"annotations": {"name": "n", "labels": labels}})).unwrap();
    assert_eq!(
        network_doubts(&Tables::default(), &spec, &[]),
        ["network n: the label \"mesh.alow-from\" has no effect"]
    );
}
