//! The cluster's certificate authority, and encryption at rest.
//!
//! Uses no sockets, clock or store. [`Root`] signs certificates. [`bootstrap`], [`begin_rotation`], [`finish_rotation`]
//! and [`rotate_token`] create and change a [`mesh_model::cluster::RootCa`]. [`Peer`] is the identity in a
//! certificate, [`NodeFiles`] stores a node's keys, and [`Cipher`] encrypts a manager's data.

mod cipher;
mod key_files;
mod peer;
mod recovery;
mod renew;
mod root;
mod root_rotation;
mod rotation_request;
mod token;
mod unlock;

pub(super) use cipher::nonce;
pub use cipher::{Cipher, CipherError, DataKey, MAX_DATA_KEYS};
pub(super) use key_files::checksum;
pub use key_files::{KeyFileError, Keys, LockedKeys, NODE_FILE, NodeFiles, ROOTS_FILE, Stored};
pub use peer::{KeyId, Peer, PeerError};
pub use recovery::{is_recovery_proven, prove_recovery};
pub use renew::{renew_at, retry_after};
pub use root::{Root, RootError, Subject, root_digest};
pub use root_rotation::{
    RotationError, TrustError, begin_rotation, bootstrap, finish_rotation, has_renewed, is_current, issue, issuer_of,
    role_of_token, roots, rotate_token,
};
pub use rotation_request::apply;
pub use token::{InvalidToken, JoinToken, RootDigest};
pub use unlock::{UnlockError, UnlockKey};

#[cfg(test)]
mod tests;
