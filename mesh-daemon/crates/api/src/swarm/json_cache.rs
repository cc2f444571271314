//! Cache of objects serialised as JSON. Store objects are immutable, so an entry is valid while the store holds the same
//! `Arc` for the object and for all else that the JSON was built from.
//!
//! Clients poll the same lists, `docker service create` five times a second until convergence. Only changed objects are
//! serialised again.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use axum::body::Bytes;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::network::Network;
use mesh_model::node::Node;
use mesh_model::service::Service;
use mesh_model::task::Task;
use mesh_store::Tables;
use parking_lot::Mutex;
use serde::Serialize;

use crate::http::error::Error;
use crate::{convert, types};

/// Cache size per object type, enough for some ten thousand tasks. At the limit the cache is cleared and refills on demand.
const MAX_BYTES: usize = 32 << 20;
/// A cache with fewer entries is not searched for those of removed objects.
const MIN_SWEEP_ENTRIES: usize = 64;

/// Cached JSON of one object type by id. `Context` is what else the JSON was built from.
struct ObjectCache<Id, Object, Context = ()> {
    state: Mutex<CacheState<Id, Object, Context>>,
    max_bytes: usize,
}

struct CacheState<Id, Object, Context> {
    entries: HashMap<Id, CacheEntry<Object, Context>>,
    bytes: usize,
    /// The number of entries that the last sweep left.
    kept: usize,
}

struct CacheEntry<Object, Context> {
    /// Weak, so that the cache keeps no object alive and can tell when the store has dropped one.
    object: Weak<Object>,
    context: Context,
    text: Bytes,
}

impl<Id: Hash + Eq, Object, Context> ObjectCache<Id, Object, Context> {
    fn up_to(max_bytes: usize) -> Self {
        Self { state: Mutex::new(CacheState { entries: HashMap::new(), bytes: 0, kept: 0 }), max_bytes }
    }

    /// Returns the cached JSON of `object` if `is_current` accepts its context; otherwise caches the result of `build`.
    fn text<T: Serialize>(
        &self,
        (id, object): (Id, &Arc<Object>),
        is_current: impl FnOnce(&Context) -> bool,
        build: impl FnOnce() -> (Context, T),
    ) -> Result<Bytes, Error> {
        let mut state = self.state.lock();
        let cached = state.entries.get(&id).filter(|entry| entry.object.as_ptr() == Arc::as_ptr(object));
        if let Some(entry) = cached.filter(|entry| is_current(&entry.context)) {
            return Ok(entry.text.clone());
        }
        drop(state);
        let (context, converted) = build();
        let text = Bytes::from(json(&converted)?);
        state = self.state.lock();
        state.bytes += text.len();
        let entry = CacheEntry { object: Arc::downgrade(object), context, text: text.clone() };
        if let Some(before) = state.entries.insert(id, entry) {
            state.bytes -= before.text.len();
        }
        // Sweeping at each doubling costs a constant per insertion.
        if state.entries.len() >= MIN_SWEEP_ENTRIES.max(2 * state.kept) {
            state.retain(|entry| entry.object.strong_count() > 0);
        }
        if state.bytes > self.max_bytes {
            state.retain(|_| false);
        }
        Ok(text)
    }
}

impl<Id, Object, Context> CacheState<Id, Object, Context> {
    fn retain(&mut self, keep: impl Fn(&CacheEntry<Object, Context>) -> bool) {
        self.entries.retain(|_, entry| keep(entry));
        self.bytes = self.entries.values().map(|entry| entry.text.len()).sum();
        self.kept = self.entries.len();
    }
}

pub(crate) fn json(object: &impl Serialize) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(object).map_err(|error| Error::internal(format!("failed to encode JSON: {error}")))
}

/// The task's networks that still exist.
fn networks<'a>(tables: &'a Tables, task: &'a Task) -> impl Iterator<Item = &'a Arc<Network>> {
    task.networks.iter().filter_map(|attachment| tables.networks().get(attachment.network_id))
}

/// Caches for the object types that have long lists.
pub(crate) struct JsonCache {
    tasks: ObjectCache<TaskId, Task, Vec<Arc<Network>>>,
    /// Separate entries with and without task counts.
    services: ObjectCache<(ServiceId, bool), Service, Option<types::ServiceStatus>>,
    nodes: ObjectCache<NodeId, Node>,
}

impl Default for JsonCache {
    fn default() -> Self {
        Self {
            tasks: ObjectCache::up_to(MAX_BYTES),
            services: ObjectCache::up_to(MAX_BYTES),
            nodes: ObjectCache::up_to(MAX_BYTES),
        }
    }
}

