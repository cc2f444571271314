//! Finds the services that are cut off on this node: they call one that works only on nodes that others reach and this one does not.
//!
//! The node reports them in its description. Peers then avoid their tasks here, and the leader moves those that can move.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// How long a service must be unreachable before it counts, so that a lossy link moves nothing.
const UNREACHABLE_DELAY: Duration = Duration::from_secs(3);

/// The unreachable services by name, and since when each has been.
#[derive(Clone, Default)]
pub(crate) struct Unreachable(BTreeMap<String, Instant>);

impl Unreachable {
    pub(crate) fn follow(&mut self, names: BTreeSet<String>, now: Instant) {
        let since = |name: String| {
            let since = self.0.get(&name).copied().unwrap_or(now);
            (name, since)
        };
        self.0 = names.into_iter().map(since).collect();
    }

    /// The names of the services that this node has not reached for some seconds, although others do.
    pub(crate) fn lasting(&self, now: Instant) -> BTreeSet<String> {
        self.0.iter().filter(|(_, since)| now - **since >= UNREACHABLE_DELAY).map(|(name, _)| name.clone()).collect()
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
