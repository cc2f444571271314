//! The containers of `meshctl run`. A client creates one here and renews its lease. It attaches to it and starts it as any other.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use mesh_control::one_off;
use mesh_model::id::TaskId;
use mesh_model::node::NodeState;
use mesh_model::one_off::RENEWAL_INTERVAL;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Tables, View};
use mesh_volume::Survey;

use crate::http::body;
use crate::http::error::Error;
use crate::{ApiContext, types};

type Api = State<Arc<ApiContext>>;

/// How long a removal waits for the container's end: the default grace period, and a little more.
const END_TIMEOUT: Duration = Duration::from_secs(12);

pub(crate) async fn create(
    State(api): Api,
    Path(name): Path<String>,
    body: Body,
) -> Result<(StatusCode, Json<types::Run>), Error> {
    let request: types::RunRequest = body::parse(&body::read(body).await?)?;
    let view = api.view().await?;
    let found = match one_off::question(&view, &name)? {
        Some(question) => api.nodes().survey(&view, &question).await,
        None => Survey::default(),
    };
    let (id, now) = (TaskId::from_u128(api.node.random()), api.node.now());
    api.apply(|tx| one_off::create(tx, id, &name, &request, &found, now)).await?;
    Ok((StatusCode::CREATED, Json(once_prepared(&api, id).await?)))
}

pub(crate) async fn renew(State(api): Api, Path(id): Path<TaskId>) -> Result<Json<types::Run>, Error> {
    api.apply(|tx| one_off::renew(tx, id)).await?;
    once_prepared(&api, id).await.map(Json)
}

/// Waits until the task is gone, so that the user's next command finds no writer on the volumes.
pub(crate) async fn remove(State(api): Api, Path(id): Path<TaskId>) -> Result<StatusCode, Error> {
    api.apply(|tx| one_off::end(tx, id)).await?;
    until(&api, END_TIMEOUT, |view| view.tasks().get(id).is_none_or(|task| !is_attended(view, task))).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The run as soon as it has a container or an error, or as it is when its lease is due.
async fn once_prepared(api: &ApiContext, id: TaskId) -> Result<types::Run, Error> {
    let is_decided = |task: &Arc<Task>| task.status.state >= TaskState::Ready || !task.status.err.is_empty();
    let view = until(api, RENEWAL_INTERVAL, |view| view.tasks().get(id).is_none_or(is_decided)).await?;
    let task = view.tasks().get(id).ok_or_else(|| Error::not_found("run", id.to_string()))?;
    let node = task.node_id.and_then(|node| view.nodes().get(node)).map(|node| node.name_or_id()).unwrap_or_default();
    let mut run = types::Run { id: id.to_string(), node, ..types::Run::default() };
    if !is_attended(&view, task) {
        run.error = format!("node {} does not answer", run.node);
    } else if task.desired_state == TaskState::Ready && !task.status.err.is_empty() {
        run.error.clone_from(&task.status.err);
    } else if let Some(container) = task.status.container.as_ref().filter(|_| task.status.state >= TaskState::Ready) {
        run.container_id.clone_from(&container.container_id);
    }
    Ok(run)
}

/// Whether the task's node may still report on it.
fn is_attended(view: &Tables, task: &Task) -> bool {
    task.node_id.and_then(|node| view.nodes().get(node)).is_some_and(|node| node.status.state != NodeState::Down)
}

/// The first view that satisfies the condition, or the last one within the time.
async fn until(api: &ApiContext, limit: Duration, is_reached: impl Fn(&Tables) -> bool) -> Result<View, Error> {
    let store = api.store()?;
    let (mut view, mut watch) = store.watch();
    let deadline = tokio::time::Instant::now() + limit;
    while !is_reached(&view) && matches!(tokio::time::timeout_at(deadline, watch.next()).await, Ok(Some(_))) {
        view = store.view();
    }
    Ok(view)
}
