//! Routes requests to a local handler, the Docker Engine or another node.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, Method, Request, Response};
use axum::response::IntoResponse as _;
use axum::routing::{delete, get, post};
use mesh_model::firewall::Direction::{Egress, Ingress};
use tower::ServiceExt as _;

use super::engine_routes;
use super::shape::{self, Shape};
use crate::http::error::Error;
use crate::http::uri::set_path;
use crate::http::version::{self, Version};
use crate::local::remote_containers::{self, ProxyTarget};
use crate::local::{containers, engine, images, volumes};
use crate::status::{auth, doctor, events, explain, flows, metrics, system, usage};
use crate::swarm::{
    backup, deployments, firewall, floating, membership, networks, node_volumes, nodes, notifications, pushed_images,
    revisions, runs, secrets_configs, services, sites, tasks, volume_archives, volume_moves,
};
use crate::{Api, ApiContext, LocalNodeState, audit, import, logs};

/// All endpoints; each needs a line in `access::routes`. The caller strips the version prefix, because axum runs middleware after routing.
pub(crate) fn routes(shared: Arc<ApiContext>) -> Router {
    Router::new()
        .merge(swarm_routes())
        .merge(deployment_routes())
        .merge(operation_routes())
        .merge(diagnosis_routes())
        .merge(node_routes())
        .fallback(async || Error::NoPage)
        .method_not_allowed_fallback(async || Error::NoPage)
        .with_state(shared)
}

fn swarm_routes() -> Router<Arc<ApiContext>> {
    Router::new()
        .route("/swarm", get(membership::inspect))
        .route("/swarm/init", post(membership::init))
        .route("/swarm/join", post(membership::join))
        .route("/swarm/leave", post(membership::leave))
        .route("/swarm/update", post(membership::update))
        .route("/swarm/unlockkey", get(membership::unlock_key))
        .route("/swarm/unlock", post(membership::unlock))
        .route("/swarm/backup", get(backup::save))
        .route("/swarm/restore", post(backup::restore))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{id}", get(nodes::inspect).delete(nodes::remove))
        .route("/nodes/{id}/update", post(nodes::update))
        .route("/services", get(services::list))
        .route("/services/create", post(services::create))
        .route("/services/{id}", get(services::inspect).delete(services::remove))
        .route("/services/{id}/update", post(services::update))
        .route("/services/{id}/logs", get(logs::of_service))
        .route("/tasks", get(tasks::list))
        .route("/tasks/{id}", get(tasks::inspect))
        .route("/tasks/{id}/logs", get(logs::of_task))
        .route("/secrets", get(secrets_configs::secrets))
        .route("/secrets/create", post(secrets_configs::create_secret))
        .route("/secrets/{id}", get(secrets_configs::secret).delete(secrets_configs::remove_secret))
        .route("/secrets/{id}/update", post(secrets_configs::update_secret))
        .route("/configs", get(secrets_configs::configs))
        .route("/configs/create", post(secrets_configs::create_config))
        .route("/configs/{id}", get(secrets_configs::config).delete(secrets_configs::remove_config))
        .route("/configs/{id}/update", post(secrets_configs::update_config))
        .route("/networks", get(networks::list))
        .route("/networks/create", post(networks::create))
        .route("/networks/prune", post(networks::prune))
        .route("/networks/{id}", get(networks::inspect).delete(networks::remove))
        .route("/networks/{id}/connect", post(containers::connect))
        .route("/networks/{id}/disconnect", post(containers::disconnect))
        .route("/mesh/networks/{id}/labels", post(networks::labels::change))
        .route("/mesh/format", get(membership::format))
        .route("/mesh/validate/service", post(services::dry_run))
        .route("/mesh/validate/stack", post(services::plan::dry_run))
        .route("/mesh/validate/image", post(services::image::dry_run))
        .route("/mesh/validate/network", post(networks::dry_run))
        .route("/mesh/validate/secret", post(secrets_configs::dry_run_secret))
        .route("/mesh/validate/config", post(secrets_configs::dry_run_config))
        .route("/mesh/volumes", get(node_volumes::list))
        .route("/mesh/volumes/{name}/move", post(volume_moves::create))
        .route("/mesh/volume-moves", get(volume_moves::list))
        .route("/mesh/volume-moves/{id}", get(volume_moves::inspect))
        .route("/mesh/volume-moves/{id}/cancel", post(volume_moves::cancel))
        .route("/mesh/services/{id}/choose-volumes", post(volume_moves::choose))
        .route("/mesh/nodes/{id}/volumes/{name}", delete(node_volumes::remove))
        .route("/mesh/nodes/{id}/volumes/{name}/archive", get(volume_archives::export).put(volume_archives::import))
        .route(
            "/mesh/firewall",
            get(|api| firewall::list(api, Ingress)).post(|api, body| firewall::change(api, body, Ingress)),
        )
        .route(
            "/mesh/firewall/egress",
            get(|api| firewall::list(api, Egress)).post(|api, body| firewall::change(api, body, Egress)),
        )
        .route("/mesh/sites", get(sites::list))
        .route("/mesh/sites/root", get(sites::root))
        .route("/mesh/addresses", get(floating::list).post(floating::add))
        .route("/mesh/addresses/{address}", delete(floating::remove))
        .route("/mesh/drain", post(nodes::drain).delete(nodes::undrain))
}

