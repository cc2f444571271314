//! `/services`: list, inspect, create, update, roll back and remove.

mod auth;
mod autoscale;
mod conflicts;
mod data;
mod defaults;
mod extensions;
pub(crate) mod image;
pub(crate) mod labels;
pub(crate) mod plan;
pub(crate) mod put;
mod rejection;
mod schedule;
mod validate;

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use mesh_deployment::condition::{self, task_count};
use mesh_deployment::planner::Purpose;
use mesh_model::id::ServiceId;
use mesh_model::meta::Version;
use mesh_model::network::Network;
use mesh_model::payload::Payload;
use mesh_model::service::{JobStatus, KeptRun, PORT_LABEL, PublishMode, Service, ServiceMode, ServiceSpec};
use mesh_store::{self as store, Tables, Tx};
use mesh_volume::Survey;

use super::networks::is_host;
use super::volume_survey::search;
use super::{json_cache, problems, pushed_images};
use crate::convert::{self, name_generator};
use crate::http::error::{Code, Error};
use crate::http::query::Params;
use crate::http::stale::is_stale;
use crate::http::{body, find_object};
use crate::status::cut_off;
use crate::status::denial::Remedy;
use crate::swarm::{access_rules, ignored, previous_spec};
use crate::{ApiContext, types};

type Api = State<Arc<ApiContext>>;

/// The first cluster format with [`KeptRun`].
const KEPT_RUNS_FORMAT: u32 = 9;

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
    let service = find_object::find::<Service>(&view, &name)?;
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
    let auth = auth::from_headers(&headers)?;
    let spec: types::ServiceSpec = body::parse(&body::read(body).await?)?;
    // "Not a manager" takes precedence over validation errors.
    api.store()?;
    let mut spec = spec.with_defaults();
    let is_named = !spec.name.is_empty();
    if !is_named {
        spec.name = name_generator::from(api.node.random());
    }
    validate::spec(&spec)?;
    pushed_images::pin(&api.store()?.view(), &mut spec);
    autoscale::keep_count(&mut spec, None);
    let id = ServiceId::from_u128(api.node.random());
    let found = search(&api, id, &spec).await;
    let now = api.node.now();
    let warning = api.update(|tx| create_in(tx, id, &spec, auth.clone(), &found, now)).await?;
    let warnings =
        warnings(&api, &id.to_string()).into_iter().chain(warning).chain(schedule::notice(&spec, &headers)).collect();
    let created = types::Created { id: id.to_string(), warnings, ..types::Created::default() };
    Ok((StatusCode::CREATED, Json(created)))
}

/// Returns the warning of the search.
fn create_in(
    tx: &mut Tx,
    id: ServiceId,
    spec: &types::ServiceSpec,
    auth: Option<Payload>,
    found: &Survey,
    now: jiff::Timestamp,
) -> Result<Option<String>, Error> {
    let mut spec = resolve(tx, spec)?;
    spec.task.registry_auth = auth;
    validate::health_test(&spec, None)?;
    conflicts::check(tx, None, &spec)?;
    conflicts::check_ingress(tx, &spec)?;
    rejection::check(tx, &spec, None)?;
    let mut service = Service::new(id, spec);
    if service.spec.mode.is_job() {
        service.job_status = Some(JobStatus { iteration: Version::default(), last_execution: Some(now) });
    }
    service.follow_schedule(None, now);
    conflicts::check_size(&service)?;
    tx.create(service)?;
    data::admit(tx, None, id, found, now)
}

/// Warnings about a service that was just created or updated.
fn warnings(api: &ApiContext, name: &str) -> Vec<String> {
    let Ok(view) = api.store().map(|store| store.view()) else { return Vec::new() };
    find_object::find::<Service>(&view, name).map(|service| warnings_in(&view, &service, &[])).unwrap_or_default()
}

/// `coming` has the names of services that a deployment creates later.
fn warnings_in(view: &Tables, service: &Arc<Service>, coming: &[String]) -> Vec<String> {
    let (ports, idle) = (&service.spec.endpoint.ports, labels::of_no_port(&service.spec));
    let idle = idle.map(|label| format!("WARNING: label {label} has no effect: it must name a published port"));
    let misplaced = service.spec.task.container.labels.keys().filter(|label| label.starts_with(PORT_LABEL));
    let misplaced = misplaced.map(|label| {
        format!(
            "WARNING: container label {label} has no effect: use a service label (--label, or deploy.labels in Compose)"
        )
    });
    let networks = service.spec.networks();
    let is_internal = |id| view.networks().get(id).is_some_and(|network| network.spec.internal);
    let is_closed = !networks.is_empty()
        && networks.iter().all(|network| is_internal(network.network_id))
        && !ports.is_empty()
        && ports.iter().all(|port| port.publish_mode == PublishMode::Host);
    let closed = "WARNING: ports in host mode will not answer: all networks of the service are internal";
    // The docker CLI does not print the warning of `network create`.
    let attached = networks.iter().filter_map(|network| view.networks().get(network.network_id));
    idle.chain(misplaced)
        .chain(attached.flat_map(|network| ignored::of_network(&network.spec)))
        .chain(is_closed.then(|| closed.to_owned()))
        .chain(problems::shadowed([service].into_iter(), view))
        .chain(rejection::warning(service, view))
        .chain(access_rules::doubts(view, service, coming).into_iter().map(|doubt| format!("WARNING: {doubt}")))
        .chain(data::warnings(view, service))
        .chain(autoscale::warning(&service.spec))
        .chain(schedule::warning(&service.spec))
        .chain(ignored::warnings(&convert::service(service).spec, rejection::has_embedded_runtime(view)))
        .collect()
}

