//! Renders services: frontends, backends and slot tables.
//!
//! Backend numbers and slot ranges carry over from the applied tables, and none in use is reassigned, so a program
//! never follows a stale number to another object.

use std::collections::{BTreeMap, BTreeSet};

use mesh_common::access::PortOwner;
use mesh_common::addr::{Addr, Mac};
use mesh_common::endpoint::{Endpoint, EndpointKey, Neighbour, NeighbourKey};
use mesh_common::limits;
use mesh_common::service::{Backend, Service, ServiceKey, Slot, SlotRange, TargetKey, backend_flag, service_flag};

use super::super::esp::has_encrypted_ports;
use super::super::facts::Facts;
use super::super::maglev;
use super::super::tables::Tables;
use super::acl::AclIds;
use super::backends::{BackendNumbers, SlotAllocator, backend, has_family};
use super::host_ports::HostPorts;
use super::merge::ElementKey;
use super::port_addresses::strong_host;
use super::stats::StatsIds;
use super::surroundings::Surroundings;
use crate::desired;
use crate::desired::access::identity;
use crate::desired::balancing::Balancing;
use crate::desired::{Group, LocalNode, Port, ReturnPath};
use crate::subnet::addr;
use crate::unresolved::Unresolved;

/// What the groups of one pass share. Nothing that the applied tables have is given away.
pub(super) struct Allocators<'a> {
    pub(super) before: &'a Tables,
    pub(super) backends: BackendNumbers<'a>,
    pub(super) slots: SlotAllocator<'a>,
    pub(super) acls: AclIds<'a>,
    stats: StatsIds<'a>,
    /// The elements that `TARGET_PORTS` can still take.
    target_ports: usize,
}

impl<'a> Allocators<'a> {
    /// For a pass that renders all groups.
    pub(super) fn for_all(before: &'a Tables) -> Self {
        Self::new(before, before.labels.keys().copied(), 0)
    }

    /// For a pass that renders the groups which have had these elements.
    pub(super) fn for_some(before: &'a Tables, withdrawn: &[&ElementKey]) -> Self {
        let labels =
            withdrawn.iter().filter_map(|key| if let ElementKey::Labels(number) = key { Some(*number) } else { None });
        let targets = withdrawn.iter().filter(|key| matches!(key, ElementKey::TargetPorts(_))).count();
        Self::new(before, labels, before.target_ports.len().saturating_sub(targets))
    }

    fn new(before: &'a Tables, labels: impl Iterator<Item = u32>, kept_targets: usize) -> Self {
        Self {
            before,
            backends: BackendNumbers::of(before),
            slots: SlotAllocator::of(before),
            acls: AclIds::of(before),
            stats: StatsIds::of(before, labels),
            target_ports: (limits::TARGET_PORTS as usize).saturating_sub(kept_targets),
        }
    }
}

