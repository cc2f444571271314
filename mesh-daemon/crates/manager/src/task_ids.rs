//! Chooses task ids whose MAC addresses are free.

use std::collections::BTreeSet;

use jiff::Timestamp;
use mesh_model::id::TaskId;
use mesh_store::{Tables, is_mac_taken};

/// Draws for one id. With a million tasks, one in a million draws is taken, so the last draw is used unchecked.
const MAX_DRAWS: usize = 8;

/// Generates task ids.
pub type Ids = Box<dyn FnMut() -> TaskId + Send>;

/// The source of ids for the tasks of services.
pub(super) struct TaskIds {
    ids: Ids,
    /// The time of the current pass, and the addresses of the tasks that it has planned. The store lacks those.
    planned: (Timestamp, BTreeSet<[u8; 6]>),
}

impl TaskIds {
    pub(super) fn new(ids: Ids) -> Self {
        Self { ids, planned: Default::default() }
    }

    /// An id for a task that the pass at `now` plans.
    pub(super) fn draw(&mut self, view: &Tables, now: Timestamp) -> TaskId {
        if self.planned.0 != now {
            self.planned = (now, BTreeSet::new());
        }
        let mut draws = std::iter::repeat_with(&mut self.ids).take(MAX_DRAWS - 1);
        let free = draws.find(|id| !is_mac_taken(view, *id) && self.planned.1.insert(id.mac(0)));
        free.unwrap_or_else(&mut self.ids)
    }
}
