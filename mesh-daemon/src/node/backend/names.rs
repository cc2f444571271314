//! The names behind the numbers and addresses in this node's maps.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::access_rule::CONTAINER_PREFIX;
use crate::api::types::Names;
use crate::datapath::Mac;
use crate::datapath::desired::mac;
use crate::model::assignment::{Assignments, Backend};
use crate::model::id::NodeId;

pub(super) fn of(assignments: &Assignments, own: Option<NodeId>) -> Names {
    let hostname = |node| assignments.members.get(&node).map(|member| member.hostname.clone());
    let mut names = Names { node: own.and_then(hostname).unwrap_or_default(), ..Names::default() };
    // Networks may have the same subnet. An address with two names gets none.
    let mut addresses = BTreeMap::<IpAddr, Option<String>>::new();
    let mut name = |address, name: &str| {
        addresses
            .entry(address)
            .and_modify(|it| drop(it.take_if(|it| it != name)))
            .or_insert_with(|| Some(name.to_owned()));
    };
    for member in assignments.members.values() {
        member.vteps.iter().chain(&member.addresses).for_each(|address| name(*address, &member.hostname));
    }
    for service in assignments.services.values() {
        names.services.insert(service.id.to_string(), service.name.clone());
        service.endpoint.vips.iter().for_each(|vip| name(vip.address.address, &service.name));
    }
    for backend in assignments.backends.values() {
        let short = short_name(backend, hostname(backend.node));
        for (index, attachment) in backend.networks.iter().enumerate() {
            let address = Mac { bytes: backend.id.mac(attachment.link.unwrap_or(index)) };
            names.tasks.insert(mac::format(address), short.clone());
            attachment.addresses.iter().for_each(|cidr| name(cidr.address, &short));
        }
    }
    let networks = assignments.networks.values();
    names.networks =
        networks.filter_map(|it| Some((it.vni?.0.to_string(), it.spec.annotations.name.clone()))).collect();
    names.addresses = addresses.into_iter().filter_map(|(address, name)| Some((address.to_string(), name?))).collect();
    names
}

/// As `web.1`, `web.node2` for a global service, or `container:backup`.
fn short_name(backend: &Backend, hostname: Option<String>) -> String {
    if backend.service.is_none() {
        return format!("{CONTAINER_PREFIX}{}", backend.name);
    }
    let (slot, node) =
        (backend.name.rsplit_once('.').map_or(&*backend.name, |(slot, _)| slot), backend.node.to_string());
    slot.replace(&node, hostname.as_ref().unwrap_or(&node))
}
