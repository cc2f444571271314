//! The end of a file lock.

use std::fs::File;

/// Unlocks a file when it is dropped. Closing it is not enough: a process that another thread is spawning has a copy of the descriptor.
#[derive(Debug)]
pub(crate) struct LockGuard(pub(crate) File);

impl Drop for LockGuard {
    fn drop(&mut self) {
        // Closing the last descriptor unlocks it too.
        let _ = self.0.unlock();
    }
}
