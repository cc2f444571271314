//! Registry authentication: checks credentials, and exchanges identity tokens for bearer tokens.
//!
//! A registry sends its challenge at `/v2/` (RFC 9110 section 11): either basic authentication, or a bearer token from the
//! token server that it names (token authentication of the distribution project).

use std::time::Duration;

use oci_client::client::ClientProtocol;
use reqwest::{Client, RequestBuilder, Response, StatusCode, Url, header};
use serde::Deserialize;
use serde_json::Value;

use super::ImageError;
use super::credentials::Credentials;

/// The same as Docker's.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Longer responses are rejected.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// A registry's error message is truncated to this many characters.
const MAX_ERROR_LEN: usize = 1000;
/// Some token servers accept only known client ids.
const CLIENT: &str = "docker";

/// Authenticates one user to one registry.
pub(super) struct Login<'a> {
    client: Client,
    /// The `/v2/` endpoint, which returns the challenge.
    url: Url,
    credentials: &'a Credentials,
}

/// A `WWW-Authenticate` challenge.
#[derive(Debug, PartialEq, Eq)]
enum Challenge {
    /// A name and a password.
    Basic,
    /// A token of this server, for this service.
    Bearer { realm: String, service: String },
}

/// The response of a token server.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Tokens {
    token: String,
    /// OAuth 2's name for `token`.
    access_token: String,
    /// The identity token, which replaces the password.
    refresh_token: String,
}

impl<'a> Login<'a> {
    /// `registry` is `HOST` or `HOST:PORT`.
    pub(super) fn new(
        registry: &str,
        protocol: &ClientProtocol,
        credentials: &'a Credentials,
    ) -> Result<Self, ImageError> {
        let scheme = if matches!(protocol, ClientProtocol::Http) { "http" } else { "https" };
        let url = address(&format!("{scheme}://{registry}/v2/"))?;
        let client =
            Client::builder().user_agent(concat!("meshd/", env!("CARGO_PKG_VERSION"))).timeout(REQUEST_TIMEOUT);
        let client = client.build().map_err(unreachable(&url))?;
        Ok(Self { client, url, credentials })
    }

    /// Checks the credentials. Returns the identity token to store in place of the password, if there is one.
    pub(super) async fn check(&self) -> Result<Option<String>, ImageError> {
        let again = || self.client.get(self.url.clone());
        let first = self.send(&self.url, again()).await?;
        let (answer, identity) = match challenge(&first) {
            Some(Challenge::Bearer { realm, service }) => {
                let tokens = self.tokens(&realm, &service, None).await?;
                (self.send(&self.url, again().bearer_auth(&tokens.token)).await?, tokens.refresh_token)
            }
            Some(Challenge::Basic) => (self.send(&self.url, self.with_auth(again())).await?, String::new()),
            None => (first, String::new()),
        };
        if answer.status() != StatusCode::OK {
            return Err(refused(&self.url, answer).await);
        }
        Ok(match self.credentials {
            _ if !identity.is_empty() => Some(identity),
            Credentials::Identity(token) => Some(token.clone()),
            Credentials::Anonymous | Credentials::Basic { .. } | Credentials::Bearer(_) => None,
        })
    }

    /// Fetches a short-lived pull token for a repository. None if the registry does not use token authentication.
    pub(super) async fn token(&self, repository: &str) -> Result<Option<String>, ImageError> {
        let first = self.send(&self.url, self.client.get(self.url.clone())).await?;
        let Some(Challenge::Bearer { realm, service }) = challenge(&first) else { return Ok(None) };
        let scope = format!("repository:{repository}:pull");
        Ok(Some(self.tokens(&realm, &service, Some(&scope)).await?.token))
    }

    async fn tokens(&self, realm: &str, service: &str, scope: Option<&str>) -> Result<Tokens, ImageError> {
        let mut url = address(realm)?;
        let mut asked = vec![("service", service), ("client_id", CLIENT)];
        asked.extend(scope.map(|scope| ("scope", scope)));
        let request = if let Credentials::Identity(token) = self.credentials {
            // RFC 6749 section 6.
            asked.extend([("grant_type", "refresh_token"), ("refresh_token", token)]);
            let mut form = url.clone();
            form.query_pairs_mut().clear().extend_pairs(asked);
            let form = form.query().unwrap_or_default().to_owned();
            self.client.post(url.clone()).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded").body(form)
        } else {
            if let Credentials::Basic { user, .. } = self.credentials {
                asked.extend([("account", user.as_str()), ("offline_token", "true")]);
            }
            url.query_pairs_mut().extend_pairs(asked);
            self.with_auth(self.client.get(url.clone()))
        };
        let answer = self.send(&url, request).await?;
        if !answer.status().is_success() {
            return Err(refused(&self.url, answer).await);
        }
        let mut tokens: Tokens = serde_json::from_slice(&body(&url, answer).await?).unwrap_or_default();
        if tokens.token.is_empty() {
            tokens.token = std::mem::take(&mut tokens.access_token);
        }
        if tokens.token.is_empty() {
            let reason = format!("the token server {} returned no token", url.host_str().unwrap_or_default());
            return Err(ImageError::Login { url: self.url.to_string(), reason });
        }
        Ok(tokens)
    }

