//! Keeps the DNS zone in sync with the assignments.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use mesh_base::report::chain;
use mesh_dns::{Host, NetworkKey, Owner, Service, Zone};
use mesh_model::assignment::{Assignments, Backend, changed_keys};
use mesh_model::https::PROXY_NETWORK_ID;
use mesh_model::id::NetworkId;
use mesh_model::network::{HOST_ID, Network};
use mesh_model::service::EndpointMode;
use mesh_model::task::NetworkAttachment;

use crate::desired::{GossipState, GroupId, Slicer};

/// The DNS record of a service or task in one network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Record {
    Service(Service),
    Host(Host),
}

type Records = BTreeMap<(NetworkKey, u128), Record>;

/// The zone, and what it has been given.
pub(crate) struct SwarmZone {
    zone: Arc<Zone>,
    slicer: Slicer,
    networks: OrdMap<NetworkId, Network>,
    records: BTreeMap<GroupId, Records>,
    /// The records that groups are to have once the data path has applied their addresses.
    held_back: BTreeMap<GroupId, Records>,
}

impl SwarmZone {
    pub(crate) fn new(zone: Arc<Zone>) -> Self {
        Self {
            zone,
            slicer: Slicer::default(),
            networks: OrdMap::new(),
            records: BTreeMap::new(),
            held_back: BTreeMap::new(),
        }
    }

    /// Updates the records of the groups that have changed. New ones are held back unless `is_applied`.
    pub(crate) fn follow(&mut self, assignments: &Assignments, gossip_state: &GossipState, is_applied: bool) {
        self.follow_networks(assignments);
        for group in self.slicer.follow(assignments, gossip_state, &BTreeMap::new()) {
            self.held_back.insert(group, records(&self.slicer.slice(group).assignments, gossip_state));
        }
        let is_first = self.records.is_empty();
        for (group, wanted) in std::mem::take(&mut self.held_back) {
            let known = self.records.remove(&group).unwrap_or_default();
            let now = if is_applied || is_first { wanted.clone() } else { without_additions(wanted.clone(), &known) };
            self.replace(&known, &now);
            self.held_back.extend((now != wanted).then_some((group, wanted)));
            self.records.extend((!now.is_empty()).then_some((group, now)));
        }
    }

    /// Whether the groups have these records, and no others.
    #[cfg(test)]
    pub(crate) fn has(&self, expected: &Records) -> bool {
        BTreeMap::from_iter(self.records.values().flatten()).into_iter().eq(expected)
    }

    fn follow_networks(&mut self, assignments: &Assignments) {
        let describe = |network: &Network| {
            (network.spec.annotations.name.clone(), Vec::from_iter(network.subnets.iter().map(|subnet| subnet.subnet)))
        };
        for id in changed_keys(&self.networks, &assignments.networks) {
            match [&self.networks, &assignments.networks].map(|networks| networks.get(&id).map(describe)) {
                [before, now] if before == now => {}
                [_, Some((name, subnets))] => self.zone.put_network(key(id), &name, subnets),
                [_, None] => self.zone.remove_network(key(id)),
            }
        }
        self.networks.clone_from(&assignments.networks);
    }

    fn replace(&self, known: &Records, now: &Records) {
        for (network, owner) in known.keys().filter(|key| !now.contains_key(key)) {
            self.zone.remove(*network, Owner(*owner));
        }
        for ((network, owner), record) in now {
            if known.get(&(*network, *owner)) == Some(record) {
                continue;
            }
            let put = match record {
                Record::Service(service) => self.zone.put_service(*network, Owner(*owner), service),
                Record::Host(host) => self.zone.put_host(*network, Owner(*owner), host),
            };
            if let Err(error) = put {
                tracing::warn!(error = chain(&error), "dns: failed to add a record");
            }
        }
    }
}

pub(super) fn key(network: NetworkId) -> NetworkKey {
    NetworkKey(network.to_u128())
}

/// Restricts `now` to known records: removals take effect at once, additions later.
fn without_additions(now: Records, known: &Records) -> Records {
    let still = |(key, record)| {
        let record = match (record, known.get(&key)?) {
            (Record::Service(mut service), Record::Service(before)) => {
                let tasks: Vec<_> = service.tasks.iter().copied().filter(|task| before.tasks.contains(task)).collect();
                if !tasks.is_empty() {
                    service.tasks = tasks;
                }
                service.vips.clone_from(&before.vips);
                Record::Service(service)
            }
            (record, _) => record,
        };
        Some((key, record))
    };
    now.into_iter().filter_map(still).collect()
}