/// Fills in backends, slots, services, and what tasks and other nodes must know to reach them.
/// Endpoints are there already.
pub(super) fn render(
    group: &Group,
    around: &Surroundings,
    owners: &BTreeMap<&str, PortOwner>,
    allocators: &mut Allocators<'_>,
    tables: &mut Tables,
    waiting: &mut Vec<Unresolved>,
) {
    let (before, node, facts) = (allocators.before, &around.node, &around.facts);
    let mut counted = BTreeMap::new();
    let tasks = tasks_by_service(group);
    let holding = group.access.sleepers.iter().filter(|it| it.holds);
    let holding = BTreeMap::from_iter(holding.map(|it| (identity(&it.name), it.network.as_ref())));
    for service in &group.services {
        let Some(vni) = around.vni(&service.network) else { continue };
        let mut members = members(tasks.get(service.name.as_str()).map_or(&[], Vec::as_slice), vni, tables);
        let stats_id = allocators.stats.number(&service.name, vni, Mac::ZERO, tables);
        counted.insert(service.name.as_str(), stats_id);
        mark_local(&mut members, service, vni, &mut allocators.stats, tables);
        insert_backends(&members, vni, node.ingress_vni.filter(|_| service.is_published()), tables);
        for v4 in [true, false] {
            let keys = keys(node, facts, service, vni, v4);
            if keys.is_empty() {
                continue;
            }
            let tasks = tasks.get(service.name.as_str()).map_or(&[][..], Vec::as_slice);
            let size = service.table_size(tasks.iter().filter(|task| has_family(task, v4)).count());
            let table = Table { service, members: &members, v4, size };
            // A port may have been that of another service, which keeps its slots.
            let mut former = keys.iter().filter_map(|(key, _)| before.services.get(key));
            let old = former.find(|old| old.stats_id == stats_id).copied().unwrap_or(Service::ZERO);
            let found = table.render(old, before, &mut allocators.slots, tables);
            if found.is_none() {
                waiting.push(Unresolved::Slots { service: service.name.clone() });
            }
            let mut value = found.unwrap_or(Service::ZERO);
            let owner = owners.get(service.name.as_str()).copied().unwrap_or_default();
            (value.stats_id, value.identity, value.rule) = (stats_id, owner.identity, owner.rule);
            value.new_flow_limit = service.new_flows_per_second.unwrap_or(0);
            value.affinity = service.affinity();
            let holds = holding.get(&owner.identity).is_some_and(|only| only.is_none_or(|it| *it == service.network));
            value.flags = if holds { service_flag::HOLDS } else { 0 };
            for (key, frontend) in keys {
                let value = match frontend {
                    Frontend::Vip => Service { flags: value.flags | flags(service), ..value },
                    // The other policies keep entries that the programs would not find once the address is no longer stale.
                    Frontend::Stale => Service { flags: flags(service) & service_flag::ADAPTIVE, ..value },
                    Frontend::Port(port) => {
                        let flags = value.flags
                            | port_flags(service, node)
                            | former_targets(port, &mut allocators.target_ports, tables);
                        let flags = flags | if key.vni == 0 { ingress_flags(port, key.addr, facts, tables) } else { 0 };
                        Service {
                            target_port: port.target.to_be_bytes(),
                            acl: allocators.acls.number(port, tables),
                            flags,
                            ..value
                        }
                    }
                };
                tables.services.insert(key, value);
            }
        }
        for vip in &service.vips {
            tables.neighbours.insert(NeighbourKey::new(vni, addr(*vip)), Neighbour { mac: Mac::ROUTER, pad: [0; 2] });
        }
    }
    restrict_backends(group, node, &tasks, &counted, tables);
    // After the services, which keep their slot ranges.
    for endpoint in group.endpoints.iter().filter(|endpoint| !endpoint.ports.is_empty()) {
        let Some(key) = around.vni(&endpoint.network).map(|vni| EndpointKey::new(vni, endpoint.mac)) else { continue };
        let stats_id = endpoint.service.as_deref().and_then(|service| counted.get(service)).copied().unwrap_or(0);
        let ports = HostPorts { node, facts, endpoint, key, stats_id };
        if ports.render(before, &mut allocators.slots, &mut allocators.acls, tables).is_none() {
            waiting
                .push(Unresolved::Slots { service: format!("of the task at {}", desired::mac::format(endpoint.mac)) });
        }
    }
}

/// Gives the local tasks of a service their statistics and flags.
fn mark_local(
    members: &mut [ServiceTask],
    service: &desired::Service,
    vni: u32,
    stats_ids: &mut StatsIds<'_>,
    tables: &mut Tables,
) {
    for ServiceTask { backend, .. } in members.iter_mut().filter(|member| member.backend.ifindex != 0) {
        backend.flags |= if service.substitutes { backend_flag::SUBSTITUTES } else { 0 };
        backend.stats_id = stats_ids.number(&service.name, vni, backend.mac, tables);
        if let Some(link) = tables.links.get_mut(&backend.ifindex) {
            link.stats_id = backend.stats_id;
        }
    }
}

fn tasks_by_service(group: &Group) -> BTreeMap<&str, Vec<&desired::Endpoint>> {
    let mut tasks: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for endpoint in &group.endpoints {
        if let Some(service) = &endpoint.service {
            tasks.entry(service).or_default().push(endpoint);
        }
    }
    tasks
}

/// Names in each local backend the service whose published ports it serves. A forged tunnel could otherwise lead the port of one
/// service to a task of another.
fn restrict_backends(
    group: &Group,
    node: &LocalNode,
    tasks: &BTreeMap<&str, Vec<&desired::Endpoint>>,
    stats_ids: &BTreeMap<&str, u16>,
    tables: &mut Tables,
) {
    let Some(ingress) = node.ingress_vni else { return };
    for service in group.services.iter().filter(|service| service.is_published()) {
        let publisher = if service.ports.is_empty() { service.ports_of.as_ref() } else { Some(&service.name) };
        let Some(stats_id) = publisher.and_then(|name| stats_ids.get(name.as_str())) else { continue };
        for task in tasks.get(service.name.as_str()).into_iter().flatten().filter(|task| task.link.is_some()) {
            let endpoint = tables.endpoints.get(&EndpointKey::new(ingress, task.mac));
            if let Some(backend) = endpoint.and_then(|endpoint| tables.backends.get_mut(&endpoint.backend)) {
                backend.service = *stats_id;
            }
        }
    }
}

