//! `SERVICES` and `SLOTS` for a person: each frontend with its backends and their shares of new flows.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use mesh_common::service::{Service, ServiceKey, Slot, backend_flag, service_flag};

use super::{Named, flag_names, flags, rule};
use crate::cli::table::Table;
use crate::datapath::observability::dissect::{ip, protocol};

/// Frontends of one service that lead to the same backends stand together. Returns the number of elements.
pub(super) fn write_frontends(named: &Named, out: &mut Vec<u8>) -> Result<usize> {
    let mut groups = BTreeMap::<_, (Vec<_>, _)>::new();
    for (key, service) in &named.tables.services {
        let name = named.counted_as(service.stats_id.into()).unwrap_or_else(|| "-".to_owned());
        let place = if key.is_published() { String::new() } else { named.network(key.vni) };
        let group = (name, place, u16::from_be_bytes(key.port), key.proto, !key.addr.is_v4());
        groups.entry(group).or_insert_with(|| (Vec::new(), (key, service))).0.push((key, service));
    }
    let (mut table, mut last) = (Table::new(out), None);
    table.push_cells(["SERVICE", "FRONTEND", "BACKEND", "TASK", "NODE", "SHARE"])?;
    for ((name, ..), (frontends, (key, service))) in &groups {
        let frontends: Vec<_> = frontends.iter().map(|(key, service)| frontend(named, key, service)).collect();
        let backends = backends(named, key, service);
        for line in 0..frontends.len().max(backends.len()) {
            let name = if last.replace(name) == Some(name) { "" } else { name };
            let frontend = frontends.get(line).map_or("", String::as_str);
            let [backend, task, node, share] = backends.get(line).cloned().unwrap_or_default();
            table.push_cells([name, frontend, &backend, &task, &node, &share])?;
        }
    }
    table.finish()?;
    Ok(named.tables.services.len())
}

fn frontend(named: &Named, key: &ServiceKey, service: &Service) -> String {
    let at = format!("{}/{}", SocketAddr::new(ip(key.addr), u16::from_be_bytes(key.port)), protocol(key.proto));
    let (at, kind) = match (key.proto, key.vni) {
        (0, vni) => (ip(key.addr).to_string(), Some(format!("in {}", named.network(vni)))),
        (_, 0) => (at, None),
        (_, _) if key.is_published() => (at, Some("from other nodes".to_owned())),
        (_, vni) => (at, Some(format!("stale address in {}", named.network(vni)))),
    };
    let unusual = service.flags & !service_flag::ADAPTIVE;
    let notes = [
        kind,
        (unusual != 0).then(|| flags(unusual.into(), flag_names("SERVICES").unwrap_or_default())),
        (service.acl != 0).then(|| format!("ACL {}", service.acl)),
        (service.rule != 0 && key.proto == 0).then(|| format!("rule {}", rule(service.rule))),
        (service.new_flow_limit != 0).then(|| format!("{} flows/s", service.new_flow_limit)),
    ];
    let notes: Vec<_> = notes.into_iter().flatten().collect();
    if notes.is_empty() { at } else { format!("{at} ({})", notes.join(", ")) }
}

/// Four cells for each backend that has a slot, or drains.
fn backends(named: &Named, key: &ServiceKey, service: &Service) -> Vec<[String; 4]> {
    let range = service.ingress_slots();
    let slots = named.tables.slots.get(&range.at).filter(|_| range.len != 0).map_or(&[][..], Vec::as_slice);
    let line = |(number, share): (u32, usize)| {
        let backend = named.tables.backends.get(&number)?;
        let is_draining = backend.flags & backend_flag::DRAINING != 0;
        let address: IpAddr = ip(backend.addr_of_family(&key.addr));
        let port = u16::from_be_bytes(service.port_for(key.port));
        let at = if port == 0 { address.to_string() } else { SocketAddr::new(address, port).to_string() };
        let (task, percent) = (named.task(backend.mac), (100 * share + slots.len() / 2) / slots.len());
        let share_text = format!("{percent} %{}", if is_draining { ", draining" } else { "" });
        let cells = [at, task.clone(), named.node(backend.node), share_text];
        (share != 0 || is_draining).then_some(((task.len(), task), cells))
    };
    let mut lines: Vec<_> = shares(slots).into_iter().filter_map(line).collect();
    lines.sort();
    if lines.is_empty() {
        vec![["none", "", "", ""].map(str::to_owned)]
    } else {
        lines.into_iter().map(|(_, cells)| cells).collect()
    }
}

/// The slots of each backend; 0 for one that is only a previous one.
fn shares(slots: &[Slot]) -> BTreeMap<u32, usize> {
    let mut shares: BTreeMap<_, _> = slots.iter().map(|slot| (slot.previous, 0)).collect();
    slots.iter().for_each(|slot| *shares.entry(slot.current).or_default() += 1);
    shares
}

/// One line for each table in use.
pub(super) fn write_slots(named: &Named, out: &mut Vec<u8>) -> Result<usize> {
    let of_service =
        |service: &Service| [service.cluster_slots(), service.ingress_slots()].map(|range| (range, service.stats_id));
    let ranges = named.tables.services.values().flat_map(of_service).filter(|(range, _)| range.len != 0);
    let ranges: std::collections::BTreeSet<_> =
        ranges.map(|(range, id)| (named.counted_as(id.into()), range.at)).collect();
    let mut table = Table::new(out);
    table.push_cells(["SERVICE", "FIRST", "SLOTS", "BACKENDS"])?;
    for (name, at) in ranges {
        let slots = named.tables.slots.get(&at).map_or(&[][..], Vec::as_slice);
        let share = |(number, share)| Some(format!("{} {share}", named.task(named.tables.backends.get(&number)?.mac)));
        let mut shares: Vec<_> = shares(slots).into_iter().filter_map(share).collect();
        shares.sort();
        table.push_cells([
            name.as_deref().unwrap_or("-"),
            &at.to_string(),
            &slots.len().to_string(),
            &shares.join(", "),
        ])?;
    }
    table.finish()?;
    Ok(named.tables.slots.values().map(Vec::len).sum())
}
