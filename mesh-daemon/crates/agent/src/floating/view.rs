//! What gossip says of the other nodes that are eligible for a floating address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_cluster::gossip::{Liveness, Member, Members, NodeKey};
use mesh_model::id::NodeId;
use tokio::time::Instant;

use super::election::{Candidate, key_of};
use crate::peers::node_report::NodeReport;

/// The members, and since when each has been absent.
#[derive(Default)]
pub(super) struct View {
    pub(super) members: Arc<Members>,
    /// The report of each eligible node that is not down. It has a time while no daemon vouches for it.
    reports: BTreeMap<NodeId, (NodeReport, Option<Instant>)>,
}

/// The other eligible nodes of one address.
#[derive(Default)]
pub(super) struct Others {
    pub(super) count: usize,
    pub(super) candidates: Vec<Candidate>,
    /// Those that are not down, with their generations.
    pub(super) present: BTreeSet<(NodeId, u64)>,
    /// How many of those are under suspicion.
    pub(super) suspects: usize,
    /// Whether one may be the holder without this node knowing it yet.
    pub(super) has_unknown: bool,
}

impl Others {
    pub(super) fn has_holder(&self) -> bool {
        self.candidates.iter().any(|it| it.offer.holds)
    }
}

impl View {
    fn living(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&NodeKey(node.to_u128())).filter(|member| member.liveness != Liveness::Down)
    }

    pub(super) fn is_down(&self, node: NodeId) -> bool {
        self.members.get(&NodeKey(node.to_u128())).is_some_and(|member| member.liveness == Liveness::Down)
    }

    pub(super) fn misses_any(&self) -> bool {
        self.members.values().any(|member| member.liveness == Liveness::Down)
    }

    /// Whether another node that can hold an address has a session with the managers.
    pub(super) fn has_managed_node(&self) -> bool {
        self.reports
            .values()
            .any(|(report, absent_since)| absent_since.is_none() && !report.offers.is_empty() && !report.is_unmanaged)
    }

    /// The reports of those among these candidates that would take the address, and lack nothing.
    pub(super) fn fit<'a>(&'a self, others: &'a Others) -> impl Iterator<Item = &'a NodeReport> {
        let fit = others.candidates.iter().filter(|it| !it.offer.is_reluctant && !it.offer.lacks_port);
        fit.filter_map(|it| Some(&self.reports.get(&it.node)?.0))
    }

    /// Reads the reports of these nodes.
    pub(super) fn follow(&mut self, eligible: impl Iterator<Item = NodeId>) {
        let read = |node| {
            let member = self.living(node)?;
            let report = NodeReport::of(member)?;
            let is_absent = member.liveness == Liveness::Away || report.generation != member.generation;
            let since = self.reports.get(&node).and_then(|(_, since)| *since).unwrap_or_else(Instant::now);
            Some((node, (report, is_absent.then_some(since))))
        };
        self.reports = eligible.filter_map(read).collect();
    }

    pub(super) fn others(&self, address: IpAddr, eligible: &BTreeSet<NodeId>, own: NodeId) -> Others {
        let (mut others, key) = (Others::default(), key_of(address));
        for node in eligible.iter().copied().filter(|node| *node != own) {
            others.count += 1;
            others.present.extend(self.living(node).map(|member| (node, member.generation)));
            others.suspects += usize::from(self.living(node).is_some_and(|it| it.liveness == Liveness::Suspect));
            let Some((report, absent_since)) = self.reports.get(&node) else {
                others.has_unknown |=
                    self.living(node).is_some() || !self.members.contains_key(&NodeKey(node.to_u128()));
                continue;
            };
            let Some(offer) = report.offers.iter().copied().find(|offer| offer.key == key) else { continue };
            let grace = Duration::from_secs(report.grace.into());
            if absent_since.is_none_or(|since| offer.holds && since.elapsed() < grace) {
                others.candidates.push(Candidate { node, offer, is_absent: absent_since.is_some() });
            }
        }
        others
    }
}
