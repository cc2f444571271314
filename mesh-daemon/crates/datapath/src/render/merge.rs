//! Merges the tables of the parts of a desired state, and takes a part out again.
//!
//! Most elements have one part, and the applied tables are their only copy. Only for those of several parts, such as an ACL that two
//! services have, does this module remember what each has asked for.

use std::collections::BTreeMap;

use mesh_common::access::{PortKey, PortOwner, RuleKey};
use mesh_common::addr::Addr;
use mesh_common::endpoint::{Endpoint, EndpointKey, Link, Neighbour, NeighbourKey};
use mesh_common::esp::SenderKey;
use mesh_common::node::{Network, Node, NodeConfig, VtepKey};
use mesh_common::route::{Prefix, Route};
use mesh_common::service::{AclKey, Backend, Service, ServiceKey, Slot, SourceKey, TargetKey};
use mesh_common::stats::StatsLabel;

use super::access::stricter;
use crate::tables::{Patch, Tables, for_each_table};

/// What is rendered on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    /// All but the groups.
    Host,
    Group(u128),
}

/// One table while parts change.
struct Layers<K, V> {
    /// The values for each element that several parts have. The part that had it alone at first is not named.
    shared: BTreeMap<K, BTreeMap<Option<Part>, V>>,
    /// The elements that this pass has touched, with their values unless they are shared.
    touched: BTreeMap<K, Option<V>>,
}

impl<K, V> Default for Layers<K, V> {
    fn default() -> Self {
        Self { shared: BTreeMap::new(), touched: BTreeMap::new() }
    }
}

impl<K: Ord + Copy, V: Ord + Clone> Layers<K, V> {
    fn withdraw(&mut self, part: Part, key: K) {
        self.touched.insert(key, None);
        if let Some(values) = self.shared.get_mut(&key) {
            values.remove(&Some(part)).or_else(|| values.remove(&None));
        }
    }

    fn add(&mut self, part: Part, key: K, value: V, merged: &BTreeMap<K, V>) {
        let earlier = self.touched.insert(key, None).unwrap_or_else(|| merged.get(&key).cloned());
        if let Some(values) = self.shared.get_mut(&key) {
            values.insert(Some(part), value);
        } else if let Some(earlier) = earlier {
            self.shared.insert(key, [(None, earlier), (Some(part), value)].into());
        } else {
            self.touched.insert(key, Some(value));
        }
    }

    /// The touched elements as `merged` has them, and as they are now. Shared values are combined in their own order, so that the
    /// result does not depend on which part came first.
    fn finish(&mut self, merged: &BTreeMap<K, V>, combine: fn(V, V) -> V) -> [BTreeMap<K, V>; 2] {
        let [mut from, mut to] = [BTreeMap::new(), BTreeMap::new()];
        for (key, mut value) in std::mem::take(&mut self.touched) {
            if let Some(values) = self.shared.get(&key) {
                let mut values = Vec::from_iter(values.values().cloned());
                if values.len() < 2 {
                    self.shared.remove(&key);
                }
                values.sort_unstable();
                value = values.into_iter().reduce(combine);
            }
            from.extend(merged.get(&key).map(|value| (key, value.clone())));
            to.extend(value.map(|value| (key, value)));
        }
        [from, to]
    }
}

/// How two values for one element become one. In the other tables they are equal, unless two tasks or services have one address.
macro_rules! combine {
    (ports) => {
        std::ops::BitOr::bitor
    };
    (port_owners) => {
        stricter
    };
    ($other:ident) => {
        Ord::max
    };
}

macro_rules! define {
    ($( ($variant:ident, $field:ident, $kind:ident<$key:ty, $value:ty>, $name:literal, $capacity:expr) ),* $(,)?) => {
        /// Names an element of any table.
        pub(super) enum ElementKey {
            $( $variant($key), )*
        }

        /// All tables while parts change. `merged` is always the result of the last pass.
        #[derive(Default)]
        pub(super) struct Merger {
            $( $field: Layers<$key, $value>, )*
        }

        impl Merger {
            /// Takes out what [`Self::add`] has returned for a part.
            pub(super) fn withdraw(&mut self, part: Part, keys: &[ElementKey]) {
                for key in keys {
                    match key {
                        $( ElementKey::$variant(key) => self.$field.withdraw(part, *key), )*
                    }
                }
            }

            /// Adds the elements of a part, and returns their keys.
            pub(super) fn add(&mut self, part: Part, tables: Tables, merged: &Tables) -> Box<[ElementKey]> {
                let mut keys = Vec::new();
                $(
                    for (key, value) in tables.$field {
                        self.$field.add(part, key, value, &merged.$field);
                        keys.push(ElementKey::$variant(key));
                    }
                )*
                keys.into()
            }

            /// Ends a pass.
            pub(super) fn finish(&mut self, merged: &Tables) -> Patch {
                let mut patch = Patch::default();
                $( [patch.from.$field, patch.to.$field] = self.$field.finish(&merged.$field, combine!($field)); )*
                patch
            }
        }
    };
}
for_each_table!(define);
