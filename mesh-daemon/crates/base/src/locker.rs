//! Locks by name, like moby's `locker`. Different names do not block each other.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// A set of named locks.
#[derive(Debug, Default)]
pub struct Locker(Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>);

/// Releases the lock when dropped.
#[derive(Debug)]
pub struct LockGuard(#[expect(dead_code, reason = "held only to be dropped")] OwnedMutexGuard<()>);

impl Locker {
    /// Acquires the lock for `name`.
    pub async fn lock(&self, name: impl Into<String>) -> LockGuard {
        let lock = {
            let mut all = self.0.lock();
            // Drop the locks that have no holder and no waiter.
            all.retain(|_, lock| Arc::strong_count(lock) > 1);
            all.entry(name.into()).or_default().clone()
        };
        LockGuard(lock.lock_owned().await)
    }
}
