//! `/services`: list, inspect, create, update, roll back and remove.

pub(crate) mod image;
pub(crate) mod plan;

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::header::USER_AGENT;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use mesh_control::find;
use mesh_control::services::auth::{self, AuthChange};
use mesh_control::services::{self, Intent, RuleChange, Update, Updated, defaults};
use mesh_deployment::condition::{self, task_count};
use mesh_deployment::planner::Purpose;
use mesh_diagnosis::Remedy;
use mesh_model::id::ServiceId;
use mesh_model::payload::Payload;
use mesh_model::schedule::SCHEDULE_LABEL;
use mesh_model::service::{Service, ServiceMode};
use mesh_volume::Survey;

use super::{json_cache, sites};
use crate::http::body;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::http::stale::is_stale;
use crate::local::images::registry_auth;
use crate::{ApiContext, convert, types};

type Api = State<Arc<ApiContext>>;

const FILTERS: &[&str] = &["id", "name", "label", "mode", "runtime"];

pub(crate) async fn list(State(api): Api, params: Params) -> Result<json_cache::Json, Error> {
    let filters = params.filters(FILTERS)?;
    filters.check("mode", |mode| ["replicated", "global", "replicated-job", "global-job"].contains(&mode))?;
    // `expected` is an extension, for meshctl. It also brings the condition.
    let (status, expected) = (params.flag("status"), params.flag("expected"));
    let view = api.view().await?;
    let fits = |service: &Service| {
        let mode = match service.spec.mode {
            ServiceMode::Replicated { .. } => "replicated",
            ServiceMode::Global => "global",
            ServiceMode::ReplicatedJob { .. } => "replicated-job",
            ServiceMode::GlobalJob => "global-job",
        };
        filters.prefix("id", &service.id.to_string())
            && filters.prefix("name", &service.spec.annotations.name)
            && filters.labels("label", &service.spec.annotations.labels)
            && filters.any("mode", |wanted| wanted == mode)
            && filters.any("runtime", |wanted| wanted == "container")
    };
    let count = |service: &Service| {
        let counts = task_count::tasks(&view, service);
        let expected_tasks = expected.then(|| task_count::expected(&view, service, &counts));
        let judge = || if is_stale() { condition::unknown() } else { condition::of(&view, service, api.node.now()) };
        types::ServiceStatus { expected_tasks, condition: expected.then(judge), ..counts }
    };
    let to_json = |service: &Arc<Service>| api.json_cache.service(service, status.then(|| count(service)));
    json_cache::Json::list(view.services().iter().filter(|service| fits(service)).map(to_json))
}

pub(crate) async fn inspect(State(api): Api, Path(name): Path<String>, params: Params) -> Result<Response, Error> {
    let view = api.view().await?;
    let service = find::<Service>(&view, &name)?;
    if !params.flag("insertDefaults") {
        return Ok(json_cache::Json::of(api.json_cache.service(&service, None)?).into_response());
    }
    let mut service = convert::service(&service);
    defaults::insert(&mut service.spec);
    Ok(Json(service).into_response())
}

pub(crate) async fn create(
    State(api): Api,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<types::Created>), Error> {
    let auth = credentials(&headers)?;
    let spec: types::ServiceSpec = body::parse(&body::read(body).await?)?;
    // "Not a manager" takes precedence over validation errors.
    let view = api.store()?.view();
    let spec = services::complete(&view, spec, api.node.random())?;
    sites::check_snippet(&api, &view, &spec).await?;
    let id = ServiceId::from_u128(api.node.random());
    let found = api.nodes().survey_for(&view, &[(id, &spec)]).await;
    let now = api.node.now();
    let warning = api.apply(|tx| services::create(tx, id, &spec, auth.clone(), &found, now)).await?;
    let warnings =
        warnings(&api, &id.to_string()).into_iter().chain(warning).chain(schedule_notice(&spec, &headers)).collect();
    let created = types::Created { id: id.to_string(), warnings, ..types::Created::default() };
    Ok((StatusCode::CREATED, Json(created)))
}

/// Warnings about a service that was just created or updated.
fn warnings(api: &ApiContext, name: &str) -> Vec<String> {
    let Ok(view) = api.store().map(|store| store.view()) else { return Vec::new() };
    find::<Service>(&view, name).map(|service| services::warnings(&view, &service, &[])).unwrap_or_default()
}