/// With `ingress`, each backend is an endpoint of the ingress network too.
fn insert_backends(members: &[ServiceTask], vni: u32, ingress: Option<u32>, tables: &mut Tables) {
    for member in members {
        tables.backends.insert(member.number, member.backend);
        if let Some(ingress) = ingress
            && let Some(endpoint) = tables.endpoints.get(&EndpointKey::new(vni, member.backend.mac)).copied()
        {
            tables.endpoints.insert(EndpointKey::new(ingress, member.backend.mac), endpoint);
        }
    }
}

/// Writes the port's former targets, and returns the flag that makes the programs look for them.
fn former_targets(port: &Port, room: &mut usize, tables: &mut Tables) -> u16 {
    for (mac, target) in port.former_targets.iter().take(*room) {
        let key = TargetKey::new(*mac, port.protocol.number(), port.published.to_be_bytes());
        *room -= usize::from(tables.target_ports.insert(key, target.to_be()).is_none());
    }
    if port.former_targets.is_empty() { 0 } else { service_flag::FORMER_TARGET }
}

/// Only the ingress node knows the interface that a client came by.
fn ingress_flags(port: &Port, at: Addr, facts: &Facts, tables: &mut Tables) -> u16 {
    strong_host(port, at, facts, tables) | if port.is_ungated { service_flag::UNGATED } else { 0 }
}

/// A direct reply would cross the underlay in clear, so encryption rules it out.
fn port_flags(service: &desired::Service, node: &LocalNode) -> u16 {
    let plain = flags(service);
    if has_encrypted_ports(service, node) { plain & !service_flag::DSR | service_flag::ENCRYPTED } else { plain }
}

fn flags(service: &desired::Service) -> u16 {
    let direct = match service.return_path {
        ReturnPath::Tunnel => 0,
        ReturnPath::Direct => service_flag::DSR,
    };
    direct | service.balancing.flags()
}

/// A task of a service.
struct ServiceTask {
    number: u32,
    backend: Backend,
    draining: bool,
    is_silent: bool,
    weight: u32,
}

fn members(tasks: &[&desired::Endpoint], vni: u32, tables: &Tables) -> Vec<ServiceTask> {
    let member = |endpoint: &&desired::Endpoint| {
        // A local task whose interface is not there yet is no endpoint, and so no backend.
        let value = tables.endpoints.get(&EndpointKey::new(vni, endpoint.mac))?;
        let backend = backend(value, endpoint);
        Some(ServiceTask {
            number: value.backend,
            backend,
            draining: endpoint.draining,
            is_silent: endpoint.is_silent,
            weight: endpoint.weight,
        })
    };
    tasks.iter().filter_map(member).collect()
}

enum Frontend<'a> {
    Vip,
    Stale,
    Port(&'a Port),
}

/// The service's frontends in one family.
fn keys<'a>(
    node: &LocalNode,
    facts: &Facts,
    service: &'a desired::Service,
    vni: u32,
    v4: bool,
) -> Vec<(ServiceKey, Frontend<'a>)> {
    let of_family = |ip: &&std::net::IpAddr| ip.is_ipv4() == v4;
    let mut keys: Vec<_> =
        service.vips.iter().filter(of_family).map(|vip| (ServiceKey::vip(vni, addr(*vip)), Frontend::Vip)).collect();
    let stale = service.stale.iter().filter(|at| at.is_ipv4() == v4);
    keys.extend(stale.map(|at| (ServiceKey::stale(vni, addr(at.ip()), at.port().to_be_bytes()), Frontend::Stale)));
    let like = if v4 { Addr::v4([0; 4]) } else { Addr::ZERO };
    for port in &service.ports {
        let (proto, published) = (port.protocol.number(), port.published.to_be_bytes());
        for ip in port.addresses(node, facts).filter(|ip| ip.is_ipv4() == v4) {
            keys.push((ServiceKey::published(addr(ip), proto, published), Frontend::Port(port)));
        }
        if let Some(ingress) = node.ingress_vni {
            keys.push((ServiceKey::forwarded(ingress, &like, proto, published), Frontend::Port(port)));
        }
    }
    keys
}

/// The slots of a service in one family, to be made.
struct Table<'a> {
    service: &'a desired::Service,
    members: &'a [ServiceTask],
    v4: bool,
    size: u32,
}

