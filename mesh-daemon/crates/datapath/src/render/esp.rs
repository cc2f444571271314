//! Renders which node each SA's mark stands for, and what that node may send.

use mesh_common::esp::SenderKey;

use super::super::esp::Peers;
use super::super::tables::Tables;
use crate::desired::Desired;
use crate::subnet::addr;
use crate::unresolved::Unresolved;

pub(super) fn render(desired: &Desired, tables: &mut Tables, waiting: &mut Vec<Unresolved>) {
    let peers = Peers::of(desired);
    tables.esp_peers = peers.by_mark.iter().map(|(mark, member)| (*mark, addr(member.vtep))).collect();
    let networks = peers.senders.iter().map(|(vtep, vni)| SenderKey::of_network(addr(*vtep), *vni));
    // From all nodes, so that `doctor` can probe the port before it is needed.
    let ports = desired.node.esp.udp_port.into_iter().flat_map(|port| {
        desired.nodes.iter().map(move |member| SenderKey::of_port(addr(member.vtep), port.get().to_be_bytes()))
    });
    let of_pairs = desired.nodes.iter().filter_map(|member| {
        Some(SenderKey::of_port(addr(member.vtep), desired.node.esp_port(member)?.get().to_be_bytes()))
    });
    tables.esp_senders = networks.chain(ports).chain(of_pairs).map(|key| (key, 1)).collect();
    let problem = || "its name has the same hash as another node's; rename it, or let it leave and rejoin".to_owned();
    waiting.extend(peers.ambiguous.iter().map(|vtep| Unresolved::Keys { vtep: *vtep, problem: problem() }));
}
