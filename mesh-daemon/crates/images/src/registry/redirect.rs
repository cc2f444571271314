//! Follows redirects, and keeps a request's credentials at the origin for which they are meant.
//!
//! reqwest's own policy compares each hop only with the one before. It restores `Authorization` when a storage host redirects within
//! itself.

use reqwest::{Client, Request, RequestBuilder, Response, StatusCode, Url, header};

use super::response::unreachable;
use crate::ImageError;

/// The limit of Docker's client. A longer chain is an error.
const MAX_REDIRECTS: u64 = 10;

/// Sends a request for `url`, and returns the response at the end of its redirects. The client must not follow any itself.
pub(super) async fn follow(url: &Url, request: RequestBuilder) -> Result<Response, ImageError> {
    let (client, request) = request.build_split();
    let first = request.map_err(unreachable(url))?;
    let mut location = first.url().clone();
    for _ in 0..=MAX_REDIRECTS {
        let response = send_to(&client, &first, location).await.map_err(unreachable(url))?;
        match next_location(&first, &response) {
            Some(next) => location = next,
            None => return Ok(response),
        }
    }
    Err(ImageError::Limit { what: "the number of redirects", found: MAX_REDIRECTS + 1, limit: MAX_REDIRECTS })
}

async fn send_to(client: &Client, first: &Request, location: Url) -> reqwest::Result<Response> {
    let mut request = Request::new(first.method().clone(), location);
    *request.headers_mut() = first.headers().clone();
    *request.timeout_mut() = first.timeout().copied();
    if request.url().origin() == first.url().origin() {
        *request.body_mut() = first.body().and_then(|body| body.as_bytes()).map(|bytes| bytes.to_vec().into());
    } else {
        request.headers_mut().remove(header::AUTHORIZATION);
    }
    client.execute(request).await
}

/// Where a response sends the client, if that is to be followed (RFC 9110 section 15.4).
fn next_location(first: &Request, response: &Response) -> Option<Url> {
    let keeps_body = match response.status() {
        StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT => true,
        StatusCode::MOVED_PERMANENTLY | StatusCode::FOUND | StatusCode::SEE_OTHER => false,
        _ => return None,
    };
    let location = std::str::from_utf8(response.headers().get(header::LOCATION)?.as_bytes()).ok()?;
    let next = response.url().join(location).ok()?;
    // The only body is a form with an identity token, and without it the request has no meaning.
    let may_follow = first.body().is_none() || (keeps_body && next.origin() == first.url().origin());
    may_follow.then_some(next)
}
