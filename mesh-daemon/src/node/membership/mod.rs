//! A node's membership: one stored intent, and the steps that bring its files and components in line with it.
//!
//! A command stores an [`intent::Intent`] before it changes anything. [`plan::plan`] derives the remaining steps from that and
//! from what exists, so the daemon does the same after a crash as it would have done without. ARCHITECTURE.md has the diagram.
//!
//! Each step must be atomic, and harmless if it is repeated. A new change needs a case in `tests.rs`, which cuts the plan after
//! every step.

pub(crate) mod files;
pub(crate) mod intent;
pub(crate) mod plan;
mod quarantine;
#[cfg(test)]
mod tests;

use self::files::SwarmFiles;
use self::plan::{Daemon, Step, plan};
use super::error::NodeError;

/// More plans than follow each other for one event. Any further one waits for the next event.
const MAX_PLANS: usize = 16;

/// The one owner of a node's files and components.
pub(crate) trait Owner {
    fn files(&self) -> &SwarmFiles;

    /// What runs.
    fn daemon(&self) -> Daemon;

    async fn apply(&mut self, step: Step) -> Result<(), NodeError>;
}

/// Applies plans until nothing is left to do, or a step fails. The next call resumes there.
pub(crate) async fn reconcile(owner: &mut impl Owner) -> Result<(), (Step, NodeError)> {
    for _ in 0..MAX_PLANS {
        let steps = plan(owner.files().intent(), &owner.files().list(), &owner.daemon());
        if steps.is_empty() {
            break;
        }
        for step in steps {
            tracing::debug!(?step, "membership");
            owner.apply(step).await.map_err(|error| (step, error))?;
        }
    }
    Ok(())
}
