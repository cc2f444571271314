//! A client of the OCI distribution API: selects the endpoint, authenticates, and downloads. Every response that is read into
//! memory has a size limit.

mod auth;
mod options;
mod proxy;
mod pull;
mod redirect;
mod response;
mod session;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_base::report::chain;
use oci_spec::distribution::Reference;
use parking_lot::{Mutex, MutexGuard};
use reqwest::{Method, StatusCode};
use tokio::time::Instant;

use self::auth::SessionKey;
use self::options::Endpoint;
use self::session::Session;
use self::tls::CertFiles;
use super::content::Content;
use super::{Credentials, Digest, ImageError, blocking};

pub use options::{DOCKER_HUB, Mirror, RegistryOptions};
pub use pull::Described;

/// Maximum number of cached sessions. Further ones serve a single operation.
const MAX_SESSIONS: usize = 64;
/// How long new operations reuse the connections and the token of a session.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait for a connection to a registry, from longest to shortest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ConnectTimeout {
    /// A task needs the image, or a deployment its digest.
    Long,
    /// Another endpoint follows.
    Mirror,
    /// A user waits, and the name was given on this node, so it is hardly in a registry.
    Least,
}

impl ConnectTimeout {
    fn time(self) -> Duration {
        Duration::from_millis(match self {
            Self::Long => 10_000,
            Self::Mirror => 3000,
            Self::Least => 400,
        })
    }
}

/// A node's client for all registries.
pub(super) struct RegistryClient {
    options: RegistryOptions,
    sessions: Mutex<BTreeMap<SessionKey, CachedSession>>,
}

struct CachedSession {
    session: Arc<Session>,
    files: Arc<CertFiles>,
    opened: Instant,
}

impl RegistryClient {
    pub(super) fn new(options: RegistryOptions) -> Self {
        Self { options, sessions: Mutex::default() }
    }

    /// Pulls the missing blobs of an image. Returns the digests of its manifest and, if there is one, its index.
    pub(super) async fn pull(
        &self,
        content: &Arc<Content>,
        reference: &Reference,
        credentials: &Credentials,
    ) -> Result<(Digest, Option<Digest>), ImageError> {
        let pull = |session: Arc<Session>| async move { pull::image(&session, content, reference).await };
        self.try_endpoints(reference, credentials, ConnectTimeout::Long, pull).await
    }

    /// Resolves a reference to its descriptor and platforms. Stores nothing.
    pub(super) async fn describe(
        &self,
        reference: &Reference,
        credentials: &Credentials,
        timeout: ConnectTimeout,
    ) -> Result<Described, ImageError> {
        let describe = |session: Arc<Session>| async move { pull::describe(&session, reference).await };
        self.try_endpoints(reference, credentials, timeout, describe).await
    }

    /// Resolves a reference to its digest.
    pub(super) async fn resolve(&self, reference: &Reference, credentials: &Credentials) -> Result<Digest, ImageError> {
        let resolve = |session: Arc<Session>| async move { pull::resolve(&session, reference).await };
        self.try_endpoints(reference, credentials, ConnectTimeout::Long, resolve).await
    }

    /// Checks credentials. Returns the identity token to store in place of the password, if there is one.
    pub(super) async fn login(&self, registry: &str, credentials: &Credentials) -> Result<Option<String>, ImageError> {
        let endpoint = self.options.origin(registry).await?;
        let credentials = credentials.clone();
        let files = read_certs(endpoint.clone()).await?;
        let key = SessionKey { endpoint, repository: None, credentials, timeout: ConnectTimeout::Long };
        let session = Session::open(key, files).await?;
        match session.send(Method::GET, "", |request| request.timeout(auth::REQUEST_TIMEOUT)).await {
            Ok(_) => Ok(session.identity_token().await),
            Err(ImageError::Status { url, status, .. }) => {
                Err(ImageError::LoginStatus { url, status: status.to_string() })
            }
            Err(error) => Err(error),
        }
    }

    /// Runs an operation at each mirror and then at the registry, until it succeeds.
    async fn try_endpoints<T, F: Future<Output = Result<T, ImageError>>>(
        &self,
        reference: &Reference,
        credentials: &Credentials,
        timeout: ConnectTimeout,
        operation: impl Fn(Arc<Session>) -> F,
    ) -> Result<T, ImageError> {
        let key = |endpoint, credentials, timeout| SessionKey {
            endpoint,
            repository: Some(reference.repository().to_owned()),
            credentials,
            timeout,
        };
        for endpoint in self.options.mirrors_of(reference.registry()).await {
            // The credentials are for the registry alone.
            let key = key(endpoint, Credentials::Anonymous, timeout.max(ConnectTimeout::Mirror));
            match self.attempt(&key, &operation).await {
                done @ (Ok(_) | Err(ImageError::Full { .. })) => return done,
                Err(error) => {
                    let mirror = key.endpoint.url.as_str();
                    let error = chain(&error);
                    tracing::info!(mirror, %reference, error, "registry client: mirror failed; trying the next endpoint");
                }
            }
        }
        let key = key(self.options.origin(reference.registry()).await?, credentials.clone(), timeout);
        self.attempt(&key, &operation).await.map_err(|error| name_image(reference, credentials, error))
    }

    async fn attempt<T, F: Future<Output = Result<T, ImageError>>>(
        &self,
        key: &SessionKey,
        operation: &impl Fn(Arc<Session>) -> F,
    ) -> Result<T, ImageError> {
        let session = self.session(key).await?;
        // After a failure, the next operation detects the scheme and the challenge again.
        operation(session).await.inspect_err(|_| drop(self.sessions().remove(key)))
    }

    /// Returns a cached session, unless the endpoint's certificate files have changed.
    async fn session(&self, key: &SessionKey) -> Result<Arc<Session>, ImageError> {
        let files = read_certs(key.endpoint.clone()).await?;
        self.sessions().retain(|_, cached| cached.opened.elapsed() < SESSION_TIMEOUT);
        if let Some(cached) = self.sessions().get(key).filter(|cached| cached.files == files) {
            return Ok(cached.session.clone());
        }
        let session = Arc::new(Session::open(key.clone(), files.clone()).await?);
        let mut sessions = self.sessions();
        if sessions.len() < MAX_SESSIONS {
            sessions.insert(key.clone(), CachedSession { session: session.clone(), files, opened: Instant::now() });
        }
        Ok(session)
    }

    fn sessions(&self) -> MutexGuard<'_, BTreeMap<SessionKey, CachedSession>> {
        self.sessions.lock()
    }
}

async fn read_certs(endpoint: Endpoint) -> Result<Arc<CertFiles>, ImageError> {
    blocking(move || CertFiles::read(&endpoint).map(Arc::new)).await
}

/// Turns the error of a request into one that names the image and its registry.
fn name_image(reference: &Reference, credentials: &Credentials, error: ImageError) -> ImageError {
    let registry = reference.resolve_registry().to_owned();
    let reference = reference.whole();
    match error {
        ImageError::Login { reason, .. } => {
            ImageError::Unauthorised { registry, reference, anonymous: *credentials == Credentials::Anonymous, reason }
        }
        ImageError::Status { status: StatusCode::NOT_FOUND, .. } => ImageError::NotFound { registry, reference },
        ImageError::Status { .. } | ImageError::Unreachable { .. } | ImageError::TokenServer { .. } => {
            ImageError::Registry { registry, reference, source: Box::new(error) }
        }
        error => error,
    }
}
