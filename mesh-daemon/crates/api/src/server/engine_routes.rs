//! Decides which requests to the endpoints of a Docker Engine mesh serves itself, and completes the engine's answers.

use std::path::Path;

use axum::body::Body;
use axum::http::{Method, Request, Response};
use mesh_base::report::chain;
use mesh_runtime::volume_marks;
use serde::de::DeserializeOwned;

use crate::http::error::Error;
use crate::local::containers::{complete, is_standalone};
use crate::local::engine::{self, networks};
use crate::local::volume_guard;
use crate::{ApiContext, types};

/// Proxies a request to the engine, which knows neither the swarm networks of its containers nor what services need its volumes for.
pub(crate) async fn forward(api: &ApiContext, socket: &Path, request: Request<Body>) -> Result<Response<Body>, Error> {
    let path = request.uri().path().to_owned();
    let has_networks = path.starts_with("/containers/") && path.ends_with("/json");
    let (created, request) = match (request.method(), path.as_str()) {
        (&Method::POST, "/volumes/create") => peek::<types::VolumeCreateRequest>(request).await?,
        _ => (None, check_volumes(api, request).await?),
    };
    let response = engine::forward(api, socket, request).await?;
    if let Some(volume) = created.filter(|volume| !volume.name.is_empty() && response.status().is_success())
        && let Err(error) = volume_marks::note_creation(&api.runtime(), &volume.name).await
    {
        tracing::warn!(volume = volume.name, error = chain(&error), "failed to record that a volume was created");
    }
    if has_networks { complete(api, response).await } else { Ok(response) }
}

/// Refuses to remove the latest copy of a service, and to give a container a volume that has moved away.
async fn check_volumes(api: &ApiContext, request: Request<Body>) -> Result<Request<Body>, Error> {
    let path = request.uri().path().to_owned();
    let (volumes, request) = match (request.method(), &Vec::from_iter(path.split('/'))[..]) {
        (&Method::DELETE, ["", "volumes", name]) => {
            let name = percent_encoding::percent_decode_str(name).decode_utf8_lossy();
            return volume_guard::check_removal(api, &name).await.map(|()| request);
        }
        (&Method::POST, ["", "containers", "create"]) => {
            let (wanted, request) = peek::<types::ContainerCreateRequest>(request).await?;
            let host = wanted.unwrap_or_default().host_config;
            let bound = host.binds.iter().filter_map(|bind| Some(bind.split_once(':')?.0.to_owned()));
            (Vec::from_iter(bound.chain(host.mounts.iter().map(|mount| mount.source.clone()))), request)
        }
        (&Method::POST, ["", "containers", name, "start" | "restart"]) => {
            let container = engine::read::<types::ContainerDetails>(api, &format!("/containers/{name}/json")).await;
            (container.into_iter().flat_map(|container| container.mounts).map(|mount| mount.name).collect(), request)
        }
        _ => return Ok(request),
    };
    let named = Vec::from_iter(volumes.into_iter().filter(|source| !source.is_empty() && !source.starts_with('/')));
    volume_guard::check_not_moved(api, &named).await.map(|()| request)
}

/// Whether mesh must serve a request to an engine endpoint, because it is a prune of volumes, or concerns a standalone container in swarm
/// networks. Also returns the request, whose body may have been buffered.
pub(crate) async fn is_swarm_request(api: &ApiContext, request: Request<Body>) -> Result<(bool, Request<Body>), Error> {
    let path = request.uri().path().to_owned();
    if path.starts_with("/networks/") {
        let (wanted, request) = peek::<types::NetworkConnectRequest>(request).await?;
        let name = wanted.unwrap_or_default().container;
        return Ok((is_standalone(api, &name).await, request));
    }
    let is_prune = request.method() == Method::POST && path == "/volumes/prune";
    let Some(path) = path.strip_prefix("/containers/") else { return Ok((is_prune, request)) };
    let (name, act) = path.split_once('/').unwrap_or((path, ""));
    match (request.method(), name, act) {
        (&Method::POST, "create", "") => match peek(request).await? {
            (Some(wanted), request) => Ok((is_in_swarm(api, &wanted).await, request)),
            (None, request) => Ok((false, request)),
        },
        (&Method::POST, _, "forward") => Ok((true, request)),
        (&Method::POST, _, "update") => {
            let (wanted, request) = peek::<types::ContainerUpdateRequest>(request).await?;
            let has_policy = wanted.is_some_and(|wanted| !wanted.restart_policy.name.is_empty());
            Ok((has_policy && is_standalone(api, name).await, request))
        }
        (&Method::POST, _, "start" | "stop" | "restart" | "kill" | "rename") | (&Method::DELETE, _, "") => {
            Ok((is_standalone(api, name).await, request))
        }
        _ => Ok((false, request)),
    }
}

/// Decodes the body and returns the request intact. An invalid body is left for the engine to report.
async fn peek<T: DeserializeOwned>(request: Request<Body>) -> Result<(Option<T>, Request<Body>), Error> {
    let (head, body) = request.into_parts();
    let body = crate::http::body::read(body).await?;
    Ok((crate::http::body::parse(&body).ok(), Request::from_parts(head, Body::from(body))))
}

/// Whether the container joins a network that the engine does not have.
async fn is_in_swarm(api: &ApiContext, wanted: &types::ContainerCreateRequest) -> bool {
    let mode = wanted.host_config.network_mode.as_str();
    let listed = wanted.networking_config.endpoints_config.keys().map(String::as_str);
    let named: Vec<&str> = [mode].into_iter().chain(listed).filter(|name| !matches!(*name, "" | "default")).collect();
    if mode.starts_with("container:") || named.is_empty() {
        return false;
    }
    let its = networks(api).await;
    let has = |name: &str| its.iter().any(|network| network.name == name || network.id.starts_with(name));
    !named.into_iter().all(has)
}
