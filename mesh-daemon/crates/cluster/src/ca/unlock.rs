//! The unlock key of a locked cluster: `SWMKEY-1-<43 digits of base 64>`, as Swarm writes it.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use thiserror::Error;

use super::cipher::{Cipher, CipherError, DataKey};

const PREFIX: &str = "SWMKEY-1-";
/// Encryption context of a manager's keys.
const KEYS_CONTEXT: &[u8] = b"keys of a locked manager";

/// Encryption context of backups; distinct, so that a backup cannot pass for a key file.
const BACKUP_CONTEXT: &[u8] = b"backup of a locked swarm";

/// Errors of unlocking a swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum UnlockError {
    /// The key is malformed.
    #[error("invalid key string")]
    Form,
    /// The key is wrong.
    #[error("swarm could not be unlocked: invalid key provided")]
    Key,
}

/// The autolock key (SwarmKit's KEK), which encrypts a manager's keys at rest. `Debug` hides it; `Display` prints it as
/// users type it.
#[derive(Clone, PartialEq, Eq)]
pub struct UnlockKey(DataKey);

impl UnlockKey {
    /// Wraps the raw bytes that the cluster object stores.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(DataKey::from_bytes(bytes))
    }

    /// The key in these bytes. None for the empty value of a swarm without autolock.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self::from_bytes)
    }

    pub(crate) fn to_vec(&self) -> Vec<u8> {
        self.0.bytes().to_vec()
    }

    /// A new key.
    ///
    /// # Errors
    /// If the random number generator fails.
    pub fn generate() -> Result<Self, CipherError> {
        DataKey::generate().map(Self)
    }

    /// Encrypts a backup of the swarm.
    ///
    /// # Errors
    /// If it is longer than 64 GiB, or the random number generator fails.
    pub fn seal_backup(&self, objects: &[u8]) -> Result<Vec<u8>, CipherError> {
        Cipher::new(vec![self.0.clone()])?.seal(BACKUP_CONTEXT, objects)
    }

    /// Decrypts the output of [`UnlockKey::seal_backup`].
    ///
    /// # Errors
    /// If the key is wrong.
    pub fn open_backup(&self, sealed: &[u8]) -> Result<Vec<u8>, UnlockError> {
        let cipher = Cipher::new(vec![self.0.clone()]).map_err(|_| UnlockError::Key)?;
        cipher.open(BACKUP_CONTEXT, sealed).map_err(|_| UnlockError::Key)
    }

    pub(super) fn seal(&self, keys: &[u8]) -> Result<Vec<u8>, CipherError> {
        Cipher::new(vec![self.0.clone()])?.seal(KEYS_CONTEXT, keys)
    }

    pub(super) fn open(&self, sealed: &[u8]) -> Result<Vec<u8>, CipherError> {
        Cipher::new(vec![self.0.clone()])?.open(KEYS_CONTEXT, sealed)
    }
}

impl fmt::Display for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", STANDARD_NO_PAD.encode(self.0.bytes()))
    }
}

impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UnlockKey")
    }
}

impl FromStr for UnlockKey {
    type Err = UnlockError;

    fn from_str(text: &str) -> Result<Self, UnlockError> {
        let digits = text.strip_prefix(PREFIX).ok_or(UnlockError::Form)?;
        let bytes = STANDARD_NO_PAD.decode(digits).map_err(|_| UnlockError::Form)?;
        let key: [u8; 32] = bytes.try_into().map_err(|_| UnlockError::Form)?;
        Ok(Self(DataKey::from_bytes(key)))
    }
}
