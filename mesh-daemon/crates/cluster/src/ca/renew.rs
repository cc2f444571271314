//! The schedule of certificate renewal.

use std::time::{Duration, SystemTime};

use super::peer::Peer;

/// Renewal happens at a random point between these fractions of the validity period, so that nodes that joined together
/// do not renew together.
const EARLIEST: f64 = 0.5;
const LATEST: f64 = 0.8;

/// When to renew a certificate. `jitter` is a random number from 0 to 1, drawn once per certificate.
pub fn renew_at(own: &Peer, jitter: f64) -> SystemTime {
    let validity = own.not_after.duration_since(own.not_before).unwrap_or_default();
    own.not_before + validity.mul_f64(EARLIEST + (LATEST - EARLIEST) * jitter.clamp(0.0, 1.0))
}

/// Exponential backoff after `failed` attempts: from a second to a minute.
pub fn retry_after(failed: u32) -> Duration {
    Duration::from_secs(1 << failed.min(6)).min(Duration::from_secs(60))
}
