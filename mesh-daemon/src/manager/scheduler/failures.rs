//! Tracks recent task failures per node and service.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use jiff::Timestamp;

use crate::model::id::{NodeId, ServiceId};
use crate::model::meta::Version;

/// This many failures of a service within [`WINDOW`] rank a node last.
const MAX_FAILURES: usize = 5;
const WINDOW: Duration = Duration::from_mins(5);
/// Maximum number of entries; the oldest is evicted.
const CAPACITY: usize = 65_536;

/// Node, service and spec version.
type Key = (NodeId, ServiceId, Version);

/// Recent task failures.
#[derive(Debug, Default)]
pub struct Failures {
    times: HashMap<Key, VecDeque<Timestamp>>,
    order: VecDeque<Key>,
}

impl Failures {
    /// Records a failure.
    pub fn add(&mut self, node: NodeId, service: ServiceId, version: Version, now: Timestamp) {
        let key = (node, service, version);
        if !self.times.contains_key(&key) {
            if self.order.len() >= CAPACITY
                && let Some(oldest) = self.order.pop_front()
            {
                self.times.remove(&oldest);
            }
            self.order.push_back(key);
        }
        let times = self.times.entry(key).or_default();
        if times.len() >= MAX_FAILURES {
            times.pop_front();
        }
        times.push_back(now);
    }

    /// Whether the node ranks last for this spec version.
    pub(super) fn too_many(&self, node: NodeId, service: Option<ServiceId>, version: Version, now: Timestamp) -> bool {
        let times = service.and_then(|service| self.times.get(&(node, service, version)));
        let recent = |time: &&Timestamp| now.duration_since(**time).unsigned_abs() <= WINDOW;
        times.is_some_and(|times| times.iter().filter(recent).count() >= MAX_FAILURES)
    }
}
