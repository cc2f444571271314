//! Renders identities and rules.

use std::collections::{BTreeMap, BTreeSet};

use mesh_base::access_rule::AccessRule;
use mesh_common::access::{AUDIT, PortKey, PortOwner, RuleKey};
use mesh_common::endpoint::EndpointKey;
use mesh_common::limits;
use mesh_common::node::VtepKey;
use mesh_common::service::AclKey;

use super::surroundings::Surroundings;
use crate::desired::access::{identity, rule_number};
use crate::desired::{Desired, Group, Subnet};
use crate::subnet::{ToPrefix as _, addr};
use crate::tables::Tables;
use crate::unresolved::Unresolved;

/// Marks a group's endpoints, which are there already, and its ports. Returns the identity and the rule of each service.
pub(super) fn render<'a>(group: &'a Group, around: &Surroundings, tables: &mut Tables) -> BTreeMap<&'a str, PortOwner> {
    let mut services = BTreeMap::new();
    let owner = |name: &str, rule: Option<&AccessRule>| PortOwner {
        identity: identity(name),
        rule: rule.map_or(0, rule_number),
    };
    for workload in &group.access.workloads {
        let Some(vni) = around.vni(&workload.network) else { continue };
        let own = owner(&workload.name, workload.rule.as_ref());
        services.extend(workload.service.as_deref().map(|service| (service, own)));
        for mac in &workload.tasks {
            let Some(endpoint) = tables.endpoints.get_mut(&EndpointKey::new(vni, *mac)) else { continue };
            (endpoint.identity, endpoint.rule, endpoint.is_proxy) = (own.identity, own.rule, workload.is_proxy.into());
            if let Some(link) = tables.links.get_mut(&endpoint.ifindex).filter(|_| workload.is_proxy) {
                link.proxy = own.identity;
            }
        }
    }
    for publisher in &group.access.publishers {
        let own = owner(&publisher.name, publisher.rule.as_ref());
        let entries = match &publisher.node {
            None => [Some((PortKey::ALL_NODES, own)), None, None],
            Some(node) => [
                Some((PortKey::ALL_NODES, PortOwner { rule: 0, ..own })),
                Some((PortKey::SOME_NODE, own)),
                around.number(node).map(|number| (number, own)),
            ],
        };
        for (protocol, port) in &publisher.ports {
            for (node, own) in entries.into_iter().flatten() {
                let key = PortKey::new(protocol.number(), port.to_be_bytes(), node);
                tables.port_owners.entry(key).and_modify(|first| *first = stricter(*first, own)).or_insert(own);
            }
        }
    }
    services
}

/// Fills in the sources that the rules of all groups allow.
pub(super) fn render_rules(desired: &Desired, tables: &mut Tables, waiting: &mut Vec<Unresolved>) {
    let owners = || desired.groups.values().flat_map(|group| group.access.owners());
    let rules = BTreeSet::from_iter(owners().filter_map(|(_, rule)| rule));
    let names = BTreeSet::from_iter(owners().take_while(|_| !rules.is_empty()).map(|(name, _)| name));
    let mut allowed = rules.iter().flat_map(|rule| {
        let number = rule_number(rule);
        sources(rule, &names).into_iter().map(move |source| (RuleKey { rule: number, source }, 1))
    });
    tables.rules.extend(allowed.by_ref().take(limits::RULES as usize));
    waiting.extend(allowed.next().map(|_| Unresolved::Rules));
}

/// Whether a group has elements in `PORT_OWNERS`.
pub(super) fn has_ports(group: &Group) -> bool {
    group.access.publishers.iter().any(|publisher| !publisher.ports.is_empty())
}

/// Services may share a port in host mode, and any of them may answer at a floating address. Two rules that differ then allow nobody.
pub(super) fn stricter(first: PortOwner, second: PortOwner) -> PortOwner {
    /// Has no sources.
    const CLOSED: u64 = AUDIT + 1;
    let is_enforced = |owner: PortOwner| owner.rule != 0 && owner.rule & AUDIT == 0;
    match (is_enforced(first), is_enforced(second)) {
        (true, true) if first.identity != second.identity && first.rule != second.rule => {
            PortOwner { rule: CLOSED, ..first }
        }
        (false, is_second_enforced) if is_second_enforced || first.rule == 0 => second,
        _ => first,
    }
}

/// The identities that a rule allows: those that it names, and those of `names` that match a pattern.
fn sources(rule: &AccessRule, names: &BTreeSet<&str>) -> BTreeSet<u64> {
    let (patterns, exact): (Vec<_>, Vec<_>) = rule.sources.iter().partition(|source| source.contains('*'));
    let matching = patterns.into_iter().flat_map(|pattern| {
        names.iter().filter(|name| mesh_base::access_rule::matches(pattern, name)).map(|name| identity(name))
    });
    matching.chain(exact.into_iter().map(|name| identity(name))).collect()
}

/// An eighth of `ACL` at most; further ones count as outside the swarm.
pub(super) fn render_shared_addresses(desired: &Desired, tables: &mut Tables) {
    if !desired.groups.values().any(|group| has_ports(group)) {
        return;
    }
    let all = desired.floating.iter().chain(desired.nodes.iter().flat_map(|member| &member.addresses));
    let shared = all.filter(|ip| !tables.vteps.contains_key(&VtepKey { addr: addr(**ip) }));
    let keys = shared.map(|ip| (AclKey::new(AclKey::SHARED_ADDRS, Subnet::host(*ip).to_prefix()), 1));
    tables.acl.extend(keys.take(limits::ACL as usize / 8));
}

#[test]
fn a_shared_port_is_no_more_open_than_either_rule() {
    for (rules, expected) in [([0, 8], 8), ([8, 0], 8), ([9, 8], 8), ([0, 9], 9), ([8, 8], 8), ([8, 10], 2)] {
        let [first, second] = [0, 1].map(|at| PortOwner { identity: 5 + at as u64, rule: rules[at] });
        assert_eq!(stricter(first, second).rule, expected, "{rules:?}");
    }
}
