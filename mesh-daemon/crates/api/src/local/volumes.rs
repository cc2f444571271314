//! `/volumes`: this node's volumes, served here unless a Docker Engine has them. A prune is always served here. Tasks create volumes on
//! first use.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use mesh_runtime::{RuntimeError, Volume, VolumeSpec, VolumeUsage, VolumeUser, volume_marks};
use serde_json::{Value, json};

use super::containers::remove_if_history;
use super::{engine, volume_guard};
use crate::convert::event;
use crate::http::body;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::http::version::{PRUNE_SPARES_NAMED, Version};
use crate::{ApiContext, runtime_error, types};

type Api = State<Arc<ApiContext>>;

fn to_api(volume: &Volume) -> types::Volume {
    types::Volume {
        name: volume.name.clone(),
        driver: "local".to_owned(),
        mountpoint: volume.path.display().to_string(),
        created_at: volume.made.to_string(),
        labels: volume.spec.labels.clone(),
        options: volume.spec.options.clone(),
        scope: "local".to_owned(),
        ..types::Volume::default()
    }
}

pub(crate) async fn all(api: &ApiContext) -> Result<Vec<Volume>, Error> {
    api.runtime().volumes().await.map_err(|error| runtime_error(&error))
}

/// This node's volumes, with their sizes and last users.
pub(crate) async fn with_usage(api: &ApiContext) -> Result<Vec<types::Volume>, Error> {
    let user = |user: VolumeUser| types::VolumeUser {
        container_id: user.id.0,
        name: user.name,
        running: user.until.is_none(),
        created: user.created.map(crate::convert::time).unwrap_or_default(),
        until: user.until.map(crate::convert::time).unwrap_or_default(),
        ..types::VolumeUser::default()
    };
    let described = |VolumeUsage { volume, size, last_user, last_tasks }| types::Volume {
        usage_data: Some(types::VolumeUsageData {
            size: size.map_or(-1, |size| i64::try_from(size.bytes).unwrap_or(i64::MAX)),
            ref_count: i64::try_from(volume.containers.len()).unwrap_or(i64::MAX),
            partial: size.is_some_and(|size| size.is_partial),
            ..types::VolumeUsageData::default()
        }),
        last_user: last_user.map(user),
        last_tasks: last_tasks.into_iter().map(user).collect(),
        ..to_api(&volume)
    };
    let all = api.runtime().volume_usage().await.map_err(|error| runtime_error(&error))?;
    Ok(all.into_iter().map(described).collect())
}

/// The filters of a list, as a test of a volume and whether it is dangling.
pub(crate) fn filter(params: &Params) -> Result<impl Fn(&types::Volume, bool) -> bool + use<>, Error> {
    let filters = params.filters(&["name", "dangling", "driver", "label"])?;
    let (dangling, is_named) = (filters.truth("dangling")?, filters.pattern("name")?);
    Ok(move |volume: &types::Volume, is_dangling| {
        is_named(&volume.name)
            && filters.any("driver", |driver| driver == volume.driver)
            && filters.labels("label", &volume.labels)
            && dangling.is_none_or(|dangling| dangling == is_dangling)
    })
}

pub(crate) async fn list(State(api): Api, params: Params) -> Result<Json<Value>, Error> {
    let fits = filter(&params)?;
    let listed = |volume: &Volume| Some(to_api(volume)).filter(|it| fits(it, volume.containers.is_empty()));
    let volumes: Vec<_> = all(&api).await?.iter().filter_map(listed).collect();
    Ok(Json(json!({"Volumes": volumes, "Warnings": null})))
}

pub(crate) async fn inspect(State(api): Api, Path(name): Path<String>) -> Result<Json<types::Volume>, Error> {
    let volumes = api.runtime().volumes_without_users().await.map_err(|error| runtime_error(&error))?;
    let found = volumes.iter().find(|volume| volume.name == name).map(to_api);
    let absent = || Error::Refused { status: StatusCode::NOT_FOUND, message: format!("get {name}: no such volume") };
    found.map(Json).ok_or_else(absent)
}

