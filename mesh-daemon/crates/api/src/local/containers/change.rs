//! Changes of standalone containers: `network connect`, `network disconnect`, `rename` and `update`. Each is stored by the
//! managers, and in effect on this node when the response is sent.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Request, State as AxumState};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use mesh_model::id::{NetworkId, TaskId};
use mesh_model::standalone::{BRIDGE, ContainerChange, ContainerRequest, MIN_ID_PREFIX, NO_NETWORK, Restart};
use mesh_model::task::Task;
use mesh_runtime::{State, Status};
use serde_json::{Value, json};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::runs::{current, find_standalone, until_applied};
use super::{Api, standalone};
use crate::http::body;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::local::engine;
use crate::local::networks::predefined_id;
use crate::{ApiContext, convert, runtime_error, types};

/// One change of a container at a time: a change waits to see its effect, which a later one may undo.
#[derive(Default)]
pub(crate) struct ChangeLocks(parking_lot::Mutex<HashMap<TaskId, Weak<Mutex<()>>>>);

impl ChangeLocks {
    fn lock(&self, task: TaskId) -> impl Future<Output = OwnedMutexGuard<()>> + use<> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&task).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(task, Arc::downgrade(&lock));
        lock.lock_owned()
    }
}

/// `POST /networks/ID/connect`.
pub(crate) async fn connect(AxumState(api): Api, Path(network): Path<String>, request: Body) -> Result<(), Error> {
    let request: types::NetworkConnectRequest = body::parse(&body::read(request).await?)?;
    let (container, task) = find_standalone(&api, &request.container, "connect").await?;
    let _turn = api.change_locks.lock(task).await;
    let network = bridge_by_name(network);
    let wanted = convert::container_attachment(&network, request.endpoint_config.unwrap_or_default())?;
    if network == BRIDGE && !(wanted.aliases.is_empty() && wanted.addresses.is_empty()) {
        return Err(Error::bad("the bridge network supports neither aliases nor fixed addresses"));
    }
    let before = current(&api, &container).await?.assigned.task.meta.version;
    change(&api, task, ContainerChange::Connect(wanted)).await?;
    let is_connected = |task: &Task| match attached(&api, task, &network) {
        Some(id) => task.networks.iter().any(|has| has.network_id == id) || !task.status.state.is_on_node(),
        None => network == BRIDGE && task.bridge_link().is_some(),
    };
    let is_refused = |task: &Task| task.meta.version != before && !task.options.allocation_error.is_empty();
    let applied = until_applied(&api, &container, |task| is_connected(task) || is_refused(task)).await?;
    let task = &applied.assigned.task;
    if !is_connected(task) {
        return Err(Error::bad(task.options.allocation_error.clone()));
    }
    publish(&api, &container, "connect", attached(&api, task, &network));
    Ok(())
}

/// `POST /networks/ID/disconnect`.
pub(crate) async fn disconnect(AxumState(api): Api, Path(network): Path<String>, request: Body) -> Result<(), Error> {
    let request: types::NetworkConnectRequest = body::parse(&body::read(request).await?)?;
    let (container, task) = find_standalone(&api, &request.container, "disconnect").await?;
    let _turn = api.change_locks.lock(task).await;
    let network = bridge_by_name(network);
    let before = current(&api, &container).await?.assigned;
    // Docker requires this step before the first `connect`.
    if network == NO_NETWORK && before.task.spec.networks.is_empty() && before.task.bridge_link().is_none() {
        return Ok(());
    }
    let id = attached(&api, &before.task, &network);
    change(&api, task, ContainerChange::Disconnect(id.map_or(network, |id| id.to_string()))).await?;
    let is_disconnected = |task: &Task| match id {
        Some(id) => task.spec.networks.iter().all(|spec| spec.network_id != id),
        None => task.bridge_link().is_none(),
    };
    until_applied(&api, &container, is_disconnected).await?;
    publish(&api, &container, "disconnect", id);
    Ok(())
}

/// `POST /containers/ID/rename`.
pub(crate) async fn rename(
    AxumState(api): Api,
    Path(name): Path<String>,
    params: Params,
    request: Request,
) -> Result<Response, Error> {
    let (container, task) = find_standalone(&api, &name, "rename").await?;
    let _turn = api.change_locks.lock(task).await;
    if params.get("name").is_none_or(str::is_empty) {
        return Err(Error::bad("the new name of a container cannot be empty"));
    }
    let name = standalone::name(&api, &params).await?;
    change(&api, task, ContainerChange::Rename(name.clone())).await?;
    until_applied(&api, &container, |task| task.annotations.name == name).await?;
    if let Some(socket) = api.containers.engine() {
        // The engine has containers of its own, one of which may have the name.
        let response = engine::forward(&api, &socket, request).await;
        if !response.as_ref().is_ok_and(|response| response.status().is_success()) {
            change(&api, task, ContainerChange::Rename(container.name)).await?;
        }
        return response;
    }
    api.runtime().rename(&container.id, &name).await.map_err(|error| runtime_error(&error))?;
    let old = [("oldName", format!("/{}", container.name))];
    api.events.add(convert::event::container(&Status { name, ..container }, "rename", &old, api.node.now()));
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// `POST /containers/ID/update`.
pub(crate) async fn update(AxumState(api): Api, Path(name): Path<String>, request: Body) -> Result<Json<Value>, Error> {
    let (container, task) = find_standalone(&api, &name, "update").await?;
    let _turn = api.change_locks.lock(task).await;
    let request: types::ContainerUpdateRequest = body::parse(&body::read(request).await?)?;
    if let Some(policy) = convert::container_update(&request)? {
        if policy != Restart::No && current(&api, &container).await?.assigned.task.auto_remove {
            return Err(Error::bad("a container with AutoRemove (--rm) cannot have a restart policy"));
        }
        change(&api, task, ContainerChange::Restart(policy)).await?;
        until_applied(&api, &container, |task| task.options.restart == policy).await?;
    }
    api.events.add(convert::event::container(&container, "update", &[], api.node.now()));
    Ok(Json(json!({"Warnings": null})))
}

async fn change(api: &ApiContext, task: TaskId, change: ContainerChange) -> Result<(), Error> {
    api.agent.standalone(ContainerRequest::Change(task, change)).await.map(drop)
}

/// The managers know the bridge network only by its name.
fn bridge_by_name(network: String) -> String {
    let is_bridge = network.len() >= MIN_ID_PREFIX && predefined_id(BRIDGE).starts_with(&network);
    if is_bridge { BRIDGE.to_owned() } else { network }
}

/// Finds one of the task's swarm networks by name, id or id prefix.
fn attached(api: &ApiContext, task: &Task, network: &str) -> Option<NetworkId> {
    let ids = || task.spec.networks.iter().map(|spec| spec.network_id);
    let name = |id: NetworkId| api.agent.network_name(id).or_else(|| task.options.network_names.get(&id).cloned());
    let named = ids().find(|id| name(*id).is_some_and(|name| name == network));
    named.or_else(|| ids().find(|id| network.len() >= MIN_ID_PREFIX && id.to_string().starts_with(network)))
}

/// Publishes the event of a swarm network, or of the bridge network. Only a running container gains or loses a link.
fn publish(api: &ApiContext, container: &Status, action: &str, network: Option<NetworkId>) {
    if matches!(container.state, State::Running { .. }) {
        let id = network.map_or_else(|| predefined_id(BRIDGE), |id| id.to_string());
        let name = network.and_then(|id| api.agent.network_name(id)).unwrap_or_else(|| BRIDGE.to_owned());
        api.events.add(convert::event::attachment(container, action, id, &name, api.node.now()));
    }
}
