//! Tells the leader which nodes are alive, dead or restarting.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_cluster::gossip::{self, NodeKey};
use mesh_model::id::NodeId;
use mesh_model::node::Node;
use mesh_store::Store;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::dispatcher::{Gossip, Presence};

/// The default restart grace period (`--restart-grace`).
const RESTART_GRACE: Duration = Duration::from_secs(60);
/// Interval and timeout of TCP probes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of concurrent probes.
const MAX_IN_FLIGHT: usize = 64;

/// Publishes liveness from gossip. Gossip does not know a node whose daemon stopped before this one started, so such
/// nodes are probed directly for one grace period.
pub(super) async fn watch(
    mut members: watch::Receiver<Arc<gossip::Members>>,
    store: &Store,
    presence: &watch::Sender<Presence>,
) {
    let began = Instant::now();
    let mut held = BTreeSet::new();
    loop {
        let mut now = gossip::Members::clone(&members.borrow_and_update());
        // After a power cut, the others may still be booting.
        now.retain(|_, member| member.was_heard());
        let unknown = held.iter().map(|node| (*node, Gossip::Away));
        let known = now.iter().map(|(node, member)| (NodeId::from_u128(node.0), gossip_of(member)));
        presence.send_replace(unknown.chain(known).collect());
        let looks = began.elapsed() < RESTART_GRACE;
        tokio::select! {
            changed = members.changed() => if changed.is_err() {
                return;
            },
            found = restarting_nodes(&now, store), if looks => held = found,
            () = sleep(POLL_INTERVAL), if !looks && !held.is_empty() => held.clear(),
        }
    }
}

const fn gossip_of(member: &gossip::Member) -> Gossip {
    match member.liveness {
        gossip::Liveness::Alive | gossip::Liveness::Suspect => Gossip::Alive,
        gossip::Liveness::Away => Gossip::Away,
        gossip::Liveness::Down if member.has_ended => Gossip::Ended,
        gossip::Liveness::Down => Gossip::Silent,
    }
}

/// Nodes unknown to gossip whose gossip port accepts connections.
async fn restarting_nodes(members: &gossip::Members, store: &Store) -> BTreeSet<NodeId> {
    sleep(POLL_INTERVAL).await;
    let view = store.view();
    let leads = |node: &Node| node.manager.as_ref().is_some_and(|manager| manager.leader);
    let unknown = view.nodes().iter().filter(|node| !leads(node) && !members.contains_key(&NodeKey(node.id.to_u128())));
    let targets: Vec<_> = unknown.filter_map(|node| Some((node.id, node.gossip_addr?))).collect();
    // No async closure: rustc 1.95 crashes on one here in incremental builds.
    let looks = targets.into_iter().map(|(node, address)| async move {
        let taken = timeout(POLL_INTERVAL, TcpStream::connect(address)).await;
        matches!(taken, Ok(Ok(_))).then_some(node)
    });
    stream::iter(looks).buffer_unordered(MAX_IN_FLIGHT).filter_map(std::future::ready).collect().await
}
