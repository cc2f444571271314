//! Proxy to the Docker Engine that runs this node's tasks. Engine endpoints are forwarded unchanged, including upgrades;
//! swarm endpoints never reach it.

use std::path::{Path, PathBuf};

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, Method, Request, Response, header};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tracing::debug;

use super::containers::is_standalone;
use super::error::Error;
use super::version::{self, Version};
use super::{Shared, proxy, types};

/// First path segments of the endpoints that the engine serves.
const ENGINE_PATHS: &[&str] =
    &["auth", "build", "commit", "containers", "exec", "grpc", "images", "plugins", "session", "volumes"];

/// Whether the engine serves this endpoint.
pub(super) fn is_engine_path(method: &Method, path: &str) -> bool {
    let mut words = path.trim_start_matches('/').split('/');
    match (words.next().unwrap_or_default(), words.next()) {
        ("system", Some("df")) => *method == Method::GET,
        ("networks", Some(_)) => words.next().is_some_and(|verb| matches!(verb, "connect" | "disconnect")),
        (first, _) => ENGINE_PATHS.contains(&first),
    }
}

/// Whether mesh must serve a request to an engine endpoint, because it concerns a standalone container in swarm networks.
/// Also returns the request, whose body may have been buffered.
pub(super) async fn is_swarm_request(api: &Shared, request: Request<Body>) -> Result<(bool, Request<Body>), Error> {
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
    let body = super::body::read(body).await?;
    Ok((super::body::parse(&body).ok(), Request::from_parts(head, Body::from(body))))
}

/// Whether the container joins a network that the engine does not have.
async fn is_in_swarm(api: &Shared, wanted: &types::ContainerCreateRequest) -> bool {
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

/// The prefix for the client's API version, or the nearest that the engine speaks. Without one it would answer in its newest shape.
async fn prefix(api: &Shared, socket: &Path, version: Version) -> Result<String, Error> {
    let ping = send_request(api, socket, get("/_ping")?).await?;
    let Some(newest) = ping.headers().get("api-version").and_then(|text| Version::parse(text.to_str().ok()?)) else {
        return Ok(String::new());
    };
    // Only the slow `/version` names the oldest. Engine 29.0, which brought 1.52, raised it to 1.44.
    let oldest = if newest >= Version::of(52) { Version::of(44) } else { version::MIN };
    Ok(format!("/v{}", version.max(oldest).min(newest)))
}

/// Proxies a request whose version has been cut off its path.
pub(super) async fn forward(api: &Shared, socket: &Path, mut request: Request<Body>) -> Result<Response<Body>, Error> {
    request.headers_mut().insert(header::HOST, HeaderValue::from_static("docker"));
    let path = request.uri().path().to_owned();
    let has_networks = path.starts_with("/containers/") && path.ends_with("/json");
    let prefix = prefix(api, socket, request.extensions().get().copied().unwrap_or(version::BASE)).await?;
    super::router::set_path(&mut request, &format!("{prefix}{path}"))?;
    let stream = UnixStream::connect(socket).await.map_err(|error| unreachable(socket, &error))?;
    let response = proxy::forward(api, stream, request, |error| unreachable(socket, &error)).await?;
    if has_networks { super::containers::complete(api, response).await } else { Ok(response) }
}

async fn send_request(api: &Shared, socket: &Path, request: Request<Body>) -> Result<Response<Body>, Error> {
    let stream = UnixStream::connect(socket).await.map_err(|error| unreachable(socket, &error))?;
    proxy::send_request(&api.tasks, stream, request).await.map_err(|error| unreachable(socket, &error))
}

fn unreachable(socket: &Path, error: &dyn std::fmt::Display) -> Error {
    Error::internal(format!("the container engine at {} is unreachable: {error}", socket.display()))
}

fn get(path: &str) -> Result<Request<Body>, Error> {
    let request = Request::get(path).header(header::HOST, "docker").body(Body::empty());
    request
        .map_err(|error| Error::internal(format!("failed to build the container engine request for {path}: {error}")))
}

/// The engine's local networks: `bridge`, `host`, `none` and user-defined ones. Empty if the engine is unreachable, so that
/// swarm networks are still listed.
pub(super) async fn networks(api: &Shared) -> Vec<types::Network> {
    let all: Vec<types::Network> = read(api, "/networks").await.unwrap_or_default();
    all.into_iter().filter(|network| network.scope == "local").collect()
}

/// Reads a JSON document from the engine. None if there is no engine or the request fails.
pub(super) async fn read<T: serde::de::DeserializeOwned>(api: &Shared, path: &str) -> Option<T> {
    let socket = api.cluster.engine()?;
    let read = async {
        let answer = send_request(api, &socket, get(path)?).await?;
        if !answer.status().is_success() {
            return Err(Error::internal(answer.status().to_string()));
        }
        super::body::parse::<T>(&super::body::read(answer.into_body()).await?)
    };
    read.await.inspect_err(|error| debug!(%error, path, "failed to query the container engine")).ok()
}

/// The engine's events, for the same query.
pub(super) async fn events(
    api: &Shared,
    version: Version,
    query: Option<&str>,
) -> Option<BoxStream<'static, Result<Bytes, std::io::Error>>> {
    let socket: PathBuf = api.cluster.engine()?;
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    let path = format!("{}/events{query}", prefix(api, &socket, version).await.ok()?);
    let answer = send_request(api, &socket, get(&path).ok()?).await.ok()?;
    if !answer.status().is_success() {
        return None;
    }
    Some(answer.into_body().into_data_stream().map(|chunk| chunk.map_err(std::io::Error::other)).boxed())
}
