//! `/volumes`: this node's volumes, served here unless a Docker Engine has them. Tasks create them on first use.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde_json::{Value, json};

use super::error::Error;
use super::query::Params;
use super::version::{PRUNE_SPARES_NAMED, Version};
use super::{Shared, body, runtime_error, types};
use crate::runtime::Volume;

type Api = State<Arc<Shared>>;

fn to_api(volume: &Volume) -> types::Volume {
    types::Volume {
        name: volume.name.clone(),
        driver: "local".to_owned(),
        mountpoint: volume.path.display().to_string(),
        created_at: volume.made.to_string(),
        scope: "local".to_owned(),
        ..types::Volume::default()
    }
}

async fn all(api: &Shared) -> Result<Vec<Volume>, Error> {
    api.runtime().volumes().await.map_err(|error| runtime_error(&error))
}

pub(super) async fn list(State(api): Api, params: Params) -> Result<Json<Value>, Error> {
    let filters = params.filters(&["name", "dangling", "driver", "label"])?;
    let dangling = filters.truth("dangling")?;
    let fits = |volume: &&Volume| {
        filters.any("name", |part| volume.name.contains(part))
            && filters.any("driver", |driver| driver == "local")
            && !filters.has("label")
            && dangling.is_none_or(|dangling| dangling == volume.containers.is_empty())
    };
    let volumes: Vec<_> = all(&api).await?.iter().filter(fits).map(to_api).collect();
    Ok(Json(json!({"Volumes": volumes, "Warnings": null})))
}

pub(super) async fn inspect(State(api): Api, Path(name): Path<String>) -> Result<Json<types::Volume>, Error> {
    let found = all(&api).await?.iter().find(|volume| volume.name == name).map(to_api);
    let absent = || Error::Refused { status: StatusCode::NOT_FOUND, message: format!("get {name}: no such volume") };
    found.map(Json).ok_or_else(absent)
}

/// `docker volume create`, which stacks with `external` volumes need.
pub(super) async fn create(
    State(api): Api,
    sent: axum::body::Body,
) -> Result<(StatusCode, Json<types::Volume>), Error> {
    let wanted: types::VolumeCreateRequest = body::parse(&body::read(sent).await?)?;
    if !matches!(wanted.driver.as_str(), "" | "local") || !wanted.driver_opts.is_empty() {
        return Err(super::unsupported::needs_engine("create volumes with a driver or driver options"));
    }
    api.runtime().make_volume(&wanted.name).await.map_err(|error| runtime_error(&error))?;
    Ok((StatusCode::CREATED, inspect(State(api), Path(wanted.name)).await?))
}

pub(super) async fn remove(State(api): Api, Path(name): Path<String>) -> Result<StatusCode, Error> {
    api.runtime().remove_volume(&name).await.map_err(|error| runtime_error(&error))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes unused volumes. Anonymous volumes are already removed with their containers.
pub(super) async fn prune(
    State(api): Api,
    Extension(version): Extension<Version>,
    params: Params,
) -> Result<Json<Value>, Error> {
    let (mut removed, mut bytes) = (Vec::new(), 0);
    if params.filters(&["all"])?.truth("all")?.unwrap_or(version < PRUNE_SPARES_NAMED) {
        for volume in all(&api).await?.into_iter().filter(|volume| volume.containers.is_empty()) {
            bytes += api.runtime().remove_volume(&volume.name).await.map_err(|error| runtime_error(&error))?;
            removed.push(volume.name);
        }
    }
    Ok(Json(json!({"VolumesDeleted": removed, "SpaceReclaimed": bytes})))
}
