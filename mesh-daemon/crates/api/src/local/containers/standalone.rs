//! Standalone containers: `docker run` and `create`. Managers record each as a task of this node, which gives it
//! addresses and a DNS name in overlay networks.

use axum::Json;
use axum::body::Body;
use axum::extract::State as AxumState;
use axum::http::StatusCode;
use mesh_model::id::TaskId;
use mesh_model::standalone::{ContainerRequest, RunCommand};
use mesh_model::state::TaskState;
use mesh_model::task::TaskStatus;
use mesh_runtime::oci::spec_check;

use super::Api;
use crate::http::body;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::local::{images, volume_guard};
use crate::{ApiContext, LocalNodeState, convert, runtime_error, types};

/// `POST /containers/create`.
pub(crate) async fn create(
    AxumState(api): Api,
    params: Params,
    request: Body,
) -> Result<(StatusCode, Json<types::ContainerCreated>), Error> {
    let request = body::read(request).await?;
    let warnings = body::parse(&request).map(|all| convert::ignored_options(&all)).unwrap_or_default();
    let mut request: types::ContainerCreateRequest = body::parse(&request)?;
    // A manager in the error state can still run containers through the other managers.
    if !matches!(api.node.local().node_state, LocalNodeState::Worker | LocalNodeState::Manager | LocalNodeState::Error)
    {
        return Err(Error::unavailable(
            "this node must be part of a swarm to run containers: create one with \"docker swarm init\", or join one",
        ));
    }
    // On 404 the client pulls the image and retries.
    request.image = images::known(&api, &request.image).await?;
    let name = name(&api, &params).await?;
    let id = TaskId::from_u128(api.node.random());
    let options = convert::container_options(&request.host_config)?;
    let wanted = Box::new(convert::standalone(id, name, request)?);
    spec_check::check_process(&wanted.container).map_err(|error| Error::bad(error.to_string()))?;
    volume_guard::check_not_moved(&api, &wanted.container.volume_names()).await?;
    api.agent.standalone(ContainerRequest::MakeWith(wanted, options)).await.map_err(|error| match error {
        // The client would mistake a 404 for a missing image.
        Error::Refused { status: StatusCode::NOT_FOUND, message } => Error::bad(message),
        other => other,
    })?;
    match wait_for_state(&api, id, TaskState::Ready).await {
        Ok(status) if status.state == TaskState::Ready => {
            let id = status.container.map(|container| container.container_id).unwrap_or_default();
            Ok((StatusCode::CREATED, Json(types::ContainerCreated { id, warnings, ..Default::default() })))
        }
        other => {
            api.agent.command(id, RunCommand::Release).await;
            let _gone = api.agent.standalone(ContainerRequest::Remove(id)).await;
            Err(Error::internal(other?.err))
        }
    }
}

/// Validates the requested name, or generates one.
pub(super) async fn name(api: &ApiContext, params: &Params) -> Result<String, Error> {
    let Some(name) = params.get("name").filter(|name| !name.is_empty()) else {
        return Ok(crate::convert::name_generator::from(api.node.random()));
    };
    let name = name.strip_prefix('/').unwrap_or(name);
    let mut bytes = name.bytes();
    let is_first = bytes.next().is_some_and(|byte| byte.is_ascii_alphanumeric());
    if !is_first || !bytes.all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte)) {
        let message = format!("Invalid container name ({name}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed");
        return Err(Error::bad(message));
    }
    let all = api.runtime().list().await.map_err(|error| runtime_error(&error))?;
    if let Some(other) = all.iter().find(|one| one.name == name) {
        let message = format!(
            "Conflict. The container name \"/{name}\" is already in use by container \"{}\". You have to remove (or rename) \
             that container to be able to reuse that name.",
            other.id
        );
        return Err(Error::Refused { status: StatusCode::CONFLICT, message });
    }
    Ok(name.to_owned())
}

/// Waits until the task reaches the state `least` or reports an error.
pub(super) async fn wait_for_state(api: &ApiContext, task: TaskId, least: TaskState) -> Result<TaskStatus, Error> {
    loop {
        let status = api.agent.standalone(ContainerRequest::Watch(task, least)).await?;
        if status.state >= least || !status.err.is_empty() {
            return Ok(status);
        }
    }
}
