//! Owns a node's keys, and keeps the key files, TLS credentials and data cipher consistent.
//!
//! Each change is written to disk before it takes effect. Calls block, so async code uses `spawn_blocking`.

use std::sync::Arc;

use mesh_model::clock::Clock;
use mesh_model::node::{Certificate, Role};
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;

use super::join::Joined;
use crate::ca::{Cipher, CipherError, KeyFileError, Keys, LockedKeys, NodeFiles, Peer, Stored, UnlockError, UnlockKey};
use crate::rpc::{Credentials, TlsError};

/// Errors of loading or changing a node's keys.
#[derive(Debug, Error)]
pub enum KeyStoreError {
    /// A key file cannot be read or written.
    #[error(transparent)]
    Files(#[from] KeyFileError),
    /// The keys are unusable for TLS.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A data key cannot be generated or used.
    #[error("this manager's data encryption keys")]
    Cipher(#[from] CipherError),
    /// The unlock key is wrong.
    #[error(transparent)]
    Unlock(#[from] UnlockError),
    /// There is a certificate but no roots file.
    #[error("this node has a certificate, but the roots it trusts are missing; leave the swarm and join again")]
    NoRoots,
    /// There is nothing to unlock.
    #[error("swarm is not locked")]
    NotLocked,
}

/// The state of a node's keys at startup.
#[derive(Debug)]
pub enum Opened {
    /// The node has never joined.
    Nothing,
    /// The node needs the unlock key.
    Locked(LockedNode),
    /// The keys are loaded.
    Ready(KeyStore),
}

/// A manager that waits for the unlock key.
#[derive(Debug)]
pub struct LockedNode {
    files: NodeFiles,
    locked: LockedKeys,
    roots: String,
    clock: Clock,
}

impl LockedNode {
    /// The node's identity, which is readable while locked.
    pub fn identity(&self) -> Option<Peer> {
        self.locked.identity().ok()
    }

    /// Decrypts the keys.
    ///
    /// # Errors
    /// If the key is wrong; the caller may retry.
    pub fn unlock(&self, key: &UnlockKey) -> Result<KeyStore, KeyStoreError> {
        let keys = self.locked.unlock(key)?;
        KeyStore::with(self.files.clone(), keys, self.roots.clone(), Some(key.clone()), self.clock.clone())
    }
}

/// A node's keys.
#[derive(Debug)]
pub struct KeyStore {
    files: NodeFiles,
    credentials: Arc<Credentials>,
    held: Mutex<KeyState>,
}

#[derive(Debug)]
struct KeyState {
    keys: Keys,
    roots: String,
    lock: Option<UnlockKey>,
    cipher: Option<Arc<Cipher>>,
}

impl KeyStore {
    /// Loads the node's keys from disk.
    ///
    /// # Errors
    /// If a file is damaged. The error names it, and nothing is changed.
    pub fn open(files: NodeFiles, clock: Clock) -> Result<Opened, KeyStoreError> {
        let stored = files.load()?;
        let roots = files.load_roots()?;
        match (stored, roots) {
            (Stored::Nothing, _) => Ok(Opened::Nothing),
            (_, None) => Err(KeyStoreError::NoRoots),
            (Stored::Open(keys), Some(roots)) => Self::with(files, keys, roots, None, clock).map(Opened::Ready),
            (Stored::Locked(locked), Some(roots)) => Ok(Opened::Locked(LockedNode { files, locked, roots, clock })),
        }
    }

    /// Saves and uses the credentials from a join or bootstrap.
    ///
    /// # Errors
    /// If they are invalid or cannot be written.
    pub fn adopt(files: NodeFiles, joined: Joined, clock: Clock) -> Result<Self, KeyStoreError> {
        let key_store = Self::with(files, joined.keys, joined.roots, joined.lock, clock)?;
        let held = key_store.state();
        key_store.files.save_roots(&held.roots)?;
        key_store.files.save(&held.keys, held.lock.as_ref())?;
        drop(held);
        Ok(key_store)
    }

    fn with(
        files: NodeFiles,
        keys: Keys,
        roots: String,
        lock: Option<UnlockKey>,
        clock: Clock,
    ) -> Result<Self, KeyStoreError> {
        let credentials = Arc::new(Credentials::new(&keys, &roots, clock)?);
        let cipher =
            if keys.data_keys.is_empty() { None } else { Some(Arc::new(Cipher::new(keys.data_keys.clone())?)) };
        Ok(Self { files, credentials, held: Mutex::new(KeyState { keys, roots, lock, cipher }) })
    }

    fn state(&self) -> MutexGuard<'_, KeyState> {
        self.held.lock()
    }

    /// The TLS credentials for this node's connections.
    pub fn credentials(&self) -> Arc<Credentials> {
        self.credentials.clone()
    }

    /// This node's certificate and intermediates, PEM.
    pub fn chain(&self) -> String {
        self.state().keys.chain.clone()
    }

    /// The store's record of this node's certificate; empty if it is not a node certificate.
    pub fn to_record(&self) -> Certificate {
        super::authority::to_record(&self.chain(), "").unwrap_or_default()
    }

    /// The cipher for this manager's data. Generates the first data key on first use.
    ///
    /// # Errors
    /// If that key cannot be made or written.
    pub fn cipher(&self) -> Result<Arc<Cipher>, KeyStoreError> {
        let mut held = self.state();
        if let Some(cipher) = &held.cipher {
            return Ok(cipher.clone());
        }
        let mut keys = held.keys.clone();
        keys.renew_data_key()?;
        self.files.save(&keys, held.lock.as_ref())?;
        let cipher = Arc::new(Cipher::new(keys.data_keys.clone())?);
        held.keys = keys;
        held.cipher = Some(cipher.clone());
        Ok(cipher)
    }

    /// Installs a renewed certificate with its key and roots. Its lock seals the key file of a worker that is promoted; a manager
    /// follows the log instead, since the issuer may lag behind.
    ///
    /// # Errors
    /// If they are invalid or cannot be written; the old ones stay in use.
    pub fn renewed(&self, renewed: Joined) -> Result<(), KeyStoreError> {
        let mut held = self.state();
        let mut keys = Keys { data_keys: held.keys.data_keys.clone(), ..renewed.keys };
        let lock = renewed.lock.filter(|_| self.credentials.identity().role == Role::Worker);
        if lock.is_some() && !keys.data_keys.is_empty() {
            // The data key of its earlier time as a manager has been on disk unsealed.
            keys.renew_data_key()?;
        }
        let lock = lock.or_else(|| held.lock.clone());
        // Roots first: they include the old root while it is needed, so a crash in between leaves a working state.
        self.files.save_roots(&renewed.roots)?;
        self.files.save(&keys, lock.as_ref())?;
        self.credentials.install(&keys, &renewed.roots)?;
        if let Some(cipher) = &held.cipher {
            cipher.replace_keys(keys.data_keys.clone())?;
        }
        (held.keys, held.roots, held.lock) = (keys, renewed.roots, lock);
        Ok(())
    }

    /// Replaces the trusted roots (PEM). Does nothing if they are unchanged.
    ///
    /// # Errors
    /// If they are invalid or cannot be written; the old ones stay in use.
    pub fn trust(&self, roots: &str) -> Result<(), KeyStoreError> {
        let mut held = self.state();
        if held.roots == roots {
            return Ok(());
        }
        self.files.save_roots(roots)?;
        self.credentials.install(&held.keys, roots)?;
        roots.clone_into(&mut held.roots);
        Ok(())
    }

    /// Sets or removes the unlock key. Setting it also rotates the data key, since the old one may have been read from
    /// disk. Old data stays readable until [`KeyStore::forget_old`].
    ///
    /// # Errors
    /// If it cannot be written, or there are too many old data keys; then nothing has changed.
    pub fn lock(&self, with: Option<UnlockKey>) -> Result<(), KeyStoreError> {
        let mut held = self.state();
        if held.lock == with {
            return Ok(());
        }
        let mut keys = held.keys.clone();
        if with.is_some() && !keys.data_keys.is_empty() {
            keys.renew_data_key()?;
        }
        self.files.save(&keys, with.as_ref())?;
        if let Some(cipher) = &held.cipher {
            cipher.replace_keys(keys.data_keys.clone())?;
        }
        held.keys = keys;
        held.lock = with;
        Ok(())
    }

    /// Whether old data keys remain, so that some data may still need re-encryption.
    pub fn has_old_keys(&self) -> bool {
        self.state().keys.data_keys.len() > 1
    }

    /// Whether the key file is sealed with an unlock key.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.state().lock.is_some()
    }

    /// Whether the key file is sealed with this key, or open for None.
    #[must_use]
    pub fn is_sealed_with(&self, key: Option<&UnlockKey>) -> bool {
        self.state().lock.as_ref() == key
    }

    /// Drops all data keys but the newest. Call it after re-encrypting all data.
    ///
    /// # Errors
    /// If it cannot be written; then nothing has changed.
    pub fn forget_old(&self) -> Result<(), KeyStoreError> {
        let mut held = self.state();
        if held.keys.data_keys.len() < 2 {
            return Ok(());
        }
        let mut keys = held.keys.clone();
        keys.data_keys.truncate(1);
        self.files.save(&keys, held.lock.as_ref())?;
        if let Some(cipher) = &held.cipher {
            cipher.replace_keys(keys.data_keys.clone())?;
        }
        held.keys = keys;
        Ok(())
    }
}
