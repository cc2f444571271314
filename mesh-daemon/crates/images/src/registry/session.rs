//! Authorised requests of one user to one repository.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url, header};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::auth::{self, Challenge, SessionKey, Token};
use super::redirect;
use super::response::{check_status, unreachable};
use super::tls::CertFiles;
use crate::{Credentials, ImageError, blocking};

/// A request fails after this long without data.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// An insecure registry that is silent on HTTPS for this long is tried over HTTP, because a firewall may drop port 443.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(2);

/// A registry that asks for a longer pause has a quota, which no retry will outwait.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(10);
/// Maximum number of repetitions of a request that the registry has put off.
const MAX_RETRIES: u32 = 3;

/// The connections to an endpoint, and the state of authentication.
pub(super) struct Session {
    key: SessionKey,
    client: Client,
    /// The API root, with the scheme that the endpoint speaks.
    root: Url,
    auth: Mutex<AuthState>,
}

struct AuthState {
    challenge: Option<Challenge>,
    token: Option<Token>,
}

/// The response to a request for the API root.
struct Ping {
    root: Url,
    status: StatusCode,
    challenge: Option<Challenge>,
}

impl Session {
    /// Connects, and learns how to authenticate.
    pub(super) async fn open(key: SessionKey, files: Arc<CertFiles>) -> Result<Self, ImageError> {
        let endpoint = key.endpoint.clone();
        let tls = blocking(move || files.client_config(&endpoint)).await?;
        let client = Client::builder()
            .user_agent(concat!("meshd/", env!("CARGO_PKG_VERSION")))
            .tls_backend_preconfigured(tls)
            .proxy(super::proxy::from_environment())
            .redirect(Policy::none())
            .connect_timeout(key.timeout.time())
            .read_timeout(IDLE_TIMEOUT)
            .build()
            .map_err(unreachable(&key.endpoint.url))?;
        let Ping { root, challenge, .. } = match &key.endpoint.fallback {
            Some(plain) => ping_either(&client, &key.endpoint.url, plain).await?,
            None => ping(&client, &key.endpoint.url).await?,
        };
        Ok(Self { key, client, root, auth: Mutex::new(AuthState { challenge, token: None }) })
    }

    /// Requests a path below the repository, and returns the response if it is a success. `adjust` completes the request.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        adjust: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, ImageError> {
        let url = super::options::address(&format!(
            "{}{}{path}",
            self.root,
            self.key.repository.as_deref().unwrap_or_default()
        ))?;
        let request = |url: &Url, with: &Credentials| {
            auth::authorise(adjust(self.client.request(method.clone(), url.clone())), with)
        };
        let mut response = self.authorised(&url, &request).await?;
        for _ in 0..MAX_RETRIES {
            let Some(pause) = retry_after(&response) else { break };
            tokio::time::sleep(pause).await;
            response = self.authorised(&url, &request).await?;
        }
        check_status(&url, response).await
    }

    /// Sends a request, and once more if the response is a challenge.
    async fn authorised(
        &self,
        url: &Url,
        request: &impl Fn(&Url, &Credentials) -> RequestBuilder,
    ) -> Result<Response, ImageError> {
        let first = self.authorisation().await?;
        let response = redirect::follow(url, request(url, &first)).await?;
        let challenge = auth::challenge(&response).filter(|_| response.status() == StatusCode::UNAUTHORIZED);
        let (url, second) = match (challenge, repository_of(response.url())) {
            // The token was revoked, or only this repository needs a login.
            (Some(challenge), _) if response.url().origin() == url.origin() => {
                *self.auth.lock().await = AuthState { challenge: Some(challenge), token: None };
                (url, Some(self.authorisation().await?).filter(|second| *second != first))
            }
            // A redirect has led to another registry, which never gets the credentials.
            (Some(Challenge::Bearer { realm, service }), repository @ Some(_)) => {
                let key = SessionKey { repository, credentials: Credentials::Anonymous, ..self.key.clone() };
                let token = auth::fetch_token(&self.client, &realm, &service, &key).await?;
                (response.url(), Some(Credentials::Bearer(token.bearer)))
            }
            _ => (url, None),
        };
        match second {
            Some(second) => redirect::follow(url, request(url, &second)).await,
            None => Ok(response),
        }
    }

    /// The identity token that the token server has issued or accepted.
    pub(super) async fn identity_token(&self) -> Option<String> {
        let issued = self.auth.lock().await.token.as_ref().and_then(|token| token.identity.clone());
        issued.or_else(|| match &self.key.credentials {
            Credentials::Identity(token) => Some(token.clone()),
            Credentials::Anonymous | Credentials::Basic { .. } | Credentials::Bearer(_) => None,
        })
    }

    /// The credentials that answer the current challenge. Renews an expired token.
    async fn authorisation(&self) -> Result<Credentials, ImageError> {
        let mut state = self.auth.lock().await;
        let (realm, service) = match (state.challenge.clone(), &self.key.credentials) {
            (Some(Challenge::Basic), given) | (_, given @ Credentials::Bearer(_)) => return Ok(given.clone()),
            (None, _) => return Ok(Credentials::Anonymous),
            (Some(Challenge::Bearer { realm, service }), _) => (realm, service),
        };
        let token = match state.token.take().filter(|token| Instant::now() < token.renew_at) {
            Some(token) => token,
            None => {
                auth::fetch_token(&self.client, &realm, &service, &self.key).await.map_err(|error| match error {
                    ImageError::Login { reason, .. } => ImageError::Login { url: self.root.to_string(), reason },
                    error => ImageError::TokenServer { source: Box::new(error) },
                })?
            }
        };
        Ok(Credentials::Bearer(state.token.insert(token).bearer.clone()))
    }
}