impl JsonCache {
    pub(crate) fn task(&self, tables: &Tables, task: &Arc<Task>) -> Result<Bytes, Error> {
        let is_current =
            |before: &Vec<Arc<Network>>| before.iter().map(Arc::as_ptr).eq(networks(tables, task).map(Arc::as_ptr));
        let build = || {
            let object = convert::task(task, |id| tables.networks().get(id).map(|network| convert::network(network)));
            (networks(tables, task).map(Arc::clone).collect(), object)
        };
        self.tasks.text((task.id, task), is_current, build)
    }

    pub(crate) fn service(&self, service: &Arc<Service>, status: Option<types::ServiceStatus>) -> Result<Bytes, Error> {
        let build = || (status.clone(), types::Service { service_status: status.clone(), ..convert::service(service) });
        self.services.text(((service.id, status.is_some()), service), |counted| *counted == status, build)
    }

    pub(crate) fn node(&self, node: &Arc<Node>) -> Result<Bytes, Error> {
        self.nodes.text((node.id, node), |()| true, || ((), convert::node(node)))
    }
}

/// A response of already serialised JSON.
pub(crate) struct Json(Bytes);

impl Json {
    /// One object.
    pub(crate) fn of(text: Bytes) -> Self {
        Self(text)
    }

    /// A list of objects.
    pub(crate) fn list(texts: impl Iterator<Item = Result<Bytes, Error>>) -> Result<Self, Error> {
        let texts = texts.collect::<Result<Vec<_>, _>>()?;
        // A comma or a bracket each.
        let mut list = Vec::with_capacity(texts.iter().map(|text| text.len() + 1).sum::<usize>() + 2);
        list.push(b'[');
        for (at, text) in texts.iter().enumerate() {
            if at > 0 {
                list.push(b',');
            }
            list.extend_from_slice(text);
        }
        list.push(b']');
        Ok(Self(list.into()))
    }
}

impl IntoResponse for Json {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/json")], self.0).into_response()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Requests each (id, version) of `asked` in turn, and checks the results and that the cache misses are `made`.
    #[track_caller]
    fn check(max_bytes: usize, asked: &[(u8, u64)], made: &[(u8, u64)]) {
        let (texts, object) = (ObjectCache::<u8, (), u64>::up_to(max_bytes), Arc::new(()));
        let seen = Cell::new(Vec::new());
        for (id, version) in asked {
            let build = || {
                let mut all = seen.take();
                all.push((*id, *version));
                seen.set(all);
                (*version, (*id, *version))
            };
            let text = texts.text((*id, &object), |of| of == version, build).unwrap();
            assert_eq!(text.as_ref(), format!("[{id},{version}]").as_bytes());
        }
        assert_eq!(seen.take(), made);
    }

    #[test]
    fn a_text_is_made_once_until_its_object_changes() {
        check(100, &[(1, 1), (1, 1), (2, 1), (1, 1)], &[(1, 1), (2, 1)]);
        check(100, &[(1, 1), (1, 2), (1, 2), (1, 1)], &[(1, 1), (1, 2), (1, 1)]);
    }

    #[test]
    fn at_the_bound_all_texts_go_and_are_made_again() {
        check(10, &[(1, 1), (2, 1), (1, 1), (2, 1)], &[(1, 1), (2, 1)]);
        check(10, &[(1, 1), (2, 1), (3, 1), (1, 1)], &[(1, 1), (2, 1), (3, 1), (1, 1)]);
        // A new version replaces the previous entry.
        check(10, &[(1, 1), (1, 2), (1, 3), (1, 3)], &[(1, 1), (1, 2), (1, 3)]);
        check(0, &[(1, 1), (1, 1)], &[(1, 1), (1, 1)]);
    }

    #[test]
    fn texts_of_removed_objects_go_and_those_of_others_stay() {
        let (texts, lasting) = (ObjectCache::<u32, u32>::up_to(MAX_BYTES), Arc::new(0));
        let text = |id, object: &Arc<u32>, json: u32| texts.text((id, object), |()| true, || ((), json)).unwrap();
        text(0, &lasting, 0);
        for id in 1..1000 {
            text(id, &Arc::new(id), id);
            assert!(texts.state.lock().entries.len() <= MIN_SWEEP_ENTRIES);
        }
        assert_eq!(text(0, &lasting, 1), "0", "it is built again");
        assert_eq!(text(0, &Arc::new(0), 1), "1", "another object of that id gets the old text");
    }
}
