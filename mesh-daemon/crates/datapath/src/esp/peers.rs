//! The nodes that this node exchanges encrypted traffic with. Pure.
//!
//! Two nodes are peers if they encrypt all their traffic, both have a task in an encrypted network, or one has a task of a service with encrypted ports.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use aws_lc_rs::digest::{SHA256, digest};
use mesh_common::esp::{encrypted_ingress, is_encrypted};

use crate::desired::{Desired, LocalNode, Member, PairEncryption, Service};

/// The peers of a node.
#[derive(Debug, Default)]
pub(crate) struct Peers<'a> {
    /// By the `skb` mark that their inbound SAs set.
    pub(crate) by_mark: BTreeMap<u32, &'a Member>,
    /// The VTEP of each, with every VNI that it may send.
    pub(crate) senders: BTreeSet<(IpAddr, u32)>,
    /// Nodes that are left out because another has their mark.
    pub(crate) ambiguous: Vec<IpAddr>,
}

impl<'a> Peers<'a> {
    pub(crate) fn of(desired: &'a Desired) -> Self {
        let mut peers = Self::default();
        if !is_used(desired) {
            return peers;
        }
        let encrypted = desired.networks.iter().filter(|network| is_encrypted(network.vni));
        let vnis: BTreeMap<_, _> = encrypted.map(|network| (&network.name, network.vni)).collect();
        let services = desired.services().filter(|service| has_encrypted_ports(service, &desired.node));
        let services: BTreeSet<_> = services.map(|service| &service.name).collect();
        let (mut networks, mut hosts) = (BTreeMap::<_, BTreeSet<u32>>::new(), BTreeSet::new());
        for endpoint in desired.endpoints() {
            if let Some(vni) = vnis.get(&endpoint.network) {
                networks.entry(&endpoint.node).or_default().insert(*vni);
            }
            if endpoint.service.as_ref().is_some_and(|service| services.contains(service)) {
                hosts.insert(&endpoint.node);
            }
        }
        let own = networks.remove(&desired.node.name).unwrap_or_default();
        for member in desired.nodes.iter() {
            let shared = networks.get(&member.name).into_iter().flat_map(|its| its.intersection(&own)).copied();
            // Every node is an ingress node.
            let has_ports = hosts.contains(&desired.node.name) || hosts.contains(&member.name);
            // The echoes of its probes have that VNI too.
            let is_pair = member.encryption != PairEncryption::Off;
            let ingress = desired.node.ingress_vni.filter(|_| has_ports || is_pair).map(encrypted_ingress);
            let vnis = Vec::from_iter(shared.chain(ingress));
            if is_pair || !vnis.is_empty() {
                peers.add(member, &vnis);
            }
        }
        peers
    }

    fn add(&mut self, member: &'a Member, vnis: &[u32]) {
        let Entry::Vacant(entry) = self.by_mark.entry(mark(&member.name)) else {
            return self.ambiguous.push(member.vtep);
        };
        entry.insert(member);
        self.senders.extend(vnis.iter().map(|vni| (member.vtep, *vni)));
    }
}

/// Whether anything is encrypted.
pub(super) fn is_used(desired: &Desired) -> bool {
    desired.has_encrypted_pairs()
        || desired.networks.iter().any(|network| is_encrypted(network.vni))
        || desired.services().any(|service| has_encrypted_ports(service, &desired.node))
}

/// Whether the service has published ports whose traffic is encrypted between nodes.
pub(crate) fn has_encrypted_ports(service: &Service, node: &LocalNode) -> bool {
    service.is_published() && (service.encrypted || node.ingress_vni.is_some_and(is_encrypted))
}

/// The `skb` mark of packets that were decrypted with a key of this node. It follows from the name, which the node does not choose
/// and which outlasts the daemon as the SAs do. The top bit keeps it apart from 0 and [`mesh_common::esp::MARK`].
pub fn mark(name: &str) -> u32 {
    digest(&SHA256, name.as_bytes()).as_ref().first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes)) | 1 << 31
}
