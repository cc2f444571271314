//! Keeps the log short where its entries are large.
//!
//! A snapshot is made after so many entries ([`Timing`](super::Timing)), whatever they hold. Configs of half a megabyte, removed long
//! ago, would go on filling the disk, and whoever joins, or seals the file anew for another key, would read all of them.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{sleep, timeout};

use super::instance::{Engine, Follower};
use super::storage::Storage;
use crate::store::{Replica, Tables};

/// A log of so many bytes is large, if neither its snapshot nor the payloads that there are have more than half of it.
const LARGE: u64 = 32 << 20;
/// How often it is looked at.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A snapshot takes so long at most; then it is looked at anew.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Who has not answered for so long gets a snapshot when it is back.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes a snapshot and forgets what it has, each time that the log is large, or most payloads were removed.
pub(super) async fn compact_when_large(engine: Engine, storage: Storage, replica: Replica) {
    // The most that the last snapshot may have of them.
    let mut most = 0;
    loop {
        sleep(POLL_INTERVAL).await;
        let payloads = payload_bytes(&replica.view());
        most = payloads.max(most);
        if most < LARGE + 2 * payloads {
            if storage.log_bytes() < LARGE {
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
        // It may be there, and wait for a manager that lags.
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

/// What secrets and configs hold.
fn payload_bytes(view: &Tables) -> u64 {
    let specs =
        view.configs().iter().map(|config| &config.spec).chain(view.secrets().iter().map(|secret| &secret.spec));
    specs.map(|spec| spec.data.0.len() as u64).sum()
}

/// The last entry up to this one that all managers have which answer this one, if it leads.
fn known_to_all(engine: &Engine, applied: u64) -> u64 {
    let followers = Follower::all(&engine.metrics().borrow_watched());
    let answering =
        followers.values().filter(|follower| follower.silent.is_some_and(|silent| silent < FOLLOWER_TIMEOUT));
    answering.map(|follower| follower.matched.unwrap_or(0)).min().unwrap_or(applied).min(applied)
}
