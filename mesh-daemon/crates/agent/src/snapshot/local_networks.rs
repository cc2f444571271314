//! Reports the node's networks and task links, for `docker inspect`.

use std::collections::BTreeSet;

use mesh_model::assignment::{Backend, PeerNode};
use mesh_model::id::NetworkId;
use mesh_model::local_network::{LocalLink, LocalNetworks};

use super::AgentSnapshot;
use crate::network::bridge_network;

impl AgentSnapshot {
    /// The node's networks and task links; only the bridge network while no agent runs.
    #[must_use]
    pub fn local_networks(&self) -> LocalNetworks {
        let bridge_gateways = bridge_network::addresses(bridge_network::GATEWAY);
        let mut local = LocalNetworks { bridge_gateways, ..LocalNetworks::default() };
        let task_links = self.runners.read().links.clone();
        let Some(links) = task_links.map(|links| links.borrow().clone()) else { return local };
        let assignments = &self.assignments.read();
        let mut used = BTreeSet::new();
        for task in assignments.tasks.values().map(|assigned| &assigned.task) {
            if !task.status.state.is_terminal() {
                used.extend(task.networks.iter().map(|attachment| attachment.network_id));
            }
            let Some(linked) = links.get(&task.id) else { continue };
            let overlays = task.networks.iter().enumerate();
            let overlays = overlays.map(|(index, attachment)| {
                (attachment.link.unwrap_or(index), Some(attachment.network_id), &attachment.addresses)
            });
            let bridge = task.bridge_link().map(|number| (number, None, &linked.own));
            for (number, network, addresses) in overlays.chain(bridge) {
                let link = LocalLink { mac: task.id.mac(number), addresses: addresses.clone() };
                local.links.insert((task.id, network), link);
            }
            local.ports.insert(task.id, linked.ports.clone());
        }
        let overlays =
            assignments.networks.values().filter(|network| network.spec.ingress || used.contains(&network.id));
        local.overlays = overlays.cloned().collect();
        local
    }

    /// The nodes with a task in a network. Every node is in the ingress network.
    #[must_use]
    pub fn network_peers(&self, network: NetworkId) -> Vec<PeerNode> {
        let assignments = &self.assignments.read();
        let is_ingress = assignments.networks.get(&network).is_some_and(|network| network.spec.ingress);
        let is_attached =
            |backend: &&Backend| backend.networks.iter().any(|attachment| attachment.network_id == network);
        let nodes: BTreeSet<_> =
            assignments.backends.values().filter(is_attached).map(|backend| backend.node).collect();
        assignments.members.values().filter(|member| is_ingress || nodes.contains(&member.id)).cloned().collect()
    }
}