/// Tasks in the `host` network use the host's DNS, and those in the proxies' network have nothing to do with each other.
fn has_names(attachment: &&NetworkAttachment) -> bool {
    ![HOST_ID, PROXY_NETWORK_ID].contains(&attachment.network_id)
}

fn host(backend: &Backend, attachment: &NetworkAttachment) -> Record {
    // Aliases of a service's task belong to the service and resolve to its VIP.
    let aliases = attachment.aliases.iter().filter(|_| backend.service.is_none());
    let names = [&backend.name].into_iter().chain(&backend.host_names).chain(aliases).cloned().collect();
    Record::Host(Host { names, addresses: attachment.addresses.iter().map(|cidr| cidr.address).collect() })
}

/// The records of all networks. Draining, unstarted and removed tasks have none, nor have those of dead nodes if others serve.
pub(crate) fn records(assignments: &Assignments, gossip_state: &GossipState) -> Records {
    let mut records = Records::new();
    let mut of_service: BTreeMap<_, Vec<IpAddr>> = BTreeMap::new();
    let mut called: BTreeMap<_, BTreeSet<&String>> = BTreeMap::new();
    let serving = || {
        let backends = assignments.backends.values().filter(|backend| !backend.draining && !backend.is_non_serving);
        backends.filter(|backend| !gossip_state.stopped.contains(&backend.id))
    };
    let is_dead = |backend: &Backend| gossip_state.dead.contains(&backend.node);
    let living: BTreeSet<_> =
        serving().filter(|backend| !is_dead(backend)).filter_map(|backend| backend.service).collect();
    // A client outlasts a short outage, but not a name that does not exist.
    for backend in serving()
        .filter(|backend| !is_dead(backend) || backend.service.is_none_or(|service| !living.contains(&service)))
    {
        for attachment in backend.networks.iter().filter(has_names) {
            if let Some(service) = backend.service {
                let addresses = attachment.addresses.iter().map(|cidr| cidr.address);
                of_service.entry((service, attachment.network_id)).or_default().extend(addresses);
                called.entry((service, attachment.network_id)).or_default().extend(&attachment.aliases);
            }
            records.insert((key(attachment.network_id), backend.id.to_u128()), host(backend, attachment));
        }
    }
    for backend in assignments.backends.values().filter(|backend| backend.awaits_ports) {
        for attachment in backend.networks.iter().filter(has_names) {
            records.insert((key(attachment.network_id), backend.id.to_u128()), host(backend, attachment));
        }
    }
    let placed: BTreeSet<_> = of_service.keys().map(|(service, _)| *service).collect();
    for service in assignments.services.values() {
        let own = service.networks.iter().map(|network| network.network_id).filter(|network| *network != HOST_ID);
        let own: BTreeSet<_> = own.collect();
        for network in own {
            let attachments = service.networks.iter().filter(|attachment| attachment.network_id == network);
            let aliases = attachments.flat_map(|attachment| &attachment.aliases);
            let mut names = vec![service.name.clone()];
            names.extend(aliases.filter(|alias| **alias != service.name).cloned());
            let vips = match service.mode {
                EndpointMode::Vip => {
                    let vips = service.endpoint.vips.iter().filter(|vip| vip.network_id == network);
                    vips.map(|vip| vip.address.address).collect()
                }
                EndpointMode::Dnsrr => Vec::new(),
            };
            let tasks = of_service.remove(&(service.id, network)).unwrap_or_default();
            // The network was just added and has no tasks yet: let clients resolve the service in another shared network.
            if tasks.is_empty() && placed.contains(&service.id) {
                continue;
            }
            records.insert((key(network), service.id.to_u128()), Record::Service(Service { names, vips, tasks }));
        }
    }
    // While an update moves tasks between networks, the service still resolves in the old one.
    for ((id, network), tasks) in of_service {
        let is_ingress = assignments.networks.get(&network).is_some_and(|network| network.spec.ingress);
        let Some(service) = assignments.services.get(&id).filter(|_| !is_ingress) else { continue };
        let aliases = called.remove(&(id, network)).unwrap_or_default();
        let mut names = vec![service.name.clone()];
        names.extend(aliases.into_iter().filter(|alias| **alias != service.name).cloned());
        let vips = service.endpoint.vips.iter().filter(|vip| vip.network_id == network);
        let former = Record::Service(Service { names, vips: vips.map(|vip| vip.address.address).collect(), tasks });
        records.entry((key(network), id.to_u128())).or_insert(former);
    }
    records
}

