//! The requests that this node's proxies have sent to each replica.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use mesh_model::https::status::{ReplicaRequests, Requests};
use tokio::time::Instant;

use super::access_log::Reading;
use super::plan::Replica;

/// The requests of so long make one step of the last minute.
const STEP: Duration = Duration::from_secs(5);
const MINUTE: Duration = Duration::from_mins(1);
/// A replica that is gone is remembered for so long, as the measure of its successors.
const MEMORY: Duration = Duration::from_mins(10);

/// Its size follows that of the assignments.
#[derive(Default)]
pub(crate) struct Counts {
    /// The last owner of each address, and when it has left the plan.
    owners: BTreeMap<IpAddr, (Replica, Option<Instant>)>,
    replicas: BTreeMap<Replica, History>,
}

struct History {
    total: Requests,
    /// The latest steps with their beginnings, oldest first.
    steps: VecDeque<(Instant, Requests)>,
}

impl Counts {
    /// Learns whose the addresses are, and forgets the replicas that have long gone.
    pub(super) fn follow(&mut self, owners: &BTreeMap<IpAddr, Replica>, now: Instant) {
        self.owners
            .retain(|address, (_, left_at)| owners.contains_key(address) || now - *left_at.get_or_insert(now) < MEMORY);
        self.owners.extend(owners.iter().map(|(address, replica)| (*address, (replica.clone(), None))));
        let known = std::collections::BTreeSet::from_iter(self.owners.values().map(|(replica, _)| replica));
        self.replicas.retain(|replica, _| known.contains(replica));
    }

    pub(super) fn add(&mut self, reading: Reading, now: Instant) {
        for (address, requests) in reading {
            let Some((replica, _)) = self.owners.get(&address) else { continue };
            let empty = || History { total: Requests::default(), steps: VecDeque::new() };
            let History { total, steps } = self.replicas.entry(replica.clone()).or_insert_with(empty);
            *total += requests;
            match steps.back_mut().filter(|(begun, _)| now - *begun < STEP) {
                Some((_, step)) => *step += requests,
                None => steps.push_back((now, requests)),
            }
            steps.retain(|(begun, _)| now - *begun < MINUTE);
        }
    }

    pub(super) fn list(&self, now: Instant) -> impl Iterator<Item = ReplicaRequests> {
        self.replicas.iter().map(move |(Replica { service, task, name }, History { total, steps })| {
            let mut last_minute = Requests::default();
            steps.iter().filter(|(begun, _)| now - *begun < MINUTE).for_each(|(_, step)| last_minute += *step);
            ReplicaRequests { service: *service, task: *task, name: name.clone(), total: *total, last_minute }
        })
    }
}
