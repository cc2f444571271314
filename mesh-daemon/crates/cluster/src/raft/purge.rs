//! Size-based log compaction.
//!
//! Regular snapshots depend only on the number of entries ([`Timing`](super::Timing)). Deleted configs of half a
//! megabyte would otherwise stay on disk, and each join or key rotation would read them all.

use std::time::Duration;

use mesh_store::{Replica, Tables};
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{sleep, timeout};

use super::engine::{Engine, Follower};
use super::storage::Storage;

/// A log of this size is compacted if it is also twice the size of the snapshot and of the live payloads.
const COMPACTION_THRESHOLD_BYTES: u64 = 32 << 20;
/// Interval between size checks.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Time to wait for a snapshot before checking again.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// A follower that is silent for this long no longer delays purging; it gets a snapshot when it returns.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Takes a snapshot and purges the log whenever the log is large or most payloads were removed.
pub(super) async fn compact_when_large(engine: Engine, storage: Storage, replica: Replica) {
    // Upper bound of the payload bytes in the last snapshot.
    let mut most = 0;
    loop {
        sleep(POLL_INTERVAL).await;
        let payloads = payload_bytes(&replica.view());
        most = payloads.max(most);
        if most < COMPACTION_THRESHOLD_BYTES + 2 * payloads {
            if storage.log_bytes() < COMPACTION_THRESHOLD_BYTES {
                continue;
            }
            let Ok(snapshot) = storage.snapshot_bytes().await else { return };
            if storage.log_bytes() < 2 * snapshot.max(payloads) {
                continue;
            }
        }
        most = payloads;
        let applied = engine.metrics().borrow_watched().last_applied.map_or(0, |log_id| log_id.index);
        let is_made = || engine.metrics().borrow_watched().snapshot.is_some_and(|log_id| log_id.index >= applied);
        // The snapshot may exist already, with the purge waiting for a slow follower.
        if !is_made() && engine.trigger().snapshot().await.is_err() {
            return; // this manager has stopped
        }
        let making = async {
            while !is_made() {
                sleep(Duration::from_millis(100)).await;
            }
        };
        if timeout(SNAPSHOT_TIMEOUT, making).await.is_ok()
            && engine.trigger().purge_log(known_to_all(&engine, applied)).await.is_err()
        {
            return;
        }
    }
}

/// Total size of all secrets and configs.
fn payload_bytes(view: &Tables) -> u64 {
    let specs =
        view.configs().iter().map(|config| &config.spec).chain(view.secrets().iter().map(|secret| &secret.spec));
    specs.map(|spec| spec.data.0.len() as u64).sum()
}

/// The highest index up to `applied` that all responsive followers have replicated.
fn known_to_all(engine: &Engine, applied: u64) -> u64 {
    let followers = Follower::all(&engine.metrics().borrow_watched());
    let answering =
        followers.values().filter(|follower| follower.silent.is_some_and(|silent| silent < FOLLOWER_TIMEOUT));
    answering.map(|follower| follower.matched.unwrap_or(0)).min().unwrap_or(applied).min(applied)
}
