//! Renews the certificate of a manager that was stopped or partitioned until it expired, or that has got it from a clock that was
//! ahead. Other managers reject it, but it has the CA key and can sign its own.

use std::sync::Arc;

use crate::cluster::trust::{KeyStore, RegisteredNode, Registry as _, bootstrap_existing};
use crate::model::clock::Clock;
use crate::model::node::Role;
use crate::node::error::NodeError;
use crate::store::Store;

/// Issues a new certificate if this manager's is not valid now, and returns whether it did. A manager that knows that it was
/// removed or demoted gets none.
///
/// # Errors
///
/// If the certificate cannot be signed or saved.
pub(crate) async fn renew(key_store: &Arc<KeyStore>, store: &Store, clock: &Clock) -> Result<bool, NodeError> {
    let own = key_store.credentials().identity();
    if own.is_valid_at(clock.system_time()) {
        return Ok(false);
    }
    let is_manager = match store.node(own.node) {
        RegisteredNode::Known { role, .. } => role == Role::Manager,
        RegisteredNode::Unknown => true,
        RegisteredNode::Removed | RegisteredNode::RemovedByUser => false,
    };
    let Some(cluster) = store.view().cluster().filter(|_| is_manager).cloned() else { return Ok(false) };
    let joined = bootstrap_existing(&cluster.root_ca, cluster.id, own.node, cluster.spec.ca.node_cert_expiry, clock)?;
    let key_store = Arc::clone(key_store);
    let kept = move || key_store.renewed(joined);
    tokio::task::spawn_blocking(kept).await.map_err(|_| NodeError::Stopping)??;
    tracing::warn!("this manager's certificate had expired or was not yet valid; issued a new one locally");
    Ok(true)
}
