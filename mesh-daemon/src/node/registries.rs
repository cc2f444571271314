//! Resolves image references at their registry. Creating a service waits for the result but does not need it, so an
//! unreachable registry is skipped for a while.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use oci_spec::distribution::Reference;
use tokio::time::{Instant, timeout};

use crate::runtime::RuntimeError;
use crate::runtime::images::Described;

/// Overall timeout of one resolution.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Faster failures delay no caller and cause no backoff.
const FAST_FAILURE_THRESHOLD: Duration = Duration::from_millis(200);
/// How long an unreachable registry is skipped.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(30);
/// Maximum number of registries in backoff.
const MAX_UNREACHABLE: usize = 64;

/// Backoff state of registries.
#[derive(Default)]
pub(super) struct Registries {
    silent: Mutex<BTreeMap<String, Instant>>,
}

impl Registries {
    /// Awaits the registry request `asked`. None on failure, timeout or backoff.
    pub(super) async fn describe(
        &self,
        image: &str,
        asked: impl Future<Output = Result<Described, RuntimeError>>,
    ) -> Option<Described> {
        let registry = image.parse::<Reference>().ok()?.resolve_registry().to_owned();
        if self.is_backing_off(&registry) {
            tracing::debug!(image, registry, "skipping image resolution: the registry was recently unreachable");
            return None;
        }
        let begun = Instant::now();
        let is_silent = match timeout(RESOLVE_TIMEOUT, asked).await {
            Ok(Ok(described)) => return Some(described),
            Ok(Err(error)) => {
                tracing::info!(image, error = &error as &dyn std::error::Error, "failed to resolve the image");
                error.is_registry_unreachable() && begun.elapsed() > FAST_FAILURE_THRESHOLD
            }
            Err(_) => {
                tracing::info!(image, "timed out resolving the image");
                true
            }
        };
        if is_silent {
            self.back_off(registry);
        }
        None
    }

    fn is_backing_off(&self, registry: &str) -> bool {
        let silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        silent.get(registry).is_some_and(|since| since.elapsed() < UNREACHABLE_BACKOFF)
    }

    fn back_off(&self, registry: String) {
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        silent.retain(|_, since| since.elapsed() < UNREACHABLE_BACKOFF);
        if silent.len() < MAX_UNREACHABLE {
            silent.insert(registry, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::images::ImageError;

    /// Resolves at a registry that fails after `after_ms`; returns the elapsed milliseconds.
    async fn ask(registries: &Registries, image: &str, after_ms: u64, error: ImageError) -> u128 {
        let begun = Instant::now();
        let asked = async {
            tokio::time::sleep(Duration::from_millis(after_ms)).await;
            Err(error.into())
        };
        assert_eq!(registries.describe(image, asked).await, None);
        begun.elapsed().as_millis()
    }

    fn silence() -> ImageError {
        let source = Box::new(ImageError::Thread);
        ImageError::Registry { registry: String::new(), reference: String::new(), source }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_registry_is_waited_for_once_in_a_while() {
        let registries = Registries::default();
        assert_eq!(ask(&registries, "a.test/web:1", 1500, silence()).await, 1500);
        assert_eq!(ask(&registries, "a.test/other:1", 1500, silence()).await, 0);
        assert_eq!(ask(&registries, "b.test/web:1", 60_000, silence()).await, RESOLVE_TIMEOUT.as_millis());
        tokio::time::sleep(UNREACHABLE_BACKOFF).await;
        assert_eq!(ask(&registries, "a.test/web:1", 1500, silence()).await, 1500);
    }

    #[tokio::test(start_paused = true)]
    async fn a_registry_that_answers_or_fails_at_once_is_asked_again() {
        let registries = Registries::default();
        let rpc_error = || ImageError::NotFound { registry: String::new(), reference: String::new() };
        for (after_ms, error) in [(900, rpc_error()), (900, rpc_error()), (10, silence()), (10, silence())] {
            assert_eq!(ask(&registries, "a.test/web:1", after_ms, error).await, u128::from(after_ms));
        }
    }
}
