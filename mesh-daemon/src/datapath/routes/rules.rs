//! Policy routing (ip-rule(8)), as far as it concerns a packet without a source or a mark: so Tailscale and wg-quick put their tables
//! before the main one. Pure.

use std::collections::BTreeMap;

use mesh_common::route::Prefix;
use netlink_packet_route::route::RouteHeader;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};

use super::EgressRoute;
use crate::datapath::subnet::Subnet;

/// Destination, metric and egress. Without an egress it is `throw`: the next rule decides.
pub(super) type Route = (Subnet, u32, Option<EgressRoute>);

/// The routes of one family, by table.
pub(super) type RouteTables = BTreeMap<u32, BTreeMap<Prefix, Route>>;

/// A rule that has such packets looked up in a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) table: u32,
    /// Only those to these addresses.
    pub(super) to: Option<Subnet>,
    /// Routes with a shorter prefix do not count (`suppress_prefixlength`).
    pub(super) shortest: u32,
}

impl Rule {
    pub(super) const MAIN: Self = Self { table: RouteHeader::RT_TABLE_MAIN as u32, to: None, shortest: 0 };

    pub(super) fn read(message: &RuleMessage) -> Option<Self> {
        let header = &message.header;
        let (mut rule, mut matches) = (Self { table: header.table.into(), ..Self::MAIN }, header.tos == 0);
        for attribute in &message.attributes {
            match attribute {
                RuleAttribute::Table(table) => rule.table = *table,
                RuleAttribute::Destination(to) => rule.to = Some(Subnet { address: *to, bits: header.dst_len }),
                // All ones if there is none.
                RuleAttribute::SuppressPrefixLen(bits) => rule.shortest = bits.wrapping_add(1),
                RuleAttribute::Iifname(name) if name == "lo" => {}
                RuleAttribute::Priority(_)
                | RuleAttribute::Protocol(_)
                | RuleAttribute::FwMask(_)
                | RuleAttribute::SuppressIfGroup(_) => {}
                _ => matches = false,
            }
        }
        let is_inverted = header.flags.contains(RuleFlags::Invert);
        rule.to = rule.to.filter(|_| !is_inverted);
        (header.action == RuleAction::ToTable && matches != is_inverted).then_some(rule)
    }

    fn egress(&self, tables: &RouteTables, to: Prefix) -> Option<EgressRoute> {
        let table = tables.get(&self.table).filter(|_| self.to.is_none_or(|only| only.prefix().covers(&to)))?;
        let (subnet, _, egress) =
            (0..=to.bits).rev().find_map(|bits| table.get(&Prefix::of_bits(to.addr.addr(), bits)))?;
        egress.filter(|_| u32::from(subnet.bits) >= self.shortest)
    }
}

/// Whether a rule may have a task's reply, which has no mark, looked up in this table.
pub(super) fn may_lead_to(rule: &RuleMessage, table: u32) -> bool {
    let has = |wanted: &RuleAttribute| rule.attributes.contains(wanted);
    let is_marked = rule.attributes.iter().any(|it| matches!(it, RuleAttribute::FwMark(mark) if *mark != 0));
    has(&RuleAttribute::L3MDev(true))
        || has(&RuleAttribute::Table(table)) && (!is_marked || rule.header.flags.contains(RuleFlags::Invert))
}

/// One table in which the longest prefix gives what the rules give in their order.
pub(super) fn flatten(rules: &[Rule], tables: &RouteTables) -> BTreeMap<Subnet, EgressRoute> {
    let routes = rules.iter().filter_map(|rule| tables.get(&rule.table)).flat_map(BTreeMap::values);
    let subnets = routes.map(|(subnet, ..)| *subnet).chain(rules.iter().filter_map(|rule| rule.to));
    subnets.map(|subnet| (subnet, egress(rules, tables, subnet))).collect()
}

/// What the first rule with a route gives.
pub(super) fn egress(rules: &[Rule], tables: &RouteTables, to: Subnet) -> EgressRoute {
    rules.iter().find_map(|rule| rule.egress(tables, to.prefix())).unwrap_or(EgressRoute::NONE)
}
