//! Resolves image references at their registry. Creating a service waits for the result but does not need it, so an
//! unreachable registry is skipped for a while.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use oci_spec::distribution::Reference;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::api::{Error, runtime_error};
use crate::images::Described;
use crate::report::chain;
use crate::runtime::RuntimeError;

/// Overall timeout of one resolution. It must not cut off a slow registry: the client would not see that a tag has moved.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Faster failures cause no backoff. The brief attempt for a local build is among them, and says nothing about other images.
const FAST_FAILURE_THRESHOLD: Duration = Duration::from_secs(2);
/// How long an unreachable registry is skipped.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(30);
/// Maximum number of registries in backoff.
const MAX_UNREACHABLE: usize = 64;

/// Backoff state of registries.
#[derive(Default)]
pub(crate) struct Registries {
    silent: Mutex<BTreeMap<String, Instant>>,
}

impl Registries {
    /// Awaits the registry request `asked`, unless the registry is in backoff.
    pub(crate) async fn describe(
        &self,
        image: &str,
        asked: impl Future<Output = Result<Described, RuntimeError>>,
    ) -> Result<Described, Error> {
        let reference = image.parse::<Reference>().map_err(|_| Error::bad("invalid reference format"))?;
        let registry = reference.resolve_registry();
        let silence = |why: String| Error::Refused {
            status: StatusCode::INTERNAL_SERVER_ERROR,
            message: format!("registry {registry} {why}"),
        };
        if self.is_backing_off(registry) {
            return Err(silence(format!("was unreachable less than {UNREACHABLE_BACKOFF:?} ago")));
        }
        let begun = Instant::now();
        let (error, is_silent) = match timeout(RESOLVE_TIMEOUT, asked).await {
            Ok(Ok(described)) => return Ok(described),
            Ok(Err(error)) => {
                (runtime_error(&error), error.is_registry_unreachable() && begun.elapsed() > FAST_FAILURE_THRESHOLD)
            }
            Err(_) => (silence(format!("did not answer within {RESOLVE_TIMEOUT:?}")), true),
        };
        tracing::info!(image, error = chain(&error), "failed to resolve the image");
        if is_silent {
            self.back_off(registry.to_owned());
        }
        Err(error)
    }

    fn is_backing_off(&self, registry: &str) -> bool {
        let silent = self.silent.lock();
        silent.get(registry).is_some_and(|since| since.elapsed() < UNREACHABLE_BACKOFF)
    }

    fn back_off(&self, registry: String) {
        let mut silent = self.silent.lock();
        silent.retain(|_, since| since.elapsed() < UNREACHABLE_BACKOFF);
        if silent.len() < MAX_UNREACHABLE {
            silent.insert(registry, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::ImageError;

    /// Resolves at a registry that fails after `after_ms`; returns the elapsed milliseconds.
    async fn ask(registries: &Registries, image: &str, after_ms: u64, error: ImageError) -> u128 {
        let begun = Instant::now();
        let asked = async {
            tokio::time::sleep(Duration::from_millis(after_ms)).await;
            Err(error.into())
        };
        assert!(registries.describe(image, asked).await.is_err());
        begun.elapsed().as_millis()
    }

    fn silence() -> ImageError {
        let source = Box::new(ImageError::Thread);
        ImageError::Registry { registry: String::new(), reference: String::new(), source }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_registry_is_waited_for_once_in_a_while() {
        let registries = Registries::default();
        assert_eq!(ask(&registries, "a.test/web:1", 9000, silence()).await, 9000);
        assert_eq!(ask(&registries, "a.test/other:1", 9000, silence()).await, 0);
        assert_eq!(ask(&registries, "b.test/web:1", 60_000, silence()).await, RESOLVE_TIMEOUT.as_millis());
        tokio::time::sleep(UNREACHABLE_BACKOFF).await;
        assert_eq!(ask(&registries, "a.test/web:1", 9000, silence()).await, 9000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_registry_that_answers_or_fails_at_once_is_asked_again() {
        let registries = Registries::default();
        let rpc_error = || ImageError::NotFound { registry: String::new(), reference: String::new() };
        for (after_ms, error) in [(9000, rpc_error()), (9000, rpc_error()), (400, silence()), (400, silence())] {
            assert_eq!(ask(&registries, "a.test/web:1", after_ms, error).await, u128::from(after_ms));
        }
    }
}
