//! Applies a listener's access to each request, and records requests in the audit log.
//!
//! Both happen on the node that the client is connected to, before the request is routed. So they hold whether a
//! handler, the Docker Engine or another node answers, and whatever that node's version.

mod caller;
mod entry;
mod redact;
mod routes;

use std::sync::Arc;

use axum::body::Body;
use axum::http::{Method, Request, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use http_body_util::BodyExt as _;
use tokio::sync::Semaphore;

use self::entry::PendingEntry;
use self::routes::{Route, Rule};
use super::router;
use crate::ApiContext;
use crate::http::error::Error;
use crate::http::{body, upload, version};
use crate::local::remote_containers::{self, ProxyTarget};

pub use self::caller::Access;
pub(crate) use self::caller::Caller;

/// Requests of readers that other nodes answer at a time; further ones get a 503. A node accepts 256 streams, and
/// `docker exec` needs one.
const MAX_RELAYED: usize = 64;
/// Documents that are redacted at a time; further ones wait.
const MAX_REDACTIONS: usize = 2;
/// Size limit of a document to redact. Fifty thousand tasks take about 100 MB.
const MAX_DOCUMENT_BYTES: usize = 512 << 20;

/// The limits that all readers share.
pub(crate) struct ReaderLimits {
    relayed: Arc<Semaphore>,
    redactions: Arc<Semaphore>,
    /// Held during a survey. Those that wait are as many as the readers' connections at most.
    survey: tokio::sync::Mutex<()>,
}

impl Default for ReaderLimits {
    fn default() -> Self {
        Self {
            relayed: Arc::new(Semaphore::new(MAX_RELAYED)),
            redactions: Arc::new(Semaphore::new(MAX_REDACTIONS)),
            survey: tokio::sync::Mutex::default(),
        }
    }
}

/// Passes a request to `next` if the caller may send it.
pub(crate) async fn answer<F: Future<Output = Response<Body>>>(
    api: &ApiContext,
    caller: &Caller,
    request: Request<Body>,
    next: impl FnOnce(Request<Body>) -> F,
) -> Response<Body> {
    let answered = async {
        let path = version::cut(request.uri().path())?.1.to_owned();
        let route = routes::find(request.method(), &path);
        match (caller.access, route.rule) {
            (Access::Full, Rule::Audited | Rule::AuditedWithBody) => audited(api, caller, &route, request, next).await,
            (Access::Full, Rule::Open | Rule::Redacted | Rule::Survey | Rule::Events | Rule::Logs | Rule::Closed) => {
                Ok(next(request).await)
            }
            (Access::Read | Access::ReadWithLogs, Rule::Open | Rule::Redacted | Rule::Survey | Rule::Events)
            | (Access::ReadWithLogs, Rule::Logs) => read(api, route.rule, &path, request, next).await,
            (Access::Read, Rule::Logs)
            | (Access::Read | Access::ReadWithLogs, Rule::Closed | Rule::Audited | Rule::AuditedWithBody) => {
                PendingEntry::new(api, caller, &route, request.uri()).refused();
                let hint = if route.rule == Rule::Logs { " unless meshd has --read-only-logs" } else { "" };
                let message = format!("this API is read-only: {} {path} is not allowed{hint}", request.method());
                upload::discard(request.into_body()).await;
                Err(Error::Refused { status: StatusCode::FORBIDDEN, message })
            }
        }
    };
    answered.await.unwrap_or_else(|error| {
        let mut response = error.into_response();
        router::set_common_headers(api, &mut response);
        response
    })
}

async fn audited<F: Future<Output = Response<Body>>>(
    api: &ApiContext,
    caller: &Caller,
    route: &Route,
    mut request: Request<Body>,
    next: impl FnOnce(Request<Body>) -> F,
) -> Result<Response<Body>, Error> {
    let mut entry = PendingEntry::new(api, caller, route, request.uri());
    let has_body = route.rule == Rule::AuditedWithBody;
    if has_body {
        let read = body::read(std::mem::take(request.body_mut())).await;
        let bytes = read.inspect_err(|error| entry.answered(error.status()))?;
        entry.describe(&bytes);
        *request.body_mut() = bytes.into();
    }
    let mut response = next(request).await;
    entry.answered(response.status());
    if has_body && response.status() == StatusCode::CREATED {
        let bytes = body::read(std::mem::take(response.body_mut())).await?;
        entry.created(&bytes);
        *response.body_mut() = bytes.into();
    }
    Ok(response)
}

/// Answers a request that a reader may send.
async fn read<F: Future<Output = Response<Body>>>(
    api: &ApiContext,
    rule: Rule,
    path: &str,
    request: Request<Body>,
    next: impl FnOnce(Request<Body>) -> F,
) -> Result<Response<Body>, Error> {
    let is_relayed = rule == Rule::Logs && !path.starts_with("/containers/")
        || path == "/mesh/usage"
        || matches!(remote_containers::proxy_target(api, path), Some(ProxyTarget::There(..)));
    let permit =
        is_relayed.then(|| Arc::clone(&api.readers.relayed).try_acquire_owned()).transpose().map_err(|_| {
            Error::unavailable(format!("too many read-only requests to other nodes: the limit is {MAX_RELAYED}"))
        })?;
    let _turn = if rule == Rule::Survey { Some(api.readers.survey.lock().await) } else { None };
    // No read needs a header or a body. With them a reader could ask an upstream to upgrade or to compress.
    let (mut head, _) = request.into_parts();
    head.headers.clear();
    let has_body = head.method != Method::HEAD;
    let (mut head, mut body) = next(Request::from_parts(head, Body::empty())).await.into_parts();
    if has_body && head.status.is_success() && matches!(rule, Rule::Redacted | Rule::Survey | Rule::Events) {
        head.headers.remove(header::CONTENT_LENGTH);
        head.headers.remove(header::TRANSFER_ENCODING);
        body = if rule == Rule::Events { redact::events(body) } else { redacted(api, body).await? };
    }
    if let Some(permit) = permit {
        body = Body::new(body.map_err(move |error| {
            let _until_the_body_ends = &permit;
            error
        }));
    }
    Ok(Response::from_parts(head, body))
}

async fn redacted(api: &ApiContext, body: Body) -> Result<Body, Error> {
    let failed = |error: &dyn std::fmt::Display| Error::internal(format!("failed to redact the response: {error}"));
    let json = axum::body::to_bytes(body, MAX_DOCUMENT_BYTES).await.map_err(|error| failed(&error))?;
    let permit = Arc::clone(&api.readers.redactions).acquire_owned().await.map_err(|error| failed(&error))?;
    let redacted = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        redact::document(&json)
    });
    Ok(redacted.await.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?.into())
}
