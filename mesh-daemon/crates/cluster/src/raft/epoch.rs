//! The cluster epoch, which fences off managers from before a `--force-new-cluster`.
//!
//! Recovery starts a new epoch. Requests from returning managers carry the old epoch and are refused. A new manager
//! adopts the epoch of the first request that it receives.

use std::sync::atomic::{AtomicU64, Ordering};

use super::storage::{Storage, StorageError};

pub(super) const EPOCH: &str = "epoch";

/// No epoch yet.
const NONE: u64 = 0;

/// This manager's persistent epoch.
pub(super) struct Epoch {
    number: AtomicU64,
    storage: Storage,
}

impl Epoch {
    /// Loads the epoch. Blocks, so it is called only at startup.
    pub(super) fn open(storage: Storage) -> Result<Self, StorageError> {
        let number: Option<u64> = storage.file().metadata(EPOCH)?;
        Ok(Self { number: AtomicU64::new(number.unwrap_or(NONE)), storage })
    }

    pub(super) fn get(&self) -> u64 {
        self.number.load(Ordering::Acquire)
    }

    /// Whether this manager has an epoch.
    pub(super) fn is_begun(&self) -> bool {
        self.get() != NONE
    }

    /// Whether a request's epoch matches. A manager without an epoch adopts it permanently.
    pub(super) async fn is_shared(&self, theirs: u64) -> std::io::Result<bool> {
        if self.get() == NONE && theirs != NONE {
            self.begin(theirs).await?;
        }
        Ok(self.get() == theirs)
    }

    /// Persists a new epoch.
    pub(super) async fn begin(&self, number: u64) -> std::io::Result<()> {
        self.storage.run(move |file| file.write(|tx| tx.put_metadata(EPOCH, &number))).await?;
        self.number.store(number, Ordering::Release);
        Ok(())
    }
}
