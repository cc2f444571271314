//! The latest load reports of all nodes, from their sessions to the autoscaler.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_model::autoscale::{Load, LoadReport};
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_store::Tables;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// An older sample is missing.
const MAX_AGE: Duration = Duration::from_secs(5);

/// Keeps only what is about tasks and services of the store, which bounds it.
#[derive(Default)]
pub struct Reports {
    /// The last sample of each task, and when it came.
    tasks: Mutex<BTreeMap<TaskId, (Instant, Load)>>,
    used: Mutex<BTreeSet<ServiceId>>,
    awaited: Mutex<BTreeSet<ServiceId>>,
    is_awaited: Notify,
}

impl Reports {
    /// A node speaks only for its own tasks.
    pub(crate) fn record(&self, view: &Tables, node: NodeId, report: LoadReport) {
        let is_own = |(id, _): &(TaskId, Load)| view.tasks().get(*id).is_some_and(|task| task.node_id == Some(node));
        let now = Instant::now();
        self.tasks.lock().extend(report.tasks.into_iter().filter(is_own).map(|(id, load)| (id, (now, load))));
        let named = |name: &String| view.services().named(name);
        self.used.lock().extend(report.used.union(&report.awaited).filter_map(named).map(|service| service.id));
        for service in report.awaited.iter().filter_map(named).filter(|service| service.is_asleep()) {
            self.awaited.lock().insert(service.id);
            self.is_awaited.notify_one();
        }
    }

    /// The recent samples, and the services that have had traffic since the last call.
    pub(super) fn take(&self) -> (BTreeMap<TaskId, Load>, BTreeSet<ServiceId>) {
        let mut tasks = self.tasks.lock();
        tasks.retain(|_, (at, _)| at.elapsed() < MAX_AGE);
        (tasks.iter().map(|(id, (_, load))| (*id, load.clone())).collect(), std::mem::take(&mut self.used.lock()))
    }

    /// Waits until clients wait for services that are asleep. Cancel-safe.
    pub(super) async fn awaited(&self) -> BTreeSet<ServiceId> {
        self.is_awaited.notified().await;
        std::mem::take(&mut self.awaited.lock())
    }
}
