//! `/containers`: this node's containers, served here unless a Docker Engine runs them. Each is a task, either of a service
//! or standalone (`docker run`).

mod archive;
mod attach;
mod change;
mod control;
mod detach;
pub(crate) mod endpoints;
mod exec;
mod forward;
mod hijacked;
mod inspect;
mod list;
mod list_cache;
mod logs;
mod restart_report;
mod runs;
mod shutdown;
mod size;
mod standalone;
mod stats;
pub(crate) mod summary;
mod top;

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State as AxumState};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use mesh_model::task::Task;
use mesh_runtime::{ContainerId, Details, State, Status};
use serde_json::{Value, json};

pub(crate) use self::change::ChangeLocks;
use crate::http::error::Error;
use crate::{ApiContext, runtime_error};

pub(crate) use self::archive::{read as read_files, stat as stat_files, write as write_files};
pub(crate) use self::attach::{attach, resize};
pub(crate) use self::change::{connect, disconnect, rename, update};
pub(crate) use self::control::{kill, prune, remove, remove_if_history, stop, wait};
pub(crate) use self::endpoints::complete;
pub(crate) use self::exec::{
    Execs, create as create_exec, inspect as inspect_exec, resize as resize_exec, start as start_exec,
};
pub(crate) use self::forward::forward;
pub(crate) use self::inspect::inspect;
pub(crate) use self::list::{all, list};
pub(crate) use self::list_cache::ListCache;
pub(crate) use self::logs::logs;
pub(crate) use self::runs::{restart, start, start_with_daemon};
pub(crate) use self::standalone::create;
pub(crate) use self::stats::stats;
pub(crate) use self::top::top;

type Api = AxumState<Arc<ApiContext>>;

/// An empty list, for object types that mesh does not have.
pub(crate) async fn no_list() -> Json<Value> {
    Json(json!([]))
}

/// There is no build cache, but `docker system prune` prunes it as its last step.
pub(crate) async fn no_cache() -> Json<Value> {
    Json(json!({"CachesDeleted": null, "SpaceReclaimed": 0}))
}

/// `/plugins/NAME/json`: names have slashes.
pub(crate) async fn no_plugin(Path(rest): Path<String>) -> Error {
    let name = rest.rsplit_once('/').map_or(rest.as_str(), |(name, _)| name);
    absent(format!("plugin \"{name}\" not found"))
}

fn absent(message: String) -> Error {
    Error::Refused { status: StatusCode::NOT_FOUND, message }
}

/// The 101 response that hijacks the connection.
fn hijack() -> Response {
    let mut response = StatusCode::SWITCHING_PROTOCOLS.into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("tcp"));
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/vnd.docker.raw-stream"));
    response
}

/// A 501 error for an operation that mesh does not implement.
pub(crate) fn unsupported(what: &str) -> Error {
    Error::Refused { status: StatusCode::NOT_IMPLEMENTED, message: format!("this node does not {what}") }
}

/// Fallback for unsupported `/containers/ID/ACTION` requests.
pub(crate) async fn unsupported_action(
    AxumState(api): Api,
    Path((name, act)): Path<(String, String)>,
) -> Result<(), Error> {
    let container = find(&api, &name).await?;
    Err(crate::http::unsupported::needs_engine(&match is_service(&container) {
        true => format!("{act} containers ({} belongs to a service)", container.name),
        false => format!("{act} containers"),
    }))
}

/// Whether `name` refers to a standalone container.
pub(crate) async fn is_standalone(api: &ApiContext, name: &str) -> bool {
    find(api, name).await.is_ok_and(|container| container.task.is_some() && !is_service(&container))
}

/// Names of this node's standalone containers, running or not.
pub(crate) async fn standalone_names(api: &ApiContext) -> Result<Vec<String>, Error> {
    let all = api.runtime().list().await.map_err(|error| runtime_error(&error))?;
    Ok(all
        .into_iter()
        .filter(|container| container.task.is_some() && !is_service(container))
        .map(|container| container.name)
        .collect())
}

/// Whether the container belongs to a service.
fn is_service(container: &Status) -> bool {
    container.labels.contains_key(mesh_runtime::SERVICE_TASK_LABEL)
}

/// Finds a container by id, name or id prefix.
async fn find(api: &ApiContext, name: &str) -> Result<Status, Error> {
    let plain = name.strip_prefix('/').unwrap_or(name);
    // Fast path: most requests use the full id, which needs no listing.
    if let Ok(container) = api.runtime().inspect(&ContainerId(plain.to_owned())).await {
        return Ok(container);
    }
    let all = api.runtime().list().await.map_err(|error| runtime_error(&error))?;
    if let Some(container) = all.iter().find(|container| container.id.0 == plain || container.name == plain) {
        return Ok(container.clone());
    }
    let mut begins = all.into_iter().filter(|container| !plain.is_empty() && container.id.0.starts_with(plain));
    match (begins.next(), begins.count()) {
        (Some(container), 0) => Ok(container),
        (Some(_), more) => {
            Err(mesh_control::Error::Ambiguous { what: "container", name: name.to_owned(), matches: more + 1 }.into())
        }
        (None, _) => Err(Error::NoContainer(name.to_owned())),
    }
}

/// Like [`find`], but fails unless the container is running.
async fn find_running(api: &ApiContext, name: &str) -> Result<Status, Error> {
    let container = find(api, name).await?;
    match container.state {
        State::Running { .. } => Ok(container),
        State::Created | State::Exited(_) => {
            let message = format!("container {} is not running", container.id);
            Err(Error::Refused { status: StatusCode::CONFLICT, message })
        }
    }
}

/// A container's task, while it is assigned to this node, and its effective configuration.
async fn task_and_details(api: &ApiContext, container: &Status) -> Result<(Option<Task>, Details), Error> {
    let task = container.task.and_then(|task| api.agent.local_task(task));
    let details = read_details(api, container, task.as_ref()).await?;
    Ok((task, details))
}

async fn read_details(api: &ApiContext, container: &Status, task: Option<&Task>) -> Result<Details, Error> {
    let assigned = task.map(|task| task.spec.container.clone()).unwrap_or_default();
    api.runtime().details(&container.id, assigned).await.map_err(|error| runtime_error(&error))
}
