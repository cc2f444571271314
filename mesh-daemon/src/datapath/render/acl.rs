//! Lists of who may dial published ports. Equal lists are one; one that stays keeps its number, and none gets the
//! number of another that is still in force.

use std::collections::{BTreeMap, BTreeSet};

use mesh_common::addr::Addr;
use mesh_common::node::LOOPBACK;
use mesh_common::route::Prefix;
use mesh_common::service::{AclKey, service_flag};

use super::super::desired::{Bind, LocalNode, Subnet, addr};
use super::super::facts::Facts;
use super::super::port::Port;
use super::super::tables::Tables;

/// A list: who may, and who may not.
type List = BTreeMap<Prefix, u32>;

/// The list of all published ports.
const FIREWALL: u16 = 0;

/// Fills in who is banned from all published ports.
pub(super) fn render_firewall(node: &LocalNode, tables: &mut Tables) {
    if node.ban.is_empty() {
        return;
    }
    // All of IPv4 is one prefix of IPv6, and no part of `::/0` to a user.
    let everybody = [Prefix::ZERO, Prefix::new(Addr::v4([0; 4]), 0)];
    let admitted = everybody.into_iter().chain(node.admit.iter().map(|subnet| subnet.prefix()));
    let list = admitted.map(|prefix| (prefix, 1)).chain(node.ban.iter().map(|subnet| (subnet.prefix(), 0)));
    tables.acl.extend(list.map(|(prefix, may)| (AclKey::new(FIREWALL.into(), prefix), may)));
}

/// The flag of a port that is bound to the interface of this address, which is in the tables then. Else a neighbour on the public
/// side could dial the private address.
pub(super) fn strong_host(port: &Port, orig_dst: Addr, facts: &Facts, tables: &mut Tables) -> u16 {
    if !port.is_strong_host && !port.bind.iter().any(|bind| matches!(bind, Bind::Interface(_))) {
        return 0;
    }
    let Some(ip) = facts.addresses.keys().find(|ip| addr(**ip) == orig_dst) else { return 0 };
    let is_named = port.bind.iter().any(|bind| matches!(bind, Bind::Subnet(subnet) if subnet.contains(*ip)));
    let takes_nothing = |ifindex| ifindex == LOOPBACK || facts.dummies.contains(&ifindex);
    if is_named && !port.is_strong_host || facts.holders_of(*ip).any(takes_nothing) {
        return 0;
    }
    let key = |ifindex| AclKey::new(AclKey::INTERFACE | ifindex, Subnet::host(*ip).prefix());
    tables.acl.extend(facts.holders_of(*ip).map(|ifindex| (key(ifindex), 1)));
    service_flag::STRONG_HOST
}

/// The numbers of lists.
pub(super) struct AclIds {
    numbers: BTreeMap<List, u16>,
    taken: BTreeSet<u16>,
}

impl AclIds {
    /// Those in force.
    pub(super) fn of(before: &Tables) -> Self {
        let mut acls: BTreeMap<u16, List> = BTreeMap::new();
        for (AclKey { bits, acl_addr }, may) in &before.acl {
            let Ok(number) = u16::try_from(acl_addr.list) else { continue };
            let list = acls.entry(number).or_default();
            list.insert(Prefix { bits: bits.saturating_sub(AclKey::OF_LIST), addr: acl_addr.addr }, *may);
        }
        acls.remove(&FIREWALL);
        let taken = acls.keys().copied().collect();
        Self { numbers: acls.into_iter().map(|(number, list)| (list, number)).collect(), taken }
    }

    /// The number of a port's list, which is in the tables then; 0 if all may dial it.
    pub(super) fn number(&mut self, port: &Port, tables: &mut Tables) -> u16 {
        if port.allow.is_empty() && port.deny.is_empty() {
            return 0;
        }
        // Who is in neither may dial what names nobody who may.
        let everybody = Prefix::ZERO;
        let mut list = List::from([(everybody, u32::from(port.allow.is_empty()))]);
        list.extend(port.deny.iter().map(|subnet| (subnet.prefix(), 0)));
        list.extend(port.allow.iter().map(|subnet| (subnet.prefix(), 1)));
        let free = (1..u16::MAX).find(|number| !self.taken.contains(number));
        // Without a number left nobody may: the list of that number is empty. The limit of `GUESTS` keeps from it.
        let number = *self.numbers.entry(list.clone()).or_insert(free.unwrap_or(u16::MAX));
        self.taken.insert(number);
        tables.acl.extend(list.into_iter().map(|(prefix, may)| (AclKey::new(number.into(), prefix), may)));
        number
    }
}
