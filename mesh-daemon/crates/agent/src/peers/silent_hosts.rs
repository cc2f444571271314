//! Tells a dead host from a dead daemon.
//!
//! Gossip declares both dead. The tasks of a stopped or locked daemon still serve, and its kernel refuses a connection to the gossip
//! port. A host that gives no answer at all would leave the clients of its tasks waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use mesh_model::id::NodeId;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The time of one attempt to connect.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A host is silent after so many attempts: as long as the managers wait by default.
const MAX_ATTEMPTS: u32 = 16;
/// The hosts that are probed, with a socket each. The clients of further ones wait.
const MAX_HOSTS: usize = 256;

/// The probes of the dead nodes.
#[derive(Default)]
pub(super) struct SilentHosts {
    hosts: BTreeMap<NodeId, ProbedHost>,
    /// One round, with an attempt for each host.
    attempts: JoinSet<(NodeId, bool)>,
}

struct ProbedHost {
    /// The host's gossip address.
    address: SocketAddr,
    /// The unanswered attempts in a row.
    missed: u32,
}

impl SilentHosts {
    /// Probes these nodes from now on, and returns those that are silent.
    pub(super) fn follow(&mut self, dead: impl Iterator<Item = (NodeId, SocketAddr)>) -> BTreeSet<NodeId> {
        let missed = |node| self.hosts.get(&node).map_or(0, |host| host.missed);
        self.hosts =
            dead.take(MAX_HOSTS).map(|(node, address)| (node, ProbedHost { address, missed: missed(node) })).collect();
        self.hosts.iter().filter(|(_, host)| host.missed >= MAX_ATTEMPTS).map(|(node, _)| *node).collect()
    }

    /// Waits until a host has become silent, or answers again. Cancelling it loses no result.
    pub(super) async fn changed(&mut self) {
        loop {
            if self.attempts.is_empty() {
                for (&node, &ProbedHost { address, .. }) in &self.hosts {
                    self.attempts.spawn(async move { (node, is_unanswered(address).await) });
                }
            }
            let Some(attempt) = self.attempts.join_next().await else { return std::future::pending().await };
            let Ok((node, is_missed)) = attempt else { continue };
            let Some(ProbedHost { missed, .. }) = self.hosts.get_mut(&node) else { continue };
            let was_silent = *missed >= MAX_ATTEMPTS;
            *missed = if is_missed { missed.saturating_add(1) } else { 0 };
            if was_silent != (*missed >= MAX_ATTEMPTS) {
                return;
            }
        }
    }
}

async fn is_unanswered(address: SocketAddr) -> bool {
    let deadline = Instant::now() + PROBE_INTERVAL;
    let Ok(connected) = timeout_at(deadline, TcpStream::connect(address)).await else { return true };
    let failure = connected.err().map(|error| error.kind());
    sleep_until(deadline).await;
    matches!(failure, Some(ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable))
}
