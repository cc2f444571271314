//! Proxy to the Docker Engine that runs this node's tasks. Engine endpoints are forwarded unchanged, including upgrades;
//! swarm endpoints never reach it.

use std::path::{Path, PathBuf};

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, Method, Request, Response, header};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use mesh_base::report::chain;
use tokio::net::UnixStream;
use tracing::debug;

use crate::http::error::Error;
use crate::http::proxy;
use crate::http::version::{self, Version};
use crate::{ApiContext, types};

/// First path segments of the endpoints that the engine serves.
const ENGINE_PATHS: &[&str] =
    &["auth", "build", "commit", "containers", "exec", "grpc", "images", "plugins", "session", "volumes"];

/// Whether the engine serves this endpoint.
pub(crate) fn is_engine_path(method: &Method, path: &str) -> bool {
    let mut words = path.trim_start_matches('/').split('/');
    match (words.next().unwrap_or_default(), words.next()) {
        ("system", Some("df")) => *method == Method::GET,
        ("networks", Some(_)) => words.next().is_some_and(|verb| matches!(verb, "connect" | "disconnect")),
        (first, _) => ENGINE_PATHS.contains(&first),
    }
}

/// The prefix for the client's API version, or the nearest that the engine speaks. Without one it would answer in its newest shape.
async fn prefix(api: &ApiContext, socket: &Path, version: Version) -> Result<String, Error> {
    let ping = send_request(api, socket, get("/_ping")?).await?;
    let Some(newest) = ping.headers().get("api-version").and_then(|text| Version::parse(text.to_str().ok()?)) else {
        return Ok(String::new());
    };
    // Only the slow `/version` names the oldest. Engine 29.0, which brought 1.52, raised it to 1.44.
    let oldest = if newest >= Version::of(52) { Version::of(44) } else { version::MIN };
    Ok(format!("/v{}", version.max(oldest).min(newest)))
}

/// Proxies a request whose version has been cut off its path.
pub(crate) async fn forward(
    api: &ApiContext,
    socket: &Path,
    mut request: Request<Body>,
) -> Result<Response<Body>, Error> {
    request.headers_mut().insert(header::HOST, HeaderValue::from_static("docker"));
    let path = request.uri().path().to_owned();
    let prefix = prefix(api, socket, request.extensions().get().copied().unwrap_or(version::BASE)).await?;
    crate::http::uri::set_path(&mut request, &format!("{prefix}{path}"))?;
    let stream = UnixStream::connect(socket).await.map_err(|error| unreachable(socket, &error))?;
    proxy::forward(api, stream, request, |error| unreachable(socket, &error)).await
}

async fn send_request(api: &ApiContext, socket: &Path, request: Request<Body>) -> Result<Response<Body>, Error> {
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
pub(crate) async fn networks(api: &ApiContext) -> Vec<types::Network> {
    let all: Vec<types::Network> = read(api, "/networks").await.unwrap_or_default();
    all.into_iter().filter(|network| network.scope == "local").collect()
}

/// Reads a JSON document from the engine. None if there is no engine or the request fails.
pub(crate) async fn read<T: serde::de::DeserializeOwned>(api: &ApiContext, path: &str) -> Option<T> {
    let socket = api.containers.engine()?;
    let read = async {
        let answer = send_request(api, &socket, get(path)?).await?;
        if !answer.status().is_success() {
            return Err(Error::internal(answer.status().to_string()));
        }
        crate::http::body::parse::<T>(&crate::http::body::read(answer.into_body()).await?)
    };
    read.await.inspect_err(|error| debug!(error = chain(&error), path, "failed to query the container engine")).ok()
}

/// The engine's events, for the same query.
pub(crate) async fn events(
    api: &ApiContext,
    version: Version,
    query: Option<&str>,
) -> Option<BoxStream<'static, Result<Bytes, std::io::Error>>> {
    let socket: PathBuf = api.containers.engine()?;
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    let path = format!("{}/events{query}", prefix(api, &socket, version).await.ok()?);
    let answer = send_request(api, &socket, get(&path).ok()?).await.ok()?;
    if !answer.status().is_success() {
        return None;
    }
    Some(answer.into_body().into_data_stream().map(|chunk| chunk.map_err(std::io::Error::other)).boxed())
}
