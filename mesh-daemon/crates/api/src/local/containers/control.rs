//! Container stop, kill, remove, prune and wait.

use std::convert::Infallible;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Request, State as AxumState};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::stream;
use mesh_model::id::TaskId;
use mesh_model::signal;
use mesh_model::standalone::{ContainerRequest, RunCommand, RunPhase};
use mesh_runtime::{ContainerAction, ContainerId, RuntimeError, RuntimeEvent, State, Status};
use serde_json::{Value, json};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use super::shutdown::{REMOVED_CODE, code, grace, shutdown, stop_signal};
use super::{Api, find, find_running, is_service, runs};
use crate::http::error::Error;
use crate::http::query::Params;
use crate::local::engine;
use crate::{ApiContext, LocalNodeState, runtime_error, types};

/// How long a container may take to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends the stop signal, then SIGKILL after the grace period. `t` overrides that period, in seconds; a negative value waits for ever.
pub(crate) async fn stop(
    AxumState(api): Api,
    Path(name): Path<String>,
    params: Params,
    request: Request,
) -> Result<Response, Error> {
    let container = find(&api, &name).await?;
    let grace = params.get("t").map(grace).transpose()?;
    let signal = stop_signal(&params)?;
    let was_active = cancel_restarts(&api, &container).await;
    let mut response = if was_active { StatusCode::NO_CONTENT } else { StatusCode::NOT_MODIFIED }.into_response();
    if is_running(&api, &container.id).await {
        match api.containers.engine() {
            Some(socket) => response = engine::forward(&api, &socket, request).await?,
            None => shutdown(&api, &container, signal, grace).await?,
        }
    }
    until_released(&api, &container).await;
    Ok(response)
}

/// Keeps the restart policy from undoing a stop. Returns whether the container was running or about to restart.
async fn cancel_restarts(api: &ApiContext, container: &Status) -> bool {
    let reply = runs::command(api, container, RunCommand::CancelRestarts).await;
    reply.map_or(matches!(container.state, State::Running { .. }), |reply| reply.phase == RunPhase::Active)
}

/// Waits until an exited standalone container has released its ports, for the user's next container.
async fn until_released(api: &ApiContext, container: &Status) {
    runs::command(api, container, RunCommand::Query).await;
}

/// Whether a standalone container runs or is about to restart.
async fn is_active(api: &ApiContext, container: &Status) -> bool {
    runs::command(api, container, RunCommand::Query).await.is_some_and(|reply| reply.phase == RunPhase::Active)
}

async fn is_running(api: &ApiContext, id: &ContainerId) -> bool {
    matches!(api.runtime().inspect(id).await, Ok(Status { state: State::Running { .. }, .. }))
}

