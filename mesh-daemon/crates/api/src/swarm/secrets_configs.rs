//! `/secrets` and `/configs`: data that is mounted into tasks as files.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use mesh_control::find;
use mesh_control::services::previous_spec;
use mesh_model::id::{ConfigId, SecretId};
use mesh_model::meta::Annotations;
use mesh_model::payload::{CONFIG_BYTES, Config, PayloadSpec, SECRET_BYTES, Secret};
use mesh_model::problem::DISK_FULL;
use mesh_model::revision::STACK_LABEL;
use mesh_model::service::{Service, ServiceSpec};
use mesh_store::{Key, Tables};

use crate::http::body;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::{ApiContext, convert, types};

type Api = State<Arc<ApiContext>>;

const FILTERS: &[&str] = &["names", "name", "id", "label"];

pub(crate) async fn secrets(State(api): Api, params: Params) -> Result<Json<Vec<types::Payload>>, Error> {
    let filters = params.filters(FILTERS)?;
    let view = api.view().await?;
    let fits = |secret: &Secret| {
        let Annotations { name, labels } = &secret.spec.annotations;
        !secret.internal
            && filters.prefix("id", &secret.id.to_string())
            && filters.prefix("name", name)
            && filters.any("names", |wanted| wanted == name)
            && filters.labels("label", labels)
    };
    Ok(Json(view.secrets().iter().filter(|secret| fits(secret)).map(|secret| convert::secret(secret)).collect()))
}

pub(crate) async fn configs(State(api): Api, params: Params) -> Result<Json<Vec<types::Payload>>, Error> {
    let filters = params.filters(FILTERS)?;
    let view = api.view().await?;
    let fits = |config: &Config| {
        let Annotations { name, labels } = &config.spec.annotations;
        filters.prefix("id", &config.id.to_string())
            && filters.prefix("name", name)
            && filters.any("names", |wanted| wanted == name)
            && filters.labels("label", labels)
    };
    Ok(Json(view.configs().iter().filter(|config| fits(config)).map(|config| convert::config(config)).collect()))
}

pub(crate) async fn secret(State(api): Api, Path(name): Path<String>) -> Result<Json<types::Payload>, Error> {
    let view = api.view().await?;
    Ok(Json(convert::secret(&*find::<Secret>(&view, &name)?)))
}

pub(crate) async fn config(State(api): Api, Path(name): Path<String>) -> Result<Json<types::Payload>, Error> {
    let view = api.view().await?;
    Ok(Json(convert::config(&*find::<Config>(&view, &name)?)))
}

pub(crate) async fn create_secret(State(api): Api, body: Body) -> Result<(StatusCode, Json<types::Created>), Error> {
    let spec: types::PayloadSpec = body::parse(&body::read(body).await?)?;
    api.store()?;
    let spec = convert::payload_spec(&spec)?;
    check_secret(&spec, &api.store()?.view())?;
    let id = SecretId::from_u128(api.node.random());
    api.update(|tx| Ok(tx.create(Secret::new(id, spec.clone()))?)).await?;
    Ok(created(id.to_string()))
}

pub(crate) async fn create_config(State(api): Api, body: Body) -> Result<(StatusCode, Json<types::Created>), Error> {
    let spec: types::PayloadSpec = body::parse(&body::read(body).await?)?;
    api.store()?;
    let spec = PayloadSpec { driver: None, ..convert::payload_spec(&spec)? };
    check_config(&spec, &api.store()?.view())?;
    let id = ConfigId::from_u128(api.node.random());
    api.update(|tx| Ok(tx.create(Config::new(id, spec.clone()))?)).await?;
    Ok(created(id.to_string()))
}

/// Checks, without storing it, that a secret can be created or can update the secret of its name.
pub(crate) async fn dry_run_secret(State(api): Api, body: Body) -> Result<StatusCode, Error> {
    let spec = convert::payload_spec(&body::parse(&body::read(body).await?)?)?;
    let view = api.store()?.view();
    match view.secrets().iter().find(|stored| stored.spec.annotations.name == spec.annotations.name) {
        Some(stored) => drop(only_labels_change(&stored.spec, &spec)?),
        None => check_secret(&spec, &view)?,
    }
    Ok(StatusCode::NO_CONTENT)
}

