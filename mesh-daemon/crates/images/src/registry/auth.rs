//! Registry authentication: parses challenges, and exchanges credentials for bearer tokens.
//!
//! A registry sends its challenge at `/v2/` (RFC 9110 section 11): either basic authentication, or a bearer token from the
//! token server that it names (token authentication of the distribution project).

use std::time::Duration;

use reqwest::{Client, RequestBuilder, Response, Url, header};
use serde_json::Value;
use tokio::time::Instant;

use super::ConnectTimeout;
use super::options::{Endpoint, address};
use super::redirect;
use super::response::{check_status, read_body};
use crate::{Credentials, ImageError};

/// The timeout of pings and token requests, the same as Docker's.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Longer responses of a token server are rejected.
const MAX_TOKEN_BYTES: u64 = 1 << 20;
/// The protocol's minimum and default lifetime of a token.
const MIN_TOKEN_SECONDS: u64 = 60;
/// Longer lifetimes are cut to this.
const MAX_TOKEN_SECONDS: u64 = 3600;
/// Some token servers accept only known client ids.
const CLIENT: &str = "docker";

/// A `WWW-Authenticate` challenge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Challenge {
    /// A name and a password.
    Basic,
    /// A token of this server, for this service.
    Bearer { realm: String, service: String },
}

/// The response of a token server.
pub(super) struct Token {
    pub(super) bearer: String,
    /// The identity token, which replaces the password.
    pub(super) identity: Option<String>,
    pub(super) renew_at: Instant,
}

/// Requests a token to pull from the session's repository, or to log in if it has none.
pub(super) async fn fetch_token(
    client: &Client,
    realm: &str,
    service: &str,
    session: &SessionKey,
) -> Result<Token, ImageError> {
    let url = address(realm)?;
    let request = token_request(client, url.clone(), service, session).timeout(REQUEST_TIMEOUT);
    let response = check_status(&url, redirect::follow(&url, request).await?).await?;
    let status = response.status();
    let body = read_body(response, "the size of the response", MAX_TOKEN_BYTES).await?;
    let fields: Value = serde_json::from_slice(&body).unwrap_or_default();
    let text = |name: &str| fields[name].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let missing =
        || ImageError::Status { url: url.to_string(), status, detail: Some("no token in the response".to_owned()) };
    // `access_token` is OAuth 2's name.
    let bearer = text("token").or_else(|| text("access_token")).ok_or_else(missing)?;
    let lifetime = fields["expires_in"].as_u64().unwrap_or_default().clamp(MIN_TOKEN_SECONDS, MAX_TOKEN_SECONDS);
    let renew_at = Instant::now() + Duration::from_secs(lifetime).saturating_sub(REQUEST_TIMEOUT);
    Ok(Token { bearer, identity: text("refresh_token"), renew_at })
}

fn token_request(client: &Client, mut url: Url, service: &str, session: &SessionKey) -> RequestBuilder {
    let scope = session.repository.as_ref().map(|name| format!("repository:{name}:pull")).unwrap_or_default();
    let mut asked = vec![("service", service), ("client_id", CLIENT), ("scope", scope.as_str())];
    asked.retain(|(_, value)| !value.is_empty());
    if let Credentials::Identity(token) = &session.credentials {
        // RFC 6749 section 6.
        asked.extend([("grant_type", "refresh_token"), ("refresh_token", token)]);
        let mut form = url.clone();
        form.query_pairs_mut().clear().extend_pairs(asked);
        let form = form.query().unwrap_or_default().to_owned();
        return client.post(url).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded").body(form);
    }
    if let Credentials::Basic { user, .. } = &session.credentials {
        asked.push(("account", user.as_str()));
        asked.extend(scope.is_empty().then_some(("offline_token", "true")));
    }
    url.query_pairs_mut().extend_pairs(asked);
    authorise(client.get(url), &session.credentials)
}

/// Sets the Authorization header.
pub(super) fn authorise(request: RequestBuilder, credentials: &Credentials) -> RequestBuilder {
    match credentials {
        Credentials::Basic { user, password } => request.basic_auth(user, Some(password)),
        Credentials::Bearer(token) => request.bearer_auth(token),
        Credentials::Anonymous | Credentials::Identity(_) => request,
    }
}

