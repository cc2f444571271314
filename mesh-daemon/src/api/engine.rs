//! The Docker Engine that runs this node's tasks: what is its business is passed on, byte by byte, with
//! upgrades. Endpoints of the swarm never reach it.

use std::path::{Path, PathBuf};

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, Method, Request, Response, header};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use tokio::net::UnixStream;
use tracing::debug;

use super::error::Error;
use super::{Shared, proxy, types};

/// The first words of paths that are an engine's.
const ENGINE_PATHS: &[&str] =
    &["auth", "build", "commit", "containers", "exec", "grpc", "images", "plugins", "session", "volumes"];

/// Whether an engine answers this.
pub(super) fn is_engine_path(method: &Method, path: &str) -> bool {
    let mut words = path.trim_start_matches('/').split('/');
    match (words.next().unwrap_or_default(), words.next()) {
        ("system", Some("df")) => *method == Method::GET,
        ("networks", Some(_)) => words.next().is_some_and(|verb| matches!(verb, "connect" | "disconnect")),
        (first, _) => ENGINE_PATHS.contains(&first),
    }
}

/// Whether a request is ours although an engine answers its like: it is about a container that a user runs by hand in
/// networks of the swarm. The request comes back, to be answered.
pub(super) async fn is_swarm_request(api: &Shared, request: Request<Body>) -> Result<(bool, Request<Body>), Error> {
    let path = request.uri().path().to_owned();
    let Some(path) = path.strip_prefix("/containers/") else { return Ok((false, request)) };
    let (name, act) = path.split_once('/').unwrap_or((path, ""));
    match (request.method(), name, act) {
        (&Method::POST, "create", "") => {
            let (head, body) = request.into_parts();
            let body = super::body::read(body).await?;
            let is_ours = match super::body::parse(&body) {
                Ok(wanted) => is_in_swarm(api, &wanted).await,
                // The engine says what is wrong with it.
                Err(_) => false,
            };
            Ok((is_ours, Request::from_parts(head, Body::from(body))))
        }
        (&Method::POST, _, "start") | (&Method::DELETE, _, "") => {
            Ok((super::containers::is_standalone(api, name).await, request))
        }
        _ => Ok((false, request)),
    }
}

/// Whether a container is to be in a network that the engine does not have.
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

/// Passes a request on and its answer back. The path has no version: the engine speaks its newest.
pub(super) async fn forward(api: &Shared, socket: &Path, mut request: Request<Body>) -> Result<Response<Body>, Error> {
    request.headers_mut().insert(header::HOST, HeaderValue::from_static("docker"));
    let stream = UnixStream::connect(socket).await.map_err(|error| unreachable(socket, &error))?;
    proxy::forward(api, stream, request, |error| unreachable(socket, &error)).await
}

async fn send_request(api: &Shared, socket: &Path, request: Request<Body>) -> Result<Response<Body>, Error> {
    let stream = UnixStream::connect(socket).await.map_err(|error| unreachable(socket, &error))?;
    proxy::send_request(&api.tasks, stream, request).await.map_err(|error| unreachable(socket, &error))
}

fn unreachable(socket: &Path, error: &dyn std::fmt::Display) -> Error {
    Error::internal(format!("the container engine at {} does not answer: {error}", socket.display()))
}

fn get(path: &str) -> Result<Request<Body>, Error> {
    let request = Request::get(path).header(header::HOST, "docker").body(Body::empty());
    request.map_err(|error| Error::internal(format!("ask the container engine for {path}: {error}")))
}

/// The engine's own networks: `bridge`, `host`, `none` and what users made of them. None, if it does not
/// answer: the swarm's are shown all the same.
pub(super) async fn networks(api: &Shared) -> Vec<types::Network> {
    let Some(socket) = api.cluster.engine() else { return Vec::new() };
    let listed = async {
        let answer = send_request(api, &socket, get("/networks")?).await?;
        let body = super::body::read(answer.into_body()).await?;
        super::body::parse::<Vec<types::Network>>(&body)
    };
    match listed.await {
        Ok(networks) => networks.into_iter().filter(|network| network.scope == "local").collect(),
        Err(error) => {
            debug!(%error, "the engine's networks");
            Vec::new()
        }
    }
}

/// The engine's events, for the same query.
pub(super) async fn events(
    api: &Shared,
    query: Option<&str>,
) -> Option<BoxStream<'static, Result<Bytes, std::io::Error>>> {
    let socket: PathBuf = api.cluster.engine()?;
    let path = query.map_or_else(|| "/events".to_owned(), |query| format!("/events?{query}"));
    let answer = send_request(api, &socket, get(&path).ok()?).await.ok()?;
    if !answer.status().is_success() {
        return None;
    }
    Some(answer.into_body().into_data_stream().map(|chunk| chunk.map_err(std::io::Error::other)).boxed())
}
