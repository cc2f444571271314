//! Which requests the dashboard answers, and the headers that confine its page.
//!
//! Every user of the machine reaches the loopback address, and so does every site in the browser. The token keeps out both. The check of
//! `Host` defeats DNS rebinding, and allows any port for the sake of `ssh -L`.

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use sha2::{Digest as _, Sha256};

pub(super) const TEXT: &str = "text/plain; charset=utf-8";

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; base-uri 'none'; \
    form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Path, type and content. They say nothing of the swarm, and need no token.
const FILES: [(&str, &str, &str); 9] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/style.css", "text/css", include_str!("page/style.css")),
    ("/page.js", "text/javascript", include_str!("page/page.js")),
    ("/details.js", "text/javascript", include_str!("page/details.js")),
    ("/elements.js", "text/javascript", include_str!("page/elements.js")),
    ("/freshness.js", "text/javascript", include_str!("page/freshness.js")),
    ("/trouble.js", "text/javascript", include_str!("page/trouble.js")),
    ("/map.js", "text/javascript", include_str!("page/map.js")),
    ("/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
];

/// What a request asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Route {
    File(&'static str, &'static str),
    Picture,
    /// Of the task with this id.
    Logs(String),
}

pub(super) fn admit<B>(request: &Request<B>, token: &str) -> Result<Route, (StatusCode, &'static str)> {
    let value = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok());
    let (host, path) = (value("host").unwrap_or_default(), request.uri().path());
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    let is_foreign = value("origin").is_some_and(|origin| origin.strip_prefix("http://") != Some(host));
    if !["127.0.0.1", "localhost", "[::1]"].contains(&name) || is_foreign {
        return Err((StatusCode::FORBIDDEN, "The dashboard answers only at localhost."));
    }
    if request.method() != Method::GET {
        return Err((StatusCode::METHOD_NOT_ALLOWED, "The dashboard is read-only."));
    }
    if let Some((_, kind, text)) = FILES.iter().find(|(at, ..)| *at == path) {
        return Ok(Route::File(kind, text));
    }
    // The time that a comparison of hashes takes tells nothing of the token.
    if value("authorization").and_then(|it| it.strip_prefix("Bearer ")).map(Sha256::digest)
        != Some(Sha256::digest(token))
    {
        return Err((StatusCode::UNAUTHORIZED, "Open the whole address that meshctl dashboard has printed."));
    }
    match path.strip_prefix("/logs/") {
        Some(id) if !id.is_empty() && id.bytes().all(|it| it.is_ascii_alphanumeric()) => Ok(Route::Logs(id.to_owned())),
        None if path == "/picture" => Ok(Route::Picture),
        Some(_) | None => Err((StatusCode::NOT_FOUND, "There is no such page.")),
    }
}

pub(super) fn response(status: StatusCode, kind: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

#[test]
fn only_the_holder_of_the_token_reads_and_only_at_localhost() {
    for (method, path, host, more, expected) in [
        ("GET", "/", "localhost:9", ("accept", "*"), 200),
        ("GET", "/picture", "127.0.0.1:7300", ("authorization", "Bearer token"), 200),
        ("GET", "/logs/abc1", "[::1]:80", ("authorization", "Bearer token"), 200),
        ("GET", "/picture", "127.0.0.1:7300", ("authorization", "Bearer toke"), 401),
        ("GET", "/logs/abc1", "localhost", ("cookie", "token"), 401),
        ("GET", "/logs/..%2Fswarm", "localhost", ("authorization", "Bearer token"), 404),
        ("GET", "/picture", "localhost.example.com:7300", ("authorization", "Bearer token"), 403),
        ("GET", "/", "localhost:7300", ("origin", "http://example.com"), 403),
        ("POST", "/picture", "localhost", ("authorization", "Bearer token"), 405),
    ] {
        let request = Request::builder().method(method).uri(path).header("host", host).header(more.0, more.1);
        let status = admit(&request.body(()).unwrap(), "token").map_or_else(|(status, _)| status.as_u16(), |_| 200);
        assert_eq!(status, expected, "{method} {path} {host} {more:?}");
    }
}
