//! Keeps the `mesh.` labels that were added to a stack's services by hand. A deployment removes only those that the stack's file has set.
//!
//! The last deployed revision has both kinds, so each of its services lists the kept ones in [`KEPT_LABEL`].

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use mesh_deployment::planner::World;
use mesh_model::service::{KEPT_LABEL, KEYS_LABEL, OWN_LABELS, lost_entries};

use super::super::columns::warn;
use super::history::{History, last_deployed};
use crate::types::{Labels, ServiceSpec};

/// Adds those labels to the specs that are to be deployed.
pub(super) fn carry<'a>(
    history: &History<'_>,
    live: &World,
    specs: impl Iterator<Item = &'a mut ServiceSpec>,
) -> Result<()> {
    let revisions = history.list()?;
    let last = last_deployed(&revisions).map(|it| history.services(it.number)).transpose()?.unwrap_or_default();
    let last = BTreeMap::from_iter(last.iter().map(|spec| (&spec.name, &spec.labels)));
    for spec in specs {
        let name = &spec.name;
        let Some(live) = live.services.get(name) else { continue };
        let before = last.get(name).map(|labels| of_file(labels)).unwrap_or_default();
        if let Err(lost) = merge(&mut spec.labels, &live.service.spec.labels, &before) {
            bail!(
                "service {name} would lose {lost}, which was added by hand: add it to the file, or take it out with `meshctl service update` first"
            );
        }
        if let Some(kept) = spec.labels.get(KEPT_LABEL) {
            warn(&format!(
                "Service {name} keeps {kept}, which its file does not set: `meshctl service update --label-rm` removes a label"
            ));
        }
    }
    Ok(())
}

/// The labels of a deployed spec that its file has set.
fn of_file(labels: &Labels) -> Labels {
    let kept = Vec::from_iter(labels.get(KEPT_LABEL).into_iter().flat_map(|list| list.split(", ")));
    let mut labels = labels.clone();
    labels.retain(|label, _| label != KEPT_LABEL && !kept.contains(&label.as_str()));
    labels
}

/// `before` has what the file has last set. Fails with an entry that was added to one of those lists, and that `wanted` lacks.
fn merge(wanted: &mut Labels, live: &Labels, before: &Labels) -> Result<(), String> {
    *wanted = of_file(wanted);
    let mut kept = Vec::new();
    let is_own = |label: &str| label.starts_with(OWN_LABELS) && ![KEPT_LABEL, KEYS_LABEL].contains(&label);
    for (label, value) in live.iter().filter(|(label, _)| is_own(label)) {
        if !before.contains_key(label) && !wanted.contains_key(label) {
            wanted.insert(label.clone(), value.clone());
            kept.push(label.as_str());
        }
        let in_files = [&*wanted, before].map(|labels| labels.get(label).map_or("", String::as_str)).join(",");
        if let Some(entry) = lost_entries(label, value, &in_files).next() {
            return Err(format!("{entry} in its label {label}"));
        }
    }
    wanted.extend((!kept.is_empty()).then(|| (KEPT_LABEL.to_owned(), kept.join(", "))));
    Ok(())
}

#[test]
fn a_deployment_removes_only_what_the_file_has_set() {
    let labels = |text: &str| {
        let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
        Labels::from_iter(pairs.map(|(label, value)| (label.replace('@', OWN_LABELS), value.replace('@', OWN_LABELS))))
    };
    for (deployed, live, file, expected) in [
        ("", "@a=1 other=1", "", Ok("@a=1 @kept-labels=@a")),
        ("@a=1 @kept-labels=@a", "@a=2 @kept-labels=@a", "", Ok("@a=2 @kept-labels=@a")),
        ("@a=1 @kept-labels=@a", "@kept-labels=@a", "", Ok("")),
        ("@a=1 @kept-labels=@a", "@a=1 @kept-labels=@a", "@a=3", Ok("@a=3")),
        ("@a=1", "@a=1 @compose-keys=all", "", Ok("")),
        ("", "", "@a=1 @kept-labels=@a", Ok("")),
        ("@egress.ban=x,y", "@egress.ban=x,y", "@egress.ban=x", Ok("@egress.ban=x")),
        ("@egress.ban=x", "@egress.ban=x,y", "@egress.ban=x", Err("y in its label mesh.egress.ban")),
    ] {
        let mut wanted = labels(file);
        let merged = merge(&mut wanted, &labels(live), &of_file(&labels(deployed))).map(|()| wanted);
        assert_eq!(merged, expected.map(labels).map_err(str::to_owned), "{deployed} | {live} | {file}");
    }
}