    fn with_auth(&self, request: RequestBuilder) -> RequestBuilder {
        match self.credentials {
            Credentials::Basic { user, password } => request.basic_auth(user, Some(password)),
            Credentials::Bearer(token) => request.bearer_auth(token),
            Credentials::Anonymous | Credentials::Identity(_) => request,
        }
    }

    async fn send(&self, url: &Url, request: RequestBuilder) -> Result<Response, ImageError> {
        request.send().await.map_err(unreachable(url))
    }
}

fn address(text: &str) -> Result<Url, ImageError> {
    let url = Url::parse(text).ok().filter(|url| url.has_host() && matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| ImageError::Address { address: text.to_owned() })
}

/// Omits the query from the error, because it may contain the account name.
fn unreachable(url: &Url) -> impl FnOnce(reqwest::Error) -> ImageError {
    let mut url = url.clone();
    url.set_query(None);
    move |source| ImageError::Unreachable { url: url.to_string(), source: source.without_url() }
}

/// The challenge of a response; None if it has no supported scheme.
fn challenge(answer: &Response) -> Option<Challenge> {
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

async fn body(url: &Url, mut answer: Response) -> Result<Vec<u8>, ImageError> {
    let mut body = Vec::new();
    while let Some(chunk) = answer.chunk().await.map_err(unreachable(url))? {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_RESPONSE_BYTES {
            let (found, limit) = (body.len() as u64, MAX_RESPONSE_BYTES as u64);
            return Err(ImageError::Limit { what: "the size of the registry's response", found, limit });
        }
    }
    Ok(body)
}

async fn refused(url: &Url, answer: Response) -> ImageError {
    let (url, status) = (url.clone(), answer.status());
    if !matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        return ImageError::LoginStatus { url: url.to_string(), status: status.to_string() };
    }
    let body = body(&url, answer).await.unwrap_or_default();
    ImageError::Login { url: url.to_string(), reason: error_message(status, &body) }
}

/// Formats an authentication failure as Docker does: `unauthorized: incorrect username or password`.
fn error_message(status: StatusCode, body: &[u8]) -> String {
    let answer: Value = serde_json::from_slice(body).unwrap_or_default();
    let text = |value: &Value| value.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let usual = match status {
        StatusCode::FORBIDDEN => ["denied", "requested access to the resource is denied"],
        _ => ["unauthorized", "authentication required"],
    };
    let first = &answer["errors"][0];
    let code = text(&first["code"]).map(|code| code.to_lowercase().replace('_', " "));
    // Docker Hub's token server uses `details`.
    let message = text(&first["message"]).or_else(|| text(&answer["details"]));
    let reason = format!("{}: {}", code.as_deref().unwrap_or(usual[0]), message.as_deref().unwrap_or(usual[1]));
    reason.chars().take(MAX_ERROR_LEN).collect()
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::HeaderMap;
    use axum::response::IntoResponse as _;
    use axum::routing::get;
    use tokio::task::JoinSet;

    use super::*;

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
        let mut serving = JoinSet::new();
        serving.spawn(async move { axum::serve(listener, routes).await.unwrap() });
        (address, serving)
    }

    #[tokio::test]
    async fn a_token_server_checks_logins_and_takes_its_identity_tokens() {
        let (registry, _serving) = registry().await;
        let basic = |password: &str| Credentials::Basic { user: "u".to_owned(), password: password.to_owned() };
        let identity = |token: &str| Credentials::Identity(token.to_owned());
        let refused = |reason: &str| Err(format!("Get \"http://{registry}/v2/\": unauthorized: {reason}"));
        for (credentials, expected) in [
            (basic("p"), Ok(Some("i".to_owned()))),
            (basic("q"), refused("incorrect username or password")),
            (identity("i"), Ok(Some("i".to_owned()))),
            (identity("j"), refused("authentication required")),
        ] {
            let login = Login::new(&registry, &ClientProtocol::Http, &credentials).unwrap();
            assert_eq!(login.check().await.map_err(|error| error.to_string()), expected, "{credentials:?}");
        }
        let credentials = identity("i");
        let login = Login::new(&registry, &ClientProtocol::Http, &credentials).unwrap();
        assert_eq!(login.token("team/web").await.unwrap().as_deref(), Some("w"));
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

    #[test]
    fn login_errors_have_dockers_format() {
        for (status, body, expected) in [
            (401, r#"{"details":"incorrect username or password"}"#, "unauthorized: incorrect username or password"),
            (401, r#"{"errors":[{"code":"UNAUTHORIZED","message":"no such user"}]}"#, "unauthorized: no such user"),
            (403, r#"{"errors":[{"code":"DENIED"}]}"#, "denied: requested access to the resource is denied"),
            (401, "<html>", "unauthorized: authentication required"),
        ] {
            assert_eq!(error_message(StatusCode::from_u16(status).unwrap(), body.as_bytes()), expected);
        }
    }
}
