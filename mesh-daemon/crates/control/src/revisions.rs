//! The revisions of a stack: the specs of its past deployments, and how each has ended.

use mesh_deployment::planner::{FAILED, SUBMITTED, SUCCEEDED, UNFINISHED};
use mesh_model::https::SECRET_LABELS;
use mesh_model::id::RevisionId;
use mesh_model::meta::Meta;
use mesh_model::pushed_image::pinned_digest;
use mesh_model::revision::{MAX_SPECS_BYTES, Outcome, Revision};
use mesh_store::retention::{revisions_of, surplus_revisions};
use mesh_store::{Tables, Tx};

use crate::{Error, deployments, types};

const OUTCOMES: [(Outcome, &str); 4] = [
    (Outcome::Unfinished, UNFINISHED),
    (Outcome::Submitted, SUBMITTED),
    (Outcome::Succeeded, SUCCEEDED),
    (Outcome::Failed, FAILED),
];

/// A longer description is cut.
const MAX_DESCRIPTION_BYTES: usize = 256;

/// Appends a revision, and drops the oldest.
pub fn append(tx: &mut Tx, id: RevisionId, stack: &str, sent: &types::Revision) -> Result<types::Revision, Error> {
    let number = revisions_of(tx, stack).last().map_or(1, |last| last.number + 1);
    let specs = serde_json::to_string(&sent.services)?;
    if specs.len() > MAX_SPECS_BYTES {
        return Err(Error::bad(format!("the specs have {} bytes, and the limit is {MAX_SPECS_BYTES}", specs.len())));
    }
    let containers = || sent.services.iter().filter_map(|spec| spec.task_template.container_spec.as_ref());
    let secrets = containers().flat_map(|container| &container.secrets).map(|secret| secret.secret_id.clone());
    let configs = containers().flat_map(|container| &container.configs).map(|config| config.config_id.clone());
    let named = sent.services.iter().flat_map(|spec| SECRET_LABELS.map(|label| spec.labels.get(label))).flatten();
    let of_sites = named.filter_map(|name| tx.secrets().named(name)).map(|secret| secret.id.to_string());
    let revision = Revision {
        id,
        meta: Meta::default(),
        name: format!("{stack}@{number}"),
        stack: stack.to_owned(),
        number,
        description: sent.description[..sent.description.floor_char_boundary(MAX_DESCRIPTION_BYTES)].to_owned(),
        outcome: outcome(&sent.outcome)?,
        specs,
        images: containers().filter_map(|container| pinned_digest(&container.image)).map(str::to_owned).collect(),
        payloads: secrets.chain(configs).chain(of_sites).collect(),
    };
    let created = summary(&revision);
    tx.create(revision)?;
    surplus_revisions(tx, stack).into_iter().try_for_each(|id| tx.remove::<Revision>(id))?;
    Ok(created)
}

/// Sets the outcome of a revision.
pub fn conclude(tx: &mut Tx, stack: &str, number: u64, word: &str) -> Result<(), Error> {
    let outcome = outcome(word)?;
    let id = find(tx, stack, number)?.id;
    Ok(tx.modify::<Revision>(id, |revision| revision.outcome = outcome)?)
}

/// Removes the revisions and deployments of a stack.
pub fn forget(tx: &mut Tx, stack: &str) -> Result<(), Error> {
    deployments::of_stack(tx, stack).iter().try_for_each(|deployment| deployments::remove(tx, deployment))?;
    let ids: Vec<_> = revisions_of(tx, stack).iter().map(|revision| revision.id).collect();
    Ok(ids.into_iter().try_for_each(|id| tx.remove::<Revision>(id))?)
}

/// Looks a revision up.
pub fn find<'a>(view: &'a Tables, stack: &str, number: u64) -> Result<&'a Revision, Error> {
    let found = view.revisions().named(&format!("{stack}@{number}")).map(AsRef::as_ref);
    found.ok_or_else(|| Error::not_found("revision", format!("{number} of stack {stack}")))
}

fn outcome(word: &str) -> Result<Outcome, Error> {
    let found = OUTCOMES.into_iter().find(|(_, name)| *name == word).map(|(outcome, _)| outcome);
    found.ok_or_else(|| Error::bad(format!("invalid outcome \"{word}\"")))
}

/// Converts a revision, without its specs.
pub fn summary(revision: &Revision) -> types::Revision {
    types::Revision {
        number: revision.number,
        created_at: revision.meta.created_at.to_string(),
        description: revision.description.clone(),
        outcome: OUTCOMES
            .into_iter()
            .filter(|(outcome, _)| *outcome == revision.outcome)
            .map(|(_, name)| name)
            .collect(),
        payloads: revision.payloads.iter().cloned().collect(),
        ..types::Revision::default()
    }
}