/// `docker volume create`, which stacks with `external` volumes need.
pub(crate) async fn create(
    State(api): Api,
    sent: axum::body::Body,
) -> Result<(StatusCode, Json<types::Volume>), Error> {
    let wanted: types::VolumeCreateRequest = body::parse(&body::read(sent).await?)?;
    if !matches!(wanted.driver.as_str(), "" | "local") {
        return Err(crate::http::unsupported::needs_engine("create volumes with a driver other than local"));
    }
    let (mut name, mut spec) = (wanted.name, VolumeSpec { labels: wanted.labels, options: wanted.driver_opts });
    if name.is_empty() {
        name = format!("{:032x}{:032x}", api.node.random(), api.node.random());
        spec.labels.insert(VolumeSpec::ANONYMOUS.to_owned(), String::new());
    }
    api.runtime().make_volume(&name, spec).await.map_err(|error| runtime_error(&error))?;
    volume_marks::note_creation(&api.runtime(), &name).await.map_err(|error| runtime_error(&error))?;
    api.events.add(event::volume(&name, "create", api.node.now()));
    Ok((StatusCode::CREATED, inspect(State(api), Path(name)).await?))
}

pub(crate) async fn remove(State(api): Api, Path(name): Path<String>, params: Params) -> Result<StatusCode, Error> {
    volume_guard::check_removal(&api, &name).await?;
    loop {
        match destroy(&api, &name).await {
            Ok(_) => return Ok(StatusCode::NO_CONTENT),
            Err(RuntimeError::NoVolume { .. }) if params.flag("force") => return Ok(StatusCode::NO_CONTENT),
            // No service needs this copy, so the tasks that once ran with it do not hold it.
            Err(RuntimeError::VolumeInUse { by, .. }) if remove_if_history(&api, &by.to_string()).await? => {}
            Err(error) => return Err(runtime_error(&error)),
        }
    }
}

/// Removes a volume and returns the bytes freed.
async fn destroy(api: &ApiContext, name: &str) -> Result<u64, RuntimeError> {
    let bytes = api.runtime().remove_volume(name).await?;
    // An engine has its own events.
    if api.containers.engine().is_none() {
        api.events.add(event::volume(name, "destroy", api.node.now()));
    }
    Ok(bytes)
}

/// Removes unused volumes; named ones only on request.
pub(crate) async fn prune(
    State(api): Api,
    Extension(version): Extension<Version>,
    params: Params,
) -> Result<Json<Value>, Error> {
    let (mut removed, mut bytes) = (Vec::new(), 0);
    let filters = params.filters(&["all", "label", "label!"])?;
    let named_too = filters.truth("all")?.unwrap_or(version < PRUNE_SPARES_NAMED);
    let is_wanted = |volume: &types::Volume| {
        (named_too || volume.labels.contains_key(VolumeSpec::ANONYMOUS)) && filters.prunes(&volume.labels)
    };
    let sizes = BTreeMap::from_iter(unused(&api).await?.into_iter().filter(is_wanted).map(|volume| {
        let size = volume.usage_data.and_then(|usage| u64::try_from(usage.size).ok());
        (volume.name, size)
    }));
    for name in volume_guard::prunable(&api, sizes.keys().cloned().collect()).await {
        let _no_move = volume_marks::ARRIVING.lock().await;
        if volume_marks::is_spared(&api.runtime(), &name).await {
            continue;
        }
        match destroy(&api, &name).await {
            Ok(freed) => {
                bytes += sizes.get(&name).copied().flatten().unwrap_or(freed);
                removed.push(name);
            }
            // Another request came first.
            Err(RuntimeError::NoVolume { .. } | RuntimeError::VolumeInUse { .. }) => {}
            // As in Docker, a volume that resists holds up no other.
            Err(error) => {
                tracing::warn!(volume = name, error = mesh_base::report::chain(&error), "failed to prune a volume");
            }
        }
    }
    Ok(Json(json!({"VolumesDeleted": removed, "SpaceReclaimed": bytes})))
}

/// The volumes that no container has. Those of an engine come with their sizes, because it does not tell what a removal has freed. It
/// prunes none that has options.
async fn unused(api: &ApiContext) -> Result<Vec<types::Volume>, Error> {
    if api.containers.engine().is_none() {
        return Ok(all(api).await?.iter().filter(|volume| volume.containers.is_empty()).map(to_api).collect());
    }
    let usage = engine::read::<types::DiskUsage>(api, "/system/df?type=volume").await;
    let mut volumes = usage.ok_or_else(|| Error::internal("failed to query the container engine"))?.volumes;
    volumes.retain(|volume| {
        let is_unused = volume.usage_data.as_ref().is_some_and(|usage| usage.ref_count == 0);
        is_unused && volume.driver == "local" && volume.options.is_empty()
    });
    Ok(volumes)
}
