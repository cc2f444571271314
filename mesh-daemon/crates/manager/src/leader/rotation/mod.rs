//! Completes a root CA rotation on the leader.
//!
//! The API starts the rotation, the dispatcher asks nodes to renew, and they announce their new issuer. When every node
//! with a valid certificate has renewed, the new root replaces the old one and the join tokens change. All state is in
//! the store, so a new leader continues the rotation.

use jiff::Timestamp;
use mesh_cluster::ca;
use mesh_control::Error;
use mesh_model::cluster::Cluster;
use mesh_model::node::Node;
use mesh_store::{Kind, Tables, Tx};

use super::term::{Duty, Next, Term, Wake};

/// The duty to end a rotation.
pub(super) struct RootRotation;

impl Duty for RootRotation {
    const NAME: &str = "complete the root CA rotation";
    /// A certificate expires without a change to the store.
    const WAKE: Wake = Wake { at_change: |kind| matches!(kind, Kind::Cluster | Kind::Node), ..Wake::EACH_MINUTE };

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        if is_done(&term.store.view(), term.clock.now()) {
            term.write(|tx| finish(tx, term.clock.now())).await?;
            tracing::info!("root CA rotation completed");
        }
        Ok(Next::Wait)
    }
}

/// Whether a rotation is in progress and all nodes have renewed.
fn is_done(view: &Tables, now: Timestamp) -> bool {
    let Some(cluster) = view.cluster().filter(|cluster| cluster.root_ca.rotation.is_some()) else { return false };
    !view.nodes().iter().any(|node| is_awaited(cluster, node, now))
}

/// Whether a node has yet to renew. A node with an expired certificate cannot return, so it is not awaited.
fn is_awaited(cluster: &Cluster, node: &Node, now: Timestamp) -> bool {
    let has_ended = node.certificate.not_after.is_some_and(|end| end < now);
    let tls = node.description.as_ref().map(|description| &description.tls);
    !has_ended && tls.is_none_or(|tls| !ca::has_renewed(&cluster.root_ca, tls))
}

fn finish(tx: &mut Tx, now: Timestamp) -> Result<(), Error> {
    // Another rotation may have started meanwhile.
    let Some(cluster) = tx.cluster().filter(|_| is_done(tx, now)) else { return Ok(()) };
    let mut cluster = Cluster::clone(cluster);
    ca::finish_rotation(&mut cluster.root_ca).map_err(|error| Error::precondition(error.to_string()))?;
    Ok(tx.update(cluster)?)
}

#[cfg(test)]
mod tests;
