//! After a restart of the daemon: when the packet path may be changed.
//!
//! Containers run on, and packets reach them as before. Their links are found again one by one; without them the packet
//! path would be worse than it is. So would one without the tasks of these containers: if the node does not know of all
//! of them, its managers are waited for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::model::id::TaskId;

/// Links are waited for so long.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);

/// Containers of an earlier daemon whose links are not found again yet.
pub(super) struct Adoption {
    unlinked: BTreeSet<TaskId>,
    /// From when on their links are not waited for; None: it is not known yet whose they are.
    until: Option<Instant>,
}

impl Adoption {
    /// `running` are tasks whose containers run from before.
    pub(super) fn new(running: BTreeSet<TaskId>) -> Self {
        Self { unlinked: running, until: None }
    }

    /// Whether the packet path may follow these tasks, of which those that are linked are. `fresh`: a manager has said it.
    pub(super) fn is_complete<T, U>(
        &mut self,
        tasks: &BTreeMap<TaskId, T>,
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

    /// Waits until links are no longer waited for; never returns if they are not.
    pub(super) async fn wait_for_timeout(&self) {
        match self.until {
            Some(until) if !self.unlinked.is_empty() => tokio::time::sleep_until(until).await,
            _ => std::future::pending().await,
        }
    }
}