fn check_secret(spec: &PayloadSpec, view: &Tables) -> Result<(), Error> {
    check_name("secret", &spec.annotations.name)?;
    if spec.driver.is_some() {
        if !spec.data.0.is_empty() {
            return Err(Error::invalid("secret data must be empty when using an external driver"));
        }
        return Err(Error::invalid("secret drivers are not supported: give the secret its data"));
    }
    check_size("secret", spec, SECRET_BYTES)?;
    check_disk_space("secret", spec, view)
}

/// Checks, without storing it, that a config can be created or can update the config of its name.
pub(crate) async fn dry_run_config(State(api): Api, body: Body) -> Result<StatusCode, Error> {
    let spec = convert::payload_spec(&body::parse(&body::read(body).await?)?)?;
    let view = api.store()?.view();
    match view.configs().iter().find(|stored| stored.spec.annotations.name == spec.annotations.name) {
        Some(stored) => drop(only_labels_change(&stored.spec, &spec)?),
        None => check_config(&spec, &view)?,
    }
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn secret_version(State(api): Api, body: Body) -> Result<Json<types::PayloadVersion>, Error> {
    let spec = convert::payload_spec(&body::parse(&body::read(body).await?)?)?;
    Ok(version_name(&spec, api.view().await?.secrets().iter().map(|secret| &secret.spec)))
}

pub(crate) async fn config_version(State(api): Api, body: Body) -> Result<Json<types::PayloadVersion>, Error> {
    let spec = convert::payload_spec(&body::parse(&body::read(body).await?)?)?;
    Ok(version_name(&spec, api.view().await?.configs().iter().map(|config| &config.spec)))
}

/// The name of the stack's version of an object that has this content, or else of its next version. Versions are counted, because a
/// hash in the name would let readers guess a secret.
fn version_name<'a>(wanted: &PayloadSpec, all: impl Iterator<Item = &'a PayloadSpec>) -> Json<types::PayloadVersion> {
    let (plain, stack) = (&wanted.annotations.name, wanted.annotations.labels.get(STACK_LABEL));
    let stem = types::payload_stem(plain);
    let number = |spec: &PayloadSpec| match types::payload_version(&spec.annotations.name) {
        _ if spec.annotations.name == *plain => Some(1),
        version => version.filter(|(base, _)| *base == stem).map(|(_, number)| number),
    };
    let own = all.filter(|spec| spec.annotations.labels.get(STACK_LABEL) == stack);
    let versions: Vec<_> = own.filter_map(|spec| Some((number(spec)?, spec))).collect();
    let same = versions.iter().find(|(_, spec)| spec.data == wanted.data && spec.templating == wanted.templating);
    let name = match (same, versions.iter().map(|(number, _)| number).max()) {
        (Some((_, same)), _) => same.annotations.name.clone(),
        (None, Some(last)) => format!("{stem}.v{}", last.saturating_add(1)),
        (None, None) => plain.clone(),
    };
    Json(types::PayloadVersion { name, ..types::PayloadVersion::default() })
}

fn check_config(spec: &PayloadSpec, view: &Tables) -> Result<(), Error> {
    check_name("config", &spec.annotations.name)?;
    check_size("config", spec, CONFIG_BYTES)?;
    check_disk_space("config", spec, view)
}

fn created(id: String) -> (StatusCode, Json<types::Created>) {
    (StatusCode::CREATED, Json(types::Created { id, ..types::Created::default() }))
}

fn check_name(what: &str, name: &str) -> Result<(), Error> {
    types::rules::payload_name(name).map_err(|why| Error::invalid(format!("{why}: {what} \"{name}\"")))
}

/// Rejects large data while managers' disks are full: their reserve is for commands that free space.
fn check_disk_space(what: &str, spec: &PayloadSpec, view: &Tables) -> Result<(), Error> {
    const SMALL_BYTES: usize = 16 << 10;
    let managers = || view.nodes().iter().filter(|node| node.manager.is_some());
    let full = managers().filter(|node| node.reported_problems().any(|problem| problem.kind == DISK_FULL));
    let full: Vec<_> = full.map(|node| node.name()).collect();
    if spec.data.0.len() <= SMALL_BYTES || full.is_empty() || 2 * full.len() < managers().count() {
        return Ok(());
    }
    Err(Error::precondition(format!(
        "the disk is full on {}: no {what} of more than {SMALL_BYTES} bytes is accepted until a majority of managers have free space",
        full.join(", ")
    )))
}