#[cfg(test)]
mod tests {
    use super::*;
    use mesh_model::assignment::{Backend, ServiceEndpoint};
    use mesh_model::id::{NodeId, ServiceId, TaskId};
    use mesh_model::service::{Endpoint, Vip};
    use mesh_model::task::NetworkAttachmentSpec;

    /// In a stack, services know each other by aliases.
    #[test]
    fn an_alias_of_a_service_leads_to_its_vip_alone() {
        let (service, network_id, aliases) = (ServiceId::from_u128(1), NetworkId::from_u128(2), vec!["web".to_owned()]);
        let (id, node) = (TaskId::from_u128(3), NodeId::from_u128(4));
        let attachment = |service| {
            let address = "10.0.1.3/24".parse().unwrap();
            let attachment = NetworkAttachment {
                network_id,
                link: None,
                addresses: vec![address],
                aliases: aliases.clone(),
                driver_options: BTreeMap::new(),
            };
            let (name, networks, host_names) = ("shop_web.1".to_owned(), vec![attachment], vec!["web-1".to_owned()]);
            Backend { name, networks, host_names, ..Backend::new(id, service, node) }
        };
        let vip = Vip { network_id, address: "10.0.1.2/24".parse().unwrap() };
        let reachable = ServiceEndpoint {
            is_imported: false,
            id: service,
            name: "shop_web".to_owned(),
            labels: BTreeMap::new(),
            mode: EndpointMode::Vip,
            endpoint: Endpoint { vips: vec![vip], ..Endpoint::default() },
            networks: vec![NetworkAttachmentSpec {
                network_id,
                aliases: aliases.clone(),
                driver_options: BTreeMap::new(),
                addresses: Vec::new(),
            }],
        };
        let called = |assignments: &Assignments| {
            let records = records(assignments, &GossipState::default()).into_values();
            let names = records.map(|record| match record {
                Record::Service(service) if service.vips.is_empty() => (service.names, service.tasks),
                Record::Service(service) => (service.names, service.vips),
                Record::Host(host) => (host.names, host.addresses),
            });
            let named = names.filter(|(names, _)| names.contains(&"web".to_owned()));
            named.flat_map(|(_, addresses)| addresses).map(|address| address.to_string()).collect::<Vec<_>>()
        };
        let services = vec![(service, reachable)].into();
        let assignments =
            Assignments { services, backends: vec![(id, attachment(Some(service)))].into(), ..Assignments::default() };
        assert_eq!(called(&assignments), ["10.0.1.2"]);
        let is_task = |record| matches!(record, Record::Host(host) if host.names == ["shop_web.1", "web-1"]);
        assert!(records(&assignments, &GossipState::default()).into_values().any(is_task));
        let mut wider = assignments.clone();
        let reachable = wider.services.get_mut(&service).unwrap();
        let other = NetworkId::from_u128(9);
        reachable.networks.push(NetworkAttachmentSpec { network_id: other, ..reachable.networks[0].clone() });
        reachable.endpoint.vips.push(Vip { network_id: other, address: "10.0.9.2/24".parse().unwrap() });
        assert_eq!(called(&wider), ["10.0.1.2"], "nobody is in the other network yet");
        wider.backends.clear();
        assert_eq!(called(&wider), ["10.0.1.2", "10.0.9.2"]);
        let mut moving = assignments.clone();
        let reachable = moving.services.get_mut(&service).unwrap();
        reachable.networks[0].network_id = other;
        reachable.endpoint.vips = vec![Vip { network_id: other, address: "10.0.9.2/24".parse().unwrap() }];
        assert_eq!(called(&moving), ["10.0.1.3"], "its tasks are still in the former network");
        moving.services.get_mut(&service).unwrap().endpoint.vips.push(vip);
        assert_eq!(called(&moving), ["10.0.1.2"], "and have their address there");
        // What is new has no name yet, what has gone has none any more: of both, only the service in its first network stays.
        let [with_task, with_network] =
            [&assignments, &wider].map(|assignments| records(assignments, &GossipState::default()));
        for (now, known) in [(&with_task, &with_network), (&with_network, &with_task)] {
            let still = without_additions(now.clone(), known);
            assert_eq!(still.into_keys().collect::<Vec<_>>(), [(key(network_id), service.to_u128())]);
        }
        let alone = Assignments { backends: vec![(id, attachment(None))].into(), ..Assignments::default() };
        assert_eq!(called(&alone), ["10.0.1.3"], "a container of no service has no other");
    }
}
