//! Container stop, kill, remove, prune and wait.

use std::convert::Infallible;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State as AxumState};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::stream;
use serde_json::{Value, json};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use super::{Api, find, find_running, is_service};
use crate::api::error::Error;
use crate::api::query::Params;
use crate::api::{LocalNodeState, Shared, runtime_error, types};
use crate::model::id::TaskId;
use crate::model::standalone::ContainerRequest;
use crate::runtime::{ContainerAction, ContainerId, RuntimeError, RuntimeEvent, State, Status};

/// Stands in for an unlimited grace period.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// Sends the stop signal, then SIGKILL after the grace period. `t` overrides that period, in seconds; a negative value waits for ever.
pub(in crate::api) async fn stop(
    AxumState(api): Api,
    Path(name): Path<String>,
    params: Params,
) -> Result<StatusCode, Error> {
    let one = find(&api, &name).await?;
    if !matches!(one.state, State::Running { .. }) {
        return Ok(StatusCode::NOT_MODIFIED);
    }
    let grace = params.get("t").map(grace).transpose()?;
    api.runtime().shutdown(&one.id, grace).await.map_err(|error| runtime_error(&error))?;
    Ok(StatusCode::NO_CONTENT)
}

fn grace(text: &str) -> Result<Duration, Error> {
    let seconds: i64 = text
        .parse()
        .map_err(|_| Error::bad(format!("invalid stop timeout \"{text}\": expected a number of seconds")))?;
    Ok(u64::try_from(seconds).map_or(MAX_TIMEOUT, |seconds| Duration::from_secs(seconds).min(MAX_TIMEOUT)))
}

pub(in crate::api) async fn kill(
    AxumState(api): Api,
    Path(name): Path<String>,
    params: Params,
) -> Result<StatusCode, Error> {
    let one = find_running(&api, &name).await?;
    let signal = params.get("signal").unwrap_or("KILL");
    crate::model::signal::parse(signal).map_err(|error| Error::bad(error.to_string()))?;
    api.runtime().kill(&one.id, signal).await.map_err(|error| runtime_error(&error))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes stopped containers. Their tasks stay in `service ps`, but lose their logs.
pub(in crate::api) async fn prune(AxumState(api): Api, params: Params) -> Result<Json<Value>, Error> {
    let filters = params.filters(crate::api::filters::PRUNE)?;
    let until = filters.until(api.cluster.now())?;
    let mut removed = Vec::new();
    for one in api.runtime().list().await.map_err(|error| runtime_error(&error))? {
        // A created container of a service is about to start.
        let is_stopped = matches!(one.state, State::Exited(_)) || (one.state == State::Created && !is_service(&one));
        if is_stopped && one.created <= until && filters.prunes(&one.labels) {
            remove_container(&api, &one).await?;
            removed.push(one.id.to_string());
        }
    }
    Ok(Json(json!({"ContainersDeleted": removed, "SpaceReclaimed": 0})))
}

pub(in crate::api) async fn remove(
    AxumState(api): Api,
    Path(name): Path<String>,
    params: Params,
) -> Result<StatusCode, Error> {
    let one = find(&api, &name).await?;
    if matches!(one.state, State::Running { .. }) {
        if !params.flag("force") {
            let message = format!(
                "cannot remove container \"/{}\": container is running: stop the container before removing or force remove",
                one.name
            );
            return Err(Error::Refused { status: StatusCode::CONFLICT, message });
        }
        // The container may have exited in the meantime.
        let _ended = api.runtime().kill(&one.id, "KILL").await;
    }
    remove_container(&api, &one).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn remove_container(api: &Shared, one: &Status) -> Result<(), Error> {
    match one.task.filter(|_| !is_service(one)) {
        Some(task) => remove_standalone(api, task, &one.id).await,
        None => api.runtime().remove(&one.id).await.map_err(|error| runtime_error(&error)),
    }
}

/// Sends the headers at once and the exit code later, because `docker run` calls this before it starts the container.
pub(in crate::api) async fn wait(
    AxumState(api): Api,
    Path(name): Path<String>,
    params: Params,
) -> Result<Response, Error> {
    let condition = params.get("condition").unwrap_or("not-running");
    if !matches!(condition, "not-running" | "next-exit" | "removed") {
        return Err(Error::bad(format!("invalid condition: \"{condition}\"")));
    }
    // Subscribe before the lookup, so that a removal is not missed.
    let subscription = (condition == "removed").then(|| api.cluster.runtime_events());
    let one = find(&api, &name).await?;
    let ended = condition == "not-running" && one.state == State::Created;
    let line = stream::once(async move {
        let code = if ended { 0 } else { code(&api, &one.id).await };
        if let Some(events) = subscription {
            removed(&api, &one.id, events).await;
        }
        let answer = types::WaitResponse { status_code: code, ..types::WaitResponse::default() };
        Ok::<_, Infallible>(serde_json::to_string(&answer).unwrap_or_default() + "\n")
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(line)).into_response())
}

async fn code(api: &Shared, id: &ContainerId) -> i32 {
    // Removed before it ran.
    api.runtime().wait(id).await.map_or(137, |exit| exit.code)
}

/// Waits until a container is removed. The caller must subscribe to `events` before it requests the removal.
async fn removed(api: &Shared, id: &ContainerId, mut events: broadcast::Receiver<RuntimeEvent>) {
    while exists(api, id).await {
        loop {
            match events.recv().await {
                Ok(RuntimeEvent::Container(one, ContainerAction::Removed)) if one.id == *id => break,
                Ok(_) => {}
                // The removal may be among the missed events.
                Err(RecvError::Lagged(_)) => break,
                Err(RecvError::Closed) => return,
            }
        }
    }
}

async fn exists(api: &Shared, id: &ContainerId) -> bool {
    !matches!(api.runtime().inspect(id).await, Err(RuntimeError::Unknown { .. }))
}

#[test]
fn a_grace_is_in_seconds_and_less_than_none_is_for_ever() {
    assert_eq!(grace("3").ok(), Some(Duration::from_secs(3)));
    assert_eq!(grace("-1").ok(), Some(MAX_TIMEOUT));
    assert_eq!(grace("99999999999").ok(), Some(MAX_TIMEOUT));
    assert!(grace("soon").is_err());
}

/// Removes a container and its task, and waits until the container is gone.
async fn remove_standalone(api: &Shared, task: TaskId, id: &ContainerId) -> Result<(), Error> {
    let events = api.cluster.runtime_events();
    match api.cluster.standalone(ContainerRequest::Remove(task)).await {
        // Not found: the task is already deleted, and the agent will remove the container.
        Ok(_) | Err(Error::Refused { status: StatusCode::NOT_FOUND, .. }) => {}
        // Nothing else will remove it, and lack of disk space may be the cause of the error state.
        Err(_) if api.cluster.local().node_state == LocalNodeState::Error => {
            return api.runtime().remove(id).await.map_err(|error| runtime_error(&error));
        }
        Err(error) => return Err(error),
    }
    removed(api, id, events).await;
    Ok(())
}