/// The challenge of a response; None if it has no supported scheme.
pub(super) fn challenge(answer: &Response) -> Option<Challenge> {
    let headers = answer.headers().get_all(header::WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
    let mut found: Vec<_> = headers.filter_map(parse_challenge).collect();
    // Prefer bearer to basic authentication, as Docker does.
    let best = found.iter().position(|one| matches!(one, Challenge::Bearer { .. })).unwrap_or(0);
    (best < found.len()).then(|| found.swap_remove(best))
}

/// Parses one `WWW-Authenticate` header.
fn parse_challenge(text: &str) -> Option<Challenge> {
    let all = http_auth::parse_challenges(text).ok()?;
    let bearer = all.iter().find(|one| one.scheme.eq_ignore_ascii_case("bearer"));
    if let Some(bearer) = bearer {
        let of = |name: &str| bearer.params.iter().find(|(other, _)| other.eq_ignore_ascii_case(name));
        let of = |name: &str| of(name).map(|(_, value)| value.to_unescaped());
        return Some(Challenge::Bearer { realm: of("realm")?, service: of("service").unwrap_or_default() });
    }
    all.iter().any(|one| one.scheme.eq_ignore_ascii_case("basic")).then_some(Challenge::Basic)
}

/// The parameters of a session.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SessionKey {
    pub(super) endpoint: Endpoint,
    /// The repository to be read; None for a login.
    pub(super) repository: Option<String>,
    pub(super) credentials: Credentials,
    pub(super) timeout: ConnectTimeout,
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::{HeaderMap, StatusCode};
    use axum::response::IntoResponse as _;
    use axum::routing::get;
    use tokio::task::JoinSet;

    use super::*;
    use crate::Digest;
    use crate::registry::{RegistryClient, RegistryOptions};

    /// Starts a registry with a token server. User `u` with password `p` gets the identity token `i`; either yields the
    /// bearer token `t`. Returns the address and the server's task.
    async fn registry() -> (String, JoinSet<()>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let challenge = format!(r#"Bearer realm="http://{address}/token?a=b",service="s""#);
        let has_auth =
            |headers: &HeaderMap, text: &str| headers.get("authorization").is_some_and(|reason| reason == text);
        let enter = async move |headers: HeaderMap| match has_auth(&headers, "Bearer t") {
            true => StatusCode::OK.into_response(),
            false => (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, challenge)]).into_response(),
        };
        let by_password = async move |url: axum::http::Uri, headers: HeaderMap| {
            let asked = url.query().unwrap_or_default();
            assert!(asked.starts_with("a=b&service=s&client_id=docker"), "{asked}");
            match has_auth(&headers, "Basic dTpw") && asked.ends_with("offline_token=true") {
                true => (StatusCode::OK, r#"{"token":"t","refresh_token":"i"}"#),
                false => (StatusCode::UNAUTHORIZED, r#"{"details":"incorrect username or password"}"#),
            }
        };
        let by_identity = async |form: String| match form.ends_with("grant_type=refresh_token&refresh_token=i") {
            true if form.contains("scope=repository%3Ateam%2Fweb%3Apull") => {
                (StatusCode::OK, r#"{"access_token":"w"}"#)
            }
            true => (StatusCode::OK, r#"{"access_token":"t"}"#),
            false => (StatusCode::UNAUTHORIZED, "{}"),
        };
        let routes = Router::new().route("/v2/", get(enter)).route("/token", get(by_password).post(by_identity));
        let manifest = async move |headers: HeaderMap| if has_auth(&headers, "Bearer w") { "web" } else { "" };
        let routes = routes.route("/v2/team/web/manifests/1", get(manifest));
        let mut serving = JoinSet::new();
        serving.spawn(async move { axum::serve(listener, routes).await.unwrap() });
        (address, serving)
    }

    #[tokio::test]
    async fn a_token_server_checks_logins_and_takes_its_identity_tokens() {
        let (registry, _serving) = registry().await;
        let client = RegistryClient::new(RegistryOptions::default());
        let basic = |password: &str| Credentials::Basic { user: "u".to_owned(), password: password.to_owned() };
        let identity = |token: &str| Credentials::Identity(token.to_owned());
        let refused = |reason: &str| Err(format!("Get \"http://{registry}/v2/\": unauthorized: {reason}"));
        for (credentials, expected) in [
            (basic("p"), Ok(Some("i".to_owned()))),
            (basic("q"), refused("incorrect username or password")),
            (identity("i"), Ok(Some("i".to_owned()))),
            (identity("j"), refused("authentication required")),
        ] {
            let login = client.login(&registry, &credentials).await;
            assert_eq!(login.map_err(|error| error.to_string()), expected, "{credentials:?}");
        }
        let image = format!("{registry}/team/web:1").parse().unwrap();
        assert_eq!(client.resolve(&image, &identity("i")).await.unwrap(), Digest::of(b"web"));
    }

    #[test]
    fn challenges_are_parsed_and_bearer_is_preferred() {
        let bearer = |realm: &str, service: &str| {
            Some(Challenge::Bearer { realm: realm.to_owned(), service: service.to_owned() })
        };
        for (header, expected) in [
            (r#"Basic realm="test""#, Some(Challenge::Basic)),
            (r#"Bearer realm="https://a.test/token",service="b""#, bearer("https://a.test/token", "b")),
            (r#"bearer Realm="https://a.test/token""#, bearer("https://a.test/token", "")),
            (r#"Basic realm="x", Bearer realm="https://a.test""#, bearer("https://a.test", "")),
            ("Negotiate", None),
            ("", None),
        ] {
            assert_eq!(parse_challenge(header), expected, "{header}");
        }
    }
}
