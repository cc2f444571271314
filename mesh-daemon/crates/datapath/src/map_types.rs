//! Uniform access to the BPF map types.

use std::collections::BTreeMap;

use aya::Pod;
use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Array, HashMap, IterableMap as _, Map, MapData, MapError};
use mesh_common::abi::{Field, Record, Value};
use mesh_common::addr::PackedAddr;
use mesh_common::route::Prefix;
use mesh_common::service::{AclAddr, AclKey, Slot, SlotRange};

use super::sys;

/// The operations common to all map types.
pub(super) trait Table<K, V> {
    fn put(&mut self, key: K, value: V) -> Result<(), MapError>;
    fn remove(&mut self, key: K) -> Result<(), MapError>;
    fn read(&self) -> Result<BTreeMap<K, V>, MapError>;
    fn dump(&self, visit: Visit<'_>) -> Result<(), MapError>;
}

/// Called with key and value of each element.
pub(super) type Visit<'a> = &'a mut dyn FnMut(&dyn Record, &dyn Record);

fn show<K: Field, V: Field>(table: &BTreeMap<K, V>, visit: Visit<'_>) {
    for (key, value) in table {
        visit(&MapValue("index", key), &MapValue("value", value));
    }
}

impl<K: Pod + Ord + Field, V: Pod + Field> Table<K, V> for HashMap<MapData, K, V> {
    fn put(&mut self, key: K, value: V) -> Result<(), MapError> {
        self.insert(key, value, 0)
    }

    fn remove(&mut self, key: K) -> Result<(), MapError> {
        match HashMap::remove(self, &key) {
            Err(MapError::KeyNotFound) => Ok(()),
            other => other,
        }
    }

    fn read(&self) -> Result<BTreeMap<K, V>, MapError> {
        self.iter().collect()
    }

    fn dump(&self, visit: Visit<'_>) -> Result<(), MapError> {
        show(&self.read()?, visit);
        Ok(())
    }
}

impl<V: Pod + Default + PartialEq + Field> Table<u32, V> for Array<MapData, V> {
    fn put(&mut self, key: u32, value: V) -> Result<(), MapError> {
        self.set(key, value, 0)
    }

    fn remove(&mut self, key: u32) -> Result<(), MapError> {
        self.set(key, V::default(), 0)
    }

    fn read(&self) -> Result<BTreeMap<u32, V>, MapError> {
        let mut table = BTreeMap::new();
        sys::each_of_array(self.map(), |index, value| table.extend(sys::read(value).map(|value| (index, value))))?;
        Ok(table)
    }

    fn dump(&self, visit: Visit<'_>) -> Result<(), MapError> {
        show(&self.read()?, visit);
        Ok(())
    }
}

/// A key of an LPM trie: a prefix length and data.
pub(super) trait LpmKey: Copy + Ord + Field {
    /// The data that the prefix applies to.
    type Data: Pod;
    /// Converts to aya's key.
    fn key(self) -> Key<Self::Data>;
    /// Converts from aya's key.
    fn of(key: Key<Self::Data>) -> Self;
}

impl LpmKey for Prefix {
    type Data = PackedAddr;

    fn key(self) -> Key<PackedAddr> {
        Key::new(self.bits, self.addr)
    }

    fn of(key: Key<PackedAddr>) -> Self {
        Self { bits: key.prefix_len(), addr: key.data() }
    }
}

impl LpmKey for AclKey {
    type Data = AclAddr;

    fn key(self) -> Key<AclAddr> {
        Key::new(self.bits, self.acl_addr)
    }

    fn of(key: Key<AclAddr>) -> Self {
        Self { bits: key.prefix_len(), acl_addr: key.data() }
    }
}

impl<K: LpmKey, V: Pod + Field> Table<K, V> for LpmTrie<MapData, K::Data, V> {
    fn put(&mut self, key: K, value: V) -> Result<(), MapError> {
        self.insert(&key.key(), value, 0)
    }

    fn remove(&mut self, key: K) -> Result<(), MapError> {
        match LpmTrie::remove(self, &key.key()) {
            Err(MapError::SyscallError(error)) if error.io_error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    fn read(&self) -> Result<BTreeMap<K, V>, MapError> {
        self.iter().map(|row| row.map(|(key, value)| (K::of(key), value))).collect()
    }

    fn dump(&self, visit: Visit<'_>) -> Result<(), MapError> {
        let table: BTreeMap<K, V> = self.read()?;
        show(&table, visit);
        Ok(())
    }
}

/// An array that is allocated in ranges.
pub(super) struct SlotRanges {
    array: Array<MapData, Slot>,
}

impl TryFrom<Map> for SlotRanges {
    type Error = MapError;

    fn try_from(map: Map) -> Result<Self, MapError> {
        Ok(Self { array: map.try_into()? })
    }
}

impl SlotRanges {
    /// The slots of a range.
    pub(super) fn run(&self, run: SlotRange) -> Result<Vec<Slot>, MapError> {
        (run.at..run.at + run.len).map(|index| self.array.get(&index, 0)).collect()
    }
}

impl Table<u32, Vec<Slot>> for SlotRanges {
    /// A reader sees each slot as one word, and slots are independent, so a half-written table is valid.
    fn put(&mut self, key: u32, value: Vec<Slot>) -> Result<(), MapError> {
        Ok(sys::fill_array(&self.array, key, &value)?)
    }

    /// Does nothing: no service refers to the range any more.
    fn remove(&mut self, _: u32) -> Result<(), MapError> {
        Ok(())
    }

    /// Only `SERVICES` records the ranges: see `Maps::tables`.
    fn read(&self) -> Result<BTreeMap<u32, Vec<Slot>>, MapError> {
        Ok(BTreeMap::new())
    }

    /// Every slot that was ever written: of free ranges too.
    fn dump(&self, visit: Visit<'_>) -> Result<(), MapError> {
        show(&self.array.read()?, visit);
        Ok(())
    }
}

/// A key or value as a record: a struct shows its own fields, a number gets a name.
pub(super) struct MapValue<'a, T>(pub(super) &'static str, pub(super) &'a T);

impl<T: Field> Record for MapValue<'_, T> {
    fn visit<'a>(&'a self, visit: &mut dyn FnMut(&'static str, Value<'a>)) {
        match self.1.value() {
            Value::Record(record) => record.visit(visit),
            other => visit(self.0, other),
        }
    }
}
