//! The upstream servers that are asked last, because they have not answered a query at all.
//!
//! The order of servers has a meaning: the first may know names that the others deny. So a laggard gets probes, one at a time, and has
//! its place back as soon as it answers one.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use parking_lot::Mutex;
use tokio::task::JoinSet;

/// The laggards, each with its probe, which tells whether it has answered.
#[derive(Debug, Default)]
pub(super) struct Laggards(Mutex<BTreeMap<SocketAddr, JoinSet<bool>>>);

impl Laggards {
    pub(super) fn add<P>(&self, server: SocketAddr, probe: impl Fn(SocketAddr) -> P)
    where
        P: Future<Output = bool> + Send + 'static,
    {
        self.0.lock().entry(server).or_insert_with(|| JoinSet::from_iter([probe(server)]));
    }

    /// Moves the laggards to the end, and probes those that have no probe under way.
    pub(super) fn sort<P>(&self, servers: &mut [SocketAddr], probe: impl Fn(SocketAddr) -> P)
    where
        P: Future<Output = bool> + Send + 'static,
    {
        let mut laggards = self.0.lock();
        laggards
            .retain(|server, probing| servers.contains(server) && !matches!(probing.try_join_next(), Some(Ok(true))));
        for (server, probing) in laggards.iter_mut().filter(|(_, probing)| probing.is_empty()) {
            probing.spawn(probe(*server));
        }
        servers.sort_by_key(|server| laggards.contains_key(server));
    }
}
