//! Removes nodes that got a certificate and never registered, as after a join that crashed or lost its reply. They have
//! no host name and never had a task.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_base::report::chain;
use mesh_model::cluster::Cluster;
use mesh_model::id::NodeId;
use mesh_model::node::Node;
use mesh_store::Store;
use tokio::time::Instant;

/// Long enough for a machine that reboots during its join.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(600);

/// When this leader first saw each unregistered node.
#[derive(Default)]
pub(super) struct Unregistered {
    first_seen: BTreeMap<NodeId, Instant>,
}

impl Unregistered {
    /// Removes the nodes whose timeout has passed. The next call retries a failure.
    pub(super) async fn reap(&mut self, store: &Store, term: Option<u64>, now: Instant) {
        let view = store.view();
        let first_seen = |id| (id, self.first_seen.get(&id).copied().unwrap_or(now));
        self.first_seen =
            view.nodes().iter().filter(|node| node.is_unregistered()).map(|node| first_seen(node.id)).collect();
        for (id, since) in &self.first_seen {
            if now - *since < REGISTRATION_TIMEOUT {
                continue;
            }
            let removed = store.update_fenced(term, |tx| {
                let Some(node) = tx.nodes().get(*id).filter(|node| node.is_unregistered()).cloned() else {
                    return Ok(());
                };
                if let Some(cluster) = tx.cluster().map(|cluster| cluster.id) {
                    tx.modify::<Cluster>(cluster, |cluster| cluster.remember_removed(&node, node.meta.updated_at))?;
                }
                tx.remove::<Node>(*id)
            });
            match removed.await {
                Ok(()) => tracing::info!(node = %id, "removed a node that never completed its join"),
                Err(error) => {
                    tracing::debug!(node = %id, error = chain(&error), "failed to remove an unregistered node; retrying")
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mesh_model::clock::Clock;
    use mesh_model::node::{NodeDescription, Role};

    #[tokio::test]
    async fn only_a_node_that_never_registers_is_removed() {
        let store = Store::local(Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
        let [lost, slow] = [1, 2].map(NodeId::from_u128);
        store
            .update(|tx| [lost, slow].into_iter().try_for_each(|id| tx.create(Node::new(id, Role::Worker))))
            .await
            .unwrap();
        let (mut unregistered, start) = (Unregistered::default(), Instant::now());
        let ids = || store.view().nodes().iter().map(|node| node.id).collect::<Vec<_>>();
        for now in [start, start + REGISTRATION_TIMEOUT / 2] {
            unregistered.reap(&store, None, now).await;
            assert_eq!(ids().len(), 2);
        }
        store
            .update(|tx| tx.modify::<Node>(slow, |node| node.description = Some(NodeDescription::default())))
            .await
            .unwrap();
        unregistered.reap(&store, None, start + REGISTRATION_TIMEOUT).await;
        assert_eq!(ids(), [slow]);
    }
}
