//! A node's key material on disk: certificate, private key, trusted roots and, on a manager, the data keys.
//!
//! Both files have mode 0600, are replaced atomically and end with a checksum. A damaged file is reported and left
//! untouched, never regenerated.
//!
//! `node.pem` holds the certificate and all keys, because two files cannot be replaced together. With autolock, the unlock key
//! encrypts them. Changing it rotates the data key, and encrypts the Raft file anew in one transaction.

use std::path::{Path, PathBuf};
use std::{fs, io};

use aws_lc_rs::digest;
use mesh_base::atomic_file;
use pem::Pem;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData as _};
use thiserror::Error;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::cipher::{CipherError, DataKey, MAX_DATA_KEYS};
use super::peer::{Peer, PeerError};
use super::root::{canonical_pem, certificates};
use super::unlock::{UnlockError, UnlockKey};

/// Name of the file with the certificate and the private keys.
pub const NODE_FILE: &str = "node.pem";
/// Name of the file with the trusted roots.
pub const ROOTS_FILE: &str = "roots.pem";
const PRIVATE_KEY: &str = "PRIVATE KEY";
const DATA_KEY: &str = "MESH DATA KEY";
const SEALED_KEYS: &str = "MESH SEALED KEYS";
const CERTIFICATE: &str = "CERTIFICATE";
const CHECKSUM: &str = "# sha256:";

/// Errors of reading or writing the key files.
#[derive(Debug, Error)]
pub enum KeyFileError {
    /// The file exists but cannot be read.
    #[error("read {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The file cannot be replaced; the old one is still there.
    #[error("write {path}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The file is corrupt.
    #[error("{path} is damaged: {what}; restore it from a backup, or leave the swarm and join again")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The defect.
        what: &'static str,
    },
    /// The checksum is valid, but this version cannot parse the content.
    #[error("{path} was written by another version of meshd: start that one ({what})")]
    Version {
        /// The file.
        path: PathBuf,
        /// The parse error.
        what: &'static str,
    },
    /// Encryption with the unlock key failed.
    #[error("lock the keys of this node")]
    Seal(#[source] CipherError),
    /// Key or CSR generation failed.
    #[error("generate a key and a certificate signing request")]
    Request(#[source] rcgen::Error),
}

/// A node's certificate and keys. `Debug` prints no key.
#[derive(Clone, PartialEq, Eq)]
pub struct Keys {
    /// PEM: the node's certificate, then the intermediates.
    pub chain: String,
    /// PEM: the key of the certificate.
    pub key: String,
    /// A manager's data keys, newest first. At most [`MAX_DATA_KEYS`].
    pub data_keys: Vec<DataKey>,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").field("chain", &self.chain).field("data_keys", &self.data_keys).finish_non_exhaustive()
    }
}

