//! Asks again for what was asked of a leader that was lost: so a planned change of leaders fails nobody's write.

use super::change::{Change, Proposal};
use super::object::AnyObject;
use super::{Error, ProposeError, Rejection, Store, Tables};
use crate::model::meta::Version;

/// As often, before it is said that nobody knows.
const MAX_ATTEMPTS: u32 = 3;

impl Store {
    /// Has the cluster agree on what it may have agreed on already. It happens once at most, for each change names the version
    /// that it takes the place of.
    pub(super) async fn retry(&self, proposal: Proposal) -> Result<Version, Error> {
        for _ in 0..MAX_ATTEMPTS {
            match self.proposer.propose(proposal.clone()).await {
                Err(ProposeError::Interrupted) => {}
                // By itself, or by another writer.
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

/// Whether all that a transaction writes is there as it left it. What others have changed since says nothing.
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

/// Whether an object is what was written, but for its version and times.
fn is_same(written: &AnyObject, there: &AnyObject) -> bool {
    let mut written = written.with_meta(there.meta().clone());
    if let (AnyObject::Service(written), AnyObject::Service(there)) = (&mut written, there) {
        std::sync::Arc::make_mut(written).spec_version = there.spec_version;
    }
    written == *there
}
