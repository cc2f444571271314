//! Completes a root CA rotation on the leader.
//!
//! The API starts the rotation, the dispatcher asks nodes to renew, and they announce their new issuer. When every node
//! with a valid certificate has renewed, the new root replaces the old one and the join tokens change. All state is in
//! the store, so a new leader continues the rotation.

use jiff::Timestamp;

use crate::cluster::ca;
use crate::model::clock::Clock;
use crate::model::cluster::Cluster;
use crate::model::node::Node;
use crate::store::{Error, Rejection, Store, Tables, WatchEvent};

/// Delay after a failed write.
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(1);
/// Poll interval without store changes, to notice expired certificates.
const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(60);

/// Runs while this manager leads.
///
/// # Errors
///
/// If leadership is lost.
pub(crate) async fn lead(store: &Store, term: u64, clock: &Clock) -> Result<(), Error> {
    let (mut view, mut watch) = store.watch();
    loop {
        if is_done(&view, clock.now()) {
            match finish(store, term, clock).await {
                Ok(()) => tracing::info!("root CA rotation completed"),
                Err(error @ Error::Rejected(Rejection::TermEnded { .. })) => return Err(error),
                Err(error) => {
                    tracing::warn!(error = &error as &dyn std::error::Error, "failed to complete the root CA rotation");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
        match tokio::time::timeout(POLL_INTERVAL, watch.next()).await {
            Ok(None) => return Ok(()),
            Ok(Some(WatchEvent::Transaction(transaction))) => view = std::sync::Arc::clone(&transaction.view),
            Ok(Some(WatchEvent::Resync)) | Err(_) => (view, watch) = store.watch(),
        }
    }
}

/// Whether a rotation is in progress and all nodes have renewed.
pub(crate) fn is_done(view: &Tables, now: Timestamp) -> bool {
    let Some(cluster) = view.cluster().filter(|cluster| cluster.root_ca.rotation.is_some()) else { return false };
    !view.nodes().iter().any(|node| is_awaited(cluster, node, now))
}

/// Whether a node has yet to renew. A node with an expired certificate cannot return, so it is not awaited.
fn is_awaited(cluster: &Cluster, node: &Node, now: Timestamp) -> bool {
    let has_ended = node.certificate.not_after.is_some_and(|end| end < now);
    let tls = node.description.as_ref().map(|description| &description.tls);
    !has_ended && tls.is_none_or(|tls| !ca::has_renewed(&cluster.root_ca, tls))
}

async fn finish(store: &Store, term: u64, clock: &Clock) -> Result<(), Error> {
    let done = store.update_fenced(Some(term), |tx| {
        // Check again: another rotation may have started meanwhile.
        let Some(cluster) = tx.cluster().filter(|_| is_done(tx, clock.now())) else { return Ok(()) };
        let mut cluster = Cluster::clone(cluster);
        ca::finish_rotation(&mut cluster.root_ca).map_err(|error| Error::Refused(error.to_string()))?;
        tx.update(cluster)
    });
    done.await
}

#[cfg(test)]
mod tests;
