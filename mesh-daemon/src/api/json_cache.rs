//! Cache of objects serialised as JSON. Store objects are immutable, so an entry is valid while the store holds the same
//! `Arc` for the object and for all else that the JSON was built from.
//!
//! Clients poll the same lists, `docker service create` five times a second until convergence. Only changed objects are
//! serialised again.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, PoisonError};

use axum::body::Bytes;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use super::error::Error;
use super::{convert, types};
use crate::model::id::{NodeId, ServiceId, TaskId};
use crate::model::network::Network;
use crate::model::node::Node;
use crate::model::service::Service;
use crate::model::task::Task;
use crate::store::Tables;

/// Cache size per object type, enough for some ten thousand tasks. At the limit the cache is cleared and refills on demand.
const MAX_BYTES: usize = 32 << 20;

/// Cached JSON of one object type by id, with the source it was built from.
struct ObjectCache<Id, Source> {
    state: Mutex<CacheState<Id, Source>>,
    max_bytes: usize,
}

struct CacheState<Id, Source> {
    texts: HashMap<Id, (Source, Bytes)>,
    bytes: usize,
}

impl<Id: Hash + Eq, Source> ObjectCache<Id, Source> {
    fn up_to(max_bytes: usize) -> Self {
        Self { state: Mutex::new(CacheState { texts: HashMap::new(), bytes: 0 }), max_bytes }
    }

    /// Returns the cached JSON if `is_current` accepts its source; otherwise caches the result of `build`.
    fn text<T: Serialize>(
        &self,
        id: Id,
        is_current: impl FnOnce(&Source) -> bool,
        build: impl FnOnce() -> (Source, T),
    ) -> Result<Bytes, Error> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, text)) = state.texts.get(&id).filter(|(of, _)| is_current(of)) {
            return Ok(text.clone());
        }
        drop(state);
        let (of, object) = build();
        let text = Bytes::from(json(&object)?);
        state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.bytes += text.len();
        if let Some((_, before)) = state.texts.insert(id, (of, text.clone())) {
            state.bytes -= before.len();
        }
        // This also evicts objects that were removed from the store.
        if state.bytes > self.max_bytes {
            state.texts.clear();
            state.bytes = 0;
        }
        Ok(text)
    }
}

fn json(object: &impl Serialize) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(object).map_err(|error| Error::internal(format!("failed to encode JSON: {error}")))
}

/// The source of a task's JSON: the task and its networks.
struct TaskSource {
    task: Arc<Task>,
    networks: Vec<Arc<Network>>,
}

impl TaskSource {
    fn is_current(&self, tables: &Tables, task: &Arc<Task>) -> bool {
        Arc::ptr_eq(&self.task, task)
            && self.networks.iter().map(Arc::as_ptr).eq(networks(tables, task).map(Arc::as_ptr))
    }
}

/// The task's networks that still exist.
fn networks<'a>(tables: &'a Tables, task: &'a Task) -> impl Iterator<Item = &'a Arc<Network>> {
    task.networks.iter().filter_map(|attachment| tables.networks().get(attachment.network_id))
}

/// The source of a service's JSON: the service and, if requested, its task counts.
type ServiceSource = (Arc<Service>, Option<types::ServiceStatus>);

/// Caches for the object types that have long lists.
pub(super) struct JsonCache {
    tasks: ObjectCache<TaskId, TaskSource>,
    /// Separate entries with and without task counts.
    services: ObjectCache<(ServiceId, bool), ServiceSource>,
    nodes: ObjectCache<NodeId, Arc<Node>>,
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
    pub(super) fn task(&self, tables: &Tables, task: &Arc<Task>) -> Result<Bytes, Error> {
        let build = || {
            let of = TaskSource { task: Arc::clone(task), networks: networks(tables, task).map(Arc::clone).collect() };
            (of, convert::task(task, |id| tables.networks().get(id).map(|network| convert::network(network))))
        };
        self.tasks.text(task.id, |of| of.is_current(tables, task), build)
    }

    pub(super) fn service(&self, service: &Arc<Service>, status: Option<types::ServiceStatus>) -> Result<Bytes, Error> {
        let is_current = |(before, counted): &ServiceSource| Arc::ptr_eq(before, service) && *counted == status;
        let build = || {
            let object = types::Service { service_status: status.clone(), ..convert::service(service) };
            ((Arc::clone(service), status.clone()), object)
        };
        self.services.text((service.id, status.is_some()), is_current, build)
    }

    pub(super) fn node(&self, node: &Arc<Node>) -> Result<Bytes, Error> {
        self.nodes.text(node.id, |before| Arc::ptr_eq(before, node), || (Arc::clone(node), convert::node(node)))
    }
}

/// A response of already serialised JSON.
pub(super) struct Json(Bytes);

impl Json {
    /// One object.
    pub(super) fn of(text: Bytes) -> Self {
        Self(text)
    }

    /// A list of objects.
    pub(super) fn list(texts: impl Iterator<Item = Result<Bytes, Error>>) -> Result<Self, Error> {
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
        let texts = ObjectCache::<u8, u64>::up_to(max_bytes);
        let seen = Cell::new(Vec::new());
        for (id, version) in asked {
            let build = || {
                let mut all = seen.take();
                all.push((*id, *version));
                seen.set(all);
                (*version, (*id, *version))
            };
            let text = texts.text(*id, |of| of == version, build).unwrap();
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
}