impl Table<'_> {
    /// Writes the slot ranges and returns their location; `None` if no range is free. `old` is the applied service.
    fn render(
        &self,
        old: Service,
        before: &Tables,
        allocator: &mut SlotAllocator<'_>,
        tables: &mut Tables,
    ) -> Option<Service> {
        let members: Vec<_> = self.members.iter().filter(|member| member.has_family(self.v4)).collect();
        let slots = |run: SlotRange| before.slots.get(&run.at).filter(|_| run.len != 0).map_or(&[][..], Vec::as_slice);
        let all_before = PreviousSlots { at: Some(old.slots_at), slots: slots(old.cluster_slots()) };
        let all = self.run(&members, &members, all_before, allocator, tables)?;
        let mut value = Service { slots_at: all.at, slots: all.len, ..Service::ZERO };
        let local: Vec<_> = members.iter().copied().filter(|member| member.backend.node == Endpoint::LOCAL).collect();
        // One that drains counts: its flows are found here only.
        if self.service.balancing == Balancing::PreferLocal && !local.is_empty() {
            let fit = if local.iter().all(|member| member.draining) { &members } else { &local };
            let local_before = PreviousSlots {
                at: (old.local_slots != 0).then_some(old.local_slots_at),
                slots: slots(old.ingress_slots()),
            };
            let local = self.run(fit, &members, local_before, allocator, tables)?;
            (value.local_slots_at, value.local_slots) = (local.at, local.len);
        }
        Some(value)
    }

    /// Assigns slots to the backends in `fit` that are not draining.
    fn run(
        &self,
        fit: &[&ServiceTask],
        all: &[&ServiceTask],
        old: PreviousSlots<'_>,
        allocator: &mut SlotAllocator<'_>,
        tables: &mut Tables,
    ) -> Option<SlotRange> {
        let candidates = |draining: bool| -> Vec<_> {
            fit.iter()
                .filter(|member| !member.is_silent && (draining || !member.draining))
                .map(|member| member.candidate())
                .collect()
        };
        // If all are draining, they keep serving.
        let candidates =
            Some(candidates(false)).filter(|active| !active.is_empty()).unwrap_or_else(|| candidates(true));
        let table = match self.service.balancing {
            // Backend 0 rejects new flows. Without slots, the recorded connections would be reset too.
            _ if candidates.is_empty() && !fit.is_empty() => vec![0; self.size as usize],
            Balancing::RoundRobin => maglev::round_robin_table(&candidates, self.size),
            Balancing::Adaptive
            | Balancing::Maglev
            | Balancing::LeastConnections
            | Balancing::Client
            | Balancing::PreferLocal => maglev::table(&candidates, self.size),
        };
        if table.is_empty() {
            return Some(SlotRange { at: 0, len: 0 });
        }
        let alive: BTreeSet<u32> = all.iter().map(|member| member.number).collect();
        let slots: Vec<_> = table
            .iter()
            .enumerate()
            .map(|(index, current)| next_slot(matching(old.slots, index, table.len()), *current, &alive))
            .collect();
        let len = self.size;
        let kept = old.at.filter(|_| old.slots.len() == table.len());
        let at = kept.or_else(|| allocator.take(len))?;
        tables.slots.insert(at, slots);
        Some(SlotRange { at, len })
    }
}

/// The previous slot table.
struct PreviousSlots<'a> {
    /// Its offset, if the range may be overwritten.
    at: Option<u32>,
    slots: &'a [Slot],
}

impl ServiceTask {
    fn has_family(&self, v4: bool) -> bool {
        if v4 { self.backend.addr4 != [0; 4] } else { self.backend.addr6 != Addr::ZERO }
    }

    fn candidate(&self) -> maglev::Candidate {
        maglev::Candidate { number: self.number, identity: self.backend.mac, weight: self.weight }
    }
}

/// The old slots that a slot of a table of `len` stands for: one if the table grew or stayed, several if it
/// shrank.
fn matching(run: &[Slot], index: usize, len: usize) -> &[Slot] {
    let from = index * run.len() / len;
    let to = ((index + 1) * run.len() / len).max(from + 1);
    run.get(from..to).unwrap_or_default()
}

/// A slot whose backend changes remembers the one before, as long as that is alive. Of several old slots
/// it remembers the first that is of use.
fn next_slot(old: &[Slot], current: u32, alive: &BTreeSet<u32>) -> Slot {
    let before = |old: &Slot| if old.current == current { old.previous } else { old.current };
    let useful = |previous: &u32| *previous != current && alive.contains(previous);
    Slot { current, previous: old.iter().map(before).find(useful).unwrap_or(0) }
}
