//! Asks the nodes what they run before a recovered leader assigns anything. They meanwhile keep the assignments of their former
//! managers, and then all get the new ones at once.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_model::assignment::Inventory;
use mesh_model::id::NodeId;
use mesh_model::node::NodeState;
use mesh_model::state::TaskState;
use mesh_store::Error;
use tokio::time::Instant;

use super::supervision::POLL_INTERVAL;
use super::{Dispatcher, Inner};
use crate::adoption;

/// A term that begins this soon after a recovery asks the nodes.
const RECENT_RECOVERY: Duration = Duration::from_mins(1);
/// Maximum wait for the answers. A node needs 3 s for each lost manager that it tries first.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// The answers so far. None is that of a node whose version cannot be asked.
pub(super) type Answers = BTreeMap<NodeId, Option<Inventory>>;

impl Dispatcher {
    /// After a recent recovery, holds back the assignments of new sessions. The future adopts the nodes' tasks and releases them. Call
    /// this before a term takes sessions, and start the controllers once the future has ended.
    ///
    /// # Errors
    ///
    /// If leadership is lost.
    pub fn adopt_tasks(&self, term: u64) -> impl Future<Output = Result<(), Error>> + '_ {
        let (inner, view) = (&self.inner, self.inner.store.view());
        let recovered_at = view.cluster().and_then(|cluster| Some(cluster.recovery.as_ref()?.at));
        let is_due =
            recovered_at.is_some_and(|at| inner.clock.now().duration_since(at).unsigned_abs() < RECENT_RECOVERY);
        *inner.answers.lock() = is_due.then(Answers::new);
        async move {
            if is_due {
                let inventories = inner.collect_inventories().await;
                let actions = adoption::plan(&inner.store.view(), &inventories);
                crate::write(&inner.store, term, &actions, inner.clock.now()).await?;
                // The watch may lag, and a node stops what its first assignments lack.
                inner.assignment_set().rebuild(&inner.store.view());
                *inner.answers.lock() = None;
            }
            inner.adopted.send_replace(());
            Ok(())
        }
    }
}

impl Inner {
    /// Whether new sessions have to wait for their assignments.
    pub(super) fn is_adopting(&self) -> bool {
        self.answers.lock().is_some()
    }

    /// Keeps a node's answer, without the tasks that the store has as started. One that comes too late is dropped.
    pub(super) fn record_inventory(&self, node: NodeId, mut inventory: Option<Inventory>) {
        let view = self.store.view();
        if let Some(inventory) = &mut inventory {
            inventory
                .tasks
                .retain(|task| view.tasks().get(task.id).is_none_or(|it| it.status.state < TaskState::Running));
        }
        if let Some(answers) = &mut *self.answers.lock() {
            answers.insert(node, inventory);
        }
    }

    async fn collect_inventories(&self) -> BTreeMap<NodeId, Inventory> {
        tracing::info!("asking the nodes for their tasks, because the swarm has been recovered");
        let began = Instant::now();
        let is_complete = || {
            let (view, answers) = (self.store.view(), self.answers.lock());
            let mut awaited = view.nodes().iter().filter(|node| node.status.state != NodeState::Down);
            answers.as_ref().is_none_or(|answers| awaited.all(|node| answers.contains_key(&node.id)))
        };
        while !is_complete() && began.elapsed() < ANSWER_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let answers = self.answers.lock().as_mut().map(std::mem::take).unwrap_or_default();
        answers.into_iter().filter_map(|(node, inventory)| Some((node, inventory?))).collect()
    }
}
