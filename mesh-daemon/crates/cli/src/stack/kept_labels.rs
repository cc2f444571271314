//! Keeps the `mesh.` labels that were added to a stack's services by hand. A deployment removes only those that the stack's file has set.
//!
//! The last deployed revision has both kinds, so each of its services lists the kept ones in [`KEPT_LABEL`].

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use mesh_base::access_rule::ALLOW_LABEL;
use mesh_deployment::planner::World;
use mesh_model::service::{KEPT_LABEL, KEYS_LABEL, OWN_LABELS, lost_entries};

use super::super::columns::warn;
use super::history::{History, is_good, last_deployed};
use crate::types::{Labels, ServiceSpec};

/// Where the specs come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    File,
    /// One that was recorded as found has the labels that were added by hand, and does not list them.
    Revision,
}

/// Adds those labels to the specs that are to be deployed.
pub(super) fn carry<'a>(
    history: &History<'_>,
    live: &World,
    specs: impl Iterator<Item = &'a mut ServiceSpec>,
    origin: Origin,
) -> Result<()> {
    let revisions = history.list()?;
    // Otherwise a service may still have the value of an earlier file.
    let was_applied = last_deployed(&revisions).is_some_and(is_good);
    let last = last_deployed(&revisions).map(|it| history.services(it.number)).transpose()?.unwrap_or_default();
    let last = BTreeMap::from_iter(last.iter().map(|spec| (&spec.name, &spec.labels)));
    for spec in specs {
        let name = &spec.name;
        let Some(live) = live.services.get(name).map(|it| &it.service.spec.labels) else { continue };
        let before = last.get(name).map(|labels| of_file(labels)).unwrap_or_default();
        if origin == Origin::Revision {
            spec.labels
                .retain(|label, value| !is_own(label) || before.contains_key(label) || live.get(label) != Some(value));
        }
        let merged = merge(&mut spec.labels, live, &before);
        let narrowed = if was_applied { keep_narrowed(&mut spec.labels, live, &before) } else { Ok(()) };
        match merged.and(narrowed) {
            Err(lost) if origin == Origin::File => bail!(
                "service {name} would lose {lost}, which was set by hand: add it to the file, or undo it with `meshctl service update` first"
            ),
            Ok(()) | Err(_) => {}
        }
        if let Some(kept) = spec.labels.get(KEPT_LABEL).filter(|_| origin == Origin::File) {
            warn(&format!(
                "Service {name} keeps {kept}, which its file does not set: `meshctl service update --label-rm` removes a label"
            ));
        }
    }
    Ok(())
}

fn is_own(label: &str) -> bool {
    label.starts_with(OWN_LABELS) && ![KEPT_LABEL, KEYS_LABEL].contains(&label)
}

/// The labels of a deployed spec that its file has set.
fn of_file(labels: &Labels) -> Labels {
    let kept = Vec::from_iter(labels.get(KEPT_LABEL).into_iter().flat_map(|list| list.split(", ")));
    let mut labels = labels.clone();
    labels.retain(|label, _| label != KEPT_LABEL && !kept.contains(&label.as_str()));
    labels
}

/// `before` has what the file has last set. An entry that was added to one of its lists, and that `wanted` lacks, is added, and is the
/// error.
fn merge(wanted: &mut Labels, live: &Labels, before: &Labels) -> Result<(), String> {
    *wanted = of_file(wanted);
    let (mut kept, mut result) = (Vec::new(), Ok(()));
    for (label, value) in live.iter().filter(|(label, _)| is_own(label)) {
        if !before.contains_key(label) && !wanted.contains_key(label) {
            wanted.insert(label.clone(), value.clone());
            kept.push(label.as_str());
        }
        let in_files = [&*wanted, before].map(|labels| labels.get(label).map_or("", String::as_str)).join(",");
        for entry in lost_entries(label, value, &in_files) {
            wanted
                .entry(label.clone())
                .and_modify(|list| *list = format!("{list},{entry}"))
                .or_insert(entry.to_owned());
            result = Err(format!("{entry} in its label {label}"));
        }
    }
    wanted.extend((!kept.is_empty()).then(|| (KEPT_LABEL.to_owned(), kept.join(", "))));
    result
}

/// Keeps each list of allowed clients that was shortened by hand, while the file has not changed it. Such a list is the error.
fn keep_narrowed(wanted: &mut Labels, live: &Labels, before: &Labels) -> Result<(), String> {
    let mut result = Ok(());
    let is_allow_list = |label: &str| label == ALLOW_LABEL || is_own(label) && label.ends_with(".allow");
    for (label, list) in
        wanted.iter_mut().filter(|(label, list)| is_allow_list(label) && before.get(*label) == Some(list))
    {
        let Some(by_hand) = live.get(label) else { continue };
        if list
            .split(',')
            .any(|entry| by_hand.split(',').all(|it| it.trim() != entry.trim()) && !entry.trim().is_empty())
        {
            list.clone_from(by_hand);
            result = Err(format!("its label {label}={by_hand}"));
        }
    }
    result
}

#[cfg(test)]
fn labels(text: &str) -> Labels {
    let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
    Labels::from_iter(pairs.map(|(label, value)| (label.replace('@', OWN_LABELS), value.replace('@', OWN_LABELS))))
}

#[test]
fn an_unchanged_file_admits_nobody_who_was_taken_out_by_hand() {
    for (deployed, live, file, is_refused) in [
        ("@port.80.allow=a,b", "@port.80.allow=a", "@port.80.allow=a,b", true),
        ("@allow-from=a", "@allow-from=", "@allow-from=a", true),
        ("@allow-from=a", "@allow-from=a,b", "@allow-from=a", false),
        ("@allow-from=", "@allow-from=a", "@allow-from=", false),
        ("@allow-from=a,b", "@allow-from=a", "@allow-from=a,c", false),
    ] {
        let mut wanted = labels(file);
        assert_eq!(keep_narrowed(&mut wanted, &labels(live), &labels(deployed)).is_err(), is_refused, "{live}");
        assert_eq!(wanted, labels(if is_refused { live } else { file }));
    }
}

#[test]
fn a_deployment_removes_only_what_the_file_has_set() {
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
