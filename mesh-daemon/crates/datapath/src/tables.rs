//! The content of the maps that configure the programs, and the difference between two of them.
//!
//! The list below is the one place that names a map on this side: its field, its kernel name, key,
//! value and capacity. Everything else (reading, comparing, applying, dumping, the contract test)
//! walks it, so a new map cannot be forgotten in one of them. Insertions follow the order of the list and removals the reverse, so
//! that no element refers to a missing one. Maps that the programs write are not listed.
//!
//! A macro keeps keys and values typed, so tests can inspect a plan. Trait objects would erase the types, and BTF does not know the
//! write order. The daemon keeps a copy of all tables to write only the difference.

use std::collections::BTreeMap;

use mesh_common::access::{PortKey, PortOwner, RuleKey};
use mesh_common::addr::Addr;
use mesh_common::endpoint::{Endpoint, EndpointKey, Link, Neighbour, NeighbourKey};
use mesh_common::esp::SenderKey;
use mesh_common::node::{Network, Node, NodeConfig, VtepKey};
use mesh_common::route::{Prefix, Route, local_flag};
use mesh_common::service::{AclKey, Backend, Service, ServiceKey, Slot, SourceKey, TargetKey};
use mesh_common::stats::StatsLabel;

/// The dimensions of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// Bytes of a key.
    pub key: u32,
    /// Bytes of a value.
    pub value: u32,
    /// Maximum number of elements.
    pub capacity: u32,
}

/// The type of one map element of a table.
macro_rules! element {
    (SlotRanges<$key:ty, $value:ty>) => {
        Slot
    };
    ($kind:ident<$key:ty, $value:ty>) => {
        $value
    };
}

/// The capacity that each growing map needs, by name.
pub type Extents = BTreeMap<&'static str, u32>;

/// The extent of a map that gets a patch. Until the change is done, it has the elements from before and from after.
macro_rules! extent {
    (Array, $before:expr, $from:expr, $to:expr) => {
        $to.last_key_value().map_or(0, |(index, _)| index + 1)
    };
    (SlotRanges, $before:expr, $from:expr, $to:expr) => {
        $to.last_key_value().map_or(0, |(at, slots)| at + slots.len() as u32)
    };
    ($kind:ident, $before:expr, $from:expr, $to:expr) => {
        (2 * $before.len() - $from.len() + $to.len()) as u32
    };
}

/// Whether a map of this kind takes memory for elements that it does not hold. A hash map has a bucket for each.
macro_rules! is_preallocated {
    (Trie) => {
        false
    };
    ($kind:ident) => {
        true
    };
}

/// A change to one element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit<K, V> {
    /// Insert or replace the element.
    Put(K, V),
    /// Remove it.
    Remove(K),
}

impl<K, V> Edit<K, V> {
    /// The element that is edited.
    pub fn key(&self) -> &K {
        let (Self::Put(key, _) | Self::Remove(key)) = self;
        key
    }
}

/// Calls `$then!` with the list of configuration maps: variant, field, kind, key, value, kernel
/// name, capacity.
///
/// `SlotRanges` is an array that is written one Maglev table at a time; `Trie` is an LPM trie.
///
/// Referenced maps come first. Removal uses the reverse order.
macro_rules! for_each_table {
    ($then:ident) => {
        $then! {
            (Nodes, nodes, Array<u32, Node>, "NODES", mesh_common::limits::NODES),
            (Vteps, vteps, Hash<VtepKey, u32>, "VTEPS", mesh_common::limits::NODES),
            (EspPeers, esp_peers, Hash<u32, Addr>, "ESP_PEERS", mesh_common::limits::NODES),
            (EspSenders, esp_senders, Hash<SenderKey, u32>, "ESP_SENDERS", mesh_common::limits::ESP_SENDERS),
            (Labels, labels, Array<u32, StatsLabel>, "STATS_LABELS", mesh_common::limits::STATS),
            (Backends, backends, Array<u32, Backend>, "BACKENDS", mesh_common::limits::BACKENDS),
            (Slots, slots, SlotRanges<u32, Vec<Slot>>, "SLOTS", mesh_common::limits::SLOTS),
            (Acl, acl, Trie<AclKey, u32>, "ACL", mesh_common::limits::ACL),
            (TargetPorts, target_ports, Hash<TargetKey, u16>, "TARGET_PORTS", mesh_common::limits::TARGET_PORTS),
            (SourcePorts, source_ports, Hash<SourceKey, [u8; 2]>, "SOURCE_PORTS", mesh_common::limits::SOURCE_PORTS),
            (Rules, rules, Hash<RuleKey, u32>, "RULES", mesh_common::limits::RULES),
            (PortOwners, port_owners, Hash<PortKey, PortOwner>, "PORT_OWNERS", mesh_common::limits::PORT_OWNERS),
            (Ports, ports, Array<u32, u64>, "PORTS", mesh_common::limits::PORT_WORDS),
            (Services, services, Hash<ServiceKey, Service>, "SERVICES", mesh_common::limits::SERVICES),
            (Networks, networks, Hash<u32, Network>, "NETWORKS", mesh_common::limits::NETWORKS),
            (Endpoints, endpoints, Hash<EndpointKey, Endpoint>, "ENDPOINTS", mesh_common::limits::ENDPOINTS),
            (Neighbours, neighbours, Hash<NeighbourKey, Neighbour>, "NEIGHBOURS", mesh_common::limits::NEIGHBOURS),
            (Links, links, Hash<u32, Link>, "LINKS", mesh_common::limits::LINKS),
            (Gateways, gateways, Array<u32, Addr>, "GATEWAYS", mesh_common::limits::GATEWAYS),
            (ScopedRoutes, scoped_routes, Trie<AclKey, Route>, "SCOPED_ROUTES", mesh_common::limits::SCOPED_ROUTES),
            (Routes, routes, Trie<Prefix, Route>, "ROUTES", mesh_common::limits::ROUTES),
            (Locals, locals, Hash<Addr, u32>, "LOCAL_ADDRS", mesh_common::limits::LOCAL_ADDRS),
            (Config, config, Array<u32, NodeConfig>, "NODE", 1),
        }
    };
}
pub(super) use for_each_table;

