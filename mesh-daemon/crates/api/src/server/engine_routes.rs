//! Decides which requests to the endpoints of a Docker Engine mesh serves itself, and completes the engine's answers.

use std::path::Path;

use axum::body::Body;
use axum::http::{Method, Request, Response};
use serde::de::DeserializeOwned;

use crate::http::error::Error;
use crate::local::containers::{complete, is_standalone};
use crate::local::engine::{self, networks};
use crate::{ApiContext, types};

/// Proxies a request to the engine, which does not know the swarm networks of its containers.
pub(crate) async fn forward(api: &ApiContext, socket: &Path, request: Request<Body>) -> Result<Response<Body>, Error> {
    let path = request.uri().path();
    let has_networks = path.starts_with("/containers/") && path.ends_with("/json");
    let response = engine::forward(api, socket, request).await?;
    if has_networks { complete(api, response).await } else { Ok(response) }
}

/// Whether mesh must serve a request to an engine endpoint, because it concerns a standalone container in swarm networks.
/// Also returns the request, whose body may have been buffered.
pub(crate) async fn is_swarm_request(api: &ApiContext, request: Request<Body>) -> Result<(bool, Request<Body>), Error> {
    let path = request.uri().path().to_owned();
    if path.starts_with("/networks/") {
        let (wanted, request) = peek::<types::NetworkConnectRequest>(request).await?;
        let name = wanted.unwrap_or_default().container;
        return Ok((is_standalone(api, &name).await, request));
    }
    let Some(path) = path.strip_prefix("/containers/") else { return Ok((false, request)) };
    let (name, act) = path.split_once('/').unwrap_or((path, ""));
    match (request.method(), name, act) {
        (&Method::POST, "create", "") => match peek(request).await? {
            (Some(wanted), request) => Ok((is_in_swarm(api, &wanted).await, request)),
            (None, request) => Ok((false, request)),
        },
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