fn deployment_routes() -> Router<Arc<ApiContext>> {
    Router::new()
        .route("/mesh/blobs", post(pushed_images::missing))
        .route("/mesh/blobs/{digest}", post(pushed_images::receive))
        .route("/mesh/images", get(pushed_images::list).post(pushed_images::push))
        .route("/mesh/images/{*name}", delete(pushed_images::remove))
        .route(
            "/mesh/stacks/{name}/revisions",
            get(revisions::list).post(revisions::create).delete(revisions::remove_all),
        )
        .route("/mesh/stacks/{name}/revisions/{number}", get(revisions::inspect).post(revisions::finish))
        .route("/mesh/stacks/{name}/deployments", post(deployments::submit))
        .route("/mesh/deployments", get(deployments::list))
        .route("/mesh/deployments/{id}", get(deployments::inspect))
        .route("/mesh/deployments/{id}/cancel", post(deployments::cancel))
        .route("/mesh/import", get(import::inspect).post(import::submit))
        .route("/mesh/import/nodes/{id}/{*rest}", get(import::host::serve).post(import::host::serve))
        .route("/mesh/versions/secret", post(secrets_configs::secret_version))
        .route("/mesh/versions/config", post(secrets_configs::config_version))
}

fn operation_routes() -> Router<Arc<ApiContext>> {
    Router::new()
        .route("/mesh/services/{id}/restart", post(services::restart))
        .route("/mesh/services/{id}/run", post(runs::create))
        .route("/mesh/runs/{id}", post(runs::renew).delete(runs::remove))
        .route("/mesh/stacks/{name}/logs", get(logs::of_stack))
        .route("/mesh/nodes/{id}/shutdown", get(nodes::shutdown))
        .route("/mesh/notifications", post(notifications::set))
}

fn diagnosis_routes() -> Router<Arc<ApiContext>> {
    Router::new()
        .route("/doctor", get(doctor::findings))
        .route("/mesh/explain", get(explain::findings))
        .route("/mesh/flows", get(flows::list))
        .route("/mesh/names", get(flows::names))
        .route("/mesh/usage", get(usage::list))
}

fn node_routes() -> Router<Arc<ApiContext>> {
    Router::new()
        .route("/_ping", get(system::ping))
        .route("/version", get(system::version))
        .route("/info", get(system::info))
        .route("/events", get(events::stream))
        .route("/health", get(system::health))
        .route("/metrics", get(metrics::text))
        .route("/mesh/audit", get(audit::list))
        .route("/auth", post(auth::login))
        .route("/system/df", get(system::disk_usage))
        .route("/distribution/{*rest}", get(system::distribution))
        .route("/containers/json", get(containers::list))
        .route("/containers/create", post(containers::create))
        .route("/containers/prune", post(containers::prune))
        .route("/containers/{id}", delete(containers::remove))
        .route("/containers/{id}/json", get(containers::inspect))
        .route("/containers/{id}/logs", get(containers::logs))
        .route("/containers/{id}/start", post(containers::start))
        .route("/containers/{id}/stop", post(containers::stop))
        .route("/containers/{id}/restart", post(containers::restart))
        .route("/containers/{id}/rename", post(containers::rename))
        .route("/containers/{id}/update", post(containers::update))
        .route("/containers/{id}/kill", post(containers::kill))
        .route("/containers/{id}/wait", post(containers::wait))
        .route("/containers/{id}/attach", post(containers::attach))
        .route("/containers/{id}/resize", post(containers::resize))
        .route("/containers/{id}/forward", post(containers::forward))
        .route("/containers/{id}/top", get(containers::top))
        .route("/containers/{id}/stats", get(containers::stats))
        .route("/containers/{id}/exec", post(containers::create_exec))
        .route(
            "/containers/{id}/archive",
            get(containers::read_files).head(containers::stat_files).put(containers::write_files),
        )
        .route("/containers/{id}/{act}", post(containers::unsupported_action))
        .route("/exec/{id}/start", post(containers::start_exec))
        .route("/exec/{id}/resize", post(containers::resize_exec))
        .route("/exec/{id}/json", get(containers::inspect_exec))
        .route("/images/json", get(images::list))
        .route("/images/get", get(images::save))
        .route("/images/load", post(images::load))
        .route("/images/prune", post(images::prune))
        .route("/build/prune", post(containers::no_cache))
        .route("/images/create", post(images::pull))
        .route("/images/{*rest}", get(images::get_action).delete(images::remove).post(images::post_action))
        .route("/volumes", get(volumes::list))
        .route("/volumes/create", post(volumes::create))
        .route("/volumes/prune", post(volumes::prune))
        .route("/volumes/{name}", get(volumes::inspect).delete(volumes::remove))
        // `docker inspect NAME` tries every object type; without an engine there are no plugins.
        .route("/plugins", get(containers::no_list))
        .route("/plugins/{*rest}", get(containers::no_plugin))
}

