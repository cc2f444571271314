//! The maps for a person: every number that stands for something is replaced by its name.

mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use anyhow::Result;
use mesh_common::access::{AUDIT, OUTSIDE, outcome};
use mesh_common::addr::Mac;
use mesh_common::drop::DropReason;
use mesh_common::flow::SERVICE_ENTRY;
use serde_json::Value;

use super::super::datapath::interface_name;
use super::super::names::Names;
use super::super::table::{Row, Table};
use super::{count, each_row, format_addr};
use crate::access_rule::{CONTAINER_PREFIX, OUTSIDE_NAME};
use crate::datapath::desired::access::identity;
use crate::datapath::desired::mac;
use crate::datapath::maps::{self, Maps};
use crate::datapath::observability::dissect::protocol;
use crate::datapath::tables::Tables;

/// Fields that are a task's node, network and so on, and their headings.
const HEADINGS: [(&str, &str); 6] = [
    ("vni", "network"),
    ("ifindex", "interface"),
    ("mac", "task"),
    ("stats_id", "counted_as"),
    ("addr4", "ipv4"),
    ("addr6", "ipv6"),
];

/// The destinations that a row of `RULES` names. A network's rule may have hundreds.
const MAX_DESTINATIONS: usize = 4;

/// The maps of a node, and the names of what they hold.
pub(super) struct Named {
    pub(super) names: Names,
    pub(super) tables: Tables,
    identities: BTreeMap<u64, String>,
    /// The services and containers that have each rule.
    destinations: BTreeMap<u64, BTreeSet<String>>,
}

impl Named {
    pub(super) fn new(names: Names, tables: Tables) -> Self {
        let containers = names.0.tasks.values().filter(|name| name.starts_with(CONTAINER_PREFIX));
        let known = names.0.services.values().chain(containers).map(|name| (identity(name), name.clone()));
        let identities = BTreeMap::from_iter(known.chain([(OUTSIDE, OUTSIDE_NAME.to_owned())]));
        let mut destinations = BTreeMap::<_, BTreeSet<_>>::new();
        let tasks = tables.endpoints.values().map(|it| (it.rule, it.identity));
        let ports = tables.port_owners.values().map(|it| (it.rule, it.identity));
        for (rule, identity) in tasks.chain(ports).chain(tables.services.values().map(|it| (it.rule, it.identity))) {
            destinations.entry(rule).or_default().extend(identities.get(&identity).cloned());
        }
        Self { names, tables, identities, destinations }
    }

    pub(super) fn write(&self, out: &mut impl Write, maps: &Maps, wanted: &[&str]) -> Result<()> {
        let mut empty = Vec::new();
        for (index, map) in wanted.iter().enumerate() {
            let mut text = Vec::new();
            let rows = match *map {
                "SERVICES" => services::write_frontends(self, &mut text)?,
                "SLOTS" => services::write_slots(self, &mut text)?,
                _ => self.write_rows(&mut text, maps, map)?,
            };
            if rows == 0 && wanted.len() > 1 {
                empty.push(*map);
                continue;
            }
            writeln!(out, "{}{}: {}", if index == empty.len() { "" } else { "\n" }, map, count(rows))?;
            out.write_all(&text)?;
        }
        Ok(if empty.is_empty() { Ok(()) } else { writeln!(out, "\nEmpty: {}", empty.join(", ")) }?)
    }

    /// Sorted by what they show, except for conntrack, which is too large to keep.
    fn write_rows(&self, out: &mut Vec<u8>, maps: &Maps, map: &str) -> Result<usize> {
        let (mut table, mut rows) = (Table::new(out), Vec::new());
        let is_counter = [maps::COUNTERS, maps::DROPS].contains(&map);
        let count = each_row(maps, map, |row| {
            if map == maps::FLOWS {
                return table.push(&self.row(map, row));
            }
            rows.extend((!is_counter || row["count"] != 0).then(|| self.row(map, row)));
            Ok(())
        })?;
        let sort_key = |cell: &Value| (cell.as_u64(), cell.as_str().map(str::to_owned));
        rows.sort_by_cached_key(|row| Vec::from_iter(row.values().map(sort_key)));
        rows.iter().try_for_each(|row| table.push(row))?;
        table.finish()?;
        Ok(if is_counter { rows.len() } else { count })
    }

