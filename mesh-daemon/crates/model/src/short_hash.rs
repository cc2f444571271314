//! A hash that is the same on every node and in every version.

use sha2::{Digest as _, Sha256};

/// The first 64 bits of the SHA-256.
#[must_use]
pub fn of(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(Sha256::digest(bytes).first_chunk().copied().unwrap_or_default())
}