/// The pause before a request that was put off is repeated (RFC 9110 sections 10.2.3 and 15.5.9, RFC 6585 section 4).
fn retry_after(response: &Response) -> Option<Duration> {
    let seconds = response.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let seconds = match response.status() {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => seconds?,
        StatusCode::REQUEST_TIMEOUT => seconds.unwrap_or(0),
        _ => return None,
    };
    Some(Duration::from_secs(seconds)).filter(|pause| *pause <= MAX_RETRY_AFTER)
}

/// The repository in the address of a manifest or a blob.
fn repository_of(url: &Url) -> Option<String> {
    let (_, below_root) = url.path().split_once("/v2/")?;
    let (path, _) = below_root.rsplit_once('/')?;
    path.strip_suffix("/manifests").or_else(|| path.strip_suffix("/blobs")).map(str::to_owned)
}

impl Ping {
    fn is_registry(&self) -> bool {
        matches!(self.status, StatusCode::OK | StatusCode::UNAUTHORIZED)
    }
}

async fn ping(client: &Client, root: &Url) -> Result<Ping, ImageError> {
    let response = redirect::follow(root, client.get(root.clone()).timeout(auth::REQUEST_TIMEOUT)).await?;
    // Only the registry itself may name the token server that gets its credentials.
    let challenge = auth::challenge(&response).filter(|_| response.url().origin() == root.origin());
    Ok(Ping { root: root.clone(), status: response.status(), challenge })
}

/// Tries HTTPS first, then HTTP.
async fn ping_either(client: &Client, secure: &Url, plain: &Url) -> Result<Ping, ImageError> {
    let mut pending = pin!(ping(client, secure));
    let early = match timeout(FALLBACK_TIMEOUT, &mut pending).await {
        Ok(Ok(secure)) if secure.is_registry() => return Ok(secure),
        early => early,
    };
    let plain = match ping(client, plain).await {
        Ok(plain) if plain.is_registry() => return Ok(plain),
        // A TLS server answers plain HTTP with 400.
        plain => plain.ok().filter(|plain| plain.status != StatusCode::BAD_REQUEST),
    };
    let secure = match early {
        Ok(secure) => secure,
        Err(_) => pending.await,
    };
    secure.or_else(|error| plain.ok_or(error))
}