/// Sends a signal. After SIGKILL the response waits for the exit.
pub(crate) async fn kill(AxumState(api): Api, Path(name): Path<String>, params: Params) -> Result<StatusCode, Error> {
    let one = find(&api, &name).await?;
    let signal = params.get("signal").unwrap_or("KILL");
    let number = signal::parse(signal).map_err(|error| Error::bad(error.to_string()))?;
    let is = |name: &str| signal::parse(name).is_ok_and(|other| other == number);
    let task = one.task.and_then(|task| api.agent.local_task(task));
    // Any other signal, such as one that reloads a configuration, leaves the restart policy in force.
    let is_stop = is("KILL") || is("TERM") || task.is_some_and(|task| is(&task.spec.container.stop_signal));
    let was_restarting = is_stop && cancel_restarts(&api, &one).await && !is_running(&api, &one.id).await;
    if !was_restarting {
        find_running(&api, &one.id.0).await?;
        api.runtime().kill(&one.id, signal).await.map_err(|error| runtime_error(&error))?;
    }
    if is("KILL") {
        let late = |_| Error::internal(format!("container {} has not exited {KILL_TIMEOUT:?} after SIGKILL", one.name));
        tokio::time::timeout(KILL_TIMEOUT, code(&api, &one.id)).await.map_err(late)?;
        until_released(&api, &one).await;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Removes stopped containers. Their tasks stay in `service ps`, but lose their logs.
pub(crate) async fn prune(AxumState(api): Api, params: Params) -> Result<Json<Value>, Error> {
    let filters = params.filters(crate::http::filters::PRUNE)?;
    let until = filters.until(api.node.now())?;
    let (mut removed, mut bytes) = (Vec::new(), 0);
    for container in api.runtime().list().await.map_err(|error| runtime_error(&error))? {
        // A created container of a service is about to start.
        let is_stopped = matches!(container.state, State::Exited(_))
            || (container.state == State::Created && !is_service(&container));
        if is_stopped
            && container.created <= until
            && filters.prunes(&container.labels)
            && !is_active(&api, &container).await
        {
            let sizes = api.runtime().container_sizes(std::slice::from_ref(&container.id)).await;
            remove_container(&api, &container).await?;
            bytes += sizes.into_iter().flatten().sum::<u64>();
            removed.push(container.id.to_string());
        }
    }
    Ok(Json(json!({"ContainersDeleted": removed, "SpaceReclaimed": bytes})))
}

pub(crate) async fn remove(AxumState(api): Api, Path(name): Path<String>, params: Params) -> Result<StatusCode, Error> {
    let container = find(&api, &name).await?;
    if matches!(container.state, State::Running { .. }) || runs::restarts(&api, &container).is_pending {
        if !params.flag("force") {
            let message = format!(
                "cannot remove container \"/{}\": container is running: stop the container before removing or force remove",
                container.name
            );
            return Err(Error::Refused { status: StatusCode::CONFLICT, message });
        }
        cancel_restarts(&api, &container).await;
        // The container may have exited in the meantime.
        let _ended = api.runtime().kill(&container.id, "KILL").await;
    }
    if params.flag("v") {
        api.runtime().release_volumes(&container.id);
    }
    remove_container(&api, &container).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes a container if it is that of a service's task which has ended, and returns whether it was.
pub(crate) async fn remove_if_history(api: &ApiContext, id: &str) -> Result<bool, Error> {
    let container = find(api, id).await?;
    let is_history = is_service(&container) && matches!(container.state, State::Exited(_));
    if !is_history || is_active(api, &container).await {
        return Ok(false);
    }
    remove_container(api, &container).await.map(|()| true)
}

async fn remove_container(api: &ApiContext, container: &Status) -> Result<(), Error> {
    match container.task.filter(|_| !is_service(container)) {
        Some(task) => {
            runs::command(api, container, RunCommand::Release).await;
            remove_standalone(api, task, &container.id).await
        }
        None => api.runtime().remove(&container.id).await.map_err(|error| runtime_error(&error)),
    }
}

/// Sends the headers at once and the exit code later, because `docker run` calls this before it starts the container.
pub(crate) async fn wait(AxumState(api): Api, Path(name): Path<String>, params: Params) -> Result<Response, Error> {
    let condition = params.get("condition").unwrap_or("not-running");
    if !matches!(condition, "not-running" | "next-exit" | "removed") {
        return Err(Error::bad(format!("invalid condition: \"{condition}\"")));
    }
    // Subscribe before the lookup, so that no exit or removal is missed.
    let mut events = api.containers.runtime_events();
    let container = find(&api, &name).await?;
    let is_restarting = runs::restarts(&api, &container).is_pending;
    let ended = condition == "not-running" && container.state == State::Created && !is_restarting;
    let is_stopped = runs::task_of(&container).is_some() && matches!(container.state, State::Exited(_));
    let (awaits_start, awaits_removal) = (is_stopped && condition == "next-exit", condition == "removed");
    let line = stream::once(async move {
        let last_exit = async {
            let mut changed = runs::next_change(&api);
            while runs::restarts(&api, &container).is_pending && !is_running(&api, &container.id).await {
                changed.await;
                changed = runs::next_change(&api);
            }
            if ended { 0 } else { code(&api, &container.id).await }
        };
        // A restart replaces the exit status, but only after the event.
        let code = tokio::select! {
            biased;
            code = next_exit(&container.id, &mut events) => code,
            code = last_exit, if !awaits_start => code,
        };
        if awaits_removal {
            removed(&api, &container.id, events).await;
        }
        let answer = types::WaitResponse { status_code: code, ..types::WaitResponse::default() };
        Ok::<_, Infallible>(serde_json::to_string(&answer).unwrap_or_default() + "\n")
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(line)).into_response())
}

async fn next_exit(id: &ContainerId, events: &mut broadcast::Receiver<RuntimeEvent>) -> i32 {
    loop {
        match events.recv().await {
            Ok(RuntimeEvent::Container(container, ContainerAction::Died(code))) if container.id == *id => return code,
            Ok(RuntimeEvent::Container(container, ContainerAction::Removed)) if container.id == *id => {
                return if let State::Exited(exit) = container.state { exit.code } else { REMOVED_CODE };
            }
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return REMOVED_CODE,
        }
    }
}

/// Waits until a container is removed. The caller must subscribe to `events` before it requests the removal.
async fn removed(api: &ApiContext, id: &ContainerId, mut events: broadcast::Receiver<RuntimeEvent>) {
    while exists(api, id).await {
        loop {
            match events.recv().await {
                Ok(RuntimeEvent::Container(container, ContainerAction::Removed)) if container.id == *id => break,
                Ok(_) => {}
                // The removal may be among the missed events.
                Err(RecvError::Lagged(_)) => break,
                Err(RecvError::Closed) => return,
            }
        }
    }
}

async fn exists(api: &ApiContext, id: &ContainerId) -> bool {
    !matches!(api.runtime().inspect(id).await, Err(RuntimeError::Unknown { .. }))
}

/// Removes a container and its task, and waits until the container is gone.
async fn remove_standalone(api: &ApiContext, task: TaskId, id: &ContainerId) -> Result<(), Error> {
    let events = api.containers.runtime_events();
    match api.agent.standalone(ContainerRequest::Remove(task)).await {
        // Not found: the task is already deleted, and the agent will remove the container.
        Ok(_) | Err(Error::Refused { status: StatusCode::NOT_FOUND, .. }) => {}
        // Nothing else will remove it, and lack of disk space may be the cause of the error state.
        Err(_) if api.node.local().node_state == LocalNodeState::Error => {
            return api.runtime().remove(id).await.map_err(|error| runtime_error(&error));
        }
        Err(error) => return Err(error),
    }
    removed(api, id, events).await;
    Ok(())
}