pub(crate) async fn dry_run(State(api): Api, body: Body) -> Result<StatusCode, Error> {
    let spec = body::parse(&body::read(body).await?)?;
    let view = api.store()?.view();
    sites::check_snippet(&api, &view, &spec).await?;
    services::check(&view, spec)?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn update(
    State(api): Api,
    Path(name): Path<String>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<types::Updated>, Error> {
    let auth = auth_change(&headers, &params)?;
    let spec: types::ServiceSpec = body::parse(&body::read(body).await?)?;
    api.store()?;
    let version = params.version("service")?;
    let is_rollback = match params.get("rollback") {
        // From version 29 on, the docker CLI sends `none` with every ordinary update.
        None | Some("none") => false,
        Some("previous") => true,
        Some(other) => return Err(Error::bad(format!("unrecognized rollback option {other}"))),
    };
    let purposes = [("mesh-amend", Purpose::FinalRule), ("mesh-rollback", Purpose::Rollback)];
    let purpose = purposes.into_iter().find(|(name, _)| params.flag(name)).map(|(_, purpose)| purpose);
    let view = api.store()?.view();
    let intent = if is_rollback { Intent::RollBack } else { Intent::Replace(purpose) };
    if !is_rollback {
        sites::check_snippet(&api, &view, &spec).await?;
    }
    let update = Update::new(&view, &name, version, spec, intent, auth)?;
    let found = match update.surveyed_spec() {
        Some(surveyed) => api.nodes().survey_for(&view, &[surveyed]).await,
        None => Survey::default(),
    };
    let now = api.node.now();
    let Updated { notices, rule_change } = api.apply(|tx| update.apply(tx, &found, now)).await?;
    let mut warnings: Vec<_> = warnings(&api, &name).into_iter().chain(notices).collect();
    if let Some(RuleChange { before, after }) = rule_change {
        warnings.extend(api.nodes().cut_off_warnings(&before, &after, Remedy::Command).await);
    }
    let warnings = Some(warnings).filter(|lines| !lines.is_empty());
    Ok(Json(types::Updated { warnings, ..types::Updated::default() }))
}

/// Replaces all tasks by the service's update policy.
pub(crate) async fn restart(State(api): Api, Path(name): Path<String>) -> Result<StatusCode, Error> {
    let view = api.view().await?;
    let service = find::<Service>(&view, &name)?;
    if service.spec.mode.is_job() {
        let why = format!("service {name} is a job: `meshctl service update --force {name}` runs it again");
        return Err(Error::bad(why));
    }
    let mut spec = convert::service(&service).spec;
    spec.task_template.force_update = spec.task_template.force_update.wrapping_add(1);
    let found = api.nodes().survey_for(&view, &[(service.id, &spec)]).await;
    let update = Update::new(&view, &name, service.meta.version, spec, Intent::Restart, AuthChange::Keep)?;
    let now = api.node.now();
    api.apply(|tx| update.apply(tx, &found, now)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn remove(State(api): Api, Path(name): Path<String>) -> Result<StatusCode, Error> {
    api.apply(|tx| services::remove(tx, &name)).await?;
    Ok(StatusCode::OK)
}

/// The docker CLI waits for the tasks of a new job, and would wait for ever.
fn schedule_notice(spec: &types::ServiceSpec, headers: &HeaderMap) -> Option<String> {
    let is_docker = headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Docker-Client/"));
    (is_docker && spec.labels.contains_key(SCHEDULE_LABEL))
        .then(|| format!("Job {} runs by its schedule, and not now: do not wait for it (--detach)", spec.name))
}

/// The credentials in a request; None if they are missing or anonymous.
fn credentials(headers: &HeaderMap) -> Result<Option<Payload>, Error> {
    Ok(registry_auth(headers)?.map_or(Ok(None), auth::from_json)?)
}

fn auth_change(headers: &HeaderMap, params: &Params) -> Result<AuthChange, Error> {
    if let Some(new) = credentials(headers)? {
        return Ok(AuthChange::New(new));
    }
    match params.get("registryAuthFrom").unwrap_or_default() {
        "" | "spec" => Ok(AuthChange::Keep),
        "previous-spec" => Ok(AuthChange::Previous),
        other => Err(Error::bad(format!("unsupported registryAuthFrom value: {other}"))),
    }
}