    fn row(&self, map: &str, mut row: Row) -> Row {
        row.retain(|column, _| map != maps::FLOWS || !["index", "sequence"].contains(&column.as_str()));
        if let Some(rule) = row.get("rule").and_then(Value::as_u64).filter(|_| map == "RULES") {
            row.shift_remove("value");
            row.insert("may_call".to_owned(), self.destinations(rule).into());
        }
        let cell = |(column, value): (String, Value)| {
            let named = match &value {
                Value::Number(number) => number.as_u64().and_then(|number| self.number(map, &column, number)),
                Value::String(text) => self.text(map, &column, text),
                _ => None,
            };
            let heading = HEADINGS
                .iter()
                .find(|(field, _)| *field == column)
                .map_or(column, |(_, heading)| (*heading).to_owned());
            (heading, named.map_or(value, Value::String))
        };
        row.into_iter().map(cell).collect()
    }

    fn destinations(&self, rule: u64) -> String {
        let Some(all) = self.destinations.get(&rule).filter(|all| !all.is_empty()) else { return "-".to_owned() };
        let more = (all.len() > MAX_DESTINATIONS).then(|| format!("{} more", all.len() - MAX_DESTINATIONS));
        Vec::from_iter(all.iter().take(MAX_DESTINATIONS).cloned().chain(more)).join(", ")
    }

    fn text(&self, map: &str, column: &str, text: &str) -> Option<String> {
        match column {
            "service" => Some(self.names.service(text)),
            "mac" | "task" => mac::parse(text).map(|address| self.task(address)),
            "vtep" | "client" | "orig_dst" => Some(self.names.annotate(text)),
            "addr" if map == "ESP_SENDERS" => Some(self.names.annotate(text)),
            "meaning" => Some(text.trim().to_owned()),
            _ => None,
        }
    }

    fn number(&self, map: &str, column: &str, wide: u64) -> Option<String> {
        let number = u32::try_from(wide).unwrap_or(u32::MAX);
        Some(match (map, column) {
            (_, "identity" | "source" | "destination" | "rule" | "backend" | "stats_id" | "ifindex") if wide == 0 => {
                "-".to_owned()
            }
            (_, "identity" | "source" | "destination") => {
                self.identities.get(&wide).cloned().unwrap_or_else(|| format!("{wide:016x}"))
            }
            (_, "rule") => rule(wide),
            (_, "vni" | "ingress_vni") | ("NETWORKS", "index") => self.network(number),
            (_, "node") | ("VTEPS", "value") => self.node(number),
            (maps::FLOWS, "ifindex") if number & SERVICE_ENTRY != 0 => "(selection)".to_owned(),
            (_, "ifindex" | "uplink") | ("LINKS", "index") => interface_name(number),
            (maps::FLOWS | maps::CONNECTIONS, "backend") => self.task(self.tables.backends.get(&number)?.mac),
            (_, "stats_id" | "service") => self.counted_as(number)?,
            (_, "proto") => protocol(u8::try_from(number).ok()?),
            (maps::PAIRS, "outcome") => outcome_name(u8::try_from(number).ok()?)?.to_owned(),
            (maps::FLOWS, "state") => flow_state(number),
            (_, "flags") => flags(number, flag_names(map)?),
            _ => return None,
        })
    }

    pub(super) fn network(&self, vni: u32) -> String {
        let is_ingress = self.tables.config.get(&0).is_some_and(|config| config.ingress_vni == vni);
        if is_ingress { "(published)".to_owned() } else { self.names.network(vni) }
    }

    pub(super) fn node(&self, number: u32) -> String {
        let vtep = match self.tables.nodes.get(&number) {
            Some(node) => format_addr(node.vtep),
            None if self.names.0.node.is_empty() => "(this node)".to_owned(),
            None => self.names.0.node.clone(),
        };
        self.names.owner(&vtep).unwrap_or(&vtep).to_owned()
    }

