//! The detector and its published views, shared by the endpoint, its handles and the TCP probes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::detector::Detector;
use super::member::Members;

pub(super) struct SharedDetector {
    pub(super) detector: Mutex<Detector>,
    pub(super) start: Instant,
    pub(super) wake: Notify,
    pub(super) members: watch::Sender<Arc<Members>>,
}

impl SharedDetector {
    pub(super) fn detector(&self) -> MutexGuard<'_, Detector> {
        self.detector.lock()
    }

    pub(super) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// Wakes the endpoint's task to publish changes.
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }
}
