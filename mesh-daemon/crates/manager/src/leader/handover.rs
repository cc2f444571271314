//! Moves nodes away from a leader that cannot serve them, before they are marked down.
//!
//! Raft deposes a leader late if it is partitioned or its disk hangs. Also, a leader connects to its followers, but
//! nodes connect to the leader: if a firewall closes its port, it keeps its quorum and has no sessions.

use std::time::Duration;

use mesh_base::report::chain;
use mesh_cluster::raft::{Raft, RaftId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::dispatcher::Dispatcher;

/// Long enough for nodes to find a new leader, and shorter than the heartbeat timeout.
const UNREACHED_TIMEOUT: Duration = Duration::from_secs(7);
/// Longer than any election timeout: by now the others have a leader, if they can.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The other voters that responded recently, sorted by match index.
fn answering(raft: &Raft) -> Vec<RaftId> {
    let voters = raft.status().voters;
    let mut others = Vec::from_iter(raft.followers());
    others.retain(|(id, follower)| {
        voters.contains_key(id) && follower.silent.is_some_and(|silent| silent < QUORUM_TIMEOUT)
    });
    others.sort_by_key(|(_, follower)| follower.matched);
    others.into_iter().map(|(id, _)| id).collect()
}

/// Runs while this manager is leader. `leads` holds the term while it accepts sessions.
pub(super) async fn lead(raft: &Raft, dispatcher: &Dispatcher, leads: &watch::Sender<Option<u64>>, term: u64) {
    let mut reached = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let others = answering(raft);
        let quorum = raft.status().voters.len() / 2 + 1;
        let now = (others.len() + 1 >= quorum).then_some(term);
        if leads.send_if_modified(|before| std::mem::replace(before, now) != now) && now.is_none() {
            tracing::warn!("leader lost its quorum; closing sessions so that nodes find the new leader");
        }
        if dispatcher.is_reached() || now.is_none() {
            reached = Instant::now();
        }
        // The others need a quorum of their own: they cannot request this manager's vote.
        if let Some(next) = others.last().filter(|_| others.len() >= quorum && reached.elapsed() >= UNREACHED_TIMEOUT) {
            tracing::warn!("no node reaches this leader; transferring leadership (is its management port open?)");
            if let Err(error) = raft.transfer_leadership(*next).await {
                tracing::debug!(error = chain(&error), "leadership transfer not confirmed");
            }
            reached = Instant::now();
        }
    }
}
