//! Retries proposals that a leader change interrupted, so that a leadership transfer fails no write.

use mesh_model::meta::Version;

use super::change::{Change, Proposal};
use super::object::AnyObject;
use super::{Error, ProposeError, Rejection, Store, Tables};

/// Retries before the outcome is reported as unknown.
const MAX_ATTEMPTS: u32 = 3;

impl Store {
    /// Resends a proposal that may already be committed. It applies at most once, because each change carries its
    /// expected version.
    pub(super) async fn retry(&self, proposal: Proposal) -> Result<Version, Error> {
        for _ in 0..MAX_ATTEMPTS {
            match self.proposer.propose(proposal.clone()).await {
                Err(ProposeError::Interrupted) => {}
                // The conflict is either with the first attempt or with another writer.
                Err(ProposeError::Rejected(Rejection::OutOfSequence { .. } | Rejection::Exists { .. })) => {
                    let view = self.fresh_view().await?;
                    if is_committed(&view, &proposal) {
                        return Ok(view.version());
                    }
                    break;
                }
                other => return Ok(other?),
            }
        }
        Err(ProposeError::Interrupted.into())
    }
}

/// Whether the view contains all writes of the proposal. False if others have changed the objects since.
fn is_committed(view: &Tables, proposal: &Proposal) -> bool {
    proposal.changes.iter().all(|change| {
        let (kind, id) = change.target();
        match (change, view.get(kind, id)) {
            (Change::Require { .. }, _) | (Change::Remove { .. }, None) => true,
            (Change::Put { object, .. }, Some(there)) => {
                there.meta().updated_at == proposal.at && is_same(object, &there)
            }
            (Change::Progress { progress, .. }, there) => {
                matches!(there, Some(AnyObject::Task(task)) if task.progress() == **progress)
            }
            (Change::Put { .. }, None) | (Change::Remove { .. }, Some(_)) => false,
        }
    })
}

/// Compares two objects, ignoring versions and timestamps.
fn is_same(written: &AnyObject, there: &AnyObject) -> bool {
    let mut written = written.clone().with_meta(there.meta().clone());
    if let (AnyObject::Service(written), AnyObject::Service(there)) = (&mut written, there) {
        std::sync::Arc::make_mut(written).spec_version = there.spec_version;
    }
    written == *there
}
