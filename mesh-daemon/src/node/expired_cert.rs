//! The certificate of a manager that was off, or apart from the others, until it ended. No manager speaks with it by then, and
//! it has what signs another.

use std::sync::Arc;

use super::NodeError;
use crate::cluster::trust::{Keeper, Recorded, Registry as _, found_again};
use crate::model::clock::Clock;
use crate::model::node::Role;
use crate::store::Store;

/// Gives this manager another certificate if its own has ended; answers whether it did. One that knows that it was removed or
/// demoted gets none.
///
/// # Errors
///
/// If it cannot be signed or kept.
pub(super) async fn renew(keeper: &Arc<Keeper>, store: &Store, clock: &Clock) -> Result<bool, NodeError> {
    let own = keeper.credentials().own();
    if own.not_after > clock.system_time() {
        return Ok(false);
    }
    let is_manager = match store.node(own.node) {
        Recorded::Known { role, .. } => role == Role::Manager,
        Recorded::Unknown => true,
        Recorded::Removed => false,
    };
    let Some(cluster) = store.view().cluster().filter(|_| is_manager).cloned() else { return Ok(false) };
    let joined = found_again(&cluster.root_ca, cluster.id, own.node, cluster.spec.ca.node_cert_expiry, clock)?;
    let keeper = Arc::clone(keeper);
    let kept = move || keeper.renewed(&joined.keys.key, &joined.keys.chain, &joined.roots);
    tokio::task::spawn_blocking(kept).await.map_err(|_| NodeError::Stopping)??;
    tracing::warn!("the certificate of this manager had ended, and it has signed another");
    Ok(true)
}
