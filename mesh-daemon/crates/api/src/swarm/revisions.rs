//! `/mesh/stacks/NAME/revisions`: the past deployments of a stack, for `meshctl stack history` and `rollback`.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use mesh_control::deployments;
use mesh_control::revisions::{append, conclude, find, forget, summary};
use mesh_deployment::planner::FOUND;
use mesh_model::id::RevisionId;
use mesh_store::retention::revisions_of;

use crate::http::body;
use crate::http::error::Error;
use crate::{ApiContext, types};

type Api = State<Arc<ApiContext>>;

pub(crate) async fn list(State(api): Api, Path(stack): Path<String>) -> Result<Json<Vec<types::Revision>>, Error> {
    Ok(Json(revisions_of(&*api.view().await?, &stack).into_iter().map(summary).collect()))
}

pub(crate) async fn inspect(
    State(api): Api,
    Path((stack, number)): Path<(String, u64)>,
) -> Result<Json<types::Revision>, Error> {
    let view = api.view().await?;
    let revision = find(&view, &stack, number)?;
    Ok(Json(types::Revision { services: body::parse(revision.specs.as_bytes())?, ..summary(revision) }))
}

/// A client that records a deployment drives it itself, and so supersedes a stored one.
pub(crate) async fn create(
    State(api): Api,
    Path(stack): Path<String>,
    body: Body,
) -> Result<Json<types::Revision>, Error> {
    let sent: types::Revision = body::parse(&body::read(body).await?)?;
    let id = RevisionId::from_u128(api.node.random());
    let created = api.apply(|tx| {
        if sent.description != FOUND {
            deployments::supersede(tx, &stack)?;
        }
        append(tx, id, &stack, &sent)
    });
    Ok(Json(created.await?))
}

/// Sets the outcome.
pub(crate) async fn finish(
    State(api): Api,
    Path((stack, number)): Path<(String, u64)>,
    body: Body,
) -> Result<StatusCode, Error> {
    let sent: types::Revision = body::parse(&body::read(body).await?)?;
    api.apply(|tx| conclude(tx, &stack, number, &sent.outcome)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The stack is being removed, so its deployments go too.
pub(crate) async fn remove_all(State(api): Api, Path(stack): Path<String>) -> Result<StatusCode, Error> {
    api.apply(|tx| forget(tx, &stack)).await?;
    Ok(StatusCode::NO_CONTENT)
}
