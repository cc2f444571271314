//! Queues the latest status of each task until the managers acknowledge it.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::assignment::Report;
use mesh_model::id::TaskId;
use mesh_model::state::TaskState;
use mesh_model::task::{ContainerStatus, TaskStatus};
use mesh_model::volume::Contents;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Target size of a report. JSON escaping can grow text sixfold, and a manager accepts 4 MiB.
const REPORT_BYTES: usize = 512 << 10;
/// Estimated sizes of a status without its text and ports, and of a port.
const STATUS_BYTES: usize = 512;
const PORT_BYTES: usize = 256;

/// Unacknowledged statuses. Only the latest of each task is kept, which bounds the queue.
#[derive(Clone, Default)]
pub(crate) struct StatusReporter {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    waiting: Mutex<PendingStatus>,
    queued: Notify,
}

#[derive(Default)]
struct PendingStatus {
    statuses: BTreeMap<TaskId, QueuedStatus>,
    /// The latest status of each task that has a runner.
    latest: BTreeMap<TaskId, TaskStatus>,
    /// Sequence number of the latest status.
    last: u64,
}

struct QueuedStatus {
    /// The sequence number.
    number: u64,
    status: TaskStatus,
}

impl PendingStatus {
    fn put(&mut self, task: TaskId, status: TaskStatus) {
        self.last += 1;
        self.statuses.insert(task, QueuedStatus { number: self.last, status });
    }
}

impl StatusReporter {
    fn pending(&self) -> MutexGuard<'_, PendingStatus> {
        self.inner.waiting.lock()
    }

    pub(crate) fn put(&self, task: TaskId, mut status: TaskStatus) {
        status.cut_texts();
        let mut waiting = self.pending();
        waiting.latest.insert(task, status.clone());
        waiting.put(task, status);
        drop(waiting);
        self.inner.queued.notify_one();
    }

    /// Queues the latest status again if the managers [lack](is_ahead) a part of it.
    pub(crate) fn compare(&self, task: TaskId, held: &TaskStatus) {
        let mut waiting = self.pending();
        if waiting.statuses.contains_key(&task) {
            return;
        }
        let Some(latest) = waiting.latest.get(&task).filter(|latest| is_ahead(latest, held)).cloned() else { return };
        waiting.put(task, latest);
        drop(waiting);
        self.inner.queued.notify_one();
    }

    /// The container of a task, as last reported.
    pub(crate) fn container(&self, task: TaskId) -> Option<ContainerStatus> {
        self.pending().latest.get(&task)?.container.clone()
    }

    /// The last status of a task, if that says that it runs.
    pub(crate) fn running(&self, task: TaskId) -> Option<TaskStatus> {
        self.pending().latest.get(&task).filter(|status| status.state == TaskState::Running).cloned()
    }

    /// Drops the state of a task whose runner has ended.
    pub(crate) fn forget(&self, task: TaskId) {
        self.pending().latest.remove(&task);
    }

    /// Waits until a status is queued.
    pub(crate) async fn wait_for_pending(&self) {
        self.inner.queued.notified().await;
    }

    /// Returns up to `most` pending statuses that fit into one message, oldest first, with the highest sequence number.
    pub(crate) fn report(&self, most: usize) -> Option<(u64, Report)> {
        let waiting = self.pending();
        let mut all: Vec<_> =
            waiting.statuses.iter().map(|(task, queued)| (queued.number, *task, &queued.status)).collect();
        all.sort_unstable_by_key(|(number, ..)| *number);
        let mut bytes = 0;
        let fits = all.iter().take_while(|(.., status)| {
            bytes += STATUS_BYTES + 2 * status.err.len() + status.ports.len() * PORT_BYTES;
            bytes <= REPORT_BYTES
        });
        let fitting = fits.count().max(1);
        all.truncate(most.min(fitting));
        let (number, ..) = *all.last()?;
        let statuses = all.into_iter().map(|(_, task, status)| (task, status.clone())).collect();
        Some((number, Report { statuses }))
    }

    /// Drops all statuses up to this sequence number.
    pub(crate) fn acknowledge(&self, number: u64) {
        self.pending().statuses.retain(|_, queued| queued.number > number);
    }
}

/// The managers have an earlier status after a restore from a backup. One of version 0.4 does not store what a task says of its mounts.
fn is_ahead(latest: &TaskStatus, held: &TaskStatus) -> bool {
    fn mounts(status: &TaskStatus) -> Option<(bool, &[String], &BTreeMap<String, Contents>)> {
        status
            .container
            .as_ref()
            .map(|container| (container.has_inheritable_volumes, &container.anonymous_data[..], &container.contents))
    }
    let has_news = latest.state == held.state && mounts(latest).is_some_and(|own| Some(own) != mounts(held));
    latest.run == held.run && (latest.state > held.state || has_news)
}
