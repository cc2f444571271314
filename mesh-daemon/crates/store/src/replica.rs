//! One manager's copy of the tables, updated from the Raft log.

use std::io::{BufRead, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mesh_model::meta::Version;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};

use super::change::Proposal;
use super::error::Rejection;
use super::snapshot::{self, SnapshotError};
use super::state::Tables;
use super::watch::{Transaction, Watch, WatchEvent};
use super::{View, WATCH_BATCHES};

/// The tables of one manager. Only the state machine writes them.
#[derive(Clone)]
pub struct Replica {
    shared: Arc<ReplicaState>,
}

struct ReplicaState {
    id: u64,
    view: Mutex<View>,
    watch_events: broadcast::Sender<WatchEvent>,
    version: watch::Sender<Version>,
}

impl Default for Replica {
    fn default() -> Self {
        static REPLICAS: AtomicU64 = AtomicU64::new(0);
        let shared = ReplicaState {
            id: REPLICAS.fetch_add(1, Ordering::Relaxed),
            view: Mutex::default(),
            watch_events: broadcast::Sender::new(WATCH_BATCHES),
            version: watch::Sender::new(Version::default()),
        };
        Self { shared: Arc::new(shared) }
    }
}

impl Replica {
    pub(super) fn id(&self) -> u64 {
        self.shared.id
    }

    /// The current view.
    #[must_use]
    pub fn view(&self) -> View {
        Arc::clone(&self.shared.view.lock())
    }

    pub(super) fn watch(&self) -> (View, Watch) {
        let view = self.shared.view.lock();
        (Arc::clone(&view), Watch::new(self.shared.watch_events.subscribe()))
    }

    /// Applies a committed proposal. Replicas that apply the same sequence are equal.
    ///
    /// # Errors
    ///
    /// If the transaction conflicts with the current state; no replica changes.
    pub fn apply(&self, proposal: &Proposal) -> Result<Version, Rejection> {
        let mut view = self.shared.view.lock();
        let mut next = Tables::clone(&view);
        let events = next.apply(proposal)?;
        let version = next.version();
        *view = Arc::new(next);
        let transaction = Transaction { view: Arc::clone(&view), events };
        self.notify(version, WatchEvent::Transaction(Arc::new(transaction)));
        Ok(version)
    }

    /// Writes all objects as JSON lines.
    ///
    /// # Errors
    ///
    /// If writing fails.
    pub fn save(view: &View, writer: impl Write) -> Result<(), SnapshotError> {
        snapshot::save(view, writer)
    }

    /// Replaces all objects by the output of [`Replica::save`]. On error nothing changes.
    ///
    /// # Errors
    ///
    /// If reading fails or the snapshot is invalid.
    pub fn restore(&self, reader: impl BufRead) -> Result<(), SnapshotError> {
        let tables = snapshot::load(reader)?;
        let version = tables.version();
        let mut view = self.shared.view.lock();
        *view = Arc::new(tables);
        self.notify(version, WatchEvent::Resync);
        Ok(())
    }

    /// Waits until this version is applied.
    pub(super) async fn reached(&self, version: Version) {
        let mut seen = self.shared.version.subscribe();
        // The sender lives as long as self.
        let _ = seen.wait_for(|at| *at >= version).await;
    }

    /// Called with the view locked, so that events are in transaction order.
    fn notify(&self, version: Version, watch_event: WatchEvent) {
        let _ = self.shared.watch_events.send(watch_event); // fails only without watchers
        self.shared.version.send_replace(version);
    }
}