/// Handles one request.
pub(crate) async fn answer(api: &Api, mut request: Request<Body>) -> Response<Body> {
    let shared = &api.shared;
    let answered = async {
        cut_version(&mut request)?;
        let shape = Shape::of(&request);
        let response = match remote_containers::proxy_target(shared, request.uri().path()) {
            Some(ProxyTarget::There(node, path)) => remote_containers::forward(shared, node, &path, request).await?,
            Some(ProxyTarget::Here(path)) => {
                set_path(&mut request, &path)?;
                handle_locally(api, request).await
            }
            None => handle_locally(api, request).await,
        };
        match shape {
            Some(shape) => shape.apply(response).await,
            None => Ok(response),
        }
    };
    let mut response = answered.await.unwrap_or_else(Error::into_response);
    set_common_headers(shared, &mut response);
    response
}

/// Handles a container or volume request proxied by a manager. Never proxies it to another node.
pub(crate) async fn answer_manager(api: &Api, mut request: Request<Body>) -> Response<Body> {
    let mut response = match cut_version(&mut request) {
        Err(error) => error.into_response(),
        Ok(()) if remote_containers::is_of_containers(request.uri().path()) => handle_locally(api, request).await,
        Ok(()) if request.method() == Method::DELETE && request.uri().path().starts_with("/volumes/") => {
            handle_locally(api, request).await
        }
        Ok(()) if volume_archives::is_of_own_archive(request.uri().path()) => handle_locally(api, request).await,
        Ok(()) if images::is_inspection(&request) => handle_locally(api, request).await,
        Ok(()) if request.uri().path().starts_with(import::host::OWN_PATH) => handle_locally(api, request).await,
        Ok(()) => Error::NoPage.into_response(),
    };
    set_common_headers(&api.shared, &mut response);
    response
}

/// Handles a request on this node, in a handler or through its engine.
async fn handle_locally(api: &Api, mut request: Request<Body>) -> Response<Body> {
    let shared = &api.shared;
    if let Some(socket) =
        shared.containers.engine().filter(|_| engine::is_engine_path(request.method(), request.uri().path()))
    {
        request = match engine_routes::is_swarm_request(shared, request).await {
            Ok((true, request)) => request,
            Ok((false, request)) => {
                return engine_routes::forward(shared, &socket, request).await.unwrap_or_else(Error::into_response);
            }
            Err(error) => return error.into_response(),
        };
    }
    if let Some(error) = crate::http::unsupported::endpoint(request.method(), request.uri().path())
        .or_else(|| shape::check_platform(&request).err())
    {
        crate::http::upload::discard(request.into_body()).await;
        return error.into_response();
    }
    if let Err(error) = crate::http::body::buffer(request.body_mut()).await {
        return error.into_response();
    }
    let answer = async { api.router.clone().oneshot(request).await.unwrap_or_else(|never| match never {}) };
    let (mut response, stale) = crate::http::stale::watch(answer).await;
    if stale {
        let name = HeaderName::from_static("mesh-stale");
        response.headers_mut().insert(name, HeaderValue::from_static("no leader is known"));
    }
    response
}

/// Moves the API version from the path to a request extension.
fn cut_version(request: &mut Request<Body>) -> Result<(), Error> {
    let (version, path) = version::cut(request.uri().path())?;
    let path = path.to_owned();
    set_path(request, &path)?;
    request.extensions_mut().insert::<Version>(version);
    Ok(())
}

/// Sets the headers of every response, which clients use for version negotiation.
pub(crate) fn set_common_headers(shared: &ApiContext, response: &mut Response<Body>) {
    let mut put = |name: &'static str, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            response.headers_mut().insert(HeaderName::from_static(name), value);
        }
    };
    put("api-version", &version::MAX.to_string());
    put("docker-experimental", "false");
    put("ostype", "linux");
    put("server", concat!("mesh/", env!("CARGO_PKG_VERSION"), " (linux)"));
    put(
        "swarm",
        match shared.node.local().node_state {
            LocalNodeState::Outside => "inactive",
            LocalNodeState::Locked => "locked",
            LocalNodeState::Error => "error",
            LocalNodeState::Worker => "active/worker",
            LocalNodeState::Manager => "active/manager",
        },
    );
}
