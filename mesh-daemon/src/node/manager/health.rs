//! Tells `doctor` and a recovery whether this manager has a quorum.
//!
//! Raft's status does not tell: with pre-vote no term begins without a quorum, so a minority names its last leader for ever.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::cluster::raft::Raft;
use crate::cluster::rpc::{self, async_trait};
use crate::store::Store;

/// Maximum wait for the quorum. Callers wait for two seconds.
const READ_TIMEOUT: Duration = Duration::from_millis(1500);

/// The health service of the management port.
pub(super) struct Health {
    raft: Raft,
    store: Store,
    /// The end and the result of the last read. Callers that waited for it share it, because `doctor` makes all nodes call at once.
    last: Mutex<Option<(Instant, bool)>>,
}

impl Health {
    pub(super) fn new(raft: Raft, store: Store) -> Self {
        Self { raft, store, last: Mutex::default() }
    }
}

#[async_trait]
impl rpc::Health for Health {
    async fn serving(&self) -> bool {
        let called = Instant::now();
        let mut last = self.last.lock().await;
        if let Some((_, is_serving)) = last.filter(|(ended, _)| *ended > called) {
            return is_serving;
        }
        let is_serving = self.raft.status().stopped.is_none()
            && matches!(timeout(READ_TIMEOUT, self.store.fresh_view()).await, Ok(Ok(_)));
        *last = Some((Instant::now(), is_serving));
        is_serving
    }
}
