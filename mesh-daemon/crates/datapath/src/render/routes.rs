//! Renders the host's addresses and routes, and the addresses of each network, which its tasks do not look for outside.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use mesh_common::addr::{Addr, PackedAddr};
use mesh_common::limits;
use mesh_common::route::{Prefix, Route, local_flag, route_flag, scope};
use mesh_common::service::AclKey;

use super::super::facts::Facts;
use super::super::routes::{EgressRoute, Scope};
use super::super::subnet::Subnet;
use super::super::tables::Tables;
use super::surroundings::Surroundings;
use crate::desired::{Desired, Group, Network};
use crate::subnet::{ToPrefix, addr};
use crate::unresolved::Unresolved;

/// Fills in `LOCAL_ADDRS`, `ROUTES`, `SCOPED_ROUTES` and `GATEWAYS`.
pub(super) fn render(
    desired: &Desired,
    around: &Surroundings,
    before: &Tables,
    tables: &mut Tables,
    waiting: &mut Vec<Unresolved>,
) {
    let facts = &around.facts;
    let uplinks = desired.node.uplinks.iter().filter_map(|name| facts.interfaces.get(name));
    let mtus: BTreeMap<_, _> =
        uplinks.chain(facts.devices(desired).map(|(_, device)| device)).map(|it| (it.ifindex, it.mtu)).collect();
    let gateways = number_gateways(facts, before);
    let mut left_out = 0;
    let mut route = |way: &EgressRoute| {
        let gateway = way.gateway.map_or(Some(&0), |gateway| gateways.get(&addr(gateway)));
        left_out += usize::from(gateway.is_none());
        let Some((&gateway, &mtu)) = gateway.zip(mtus.get(&way.ifindex)) else { return Route::ZERO };
        Route {
            ifindex: way.ifindex,
            source: PackedAddr::new(way.source.map_or(Addr::ZERO, addr)),
            gateway,
            mtu: way.mtu.map_or(mtu, |own| own.min(mtu)).try_into().unwrap_or(u16::MAX),
            ..Route::ZERO
        }
    };
    // All of IPv4 is one prefix of IPv6, whose default route is not for it.
    let all_v4 = Prefix::new(Addr::v4([0; 4]), 0);
    tables.routes.insert(all_v4, Route::ZERO);
    tables.routes.extend(facts.routes.iter().map(|(to, way)| (to.to_prefix(), route(way))));
    for ((scope, to), way) in &facts.scoped_routes {
        let list = match scope {
            Scope::Interface(ifindex) => *ifindex,
            Scope::Source(from) => scope::source(&addr(*from)),
        };
        tables.scoped_routes.entry(AclKey::new(list, all_v4)).or_insert(Route::ZERO);
        tables.scoped_routes.insert(AclKey::new(list, to.to_prefix()), route(way));
    }
    let overlay = overlay(desired, around);
    left_out += keep_shortest(&mut tables.routes, limits::ROUTES as usize);
    left_out +=
        keep_shortest(&mut tables.scoped_routes, (limits::SCOPED_ROUTES as usize).saturating_sub(overlay.len()));
    waiting.extend((left_out > 0).then_some(Unresolved::Routes { left_out }));
    tables
        .scoped_routes
        .extend(overlay.into_iter().map(|key| (key, Route { flags: route_flag::OVERLAY, ..Route::ZERO })));
    tables.gateways = gateways.into_iter().map(|(gateway, number)| (number.into(), gateway)).collect();
    tables.locals = locals(facts);
}

/// Keeps the routes that lead to most, which the order of keys puts first. Returns how many were dropped.
fn keep_shortest<K: Ord>(routes: &mut BTreeMap<K, Route>, room: usize) -> usize {
    let surplus = routes.len().saturating_sub(room);
    (0..surplus).for_each(|_| drop(routes.pop_last()));
    surplus
}

/// A number for each gateway: the one it has, or one that no route has.
fn number_gateways(facts: &Facts, before: &Tables) -> BTreeMap<Addr, u16> {
    let known: BTreeMap<_, _> = before.gateways.iter().map(|(number, gateway)| (*gateway, *number)).collect();
    let mut free = (1..limits::GATEWAYS).filter(|number| !before.gateways.contains_key(number));
    let ways = facts.routes.values().chain(facts.scoped_routes.values());
    let gateways: BTreeSet<_> = ways.filter_map(|way| way.gateway.map(addr)).collect();
    let number = |gateway| Some((gateway, known.get(&gateway).copied().or_else(|| free.next())?.try_into().ok()?));
    gateways.into_iter().filter_map(number).collect()
}

fn locals(facts: &Facts) -> BTreeMap<Addr, u32> {
    let scopes: BTreeSet<_> = facts.scoped_routes.keys().map(|(scope, _)| *scope).collect();
    let present = facts.addresses.iter().map(|(ip, ifindex)| {
        let own_routes = if scopes.contains(&Scope::Source(*ip)) { local_flag::OWN_ROUTES } else { 0 };
        (addr(*ip), own_routes | if facts.gateways.contains(ifindex) { *ifindex } else { 0 })
    });
    let lost = facts.lost_addresses.iter().map(|ip| (addr(*ip), local_flag::LOST));
    present.chain(lost).take(limits::LOCAL_ADDRS as usize).collect()
}

/// The addresses of each network: its subnets, and what is named outside of those.
fn overlay(desired: &Desired, around: &Surroundings) -> BTreeSet<AclKey> {
    let mut keys = BTreeSet::from_iter(desired.groups.values().flat_map(|group| lone_addresses(group, around)));
    for network in desired.networks.iter() {
        keys.extend(network.subnets.iter().map(|subnet| overlay_key(network, *subnet)));
        keys.extend(network.gateways.iter().filter_map(|ip| lone_address(network, *ip)));
    }
    keys
}

/// The addresses of a group that lie in no subnet of their network.
pub(super) fn lone_addresses(group: &Group, around: &Surroundings) -> impl Iterator<Item = AclKey> {
    let vips = group.services.iter().map(|service| (&service.network, &service.vips));
    let all = vips.chain(group.endpoints.iter().map(|task| (&task.network, &task.addresses)));
    let all = all.filter_map(|(network, addresses)| Some((around.network(network)?, addresses)));
    all.flat_map(|(network, addresses)| addresses.iter().filter_map(|ip| lone_address(network, *ip)))
}

fn lone_address(network: &Network, ip: IpAddr) -> Option<AclKey> {
    (!network.subnets.iter().any(|subnet| subnet.contains(ip))).then(|| overlay_key(network, Subnet::host(ip)))
}

fn overlay_key(network: &Network, subnet: Subnet) -> AclKey {
    AclKey::new(scope::network(network.vni), subnet.to_prefix())
}
