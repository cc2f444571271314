//! The access rules between two releases. A pruned client stays allowed while it serves in place of its successor, and a new client is
//! allowed before its server has its turn.

use mesh_api_types::{Labels, ServiceSpec};
use mesh_base::access_rule::{ALLOW_LABEL, AccessRule, is_label};

/// The labels that make up a rule.
pub fn rule_of(labels: &Labels) -> Labels {
    labels.iter().filter(|(key, _)| is_label(key)).map(|(key, value)| (key.clone(), value.clone())).collect()
}

pub(super) fn with_rule(spec: &ServiceSpec, rule: Labels) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.labels.retain(|key, _| !is_label(key));
    spec.labels.extend(rule);
    spec
}

fn allows(rule: &Labels, name: &str) -> Option<bool> {
    Some(AccessRule::in_network(rule, &Labels::new())?.allows(name))
}

/// The `own` rule, with those of `names` that only the `other` allows.
pub(super) fn widen<'a>(own: &Labels, other: &Labels, names: impl IntoIterator<Item = &'a String>) -> Labels {
    let mut wider = own.clone();
    if let Some(sources) = wider.get_mut(ALLOW_LABEL).filter(|_| own != other) {
        let denied =
            names.into_iter().filter(|name| allows(other, name) == Some(true) && allows(own, name) == Some(false));
        sources.extend(denied.map(|name| format!(",{name}")));
    }
    wider
}

/// The rule that replaces a widened one: the `own` or the `other`, whichever makes no difference to the services that exist. None if
/// clients of both releases are left, which only a failure brings about. Either rule would cut one of them off.
pub(super) fn narrow(wide: &Labels, own: &Labels, other: &Labels, existing: &[String]) -> Option<Labels> {
    let is_alike = |rule: &&Labels| existing.iter().all(|name| allows(rule, name) == allows(wide, name));
    let sources = [own, other].into_iter().find(is_alike)?.get(ALLOW_LABEL)?;
    Some(wide.clone().into_iter().chain([(ALLOW_LABEL.to_owned(), sources.clone())]).collect())
}

#[test]
fn an_interim_rule_allows_nobody_whom_both_rules_deny_and_ends_without_a_loss() {
    let labels = |sources: &str| Labels::from([(ALLOW_LABEL.to_owned(), sources.to_owned())]);
    for (before, after, interim) in
        [("old", "new", "new,old"), ("o*", "new", "new,old"), ("other", "new", "new"), ("old", "*", "*")]
    {
        assert_eq!(widen(&labels(after), &labels(before), &["old".to_owned()]), labels(interim));
    }
    for (existing, last) in [("new", Some("new")), ("old", Some("old")), ("old new", None)] {
        let existing = Vec::from_iter(existing.split(' ').map(str::to_owned));
        assert_eq!(narrow(&labels("new,old"), &labels("new"), &labels("old"), &existing), last.map(labels));
    }
}
