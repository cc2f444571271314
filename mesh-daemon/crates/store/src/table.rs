//! A table: the objects of one kind, indexed by id, name and secondary keys.

use std::ops::RangeInclusive;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use mesh_model::id::DIGITS;

use super::error::Rejection;
use super::object::{Key, Object};

/// The objects of one kind. Clones share unchanged data.
#[derive(Clone)]
pub struct Table<T: Object> {
    objects: OrdMap<T::Id, Arc<T>>,
    names: OrdSet<(String, T::Id)>,
    keys: OrdSet<(Key, T::Id)>,
}

impl<T: Object> Default for Table<T> {
    fn default() -> Self {
        Self { objects: OrdMap::new(), names: OrdSet::new(), keys: OrdSet::new() }
    }
}

impl<T: Object> Table<T> {
    /// How many objects there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// The object of this id.
    #[must_use]
    pub fn get(&self, id: T::Id) -> Option<&Arc<T>> {
        self.objects.get(&id)
    }

    /// All objects, in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<T>> {
        self.objects.values()
    }

    /// Objects with this name, ignoring case: at most one, unless they are nodes.
    pub fn by_name(&self, name: &str) -> impl Iterator<Item = &Arc<T>> {
        let name = name.to_lowercase();
        let range = (name.clone(), T::id_from(0))..=(name, T::id_from(u128::MAX));
        self.names.range(range).filter_map(|(_, id)| self.objects.get(id))
    }

    /// The first object with this name, ignoring case.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&Arc<T>> {
        self.by_name(name).next()
    }

    /// Objects whose id begins with these digits.
    pub fn by_id_prefix(&self, prefix: &str) -> impl Iterator<Item = &Arc<T>> {
        ids_with_prefix(prefix)
            .into_iter()
            .flat_map(|(first, last)| self.by_id_range(T::id_from(first)..=T::id_from(last)))
    }

    /// Objects whose id is in this range.
    pub fn by_id_range(&self, ids: RangeInclusive<T::Id>) -> impl Iterator<Item = &Arc<T>> {
        self.objects.range(ids).map(|(_, object)| object)
    }

    /// Objects with this secondary key.
    pub fn by_key(&self, key: Key) -> impl Iterator<Item = &Arc<T>> {
        let range = (key, T::id_from(0))..=(key, T::id_from(u128::MAX));
        self.keys.range(range).filter_map(|(_, id)| self.objects.get(id))
    }

    /// Inserts an object and returns the one that it replaces.
    pub(super) fn put(&mut self, object: Arc<T>) -> Result<Option<Arc<T>>, Rejection> {
        let id = object.id();
        let name = object.name().to_lowercase();
        if T::UNIQUE_NAMES && self.by_name(&name).any(|other| other.id() != id) {
            return Err(Rejection::NameTaken { kind: T::KIND, name: object.name().to_owned() });
        }
        let keys = object.keys();
        let before = self.objects.insert(id, object);
        // Only what differs is written, because each write copies a path of an index that views share.
        let (old_name, old_keys) = before.as_ref().map(|it| (it.name().to_lowercase(), it.keys())).unwrap_or_default();
        if name != old_name {
            self.names.remove(&(old_name, id));
            self.names.extend((!name.is_empty()).then_some((name, id)));
        }
        for key in old_keys.iter().filter(|key| !keys.contains(key)) {
            self.keys.remove(&(*key, id));
        }
        self.keys.extend(keys.iter().filter(|key| !old_keys.contains(key)).map(|key| (*key, id)));
        Ok(before)
    }

    /// Removes an object.
    pub(super) fn take(&mut self, id: T::Id) -> Option<Arc<T>> {
        let object = self.objects.remove(&id)?;
        self.names.remove(&(object.name().to_lowercase(), id));
        for key in object.keys() {
            self.keys.remove(&(key, id));
        }
        Some(object)
    }
}

/// The inclusive range of ids with this prefix; None if there is none.
fn ids_with_prefix(prefix: &str) -> Option<(u128, u128)> {
    if prefix.len() > DIGITS || prefix.starts_with('+') {
        return None;
    }
    let digits = if prefix.is_empty() { 0 } else { u128::from_str_radix(prefix, 36).ok()? };
    if prefix.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return None;
    }
    let rest = u32::try_from(DIGITS - prefix.len()).ok()?;
    // 36^25 overflows 128 bits: the empty prefix matches all ids.
    let Some(width) = 36u128.checked_pow(rest) else {
        return Some((0, u128::MAX));
    };
    let first = digits.checked_mul(width)?;
    Some((first, first.saturating_add(width - 1)))
}
