//! Encryption at rest for a manager's Raft log entries, snapshots and votes.
//!
//! AES-256-GCM. Each [`Cipher`] derives its key from the data key and a random salt, so the nonce can be a counter and
//! the collision limit of random nonces does not apply. Does no I/O: `key_files` stores the data keys.
//!
//! A sealed value is `1 | key id (4) | salt (16) | counter (8) | ciphertext | tag (16)`.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::{digest, hkdf, rand};
use parking_lot::Mutex;
use thiserror::Error;

const FORMAT: u8 = 1;
const SALT: usize = 16;
const HEAD: usize = 1 + 4 + SALT + 8;
const TAG: usize = 16;
/// Maximum number of data keys: the current one, plus older ones whose data is not yet re-encrypted.
pub const MAX_DATA_KEYS: usize = 4;
/// Size of the cache of derived keys. Each start of the daemon adds a salt to the log; a cache miss costs microseconds.
const MAX_DERIVED: usize = 16;

/// Errors of encryption and decryption.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum CipherError {
    /// The system's source of randomness failed.
    #[error("the system's random number generator failed")]
    Randomness,
    /// The input is too short or has an unknown format byte.
    #[error("not an encrypted value: {0} bytes without a valid header")]
    Format(usize),
    /// The value was encrypted with a key that this node lacks.
    #[error("encrypted with key {0:08x}, which this node does not have")]
    UnknownKey(u32),
    /// Authentication failed: the value was modified, or has another context.
    #[error("decryption failed: the value is damaged or belongs to another record")]
    Damaged,
    /// More keys than [`MAX_DATA_KEYS`].
    #[error("more than {MAX_DATA_KEYS} data keys: data under the oldest key must be re-encrypted first")]
    TooManyKeys,
    /// A cipher needs one key at least.
    #[error("no data key")]
    NoKey,
}

/// A manager's data encryption key (SwarmKit's DEK). `Debug` prints only its id.
#[derive(Clone, PartialEq, Eq)]
pub struct DataKey([u8; 32]);

impl DataKey {
    /// A new random key.
    ///
    /// # Errors
    /// If the random number generator fails.
    pub fn generate() -> Result<Self, CipherError> {
        let mut bytes = [0; 32];
        rand::fill(&mut bytes).map_err(|_| CipherError::Randomness)?;
        Ok(Self(bytes))
    }

    /// Wraps raw key bytes.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    pub(super) fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Identifies the key in sealed values and messages, without revealing it.
    pub fn id(&self) -> u32 {
        let mut named = b"mesh data key".to_vec();
        named.extend_from_slice(&self.0);
        let hash = digest::digest(&digest::SHA256, &named);
        hash.as_ref().iter().take(4).fold(0, |id, byte| id << 8 | u32::from(*byte))
    }

    fn derive(&self, salt: &[u8; SALT]) -> Result<LessSafeKey, CipherError> {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        let mut bytes = [0; 32];
        secret
            .expand(&[b"mesh sealed value"], &AES_256_GCM)
            .and_then(|okm| okm.fill(&mut bytes))
            .and_then(|()| UnboundKey::new(&AES_256_GCM, &bytes))
            .map(LessSafeKey::new)
            .map_err(|_| CipherError::Damaged)
    }
}

impl std::fmt::Debug for DataKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DataKey({:08x})", self.id())
    }
}

/// Encrypts with the newest data key and decrypts with any of them.
#[derive(Debug)]
pub struct Cipher {
    ring: ArcSwap<Ring>,
    opened: Mutex<VecDeque<Derived>>,
}

/// The data keys, newest first, and the current encryption state.
#[derive(Debug)]
struct Ring {
    keys: Vec<DataKey>,
    salt: [u8; SALT],
    sealing: LessSafeKey,
    counter: AtomicU64,
}

#[derive(Debug, Clone)]
struct Derived {
    key: u32,
    salt: [u8; SALT],
    opening: std::sync::Arc<LessSafeKey>,
}

impl Cipher {
    /// Creates a cipher that encrypts with the first key.
    ///
    /// # Errors
    /// If there are no keys or too many, or the random number generator fails.
    pub fn new(keys: Vec<DataKey>) -> Result<Self, CipherError> {
        Ok(Self { ring: ArcSwap::from_pointee(Ring::new(keys)?), opened: Mutex::default() })
    }

