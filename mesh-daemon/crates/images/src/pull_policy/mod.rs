//! Decides when a runtime asks a registry about an image that is already local.
//!
//! Swarm pulls a tag before each task and falls back to the local image. mesh does the same, but tasks that start together
//! share a check, and a silent registry is skipped for a while.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_base::locker::Locker;
use mesh_base::report::chain;
use oci_spec::distribution::Reference;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Credentials, DOCKER_HUB, Origin};

/// How long a task waits to learn whether its tag has moved. The pull that may follow has no such limit.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the registry's name may take to resolve. The C library asks the second DNS server after 5 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Name lookups of one check: the registry, its token server, and a mirror or the target of a redirect.
const MAX_LOOKUPS: u32 = 3;
/// Faster failures hardly delay a task and cause no backoff.
const FAST_FAILURE_THRESHOLD: Duration = Duration::from_secs(1);
/// How long checks are skipped after a slow failure.
const FAILURE_BACKOFF: Duration = Duration::from_secs(30);
/// Maximum number of remembered checks. Beyond it, each task runs its own.
const MAX_CHECKS: usize = 1024;

/// When the image of a container is pulled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullPolicy {
    /// The image is pulled only if it is not local.
    Missing,
    /// The image is also pulled if its tag has moved in the registry. If that pull fails, the local image is used.
    Newer,
}

/// Whether a name such as `web:1` was given on this node. Docker Hub's image of that name is unrelated and must not replace it.
pub fn is_local_build(reference: &Reference, origin: Origin) -> bool {
    origin == Origin::Local && reference.registry() == DOCKER_HUB
}

/// The recent tag checks of a runtime.
pub struct TagChecks {
    /// Whether the host of `HOST[:PORT]` has an address.
    resolves: fn(String) -> BoxFuture<'static, bool>,
    running: Locker,
    /// A task that arrives before this instant needs no check.
    covered_until: Mutex<BTreeMap<CheckScope, Instant>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum CheckScope {
    Registry(String),
    Tag(String, Credentials),
}

impl Default for TagChecks {
    fn default() -> Self {
        Self { resolves, running: Locker::default(), covered_until: Mutex::default() }
    }
}

fn resolves(registry: String) -> BoxFuture<'static, bool> {
    Box::pin(async move {
        let host = registry.split(':').next().unwrap_or_default();
        tokio::net::lookup_host((host, 0)).await.is_ok()
    })
}

impl TagChecks {
    /// Awaits `pull` if `has_moved` says so, unless the reference has a digest or another check covers this call.
    pub async fn refresh<E: std::error::Error>(
        &self,
        reference: &Reference,
        credentials: &Credentials,
        has_moved: BoxFuture<'_, Result<bool, E>>,
        pull: BoxFuture<'_, Result<(), E>>,
    ) {
        if reference.digest().is_some() {
            return;
        }
        let arrived = Instant::now();
        let _guard = self.running.lock(reference.whole()).await;
        let registry = CheckScope::Registry(reference.registry().to_owned());
        let tag = CheckScope::Tag(reference.whole(), credentials.clone());
        if self.is_covered(&registry, arrived) || self.is_covered(&tag, arrived) {
            return;
        }
        let started = Instant::now();
        let answer = tokio::select! {
            answer = has_moved => Some(answer),
            () = self.until_deadline(reference) => None,
        };
        let result = match answer {
            Some(Ok(true)) => pull.await,
            Some(unmoved) => unmoved.map(drop),
            None => {
                tracing::warn!(%reference, "runtime: the registry did not answer in time; using the local image");
                self.cover(registry, Instant::now() + FAILURE_BACKOFF);
                return;
            }
        };
        if let Err(error) = &result {
            tracing::warn!(%reference, error = chain(error), "runtime: failed to pull the tag; using the local image");
        }
        // A task that arrived during the check may follow a push that the check has missed.
        let is_slow_failure = result.is_err() && started.elapsed() > FAST_FAILURE_THRESHOLD;
        self.cover(tag, if is_slow_failure { Instant::now() + FAILURE_BACKOFF } else { started });
    }

    /// Waits for [`CHECK_TIMEOUT`] plus the time of name lookups, so that a silent DNS server does not pass for a silent
    /// registry. It times a lookup of its own, because those of a Docker Engine cannot be observed.
    async fn until_deadline(&self, reference: &Reference) {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        sleep(FAST_FAILURE_THRESHOLD).await;
        let asked = Instant::now();
        let lookup = (self.resolves)(reference.resolve_registry().to_owned());
        let is_resolved = timeout(LOOKUP_TIMEOUT, lookup).await.unwrap_or(false);
        sleep_until(if is_resolved { deadline + MAX_LOOKUPS * asked.elapsed() } else { deadline }).await;
    }

    fn is_covered(&self, scope: &CheckScope, arrived: Instant) -> bool {
        let covered = self.covered_until.lock();
        covered.get(scope).is_some_and(|until| arrived < *until)
    }

    fn cover(&self, scope: CheckScope, until: Instant) {
        let mut covered = self.covered_until.lock();
        covered.retain(|_, until| until.elapsed() < FAILURE_BACKOFF);
        if covered.len() < MAX_CHECKS {
            covered.insert(scope, until);
        }
    }
}
