//! The addresses of tasks that take no new connections, and that this node's proxies may still dial. Other tasks answer for them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use mesh_model::assignment::{Assignments, Backend, ServiceEndpoint};
use mesh_model::https::PROXY_NETWORK_ID;
use mesh_model::id::{NetworkId, ServiceId, TaskId};
use mesh_model::service::Protocol;
use tokio::time::Instant;

use super::gossip_state::GossipState;

/// How long the address of a task that is gone is answered for.
const MEMORY: Duration = Duration::from_mins(5);
/// The most pairs of an address and a port on one node.
const MAX_STALE: usize = 16_384;

/// The stale ports of each service in a network.
pub(crate) type StaleAddresses = BTreeMap<(ServiceId, NetworkId), Vec<SocketAddr>>;

/// Whether a service publishes a port of the web.
pub(super) fn is_proxy(service: &ServiceEndpoint) -> bool {
    service.endpoint.ports.iter().any(|port| port.protocol == Protocol::Tcp && [80, 443].contains(&port.published_port))
}

/// The tasks with HTTP ports that this node's proxies may know, and when each has left the assignments.
#[derive(Default)]
pub(crate) struct Upstreams(BTreeMap<TaskId, (Backend, Option<Instant>)>);

impl Upstreams {
    pub(crate) fn follow(&mut self, assignments: &Assignments, gossip: &GossipState, now: Instant) -> StaleAddresses {
        let local = assignments.tasks.keys().filter_map(|task| assignments.backends.get(task));
        let proxies = local.filter(|it| it.service.and_then(|id| assignments.services.get(&id)).is_some_and(is_proxy));
        let networks = BTreeSet::from_iter(proxies.flat_map(|it| &it.networks).map(|it| it.network_id));
        if networks.is_empty() {
            self.0.clear();
            return StaleAddresses::new();
        }
        self.remember(assignments, now);
        let (drains, mut open, mut taken) = (gossip.drains(assignments), BTreeSet::new(), BTreeSet::new());
        let is_sound = |it: &Backend| it.serves() && !drains(it) && !gossip.stopped.contains(&it.id);
        for backend in assignments.backends.values() {
            for attachment in backend.networks.iter().filter(|it| networks.contains(&it.network_id)) {
                let ports = backend.listeners.iter().filter(|_| is_sound(backend));
                open.extend(ports.map(|port| (backend.service, attachment.network_id, *port)));
                taken.extend(attachment.addresses.iter().map(|it| (attachment.network_id, it.address)));
            }
        }
        let vips = assignments.services.values().flat_map(|service| &service.endpoint.vips);
        taken.extend(vips.map(|vip| (vip.network_id, vip.address.address)));
        let (mut stale, mut room) = (StaleAddresses::new(), MAX_STALE);
        // An address may have had several owners, of which the last counts.
        let mut unsound =
            Vec::from_iter(self.0.values().filter(|(task, left_at)| left_at.is_some() || !is_sound(task)));
        unsound.sort_by_key(|(_, left_at)| std::cmp::Reverse(*left_at));
        for (task, left_at) in unsound {
            let addresses =
                task.networks.iter().flat_map(|it| it.addresses.iter().map(|cidr| (it.network_id, cidr.address)));
            // A task outlasts its place in the proxy for sites, which would count the answers of a new release for it.
            let addresses = addresses.filter(|(network, _)| !task.draining || *network != PROXY_NETWORK_ID);
            for (network, address) in addresses.filter(|it| left_at.is_none() || taken.insert(*it)) {
                let ports = task.http_ports.iter().filter(|port| open.contains(&(task.service, network, **port)));
                let ports = Vec::from_iter(ports.take(room).map(|port| SocketAddr::new(address, *port)));
                room -= ports.len();
                task.service
                    .into_iter()
                    .for_each(|service| stale.entry((service, network)).or_default().extend(&ports));
            }
        }
        stale
    }

    fn remember(&mut self, assignments: &Assignments, now: Instant) {
        self.0.retain(|task, (known, left_at)| match assignments.backends.get(task) {
            Some(current) => current == known && left_at.is_none(),
            None => now - *left_at.get_or_insert(now) < MEMORY,
        });
        for backend in assignments.backends.values().filter(|backend| !backend.http_ports.is_empty()) {
            self.0.entry(backend.id).or_insert_with(|| (backend.clone(), None));
        }
    }
}
