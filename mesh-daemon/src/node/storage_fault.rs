//! Why files do not let a node take its part, and whether that passes.

use std::io::ErrorKind::{QuotaExceeded, StorageFull};
use std::time::Duration;

use tokio::time::Instant;

use super::NodeError;
use crate::cluster::raft::{StartError, StorageError};
use crate::report::chain;

/// What may pass is tried again after this.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Why a node takes no part in its swarm, or is no manager though it is to be one.
pub(super) struct StorageFault {
    pub(super) why: String,
    /// When to try again, if it may pass.
    again: Option<Instant>,
}

impl StorageFault {
    pub(super) fn of(error: &NodeError) -> Self {
        Self { why: chain(error), again: is_transient(error).then(|| Instant::now() + RETRY_DELAY) }
    }

    /// Whether it may pass by itself.
    pub(super) fn is_transient(&self) -> bool {
        self.again.is_some()
    }

    /// Whether to try again now.
    pub(super) fn is_due(&self) -> bool {
        self.again.is_some_and(|again| again <= Instant::now())
    }

    /// Waits until it is time to try again; never returns if that is of no use.
    pub(super) async fn until_due(&self) {
        match self.again {
            Some(again) => tokio::time::sleep_until(again).await,
            None => std::future::pending().await,
        }
    }
}

/// Whether it passes by itself: once there is room on the disk, the node has its address and port, or nobody reads the log any more that this manager had
/// before a part of it broke off.
fn is_transient(error: &NodeError) -> bool {
    if matches!(error, NodeError::Moved(_) | NodeError::Listen { .. }) {
        return true;
    }
    if let NodeError::Storage(error) | NodeError::Raft(StartError::Storage(error)) = error
        && matches!(error, StorageError::Full { .. } | StorageError::Locked { .. })
    {
        return true;
    }
    let mut sources = std::iter::successors(std::error::Error::source(error), |error| error.source());
    sources.any(|error| {
        error.downcast_ref::<std::io::Error>().is_some_and(|io| matches!(io.kind(), StorageFull | QuotaExceeded))
    })
}
