//! Proxies container requests from a manager to the node that runs the task, so that `docker logs`, `exec`, `attach`,
//! `stats`, `top`, `stop` and `kill` work on any manager for every task.
//!
//! A container is addressed by its id (at least twelve characters), by its name or, as a mesh extension, by `SERVICE.SLOT`
//! for the task now running in that slot. A bare task id does not match, because `docker inspect` tries containers before
//! tasks.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use axum::response::IntoResponse as _;
use mesh_model::id::{NodeId, TaskId};
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Key, Object as _, Store, View};
use parking_lot::Mutex;

use crate::http::error::Error;
use crate::http::version::{BASE, Version};
use crate::http::{body, proxy};
use crate::{ApiContext, types};

/// Maximum number of remote exec instances tracked.
const MAX_EXECS: usize = 1024;

/// Shortest id prefix that is looked up cluster-wide: the length that docker prints.
const MIN_ID_PREFIX: usize = 12;

/// The node of each exec instance that was created through this manager.
#[derive(Default)]
pub(crate) struct Execs(Mutex<VecDeque<(String, NodeId)>>);

impl Execs {
    fn add(&self, id: String, node: NodeId) {
        let mut all = self.0.lock();
        if all.len() >= MAX_EXECS {
            // The instance still exists on its node.
            all.pop_front();
        }
        all.push_back((id, node));
    }

    fn node(&self, id: &str) -> Option<NodeId> {
        let all = self.0.lock();
        all.iter().find(|(known, _)| known == id).map(|(_, node)| *node)
    }
}

/// The node that serves a request, and the rewritten path.
pub(crate) enum ProxyTarget {
    /// This node.
    Here(String),
    /// Another node.
    There(NodeId, String),
}

/// Whether a manager may proxy this path to a node.
pub(crate) fn is_of_containers(path: &str) -> bool {
    of_container(path).is_some() || of_exec(path).is_some()
}

/// The container that a path names, and the rest of the path.
fn of_container(path: &str) -> Option<(&str, &str)> {
    let path = path.strip_prefix("/containers/")?;
    let (name, rest) = path.find('/').map_or((path, ""), |at| path.split_at(at));
    (!matches!(name, "" | "json" | "create" | "prune")).then_some((name, rest))
}

fn of_exec(path: &str) -> Option<&str> {
    path.strip_prefix("/exec/")?.split('/').next()
}

/// Resolves the node that serves a container or exec request, if it is known.
pub(crate) fn proxy_target(api: &ApiContext, path: &str) -> Option<ProxyTarget> {
    if let Some(exec) = of_exec(path) {
        return api.remote_execs.node(exec).map(|node| ProxyTarget::There(node, path.to_owned()));
    }
    let (name, rest) = of_container(path)?;
    let view = api.node.stores().borrow().as_ref().map(Store::view)?;
    let task = find(&view, name)?;
    let (node, container) = (task.node_id?, &task.status.container.as_ref()?.container_id);
    let path = format!("/containers/{container}{rest}");
    Some(if api.node.local().node_id == Some(node) { ProxyTarget::Here(path) } else { ProxyTarget::There(node, path) })
}

/// The name of the task whose container a path names, if this node is a manager.
pub(crate) fn task_name(api: &ApiContext, path: &str) -> Option<String> {
    let (name, _) = of_container(path)?;
    let view = api.node.stores().borrow().as_ref().map(Store::view)?;
    Some(find(&view, name)?.name())
}

/// Finds the task of a container name or id.
fn find(view: &View, name: &str) -> Option<Arc<Task>> {
    let tasks = view.tasks();
    if let Some((service, last)) = name.rsplit_once('.') {
        let task = last.parse::<TaskId>().ok().and_then(|id| tasks.get(id)).map(Arc::clone);
        return task.or_else(|| in_slot(view, service, last));
    }
    if name.len() < MIN_ID_PREFIX || !name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    let mut candidates =
        tasks.iter().filter(|task| task.status.container.as_ref().is_some_and(|of| of.container_id.starts_with(name)));
    // Leave an ambiguous prefix to the local handler, which reports an error or finds a local container.
    let first = candidates.next()?;
    candidates.next().is_none().then(|| Arc::clone(first))
}

fn in_slot(view: &View, service: &str, slot: &str) -> Option<Arc<Task>> {
    let service = Service::table(view).by_name(service).next()?;
    let slot: u64 = slot.parse().ok()?;
    let tasks = view.tasks().by_key(Key::Service(service.id));
    let running = tasks.filter(|task| task.public_slot() == slot && task.status.state == TaskState::Running);
    // A task on a lost node keeps the state that it has last reported, beside its successor.
    running.max_by_key(|task| (task.desired_state == TaskState::Running, task.meta.created_at)).map(Arc::clone)
}

/// Proxies a request to another node.
pub(crate) async fn forward(
    api: &ApiContext,
    node: NodeId,
    path: &str,
    mut request: Request<Body>,
) -> Result<Response<Body>, Error> {
    let version = request.extensions().get::<Version>().map(|version| BASE.min(*version));
    let prefix = version.map(|version| format!("/v{version}")).unwrap_or_default();
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    *request.uri_mut() = format!("{prefix}{path}{query}").parse::<Uri>().map_err(|_| Error::NoPage)?;
    request.headers_mut().insert(header::HOST, HeaderValue::from_static("docker"));
    // The node must not close the connection: the relay would end before it has delivered the response.
    *request.version_mut() = axum::http::Version::HTTP_11;
    if !request.headers().contains_key(header::UPGRADE) {
        request.headers_mut().remove(header::CONNECTION);
    }
    let makes_exec = request.method() == Method::POST && path.starts_with("/containers/") && path.ends_with("/exec");
    let connection = api.peers.reach(node).await?;
    let failed = |_| {
        let known = api.store().ok().and_then(|store| Some(store.view().nodes().get(node)?.name_or_id()));
        Error::unavailable(format!("the connection to node {} was lost", known.unwrap_or_else(|| node.to_string())))
    };
    let answer = proxy::forward(api, connection, request, failed).await?;
    if !makes_exec || answer.status() != StatusCode::CREATED {
        return Ok(answer);
    }
    let made: Bytes = body::read(answer.into_body()).await?;
    let created: types::ExecCreated = body::parse(&made)?;
    api.remote_execs.add(created.id.clone(), node);
    Ok((StatusCode::CREATED, axum::Json(created)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_containers_and_their_programs_are_asked_for_in_anothers_name() {
        for path in ["/containers/a/json", "/containers/a", "/containers/a/exec", "/exec/b/start", "/exec/b/json"] {
            assert!(is_of_containers(path), "{path}");
        }
        for path in ["/containers/json", "/containers/create", "/containers/", "/swarm", "/images/json", "/info", "/"] {
            assert!(!is_of_containers(path), "{path}");
        }
    }

    #[test]
    fn the_oldest_programs_are_forgotten_first() {
        let execs = Execs::default();
        for number in 0..=MAX_EXECS {
            execs.add(number.to_string(), NodeId::from_u128(7));
        }
        assert_eq!((execs.node("0"), execs.node("1")), (None, Some(NodeId::from_u128(7))));
    }
}
