//! Finds the services that are cut off on this node: they call one that works only on nodes that others reach and this one does not.
//!
//! The node reports them in its description. Peers then avoid their tasks here, and the leader moves those that can move.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_model::assignment::Assignments;
use tokio::time::Instant;

use crate::desired::GossipState;
use crate::snapshot::AgentSnapshot;

/// How long a service must be unreachable before it counts, so that a lossy link moves nothing.
const UNREACHABLE_DELAY: Duration = Duration::from_secs(3);
/// The most services that a node reports. Every node gets the list.
const MAX_CUT_OFF: usize = 256;

/// The unreachable services by name, and since when each has been.
#[derive(Default)]
pub(crate) struct Unreachable(BTreeMap<String, Instant>);

impl Unreachable {
    fn follow(&mut self, names: BTreeSet<String>, now: Instant) {
        let since = |name: String| {
            let since = self.0.get(&name).copied().unwrap_or(now);
            (name, since)
        };
        self.0 = names.into_iter().map(since).collect();
    }

    fn lasting(&self, now: Instant) -> BTreeSet<String> {
        self.0.iter().filter(|(_, since)| now - **since >= UNREACHABLE_DELAY).map(|(name, _)| name.clone()).collect()
    }
}

impl AgentSnapshot {
    /// Records which services this node does not reach.
    pub(crate) fn put_reach(&self, gossip_state: &GossipState, assignments: &Assignments) {
        self.put_stranded(gossip_state.is_stranded(assignments));
        let names = gossip_state.unreachable(assignments);
        self.unreachable.lock().follow(names, Instant::now());
    }

    /// The names of the services that this node has not reached for some seconds, although others do.
    pub(crate) fn unreachable_services(&self) -> BTreeSet<String> {
        self.unreachable.lock().lasting(Instant::now())
    }

    /// The names of the services that have ever called an unreachable one from this node. They stay when their tasks have left, so
    /// that none returns.
    #[must_use]
    pub fn cut_off_services(&self) -> BTreeSet<String> {
        let unreachable = self.unreachable_services();
        if unreachable.is_empty() {
            return unreachable;
        }
        let services = BTreeSet::from_iter(self.service_names().into_values());
        let pairs = self.pairs.lock();
        let calls = pairs.rows(None).filter(|row| unreachable.contains(row.destination));
        let callers: BTreeSet<_> = calls.map(|row| row.source).filter(|name| services.contains(*name)).collect();
        callers.into_iter().take(MAX_CUT_OFF).map(str::to_owned).collect()
    }
}

#[test]
fn a_service_counts_once_it_has_been_unreachable_without_a_break() {
    let (mut unreachable, start) = (Unreachable::default(), Instant::now());
    let names = |names: &[&str]| BTreeSet::from_iter(names.iter().map(|name| (*name).to_owned()));
    unreachable.follow(names(&["cache", "db"]), start);
    unreachable.follow(names(&["db"]), start + UNREACHABLE_DELAY / 3);
    unreachable.follow(names(&["cache", "db"]), start + UNREACHABLE_DELAY / 2);
    assert_eq!(unreachable.lasting(start + UNREACHABLE_DELAY / 2), names(&[]));
    assert_eq!(unreachable.lasting(start + UNREACHABLE_DELAY), names(&["db"]));
}
