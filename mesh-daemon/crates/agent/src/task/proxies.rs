//! What a task knows of the proxies that dial it, and at which ports another task can answer them in its place.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_datapath::responses::{ResponseMap, response_flag, uptime};
use mesh_model::task::Task;

use super::TaskRunner;
use crate::desired::is_rigid;
use crate::outliers::links_of;

/// The connections of proxies to a task's own address.
#[derive(Default)]
pub(super) struct ProxyDials {
    /// Whether there was one at a port for which other tasks can answer.
    pub(super) are_substituted: bool,
    /// The time since the last one at any other port.
    pub(super) other_ago: Option<Duration>,
}

impl TaskRunner {
    /// Reads the HTTP ports for the next report, and returns whether they have changed. A port without a client so far is taken to be
    /// what it is in the other tasks. One that closes stays, since proxies still dial it.
    pub(super) fn read_http_ports(&mut self) -> bool {
        let Ok(assigned) = self.assigned() else { return false };
        let (task, mut candidates) = (&assigned.task, BTreeSet::new());
        let lacks_substitution = self.shared.snapshot.peers.read().lacks_substitution;
        let assignments = self.shared.snapshot.assignments.read();
        let is_replaceable = self.is_stateless
            && !lacks_substitution
            && task.service_id.is_some_and(|service| !is_rigid(&assignments, service));
        let before = assignments.backends.get(&self.id).into_iter().flat_map(|own| &own.http_ports);
        let mut known = BTreeSet::from_iter(before.chain(&self.http_ports).copied());
        if is_replaceable {
            candidates.extend(self.listeners.iter().chain(&known).copied());
        }
        if !candidates.is_subset(&known) {
            let siblings = assignments.backends.values().filter(|it| it.service == task.service_id);
            known.extend(siblings.flat_map(|sibling| &sibling.http_ports));
        }
        drop(assignments);
        let map = if candidates.is_empty() { None } else { ResponseMap::open(&self.shared.pins) };
        let is_http = |port: &u16| {
            let links = map.iter().flat_map(|map| map.at(&links_of(self.id, task.networks.len()), *port));
            match links.fold(0, |flags, link| flags | link.flags) {
                0 => known.contains(port),
                flags => flags == response_flag::HTTP,
            }
        };
        let ports = candidates.into_iter().filter(is_http).collect();
        std::mem::replace(&mut self.http_ports, ports) != self.http_ports
    }

    /// Those at these ports. Only what the assignments say counts as known to the proxies' nodes.
    pub(super) fn proxy_dials(&self, task: &Task, ports: &BTreeSet<u16>) -> ProxyDials {
        let (links, mut dials) = (links_of(self.id, task.own_networks().len()), ProxyDials::default());
        let Some(map) = ResponseMap::open(&self.shared.pins) else { return dials };
        for port in ports {
            let Some(second @ 1..) = map.at(&links, *port).iter().map(|link| link.proxied_at).max() else { continue };
            let assignments = &self.shared.snapshot.assignments.read();
            let is_http = assignments.backends.get(&self.id).is_some_and(|own| own.http_ports.contains(port));
            let shares_networks = |sibling: &mesh_model::assignment::Backend| {
                task.networks.iter().all(|own| sibling.networks.iter().any(|it| it.network_id == own.network_id))
            };
            if is_http && assignments.serving_beside(task).all(|it| it.listeners.contains(port) && shares_networks(it))
            {
                dials.are_substituted = true;
            } else {
                let ago = uptime().saturating_sub(Duration::from_secs(second.into()));
                dials.other_ago = dials.other_ago.into_iter().chain([ago]).min();
            }
        }
        dials
    }
}
