//! Renders the ACLs of published ports and of egress. Equal ACLs are shared, an unchanged one keeps its number, and a number in use
//! is never reassigned.

use std::collections::{BTreeMap, BTreeSet};

use mesh_common::addr::{Addr, Mac};
use mesh_common::route::Prefix;
use mesh_common::service::{AclKey, egress_rule};

use super::super::facts::Facts;
use super::super::tables::Tables;
use super::surroundings::Surroundings;
use crate::desired::port::Port;
use crate::desired::{EgressRules, LocalNode};
use crate::subnet::ToPrefix;

/// An ACL: the verdict for each prefix.
type List = BTreeMap<Prefix, u32>;

/// The ACL that applies to all published ports.
const FIREWALL: u16 = 0;

/// Renders the bans for all published ports.
pub(super) fn render_firewall(node: &LocalNode, tables: &mut Tables) {
    if node.ban.is_empty() {
        return;
    }
    // All of IPv4 is one prefix of IPv6, and no part of `::/0` to a user.
    let everybody = [Prefix::ZERO, Prefix::new(Addr::v4([0; 4]), 0)];
    let admitted = everybody.into_iter().chain(node.admit.iter().map(|subnet| subnet.to_prefix()));
    let list = admitted.map(|prefix| (prefix, 1)).chain(node.ban.iter().map(|subnet| (subnet.to_prefix(), 0)));
    tables.acl.extend(list.map(|(prefix, may)| (AclKey::new(FIREWALL.into(), prefix), may)));
}

/// Renders the rules for the egress of all tasks.
pub(super) fn render_egress(node: &LocalNode, tables: &mut Tables) {
    let lists = node.egress.iter().filter(|rules| rules.links.is_none() && !rules.is_empty()).flat_map(egress_list);
    tables.acl.extend(lists.map(|(prefix, rule)| (AclKey::new(AclKey::EGRESS, prefix), rule)));
}

/// Renders the rules that a task's link has of its own.
pub(super) fn render_link_egress(link: &String, around: &Surroundings, acls: &mut AclIds<'_>, tables: &mut Tables) {
    if let Some((rules, interface)) = around.egress_rules(link).zip(around.facts.interfaces.get(link)) {
        let number = acls.insert(egress_list(rules), tables);
        tables.links.entry(interface.ifindex).and_modify(|link| link.egress_acl = number);
    }
}

fn egress_list(rules: &EgressRules) -> List {
    let mut list = List::from([(Prefix::new(Addr::v4([0; 4]), 0), 0)]);
    for (subnets, bans) in [(&rules.admit, false), (&rules.ban, true)] {
        let prefixes = subnets.iter().map(|subnet| subnet.to_prefix());
        list.extend(prefixes.map(|prefix| (prefix, egress_rule(&prefix, rules.links.is_some(), bans))));
    }
    list
}

/// Renders the link-layer addresses that clients may send to: those of uplinks, of interfaces with an address, and of their members.
pub(super) fn render_own_macs(
    node: &LocalNode,
    facts: &Facts,
    links: &BTreeSet<u32>,
    uplink_mac: Mac,
    tables: &mut Tables,
) {
    let uplinks = node.uplinks.iter().filter_map(|name| facts.interfaces.get(name)).map(|it| it.ifindex);
    let addressed = facts.holders.iter().map(|(_, ifindex)| ifindex).chain(facts.addresses.values());
    let used: BTreeSet<_> = uplinks.chain(addressed.copied()).filter(|it| !links.contains(it)).collect();
    // A bond may receive at the address of any member. The ports of a bridge come and go with containers.
    let bonds = used.difference(&facts.bridges).filter_map(|master| facts.members.get(master));
    let members = bonds.flatten().filter_map(|name| facts.interfaces.get(name));
    let all = facts.interfaces.values().filter(|it| used.contains(&it.ifindex)).chain(members);
    let macs = all.map(|it| it.mac).filter(|mac| ![Mac::ZERO, uplink_mac].contains(mac));
    tables.acl.extend(macs.map(|mac| (AclKey::new(AclKey::OWN_MACS, Prefix::new(mac.link_local(), Prefix::WHOLE)), 1)));
}

/// Allocates ACL numbers.
pub(super) struct AclIds<'a> {
    before: &'a Tables,
    /// Most passes need no ACL, so these are read at the first call.
    known: Option<KnownAcls>,
}

struct KnownAcls {
    numbers: BTreeMap<List, u16>,
    taken: BTreeSet<u16>,
}

impl KnownAcls {
    fn of(before: &Tables) -> Self {
        let mut acls: BTreeMap<u16, List> = BTreeMap::new();
        for (key, may) in &before.acl {
            let Ok(number) = u16::try_from(key.acl_addr.list) else { continue };
            acls.entry(number).or_default().insert(key.prefix(), *may);
        }
        acls.remove(&FIREWALL);
        let taken = acls.keys().copied().collect();
        Self { numbers: acls.into_iter().map(|(number, list)| (list, number)).collect(), taken }
    }
}

impl<'a> AclIds<'a> {
    /// Starts from the applied tables.
    pub(super) fn of(before: &'a Tables) -> Self {
        Self { before, known: None }
    }

    /// Renders a port's ACL and returns its number; 0 if all clients are allowed.
    pub(super) fn number(&mut self, port: &Port, tables: &mut Tables) -> u16 {
        if port.allow.is_empty() && port.deny.is_empty() {
            return 0;
        }
        // The default is to allow, unless there is an allow list.
        let everybody = Prefix::ZERO;
        let mut list = List::from([(everybody, u32::from(port.allow.is_empty()))]);
        list.extend(port.deny.iter().map(|subnet| (subnet.to_prefix(), 0)));
        list.extend(port.allow.iter().map(|subnet| (subnet.to_prefix(), 1)));
        self.insert(list, tables)
    }

    fn insert(&mut self, list: List, tables: &mut Tables) -> u16 {
        let KnownAcls { numbers, taken } = self.known.get_or_insert_with(|| KnownAcls::of(self.before));
        // Fails closed when numbers run out: that ACL is empty. The limit of `ACL` prevents this case.
        let free = || (1..u16::MAX).find(|number| !taken.contains(number)).unwrap_or(u16::MAX);
        let number = *numbers.entry(list.clone()).or_insert_with(free);
        taken.insert(number);
        tables.acl.extend(list.into_iter().map(|(prefix, may)| (AclKey::new(number.into(), prefix), may)));
        number
    }
}