impl Keys {
    /// Generates a private key and its CSR. Returns (key, CSR), both PEM.
    ///
    /// # Errors
    /// If the random number generator fails.
    pub fn request() -> Result<(String, String), KeyFileError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(KeyFileError::Request)?;
        let csr = CertificateParams::default()
            .serialize_request(&key)
            .and_then(|request| request.pem())
            .map_err(KeyFileError::Request)?;
        Ok((key.serialize_pem(), csr))
    }

    /// The identity in the node's certificate.
    ///
    /// # Errors
    /// If the leaf is not a node certificate.
    pub fn identity(&self) -> Result<Peer, PeerError> {
        let leaf = pem::parse(&self.chain).map_err(|_| PeerError::Certificate)?;
        Peer::from_certificate(leaf.contents())
    }

    /// Adds a new current data key. The older keys are kept for decryption.
    ///
    /// # Errors
    /// If there are already [`MAX_DATA_KEYS`]: re-encrypt the data and drop the oldest key first.
    pub fn renew_data_key(&mut self) -> Result<(), CipherError> {
        if self.data_keys.len() >= MAX_DATA_KEYS {
            return Err(CipherError::TooManyKeys);
        }
        self.data_keys.insert(0, DataKey::generate()?);
        Ok(())
    }

    /// Whether the private key matches the leaf certificate.
    pub(crate) fn key_matches_certificate(&self) -> bool {
        let Ok(key) = KeyPair::from_pkcs8_pem_and_sign_algo(&self.key, &PKCS_ECDSA_P256_SHA256) else {
            return false;
        };
        let Some(chain) = certificates(&self.chain) else {
            return false;
        };
        chain.first().is_some_and(|leaf| {
            X509Certificate::from_der(leaf.contents())
                .is_ok_and(|(_, leaf)| *leaf.public_key().subject_public_key.data == *key.der_bytes())
        })
    }

    /// The keys that autolock encrypts, as PEM.
    fn secrets(&self) -> Result<String, &'static str> {
        let mut blocks = vec![pem::parse(&self.key).map_err(|_| "the key is not PEM")?];
        for key in &self.data_keys {
            blocks.push(Pem::new(DATA_KEY, [&key.bytes()[..], &key.id().to_be_bytes()[..]].concat()));
        }
        Ok(canonical_pem(&blocks))
    }

    fn from_blocks(chain: Vec<Pem>, secrets: &[Pem]) -> Result<Self, &'static str> {
        let key = secrets.iter().find(|block| block.tag() == PRIVATE_KEY).ok_or("it has no private key")?;
        let data_keys: Option<Vec<_>> =
            secrets.iter().filter(|block| block.tag() == DATA_KEY).map(|block| data_key(block.contents())).collect();
        let keys = Self {
            chain: canonical_pem(&chain),
            key: canonical_pem(std::slice::from_ref(key)),
            data_keys: data_keys.ok_or("a data key in it is damaged")?,
        };
        if !keys.key_matches_certificate() {
            return Err("its private key does not belong to its certificate");
        }
        Ok(keys)
    }
}

fn data_key(bytes: &[u8]) -> Option<DataKey> {
    let (key, id) = bytes.split_first_chunk()?;
    let key = DataKey::from_bytes(*key);
    (*id == key.id().to_be_bytes()).then_some(key)
}

/// The state of the key file.
#[derive(Debug)]
pub enum Stored {
    /// The node has never joined.
    Nothing,
    /// Ready for use.
    Open(Keys),
    /// Needs the unlock key.
    Locked(LockedKeys),
}

/// The keys of a locked manager.
#[derive(Debug)]
pub struct LockedKeys {
    chain: Vec<Pem>,
    sealed: Vec<u8>,
}

impl LockedKeys {
    /// The node's identity. Autolock does not encrypt the certificate.
    ///
    /// # Errors
    /// If the leaf is not a node certificate.
    pub fn identity(&self) -> Result<Peer, PeerError> {
        Peer::from_certificate(self.chain.first().map_or(&[], Pem::contents))
    }

    /// Decrypts the keys.
    ///
    /// # Errors
    /// If the unlock key is wrong.
    pub fn unlock(&self, key: &UnlockKey) -> Result<Keys, UnlockError> {
        let secrets = key.open(&self.sealed).map_err(|_| UnlockError::Key)?;
        let secrets = pem::parse_many(secrets).map_err(|_| UnlockError::Key)?;
        Keys::from_blocks(self.chain.clone(), &secrets).map_err(|_| UnlockError::Key)
    }
}

/// The directory of a node's key files. All calls block on disk I/O.
#[derive(Debug, Clone)]
pub struct NodeFiles {
    folder: PathBuf,
}

impl NodeFiles {
    /// Uses this directory, which is created on the first write.
    pub fn new(folder: impl Into<PathBuf>) -> Self {
        Self { folder: folder.into() }
    }

    /// Loads the certificate and keys.
    ///
    /// # Errors
    /// If the file is there and cannot be read, or is damaged.
    pub fn load(&self) -> Result<Stored, KeyFileError> {
        let path = self.folder.join(NODE_FILE);
        let Some(text) = read(&path)? else {
            return Ok(Stored::Nothing);
        };
        match verify_checksum(&text) {
            Ok(text) => parse(text).map_err(|what| KeyFileError::Version { path, what }),
            Err(what) => Err(KeyFileError::Damaged { path, what }),
        }
    }