/// Checks a spec without storing it. The objects that it refers to need not exist, and other services may still hold its
/// ports, because a client changes both before it submits the spec.
pub(crate) async fn dry_run(State(api): Api, body: Body) -> Result<StatusCode, Error> {
    let mut spec = body::parse::<types::ServiceSpec>(&body::read(body).await?)?.with_defaults();
    let view = api.store()?.view();
    validate::spec(&spec)?;
    check_host(&spec)?;
    // A network that does not exist yet may have egress.
    let networks = spec.task_template.networks.iter().chain(&spec.networks);
    let mut networks = networks.map(|attachment| find_object::find::<Network>(&view, &attachment.target));
    let needs_ingress = networks.all(|network| network.is_ok_and(|network| network.spec.internal));
    for networks in [&mut spec.networks, &mut spec.task_template.networks] {
        networks.retain(|attachment| is_host(&attachment.target));
        networks.iter_mut().for_each(|attachment| attachment.target = Network::host().id.to_string());
    }
    let spec = convert::service_spec(&without_payloads(spec))?;
    validate::health_test(&spec, None)?;
    let current = view.services().by_name(&spec.annotations.name).next().cloned();
    rejection::check(&view, &spec, current.as_deref())?;
    if needs_ingress {
        conflicts::check_ingress(&view, &spec)?;
    }
    let ports = spec.endpoint.ports.iter().map(|port| ((port.protocol, port.published_port), port));
    conflicts::check_reserved_ports(&ports.collect(), &view)?;
    conflicts::check_size(&Service::new(ServiceId::from_u128(1), spec))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Checks a spec for the embedded runtime as far as that needs no swarm, and returns the warnings.
///
/// # Errors
/// Every swarm would refuse it.
pub fn check_alone(spec: &types::ServiceSpec) -> Result<Vec<String>, Error> {
    let mut spec = spec.clone().with_defaults();
    validate::spec(&spec)?;
    check_host(&spec)?;
    let warnings = ignored::warnings(&spec, true);
    spec.networks.clear();
    spec.task_template.networks.clear();
    let spec = convert::service_spec(&without_payloads(spec))?;
    validate::health_test(&spec, None)?;
    data::check(&spec, None)?;
    labels::check(&spec, None)?;
    rejection::check_embedded(&spec).map(|()| warnings)
}

/// In a dry run, secrets and configs may have no ID yet.
fn without_payloads(mut spec: types::ServiceSpec) -> types::ServiceSpec {
    if let Some(container) = &mut spec.task_template.container_spec {
        container.secrets.clear();
        container.configs.clear();
    }
    spec
}

/// Resolves network names to ids and converts the spec.
fn resolve(tx: &mut Tx, spec: &types::ServiceSpec) -> Result<ServiceSpec, Error> {
    check_host(spec)?;
    let mut spec = spec.clone();
    let networks = spec.task_template.networks.iter_mut().chain(&mut spec.networks);
    for attachment in networks {
        if is_host(&attachment.target) {
            let host = Network::host();
            attachment.target = host.id.to_string();
            if tx.networks().get(host.id).is_none() {
                tx.create(host)?;
            }
            continue;
        }
        let network = find_object::find::<Network>(tx, &attachment.target)?;
        if network.spec.ingress {
            return Err(Error::invalid(format!(
                "Service cannot be explicitly attached to the ingress network \"{}\"",
                network.spec.annotations.name
            )));
        }
        attachment.target = network.id.to_string();
    }
    let mut spec = convert::service_spec(&spec)?;
    let image = &spec.task.container.image;
    spec.task.has_pushed_image = image.contains('@') && pushed_images::find(tx, image).is_some();
    Ok(spec)
}

/// Tasks in the `host` network have only the node's interfaces.
fn check_host(spec: &types::ServiceSpec) -> Result<(), Error> {
    if !spec.task_template.networks.iter().chain(&spec.networks).any(|attachment| is_host(&attachment.target)) {
        return Ok(());
    }
    let networks = spec.task_template.networks.len().max(spec.networks.len());
    let publishes = spec.endpoint_spec.iter().flat_map(|of| &of.ports).any(|port| port.publish_mode != "host");
    if networks > 1 {
        return Err(Error::invalid("a service in the host network cannot join other networks"));
    }
    if publishes {
        return Err(Error::invalid(
            "a service in the host network cannot publish ports: its tasks listen directly on their nodes' addresses",
        ));
    }
    Ok(())
}

pub(crate) async fn update(
    State(api): Api,
    Path(name): Path<String>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<types::Updated>, Error> {
    let auth = auth::AuthChange::new(&headers, &params)?;
    let spec: types::ServiceSpec = body::parse(&body::read(body).await?)?;
    api.store()?;
    let version = params.version("service")?;
    let is_rollback = match params.get("rollback") {
        // From version 29 on, the docker CLI sends `none` with every ordinary update.
        None | Some("none") => false,
        Some("previous") => true,
        Some(other) => return Err(Error::bad(format!("unrecognized rollback option {other}"))),
    };
    let sent = spec.mode.replicated.as_ref().and_then(|mode| mode.replicas).filter(|_| !is_rollback);
    let purposes = [("mesh-amend", Purpose::FinalRule), ("mesh-rollback", Purpose::Rollback)];
    let purpose = purposes.into_iter().find(|(name, _)| params.flag(name)).map(|(_, purpose)| purpose);
    let origin = previous_spec::Origin::of(&spec, purpose);
    let (mut spec, view) = (spec.with_defaults(), api.store()?.view());
    if !is_rollback {
        validate::spec(&spec)?;
    }
    let found = match find_object::find::<Service>(&view, &name).ok() {
        Some(service) => {
            let stored = fit_to(&view, &service, &mut spec);
            let previous = stored.previous_spec.filter(|_| is_rollback);
            search(&api, service.id, previous.as_ref().unwrap_or(&spec)).await
        }
        None => Survey::default(),
    };
    let now = api.node.now();
    let (notices, change) = api
        .update(|tx| {
            let before = to_change(tx, &name, version)?;
            let mut service = if is_rollback {
                roll_back(tx, before.clone(), now)?
            } else {
                replace(tx, before.clone(), &spec, origin, &auth, now)?
            };
            if origin == previous_spec::Origin::File && !is_rollback {
                labels::check_redeployed(&before, &service.spec)?;
            }
            // This is how `service update --force` arrives.
            if !is_rollback
                && spec.task_template.force_update > convert::service(&before).spec.task_template.force_update
            {
                service.confirmed = Some(tx.version());
            }
            let is_same =
                access_rules::has_same_rule(&before.spec.annotations.labels, &service.spec.annotations.labels);
            let former = (!is_same).then(|| Tables::clone(tx));
            let notices = store_update(tx, &before, service, sent, &found, now)?;
            Ok((notices, former.map(|former| (former, Tables::clone(tx)))))
        })
        .await?;
    let mut warnings: Vec<_> = warnings(&api, &name).into_iter().chain(notices).collect();
    if let Some((before, after)) = change {
        warnings.extend(cut_off::warnings(&api, &before, &after, Remedy::Command).await);
    }
    let warnings = Some(warnings).filter(|lines| !lines.is_empty());
    Ok(Json(types::Updated { warnings, ..types::Updated::default() }))
}

/// Spells a new spec so that it replaces no task needlessly, and returns the service as clients see it.
fn fit_to(view: &Tables, service: &Service, spec: &mut types::ServiceSpec) -> types::Service {
    // Scaling a service whose tag is not pinned must not replace its tasks.
    if spec.task_template.container_spec.as_ref().is_some_and(|it| it.image != service.spec.task.container.image) {
        pushed_images::pin(view, spec);
    }
    let stored = convert::service(service);
    spec.keep_order_of(&stored.spec);
    stored
}

/// Returns what the client should know, which has asked for `sent` replicas.
fn store_update(
    tx: &mut Tx,
    before: &Service,
    mut service: Service,
    sent: Option<u64>,
    found: &Survey,
    now: jiff::Timestamp,
) -> Result<Vec<String>, Error> {
    autoscale::carry_count(before, &mut service, now);
    let (scaled, opened) =
        (autoscale::notice(before, &service, sent), labels::loss_warning(&before.spec, &service.spec));
    tx.update(service)?;
    let notices = [data::admit(tx, Some(before), before.id, found, now)?, scaled, opened];
    Ok(notices.into_iter().flatten().collect())
}

/// Returns the service for modification, unless its spec has changed since `version`.
///
/// Progress of a rolling update also raises the version, but is no reason to reject the request.
fn to_change(tx: &Tx, name: &str, version: Version) -> Result<Service, Error> {
    let service = find_object::find::<Service>(tx, name)?;
    if version < service.spec_version || version > service.meta.version {
        return Err(store::Error::OutOfSequence.into());
    }
    Ok(Service::clone(&service))
}

fn replace(
    tx: &mut Tx,
    mut service: Service,
    spec: &types::ServiceSpec,
    origin: previous_spec::Origin,
    auth: &auth::AuthChange,
    now: jiff::Timestamp,
) -> Result<Service, Error> {
    let (sent_force, mut spec) = (spec.task_template.force_update, spec.clone());
    autoscale::keep_count(&mut spec, Some(&service));
    let mut spec = resolve(tx, &spec)?;
    spec.task.registry_auth = auth.of(&service);
    let refuse = |desc: &str| Err(Error::Rpc { code: Code::Unimplemented, desc: desc.to_owned() });
    if service.spec.annotations.name != spec.annotations.name {
        return refuse("renaming services is not supported");
    }
    if std::mem::discriminant(&service.spec.mode) != std::mem::discriminant(&spec.mode) {
        return refuse("service mode change is not allowed");
    }
    validate::health_test(&spec, Some(&service))?;
    conflicts::check(tx, Some(service.id), &spec)?;
    conflicts::check_ingress(tx, &spec)?;
    rejection::check(tx, &spec, Some(&service))?;
    let before = service.clone();
    // The stored count is also raised by each repetition of a job without a schedule.
    let forced = |it: &Service| convert::service(it).spec.task_template.force_update;
    if service.spec.mode.is_job() && sent_force == forced(&before) && can_keep_run(tx, &service.spec, &spec) {
        spec.task.force_update = service.spec.task.force_update;
        keep_run(&mut service);
    } else {
        restart_job(&mut service, now);
    }
    if service.spec.mode.is_job() && service.schedule_status.is_none() && is_repeated(&service.spec, &spec) {
        // Only a new spec is a new iteration. This one is not worth a rollback.
        service.spec.task.force_update = service.spec.task.force_update.wrapping_add(1);
    } else {
        previous_spec::set_spec(tx, &mut service, spec, origin, now);
    }
    service.follow_schedule(Some(&before), now);
    if service.schedule_status.is_some() && sent_force > forced(&before) {
        service.begin_run(now);
    }
    conflicts::check_size(&service)?;
    Ok(service)
}

/// Whether a client has sent the stored spec once more. Its own `ForceUpdate` is compared in the original text.
fn is_repeated(stored: &ServiceSpec, sent: &ServiceSpec) -> bool {
    let mut sent = sent.clone();
    sent.task.force_update = stored.task.force_update;
    sent == *stored
}

/// Whether a job's new spec is no reason to run it. A manager that does not know [`KeptRun`] would never end one.
fn can_keep_run(view: &Tables, stored: &ServiceSpec, sent: &ServiceSpec) -> bool {
    view.cluster().is_some_and(|cluster| cluster.format >= KEPT_RUNS_FORMAT)
        && previous_spec::differs_in_own_labels_only(stored, sent)
}

fn keep_run(service: &mut Service) {
    let (iteration, is_over) = (service.iteration(), service.is_between_runs());
    service.kept_run = Some(KeptRun { iteration, is_over });
    service.job_status.iter_mut().for_each(|status| status.iteration = iteration);
}

/// Every other update of a job without a schedule runs it again, also one that changes nothing.
fn restart_job(service: &mut Service, now: jiff::Timestamp) {
    service.kept_run = None;
    if let Some(job) = &mut service.job_status {
        *job = JobStatus { iteration: service.meta.version, last_execution: Some(now) };
    }
}

fn roll_back(tx: &Tx, mut service: Service, now: jiff::Timestamp) -> Result<Service, Error> {
    let stored = service.clone();
    let Some(previous) = service.previous_spec.take() else {
        return Err(Error::precondition(format!("service {} does not have a previous spec", service.id)));
    };
    conflicts::check(tx, Some(service.id), &previous)?;
    conflicts::check_ingress(tx, &previous)?;
    rejection::check(tx, &previous, Some(&service))?;
    let before = std::mem::replace(&mut service.spec, *previous);
    restart_job(&mut service, now);
    service.follow_schedule(Some(&stored), now);
    service.previous_spec_version = Some(service.spec_version);
    service.previous_spec = Some(Box::new(before));
    service.update_status = Some(previous_spec::requested_rollback(now));
    Ok(service)
}

pub(crate) async fn remove(State(api): Api, Path(name): Path<String>) -> Result<StatusCode, Error> {
    api.update(|tx| take_out(tx, &name)).await?;
    Ok(StatusCode::OK)
}

pub(crate) fn take_out(tx: &mut Tx, name: &str) -> Result<(), Error> {
    let service = find_object::find::<Service>(tx, name)?;
    Ok(tx.remove::<Service>(service.id)?)
}