    /// Replaces the keys. New values are encrypted with the first.
    ///
    /// # Errors
    /// As [`Cipher::new`]; the old keys stay in use.
    pub fn replace_keys(&self, keys: Vec<DataKey>) -> Result<(), CipherError> {
        self.ring.store(std::sync::Arc::new(Ring::new(keys)?));
        self.opened.lock().clear();
        Ok(())
    }

    /// Encrypts a value. `context` names its location (table and index, or file) and is authenticated, so that an
    /// attacker with write access to the disk cannot swap values.
    ///
    /// # Errors
    /// If the value exceeds the limit of AES-GCM (64 GiB).
    pub fn seal(&self, context: &[u8], value: &[u8]) -> Result<Vec<u8>, CipherError> {
        let ring = self.ring.load();
        let counter = ring.counter.fetch_add(1, Ordering::Relaxed);
        let mut out = Vec::with_capacity(HEAD + value.len() + TAG);
        out.push(FORMAT);
        out.extend_from_slice(&ring.keys.first().map_or(0, DataKey::id).to_be_bytes());
        out.extend_from_slice(&ring.salt);
        out.extend_from_slice(&counter.to_be_bytes());
        let mut body = value.to_vec();
        ring.sealing
            .seal_in_place_append_tag(nonce(counter), associated_data(&out, context), &mut body)
            .map_err(|_| CipherError::Damaged)?;
        out.append(&mut body);
        Ok(out)
    }

    /// Decrypts the output of [`Cipher::seal`] for the same context.
    ///
    /// # Errors
    /// If the value is malformed or modified, its key is unknown, or the context differs.
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, CipherError> {
        let head = Head::read(sealed).ok_or(CipherError::Format(sealed.len()))?;
        let key = self.opening(&head)?;
        let (named, body) = sealed.split_at(HEAD);
        let mut body = body.to_vec();
        let opened = key
            .open_in_place(nonce(head.counter), associated_data(named, context), &mut body)
            .map_err(|_| CipherError::Damaged)?
            .len();
        body.truncate(opened);
        Ok(body)
    }

    fn opening(&self, head: &Head) -> Result<std::sync::Arc<LessSafeKey>, CipherError> {
        let mut opened = self.opened.lock();
        if let Some(known) = opened.iter().find(|known| known.key == head.key && known.salt == head.salt) {
            return Ok(known.opening.clone());
        }
        let ring = self.ring.load();
        let key = ring.keys.iter().find(|key| key.id() == head.key).ok_or(CipherError::UnknownKey(head.key))?;
        let opening = std::sync::Arc::new(key.derive(&head.salt)?);
        if opened.len() == MAX_DERIVED {
            opened.pop_front();
        }
        opened.push_back(Derived { key: head.key, salt: head.salt, opening: opening.clone() });
        Ok(opening)
    }
}

impl Ring {
    fn new(keys: Vec<DataKey>) -> Result<Self, CipherError> {
        if keys.len() > MAX_DATA_KEYS {
            return Err(CipherError::TooManyKeys);
        }
        let mut salt = [0; SALT];
        rand::fill(&mut salt).map_err(|_| CipherError::Randomness)?;
        let sealing = keys.first().ok_or(CipherError::NoKey)?.derive(&salt)?;
        Ok(Self { keys, salt, sealing, counter: AtomicU64::new(0) })
    }
}

struct Head {
    key: u32,
    salt: [u8; SALT],
    counter: u64,
}

impl Head {
    fn read(sealed: &[u8]) -> Option<Self> {
        let (format, rest) = sealed.split_first()?;
        let (key, rest) = rest.split_first_chunk()?;
        let (salt, rest) = rest.split_first_chunk()?;
        let (counter, rest) = rest.split_first_chunk()?;
        let whole = *format == FORMAT && rest.len() >= TAG;
        whole.then(|| Self { key: u32::from_be_bytes(*key), salt: *salt, counter: u64::from_be_bytes(*counter) })
    }
}

/// The associated data: header and context.
fn associated_data(head: &[u8], context: &[u8]) -> Aad<Vec<u8>> {
    Aad::from([head, context].concat())
}

/// A counter as an AES-GCM nonce. The caller must use each counter only once per key.
pub(crate) fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}
