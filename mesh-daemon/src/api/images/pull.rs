//! `POST /images/create`: pulls an image. The response is a progress stream; once it has started, an error is its last line.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};

use super::load::line;
use super::{Api, familiar, find, matching_names, normalize};
use crate::api::error::Error;
use crate::api::query::Params;
use crate::api::types::{self, ErrorBody, Progress};
use crate::api::{Shared, runtime_error};
use crate::runtime::images::Credentials;

pub(in crate::api) async fn pull(
    State(api): Api,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Error> {
    let Some(from) = params.get("fromImage") else {
        crate::api::unsupported::discard(body).await;
        return Err(crate::api::unsupported::needs_engine("import images"));
    };
    let name = match params.get("tag") {
        None => from.to_owned(),
        Some(digest) if digest.contains(':') => format!("{from}@{digest}"),
        Some(tag) => format!("{from}:{tag}"),
    };
    let whole = normalize(&name).ok_or_else(|| Error::bad("invalid reference format"))?;
    let credentials = credentials(&headers)?;
    let first = status(format!("Pulling {}", familiar(&whole)));
    let rest = stream::once(fetch(api, whole, credentials));
    let lines = stream::iter([first]).chain(rest).map(Ok::<_, std::convert::Infallible>);
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)).into_response())
}

fn status(status: String) -> String {
    line(&Progress { status, ..Progress::default() })
}

async fn fetch(api: Arc<Shared>, whole: String, credentials: Credentials) -> String {
    let before = find(&api, &whole).await.ok();
    let pulled = match api.runtime().pull(&whole, &credentials).await {
        Ok(()) => find(&api, &whole).await,
        Err(error) => Err(runtime_error(&error)),
    };
    match pulled {
        Ok(image) => {
            let digest =
                matching_names(&image, &whole).iter().find_map(|name| image.digests.get(name)).map(ToString::to_string);
            let is_same = before.is_some_and(|before| before.id == image.id);
            let what = if is_same { "Image is up to date for" } else { "Downloaded newer image for" };
            status(format!("Digest: {}", digest.unwrap_or_default()))
                + &status(format!("Status: {what} {}", familiar(&whole)))
        }
        Err(error) => {
            let body = ErrorBody { message: error.to_string(), ..ErrorBody::default() };
            line(&Progress { error: error.to_string(), error_detail: Some(body), ..Progress::default() })
        }
    }
}

/// The client's registry credentials.
pub(in crate::api) fn credentials(headers: &HeaderMap) -> Result<Credentials, Error> {
    let Some(json) = registry_auth(headers)? else { return Ok(Credentials::Anonymous) };
    Credentials::of_docker(&json).map_err(|error| Error::bad(error.to_string()))
}

/// The base64-decoded `X-Registry-Auth` header, if present.
pub(in crate::api) fn registry_auth(headers: &HeaderMap) -> Result<Option<Vec<u8>>, Error> {
    let Some(auth) = headers.get("x-registry-auth").filter(|auth| !auth.is_empty()) else { return Ok(None) };
    let wrong = || Error::bad("X-Registry-Auth is not base64-encoded JSON");
    types::base64::decode(auth.to_str().map_err(|_| wrong())?).ok_or_else(wrong).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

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
