//! The certificate of a manager that was off, or apart from the others, until it ended. No manager speaks with it by then, and
//! it has what signs another.

use std::sync::Arc;

use super::NodeError;
use crate::cluster::trust::{KeyStore, RegisteredNode, Registry as _, bootstrap_existing};
use crate::model::clock::Clock;
use crate::model::node::Role;
use crate::store::Store;

/// Gives this manager another certificate if its own has ended; answers whether it did. One that knows that it was removed or
/// demoted gets none.
///
/// # Errors
///
/// If it cannot be signed or kept.
pub(super) async fn renew(key_store: &Arc<KeyStore>, store: &Store, clock: &Clock) -> Result<bool, NodeError> {
    let own = key_store.credentials().identity();
    if own.not_after > clock.system_time() {
        return Ok(false);
    }
    let is_manager = match store.node(own.node) {
        RegisteredNode::Known { role, .. } => role == Role::Manager,
        RegisteredNode::Unknown => true,
        RegisteredNode::Removed => false,
    };
    let Some(cluster) = store.view().cluster().filter(|_| is_manager).cloned() else { return Ok(false) };
    let joined = bootstrap_existing(&cluster.root_ca, cluster.id, own.node, cluster.spec.ca.node_cert_expiry, clock)?;
    let key_store = Arc::clone(key_store);
    let kept = move || key_store.renewed(&joined.keys.key, &joined.keys.chain, &joined.roots);
    tokio::task::spawn_blocking(kept).await.map_err(|_| NodeError::Stopping)??;
    tracing::warn!("the certificate of this manager had ended, and it has signed another");
    Ok(true)
}
