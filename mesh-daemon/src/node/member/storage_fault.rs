//! Faults that keep a node out of its swarm, and when to retry.

use std::io::ErrorKind::{QuotaExceeded, StorageFull};
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::raft::{StartError, StorageError};
use crate::node::error::NodeError;
use crate::report::chain;

/// Retry delay for transient faults.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Why a node cannot rejoin its swarm or start its manager.
pub(crate) struct StorageFault {
    pub(crate) why: String,
    /// The next retry, if the fault is transient.
    again: Option<Instant>,
}

impl StorageFault {
    pub(crate) fn of(error: &NodeError) -> Self {
        Self { why: chain(error), again: is_transient(error).then(|| Instant::now() + RETRY_DELAY) }
    }

    /// One that is due for another attempt after `delay`.
    pub(crate) fn transient(why: String, delay: Duration) -> Self {
        Self { why, again: Some(Instant::now() + delay) }
    }

    /// Whether the fault may clear without intervention.
    pub(crate) fn is_transient(&self) -> bool {
        self.again.is_some()
    }

    /// Whether to try again now.
    pub(crate) fn is_due(&self) -> bool {
        self.again.is_some_and(|again| again <= Instant::now())
    }

    /// Sleeps until the next retry; never returns for a permanent fault.
    pub(crate) async fn until_due(&self) {
        match self.again {
            Some(again) => tokio::time::sleep_until(again).await,
            None => std::future::pending().await,
        }
    }
}

/// Transient faults: a full disk, a missing address, a port in use, or a Raft log still locked by the failed manager.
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
