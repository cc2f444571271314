//! What the name of an image stands for, as its registry says. Whoever makes a service waits for the answer, and can do
//! without: so a registry that is silent holds up one of them, and no other for a while.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use oci_client::Reference;
use tokio::time::{Instant, timeout};

use crate::runtime::RuntimeError;
use crate::runtime::images::Described;

/// An answer is waited for so long in all.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A failure that comes sooner holds up nobody: the registry is asked again.
const FAST_FAILURE_THRESHOLD: Duration = Duration::from_millis(200);
/// A silent registry is left alone for so long.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(30);
/// So many silent registries are remembered.
const MAX_UNREACHABLE: usize = 64;

/// Registries, and which of them were silent of late.
#[derive(Default)]
pub(super) struct Registries {
    silent: Mutex<BTreeMap<String, Instant>>,
}

impl Registries {
    /// What the image is, if its registry says so in time; `asked` asks it.
    pub(super) async fn describe(
        &self,
        image: &str,
        asked: impl Future<Output = Result<Described, RuntimeError>>,
    ) -> Option<Described> {
        let registry = image.parse::<Reference>().ok()?.resolve_registry().to_owned();
        if self.is_backing_off(&registry) {
            tracing::debug!(image, registry, "not asked what this image is: the registry was silent a moment ago");
            return None;
        }
        let begun = Instant::now();
        let is_silent = match timeout(RESOLVE_TIMEOUT, asked).await {
            Ok(Ok(described)) => return Some(described),
            Ok(Err(error)) => {
                tracing::info!(image, error = &error as &dyn std::error::Error, "no registry says what this image is");
                error.is_registry_unreachable() && begun.elapsed() > FAST_FAILURE_THRESHOLD
            }
            Err(_) => {
                tracing::info!(image, "its registry does not say in time what this image is");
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
    use oci_client::errors::OciDistributionError;

    use super::*;
    use crate::runtime::images::ImageError;

    /// Asks for an image of a registry that fails so after so long; how long that took.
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
        let source = Box::new(OciDistributionError::GenericError(None));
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