    /// Saves the certificate and keys. The keys are encrypted if `lock` is set.
    ///
    /// # Errors
    /// If the write fails; the old file is kept.
    pub fn save(&self, keys: &Keys, lock: Option<&UnlockKey>) -> Result<(), KeyFileError> {
        let path = self.folder.join(NODE_FILE);
        let damaged = |what| KeyFileError::Damaged { path: path.clone(), what };
        if !keys.key_matches_certificate() {
            return Err(damaged("the new private key does not match the certificate"));
        }
        let secrets = keys.secrets().map_err(damaged)?;
        let secrets = match lock {
            None => secrets,
            Some(lock) => {
                let sealed = lock.seal(secrets.as_bytes()).map_err(KeyFileError::Seal)?;
                canonical_pem(&[Pem::new(SEALED_KEYS, sealed)])
            }
        };
        self.replace(&path, &format!("{}{secrets}", keys.chain))
    }

    /// The roots that the node trusts, PEM; None if it has never joined.
    ///
    /// # Errors
    /// If the file is there and cannot be read, or is damaged.
    pub fn load_roots(&self) -> Result<Option<String>, KeyFileError> {
        let path = self.folder.join(ROOTS_FILE);
        let Some(text) = read(&path)? else {
            return Ok(None);
        };
        let text = match verify_checksum(&text) {
            Ok(text) => text,
            Err(what) => return Err(KeyFileError::Damaged { path, what }),
        };
        let what = "it contains data other than certificates";
        let roots = certificates(text).ok_or(KeyFileError::Version { path, what })?;
        Ok(Some(canonical_pem(&roots)))
    }

    /// Saves the trusted roots.
    ///
    /// # Errors
    /// If `roots` are not certificates or the write fails; the old file is kept.
    pub fn save_roots(&self, roots: &str) -> Result<(), KeyFileError> {
        let path = self.folder.join(ROOTS_FILE);
        let Some(roots) = certificates(roots) else {
            return Err(KeyFileError::Damaged { path, what: "the new roots are not certificates" });
        };
        self.replace(&path, &canonical_pem(&roots))
    }

    /// Appends a checksum and replaces the file atomically.
    fn replace(&self, path: &Path, text: &str) -> Result<(), KeyFileError> {
        let whole = format!("{text}{CHECKSUM}{}\n", checksum(text.as_bytes()));
        let written =
            atomic_file::private_folder(&self.folder).and_then(|()| atomic_file::write(path, whole.as_bytes(), 0o600));
        written.map_err(|source| KeyFileError::Write { path: path.to_owned(), source })
    }
}

fn read(path: &Path) -> Result<Option<String>, KeyFileError> {
    match fs::read(path) {
        Ok(bytes) => String::from_utf8(bytes)
            .map(Some)
            .map_err(|_| KeyFileError::Damaged { path: path.to_owned(), what: "it is not text" }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(KeyFileError::Read { path: path.to_owned(), source }),
    }
}

fn parse(text: &str) -> Result<Stored, &'static str> {
    let blocks = pem::parse_many(text).map_err(|_| "it is not PEM")?;
    let (chain, secrets): (Vec<_>, Vec<_>) = blocks.into_iter().partition(|block| block.tag() == CERTIFICATE);
    if chain.is_empty() {
        return Err("it has no certificate");
    }
    match secrets.iter().find(|block| block.tag() == SEALED_KEYS) {
        Some(sealed) => Ok(Stored::Locked(LockedKeys { chain, sealed: sealed.contents().to_vec() })),
        None => Keys::from_blocks(chain, &secrets).map(Stored::Open),
    }
}

/// The text before the checksum, if the checksum is right.
fn verify_checksum(text: &str) -> Result<&str, &'static str> {
    let (before, sum) = text.rsplit_once(CHECKSUM).ok_or("it is truncated")?;
    let sum = sum.strip_suffix('\n').ok_or("it is truncated")?;
    if sum == checksum(before.as_bytes()) { Ok(before) } else { Err("checksum mismatch") }
}

/// The SHA-256 that ends a key file or a backup, in hexadecimal.
pub(crate) fn checksum(bytes: &[u8]) -> String {
    let hash = digest::digest(&digest::SHA256, bytes);
    hex::encode(hash.as_ref())
}
