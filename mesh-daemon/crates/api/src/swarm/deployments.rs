//! `/mesh/deployments`: clients submit, watch and cancel the deployments that the leader drives.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use mesh_control::Code;
use mesh_control::deployments::{self, latest};
use mesh_deployment::planner::World;
use mesh_model::deployment::{Deployment, DeploymentPart};
use mesh_model::id::{DeploymentId, DeploymentPartId};
use mesh_model::meta::Meta;
use mesh_model::payload::Payload;
use mesh_model::service::STACK_LABEL;

use crate::ApiContext;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::http::{body, stale};
use crate::types::{self, DeploymentRequest, DeploymentState};

type Api = State<Arc<ApiContext>>;

/// The progress of a larger stack would not fit into one transaction. meshctl drives such a deployment itself.
const MAX_SERVICES: usize = 1000;
const MAX_REQUEST_BYTES: usize = 32 << 20;
const PART_BYTES: usize = 512 << 10;

/// Answers 501 if the swarm cannot store this deployment.
pub(crate) async fn submit(State(api): Api, Path(stack): Path<String>, body: Body) -> Result<StatusCode, Error> {
    let bytes = body::read_up_to(body, MAX_REQUEST_BYTES).await?;
    let (request, view): (DeploymentRequest, _) = (body::parse(&bytes)?, api.store()?.view());
    let id: DeploymentId = request.id.parse().map_err(|error| Error::bad(format!("{error}")))?;
    let unable = |message| Error::Refused { status: StatusCode::NOT_IMPLEMENTED, message };
    for release in request.fallback.iter().chain([&request.release]) {
        if release.services.len() > MAX_SERVICES {
            return Err(unable(format!("it has more than {MAX_SERVICES} services")));
        }
        if let Some((name, _)) =
            release.services.iter().find(|(name, it)| **name != it.name || it.labels.get(STACK_LABEL) != Some(&stack))
        {
            return Err(Error::bad(format!(
                "service {name} needs that name in its spec, and the label {STACK_LABEL}={stack}"
            )));
        }
    }
    let mut parts = Vec::new();
    for data in bytes.chunks(PART_BYTES).filter(|_| view.deployments().get(id).is_none()) {
        let id = DeploymentPartId::from_u128(api.node.random());
        api.update(|tx| Ok(tx.create(DeploymentPart { id, meta: Meta::default(), data: Payload(data.to_vec()) })?))
            .await?;
        parts.push(id);
    }
    match api.apply(|tx| deployments::activate(tx, id, &stack, &parts)).await {
        Err(Error::Control(mesh_control::Error::Rpc { code: Code::AlreadyExists, .. })) => {
            Err(Error::unavailable("another deployment has come first: repeat the request"))
        }
        result => result.map(|()| StatusCode::CREATED),
    }
}

pub(crate) async fn list(State(api): Api) -> Result<Json<Vec<types::Deployment>>, Error> {
    Ok(Json(latest(&*api.view().await?).collect()))
}

pub(crate) async fn inspect(
    State(api): Api,
    Path(id): Path<DeploymentId>,
    params: Params,
) -> Result<Json<types::Deployment>, Error> {
    let view = api.view().await?;
    let deployment = view.deployments().get(id);
    if stale::is_stale() && deployment.is_none_or(|it| it.is_open) {
        return Err(Error::no_leader());
    }
    let deployment = deployment.ok_or_else(|| Error::not_found("deployment", id.to_string()))?;
    let (progress, world) = (
        deployments::progress(deployment)?,
        deployments::world(&view, &deployment.stack, &World::default(), api.node.now()),
    );
    let from = params.get("from").and_then(|it| it.parse().ok()).unwrap_or(0);
    Ok(Json(deployments::describe(&view, deployment, &progress, progress.report(&world, from))))
}

pub(crate) async fn cancel(State(api): Api, Path(id): Path<DeploymentId>) -> Result<StatusCode, Error> {
    api.apply(|tx| {
        let deployment = tx.find::<Deployment>(id)?;
        deployments::stop(tx, &deployment, DeploymentState::Cancelled, "a user has cancelled the deployment")
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}