    pub(super) fn task(&self, address: Mac) -> String {
        let text = mac::format(address);
        let name = if address == Mac::ROUTER { Some("(gateway)") } else { self.names.owner(&text) };
        name.or((address == Mac::ZERO).then_some("-")).unwrap_or(&text).to_owned()
    }

    /// The service or task with this index into `STATS`.
    pub(super) fn counted_as(&self, number: u32) -> Option<String> {
        let label = self.tables.labels.get(&number)?;
        Some(if label.task == Mac::ZERO { self.names.service(label.service.as_str()) } else { self.task(label.task) })
    }
}

/// Enough of a rule's number to find it in `RULES`.
pub(super) fn rule(number: u64) -> String {
    format!("{:06x}{}", number >> 40, if number & AUDIT == 0 { "" } else { " (audit)" })
}

fn outcome_name(number: u8) -> Option<&'static str> {
    match number {
        outcome::CONNECTED => Some("connected"),
        outcome::AUDITED => Some("audited"),
        outcome::REFUSED => Some("refused"),
        _ => DropReason::from_number(number.checked_sub(outcome::DROPPED)?.into()).map(DropReason::name),
    }
}

/// The flags whose bits are all set, in order; each uses its bits up. What remains stays a number.
pub(super) fn flags(mut bits: u32, names: &[(u32, &str)]) -> String {
    let mut set = Vec::new();
    for (mask, name) in names {
        if bits & mask == *mask {
            set.push((*name).to_owned());
            bits &= !mask;
        }
    }
    set.extend((bits != 0).then(|| format!("{bits:#x}")));
    if set.is_empty() { "-".to_owned() } else { set.join(",").to_lowercase().replace('_', "-") }
}

macro_rules! flag_names {
    ($($module:ident)::+: $($flag:ident),*) => {{
        use mesh_common::$($module)::+ as module;
        &[$( (module::$flag as u32, stringify!($flag)) ),*]
    }};
}

pub(super) fn flag_names(map: &str) -> Option<&'static [(u32, &'static str)]> {
    Some(match map {
        "SERVICES" => {
            flag_names!(service::service_flag: DSR, CLIENT_AFFINITY, ROUND_ROBIN, LEAST_CONNECTIONS, STRONG_HOST, FORMER_TARGET, UNGATED, ENCRYPTED, ADAPTIVE)
        }
        "BACKENDS" => flag_names!(service::backend_flag: DRAINING, SUBSTITUTES),
        "NETWORKS" => flag_names!(node::network_flag: INTERNAL, LOCAL, ISOLATED),
        "NODE" => {
            flag_names!(node::node_flag: SHARED_PORT, SOLE_UPLINK, FIREWALL, PEER_LINKS, EGRESS_RULES, TSO_RECEIVES, ESP_PAIRS, ESP_IN_UDP)
        }
        "NODES" => flag_names!(node::peer_flag: SENDS_ESP, REQUIRES_ESP, SENDS_PLAIN),
        "ROUTES" | "SCOPED_ROUTES" => flag_names!(route::route_flag: OVERLAY),
        _ => return None,
    })
}

/// Pairs of bits with a meaning of their own come first.
fn flow_state(bits: u32) -> String {
    flags(
        bits,
        flag_names!(flow::state: EGRESS, PORT_TRANSLATED, PUBLISHED, LOCAL_INGRESS, DSR, HAIRPIN, SEEN_REPLY, CLIENT_FIN, BACKEND_FIN, RESET),
    )
}

#[test]
fn flags_have_their_names_and_unknown_bits_stay() {
    assert_eq!(
        [0, 20, 0x8004].map(|bits| flags(bits, flag_names("SERVICES").unwrap())),
        ["-", "round-robin,strong-host", "round-robin,0x8000"]
    );
    assert_eq!(flow_state(0x71), "egress,published,seen-reply");
}