macro_rules! define {
    ($( ($variant:ident, $field:ident, $kind:ident<$key:ty, $value:ty>, $name:literal, $capacity:expr) ),* $(,)?) => {
        /// The content of every configuration map. Array elements that are all zero are absent.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct Tables {
            $(
                #[doc = concat!("Content of `", $name, "`.")]
                pub $field: BTreeMap<$key, $value>,
            )*
        }

        /// One write to one map.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Change {
            $(
                #[doc = concat!("To `", $name, "`.")]
                $variant(Edit<$key, $value>),
            )*
        }

        /// Name and shape of every configuration map.
        pub const SHAPES: &[(&str, Shape)] = &[ $( ($name, Shape {
            key: size_of::<$key>() as u32,
            value: size_of::<element!($kind<$key, $value>)>() as u32,
            capacity: $capacity,
        }) ),* ];

        /// Name and limit of each configuration map that starts small; None for the others.
        pub const GROWING: &[Option<(&str, u32)>] =
            &[ $( if is_preallocated!($kind) { Some(($name, $capacity)) } else { None } ),* ];

        impl Patch {
            /// What the maps, which hold `before`, need for the [plan](Self::plan).
            pub fn extents(&self, before: &Tables) -> Extents {
                Extents::from([ $( ($name, extent!($kind, before.$field, self.from.$field, self.to.$field)) ),* ])
            }
        }

        fn plan_within(before: &Tables, from: &Tables, to: &Tables) -> Vec<Change> {
            let mut puts = Vec::new();
            let mut removals = Vec::new();
            $(
                let (put, gone): (Vec<_>, Vec<_>) =
                    difference(&from.$field, &to.$field).into_iter().partition(|edit| matches!(edit, Edit::Put(..)));
                let untouched = before.$field.len() - from.$field.len();
                let has_room = untouched + to.$field.len() + gone.len() <= $capacity as usize;
                if has_room { &mut removals } else { &mut puts }.extend(gone.into_iter().map(Change::$variant));
                puts.extend(put.into_iter().map(Change::$variant));
            )*
            puts.extend(removals.into_iter().rev());
            puts
        }

        impl Tables {
            /// Name, usage and capacity of each map.
            pub fn usage(&self) -> Vec<(&'static str, usize, u32)> {
                let slots = self.slots.values().map(Vec::len).sum();
                let fill = [ $( ($name, self.$field.len(), $capacity) ),* ];
                // A bitmap does not fill up.
                let fill = fill.into_iter().filter(|(name, ..)| *name != "PORTS");
                let runs_by_slot = |(name, used, limit)| (name, if name == "SLOTS" { slots } else { used }, limit);
                fill.map(runs_by_slot).collect()
            }

            /// Applies one change.
            pub fn apply(&mut self, change: Change) {
                match change {
                    $( Change::$variant(edit) => step(&mut self.$field, edit), )*
                }
            }
        }
    };
}
for_each_table!(define);

/// Some elements of the tables, and what takes their place.
#[derive(Debug, Default)]
pub struct Patch {
    /// The elements as the maps hold them.
    pub from: Tables,
    /// Those that stay or change, and new ones.
    pub to: Tables,
}

impl Patch {
    /// The changes for maps that hold `before`, in the order of a [`plan`].
    pub fn plan(&self, before: &Tables) -> Vec<Change> {
        plan_within(before, &self.from, &self.to)
    }
}

/// The changes that turn `from` into `to`: insertions in dependency order, then removals in reverse. If a map cannot hold old
/// and new elements together, its removals come first.
pub fn plan(from: &Tables, to: &Tables) -> Vec<Change> {
    plan_within(from, from, to)
}

impl Tables {
    /// Whether the node has this address.
    pub fn is_local(&self, addr: &Addr) -> bool {
        self.locals.get(addr).is_some_and(|flags| flags & local_flag::LOST == 0)
    }
}

fn difference<K: Ord + Copy, V: PartialEq + Clone>(from: &BTreeMap<K, V>, to: &BTreeMap<K, V>) -> Vec<Edit<K, V>> {
    let puts = to
        .iter()
        .filter(|(key, value)| from.get(key) != Some(value))
        .map(|(key, value)| Edit::Put(*key, value.clone()));
    let removals = from.keys().filter(|key| !to.contains_key(key)).map(|key| Edit::Remove(*key));
    puts.chain(removals).collect()
}

fn step<K: Ord, V>(table: &mut BTreeMap<K, V>, edit: Edit<K, V>) {
    match edit {
        Edit::Put(key, value) => {
            table.insert(key, value);
        }
        Edit::Remove(key) => {
            table.remove(&key);
        }
    }
}
