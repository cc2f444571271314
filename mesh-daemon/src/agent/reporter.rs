//! What is still to be reported: of each task the newest status, until the managers have it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::model::assignment::Report;
use crate::model::id::TaskId;
use crate::model::state::TaskState;
use crate::model::task::TaskStatus;

/// A report aims at so many bytes. As JSON a text may have six times as many, and a manager takes 4 MiB.
const REPORT_BYTES: usize = 512 << 10;
/// A status has about so many without its text and its ports, and a port so many.
const STATUS_BYTES: usize = 512;
const PORT_BYTES: usize = 256;

/// Statuses on their way. Of one task only the newest is kept, so that it is bounded by the node's tasks.
#[derive(Clone, Default)]
pub(super) struct StatusReporter {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    waiting: Mutex<PendingStatus>,
    news: Notify,
}

#[derive(Default)]
struct PendingStatus {
    statuses: BTreeMap<TaskId, (u64, TaskStatus)>,
    /// What was said last of each task that has a life here.
    said: BTreeMap<TaskId, TaskStatus>,
    /// Grows with every status.
    last: u64,
}

impl PendingStatus {
    fn put(&mut self, task: TaskId, status: TaskStatus) {
        self.last += 1;
        self.statuses.insert(task, (self.last, status));
    }
}

impl StatusReporter {
    fn pending(&self) -> MutexGuard<'_, PendingStatus> {
        self.inner.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn put(&self, task: TaskId, mut status: TaskStatus) {
        status.cut_texts();
        let mut waiting = self.pending();
        waiting.said.insert(task, status.clone());
        waiting.put(task, status);
        drop(waiting);
        self.inner.news.notify_one();
    }

    /// The managers hold a task for being so far. If they were told more, they have begun anew from an older state: they are
    /// told again.
    pub(super) fn compare(&self, task: TaskId, held: TaskState) {
        let mut waiting = self.pending();
        if waiting.statuses.contains_key(&task) {
            return;
        }
        let Some(said) = waiting.said.get(&task).filter(|said| said.state > held).cloned() else { return };
        waiting.put(task, said);
        drop(waiting);
        self.inner.news.notify_one();
    }

    /// The task has no life here any more.
    pub(super) fn forget(&self, task: TaskId) {
        self.pending().said.remove(&task);
    }

    /// Waits until something is to be reported.
    pub(super) async fn wait_for_pending(&self) {
        self.inner.news.notified().await;
    }

    /// At most so many statuses of what waits, and what fits a message, oldest first; and the number of the newest of
    /// them.
    pub(super) fn report(&self, most: usize) -> Option<(u64, Report)> {
        let waiting = self.pending();
        let mut all: Vec<_> =
            waiting.statuses.iter().map(|(task, (number, status))| (*number, *task, status)).collect();
        all.sort_unstable_by_key(|(number, ..)| *number);
        let mut bytes = 0;
        let fits = all.iter().take_while(|(.., status)| {
            bytes += STATUS_BYTES + status.err.len() + status.ports.len() * PORT_BYTES;
            bytes <= REPORT_BYTES
        });
        let fitting = fits.count().max(1);
        all.truncate(most.min(fitting));
        let (number, ..) = *all.last()?;
        let statuses = all.into_iter().map(|(_, task, status)| (task, status.clone())).collect();
        Some((number, Report { statuses }))
    }

    /// The managers have everything up to this number.
    pub(super) fn acknowledge(&self, number: u64) {
        self.pending().statuses.retain(|_, (of, _)| *of > number);
    }
}
