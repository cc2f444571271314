//! Decides when the data path may be updated after a daemon restart.
//!
//! Containers keep running and the pinned data path keeps serving them. Their links are rediscovered one by one, and an
//! update before that would cut them off. For the same reason the agent waits for the managers if a running container
//! is missing from the saved assignments.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use imbl::OrdMap;
use mesh_model::id::TaskId;
use tokio::time::Instant;

/// Maximum wait for links to be rediscovered.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);

/// Containers of the previous daemon whose links are not rediscovered yet.
pub(crate) struct Adoption {
    unlinked: BTreeSet<TaskId>,
    /// Deadline for their links. None until their tasks are known.
    until: Option<Instant>,
}

impl Adoption {
    /// `running` lists the tasks whose containers survived the restart.
    pub(crate) fn new(running: BTreeSet<TaskId>) -> Self {
        Self { unlinked: running, until: None }
    }

    /// Whether the data path may be updated. `fresh`: `tasks` comes from a manager, not from disk.
    pub(crate) fn is_complete<T, U>(
        &mut self,
        tasks: &OrdMap<TaskId, T>,
        fresh: bool,
        linked: &BTreeMap<TaskId, U>,
    ) -> bool {
        if !fresh && self.unlinked.iter().any(|task| !tasks.contains_key(task)) {
            return false;
        }
        let until = *self.until.get_or_insert_with(|| Instant::now() + LINK_TIMEOUT);
        if Instant::now() >= until {
            self.unlinked.clear();
        }
        self.unlinked.retain(|task| !linked.contains_key(task) && tasks.contains_key(task));
        self.unlinked.is_empty()
    }

    /// Sleeps until the deadline; never returns if no link is awaited.
    pub(crate) async fn wait_for_timeout(&self) {
        match self.until {
            Some(until) if !self.unlinked.is_empty() => tokio::time::sleep_until(until).await,
            _ => std::future::pending().await,
        }
    }
}