fn check_size(what: &str, spec: &PayloadSpec, limit: usize) -> Result<(), Error> {
    if spec.data.0.is_empty() || spec.data.0.len() >= limit {
        return Err(Error::invalid(format!("{what} data must be larger than 0 and less than {limit} bytes")));
    }
    Ok(())
}

pub(crate) async fn update_secret(
    State(api): Api,
    Path(name): Path<String>,
    params: Params,
    body: Body,
) -> Result<StatusCode, Error> {
    let spec: types::PayloadSpec = body::parse(&body::read(body).await?)?;
    let version = params.version("secret")?;
    let spec = convert::payload_spec(&spec)?;
    api.update(|tx| {
        let mut secret = Secret::clone(&*find::<Secret>(tx, &name)?);
        tx.expect_version::<Secret>(secret.id, version)?;
        let spec = only_labels_change(&secret.spec, &spec)?;
        // Redeploying a stack sends the unchanged spec again.
        if spec == secret.spec {
            return Ok(());
        }
        secret.spec = spec;
        Ok(tx.update(secret)?)
    })
    .await?;
    Ok(StatusCode::OK)
}

pub(crate) async fn update_config(
    State(api): Api,
    Path(name): Path<String>,
    params: Params,
    body: Body,
) -> Result<StatusCode, Error> {
    let spec: types::PayloadSpec = body::parse(&body::read(body).await?)?;
    let version = params.version("config")?;
    let spec = convert::payload_spec(&spec)?;
    api.update(|tx| {
        let mut config = Config::clone(&*find::<Config>(tx, &name)?);
        tx.expect_version::<Config>(config.id, version)?;
        config.spec = only_labels_change(&config.spec, &spec)?;
        Ok(tx.update(config)?)
    })
    .await?;
    Ok(StatusCode::OK)
}

/// The data is immutable because tasks already have it; new data needs a new object.
fn only_labels_change(before: &PayloadSpec, after: &PayloadSpec) -> Result<PayloadSpec, Error> {
    let same_data = after.data.0.is_empty() || after.data == before.data;
    if before.annotations.name != after.annotations.name || !same_data {
        return Err(Error::invalid("only updates to Labels are allowed"));
    }
    Ok(PayloadSpec { annotations: after.annotations.clone(), docker: after.docker.clone(), ..before.clone() })
}

pub(crate) async fn remove_secret(State(api): Api, Path(name): Path<String>) -> Result<StatusCode, Error> {
    api.update(|tx| {
        let secret = find::<Secret>(tx, &name)?;
        check_unused(tx, "secret", &secret.spec, Key::Secret(secret.id))?;
        mesh_control::https::supplied::check_unused(tx, secret.id)?;
        let uses = |spec: &ServiceSpec| spec.task.container.secrets.iter().any(|it| it.secret_id == secret.id);
        previous_spec::check_unneeded(tx, "secret", &secret.spec.annotations.name, uses)?;
        Ok(tx.remove::<Secret>(secret.id)?)
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn remove_config(State(api): Api, Path(name): Path<String>) -> Result<StatusCode, Error> {
    api.update(|tx| {
        let config = find::<Config>(tx, &name)?;
        check_unused(tx, "config", &config.spec, Key::Config(config.id))?;
        let uses = |spec: &ServiceSpec| spec.task.container.configs.iter().any(|it| it.config_id == config.id);
        previous_spec::check_unneeded(tx, "config", &config.spec.annotations.name, uses)?;
        Ok(tx.remove::<Config>(config.id)?)
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

fn check_unused(tables: &Tables, what: &str, spec: &PayloadSpec, key: Key) -> Result<(), Error> {
    let users = tables.services().by_key(key).map(|service: &Arc<Service>| service.spec.annotations.name.as_str());
    let users: Vec<_> = users.collect();
    let services = match users.len() {
        0 => return Ok(()),
        1 => "service",
        _ => "services",
    };
    Err(Error::invalid(format!(
        "{what} '{}' is in use by the following {services}: {}",
        spec.annotations.name,
        users.join(", ")
    )))
}
