//! `POST /images/create`: pulls an image. The response is a progress stream; once it has started, an error is its last line.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use mesh_images::{ARCHITECTURE, Credentials};

use super::load::line;
use super::{Api, familiar, find, matching_names, normalize};
use crate::http::error::Error;
use crate::http::query::Params;
use crate::types::{self, ErrorBody, Progress};
use crate::{ApiContext, runtime_error};

/// How long the headers wait for the outcome, because SDKs notice a failure only by its status code. Exceeds the timeout for
/// connecting to a registry.
const STATUS_TIMEOUT: Duration = Duration::from_secs(12);

pub(crate) async fn pull(State(api): Api, params: Params, headers: HeaderMap, body: Body) -> Result<Response, Error> {
    let Some(from) = params.get("fromImage") else {
        crate::http::upload::discard(body).await;
        return Err(crate::http::unsupported::needs_engine("import images"));
    };
    let name = match params.get("tag") {
        None => from.to_owned(),
        Some(digest) if digest.contains(':') => format!("{from}@{digest}"),
        Some(tag) => format!("{from}:{tag}"),
    };
    let whole = normalize(&name).ok_or_else(|| Error::bad("invalid reference format"))?;
    if let Some(platform) = params.get("platform").filter(|platform| !is_native(platform)) {
        let why = format!("this node stores only linux/{ARCHITECTURE} images");
        return Err(Error::bad(format!("cannot pull for platform \"{platform}\": {why}")));
    }
    let credentials = credentials(&headers)?;
    let first = status(format!("Pulling {}", familiar(&whole)));
    respond(first, Box::pin(fetch(api, whole, credentials))).await
}

/// An early failure becomes the response's status, a late one its last line.
async fn respond(first: String, mut pulling: BoxFuture<'static, Result<String, Error>>) -> Result<Response, Error> {
    let early = tokio::time::timeout(STATUS_TIMEOUT, &mut pulling).await;
    if let Ok(outcome) = early {
        pulling = Box::pin(std::future::ready(Ok(outcome?)));
    }
    // Always chunked: docker-py reads a body of known length as a single JSON value.
    let rest = stream::once(pulling).map(|outcome| outcome.unwrap_or_else(|error| failure(&error)));
    let body = Body::from_stream(stream::iter([first]).chain(rest).map(Ok::<_, std::convert::Infallible>));
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

/// Whether `OS[/ARCH[/VARIANT]]` or `ARCH` names this host. The variant is ignored.
fn is_native(platform: &str) -> bool {
    let names = ["linux", ARCHITECTURE, std::env::consts::ARCH];
    platform.split('/').take(2).all(|part| names.iter().any(|name| name.eq_ignore_ascii_case(part)))
}

fn status(status: String) -> String {
    line(&Progress { status, ..Progress::default() })
}

fn failure(error: &Error) -> String {
    let body = ErrorBody { message: error.to_string(), ..ErrorBody::default() };
    line(&Progress { error: error.to_string(), error_detail: Some(body), ..Progress::default() })
}

async fn fetch(api: Arc<ApiContext>, whole: String, credentials: Credentials) -> Result<String, Error> {
    let before = find(&api, &whole).await.ok();
    api.runtime().pull(&whole, &credentials).await.map_err(|error| runtime_error(&error))?;
    let image = find(&api, &whole).await?;
    let digest =
        matching_names(&image, &whole).iter().find_map(|name| image.digests.get(name)).map(ToString::to_string);
    let is_same = before.is_some_and(|before| before.id == image.id);
    let what = if is_same { "Image is up to date for" } else { "Downloaded newer image for" };
    Ok(status(format!("Digest: {}", digest.unwrap_or_default()))
        + &status(format!("Status: {what} {}", familiar(&whole))))
}

/// The client's registry credentials.
pub(crate) fn credentials(headers: &HeaderMap) -> Result<Credentials, Error> {
    let Some(json) = registry_auth(headers)? else { return Ok(Credentials::Anonymous) };
    Credentials::of_docker(&json).map_err(|error| Error::bad(error.to_string()))
}

/// The base64-decoded `X-Registry-Auth` header, if present.
pub(crate) fn registry_auth(headers: &HeaderMap) -> Result<Option<Vec<u8>>, Error> {
    let Some(auth) = headers.get("x-registry-auth").filter(|auth| !auth.is_empty()) else { return Ok(None) };
    let wrong = || Error::bad("X-Registry-Auth is not base64-encoded JSON");
    types::base64::decode(auth.to_str().map_err(|_| wrong())?).ok_or_else(wrong).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_early_failure_is_the_status_and_a_late_one_the_last_line() {
        let fail_after = |delay: Duration| async move {
            tokio::time::sleep(delay).await;
            Err::<String, Error>(Error::not_found("image", "web"))
        };
        let early = respond(String::new(), Box::pin(fail_after(Duration::ZERO))).await;
        assert_eq!(early.unwrap_err().status().as_u16(), 404);
        let late = respond(String::new(), Box::pin(fail_after(STATUS_TIMEOUT * 2))).await.unwrap();
        let body = axum::body::to_bytes(late.into_body(), 4096).await.unwrap();
        assert!(String::from_utf8_lossy(&body).contains("errorDetail"));
    }

    #[tokio::test]
    async fn the_progress_of_a_quick_pull_is_chunked_too() {
        let body = respond("a\n".to_owned(), Box::pin(async { Ok("b\n".to_owned()) })).await.unwrap().into_body();
        assert_eq!(axum::body::HttpBody::size_hint(&body).exact(), None);
        assert_eq!(axum::body::to_bytes(body, 4096).await.unwrap(), "a\nb\n");
    }

    #[test]
    fn only_this_hosts_platform_is_pulled() {
        assert!(is_native("linux") && is_native(ARCHITECTURE) && is_native(&format!("linux/{ARCHITECTURE}/v8")));
        assert!(!is_native("linux/mips") && !is_native(&format!("windows/{ARCHITECTURE}")));
    }

    #[test]
    fn credentials_come_from_the_registry_auth_header() {
        let mut headers = HeaderMap::new();
        assert!(credentials(&headers).unwrap() == Credentials::Anonymous);
        let json = br#"{"username":"u","password":"p"}"#;
        headers.insert("x-registry-auth", types::base64::encode(json).parse().unwrap());
        assert!(
            credentials(&headers).unwrap() == Credentials::Basic { user: "u".to_owned(), password: "p".to_owned() }
        );
        headers.insert("x-registry-auth", "%".parse().unwrap());
        assert_eq!(credentials(&headers).unwrap_err().status().as_u16(), 400);
    }
}
