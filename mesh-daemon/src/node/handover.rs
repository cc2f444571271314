//! Keeps the nodes with a leader that can lead them: another one would take their silence for their end.
//!
//! Raft tells a leader late that it is none any more, if it is cut off from the managers or its disk hangs. And a leader dials its
//! followers, while nodes dial the leader: behind a firewall that closes its port it keeps its quorum, and has no session.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::cluster::raft::{Raft, RaftId};
use crate::manager::dispatcher::Dispatcher;

/// Long enough for nodes to find a new leader, and shorter than they may be silent.
const UNREACHED_TIMEOUT: Duration = Duration::from_secs(7);
/// Longer than any election timeout: by now the others have a leader, if they can.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The other voters that have answered lately, the one with the longest log last.
fn answering(raft: &Raft) -> Vec<RaftId> {
    let (voters, mut others) = (raft.status().voters, Vec::from_iter(raft.followers()));
    others.retain(|(id, it)| voters.contains_key(id) && it.silent.is_some_and(|silent| silent < QUORUM_TIMEOUT));
    others.sort_by_key(|(_, follower)| follower.matched);
    others.into_iter().map(|(id, _)| id).collect()
}

/// Runs while this manager leads; `leads` has the term for as long as it takes sessions.
pub(super) async fn lead(raft: &Raft, dispatcher: &Dispatcher, leads: &watch::Sender<Option<u64>>, term: u64) {
    let mut reached = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let (others, quorum) = (answering(raft), raft.status().voters.len() / 2 + 1);
        let now = (others.len() + 1 >= quorum).then_some(term);
        if leads.send_if_modified(|before| std::mem::replace(before, now) != now) && now.is_none() {
            tracing::warn!("too few managers answer this leader: it ends its sessions, so that nodes look for another");
        }
        if dispatcher.is_reached() || now.is_none() {
            reached = Instant::now();
        }
        // They cannot ask this one for its vote.
        if let Some(next) = others.last().filter(|_| others.len() >= quorum && reached.elapsed() >= UNREACHED_TIMEOUT) {
            tracing::warn!("no node reaches this leader, so another is to lead: is its management port open?");
            if let Err(error) = raft.transfer_leadership(*next).await {
                tracing::debug!(%error, "the lead is not seen to move");
            }
            reached = Instant::now();
        }
    }
}
