//! Whom a cluster trusts, and how its managers keep secrets.
//!
//! No sockets, no clock, no store: [`Root`] signs, the functions on [`crate::model::cluster::RootCa`] say how a
//! cluster's trust changes ([`bootstrap`], [`begin_rotation`], [`finish_rotation`], [`rotate_token`]), [`Peer`] is whom a
//! certificate names, [`NodeFiles`] what a node keeps on disk, [`Cipher`] what seals the rest.

mod base36;
mod cipher;
mod key_files;
mod peer;
mod renew;
mod root;
mod root_rotation;
mod rotation_request;
mod token;
mod unlock;

pub use cipher::{Cipher, CipherError, DataKey, MAX_DATA_KEYS};
pub use key_files::{KeyFileError, Keys, LockedKeys, NodeFiles, Stored};
pub use peer::{KeyId, Peer, PeerError};
pub use renew::{renew_at, retry_after};
pub use root::{Root, RootError, Subject, root_digest};
pub use root_rotation::{
    TrustError, begin_rotation, bootstrap, finish_rotation, has_renewed, is_current, issue, issuer_of, role_of_token,
    roots, rotate_token,
};
pub use rotation_request::{RotationError, apply};
pub use token::{InvalidToken, JoinToken, RootDigest};
pub use unlock::{UnlockError, UnlockKey};

#[cfg(test)]
mod tests;
