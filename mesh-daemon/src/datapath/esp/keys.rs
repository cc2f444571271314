//! Key derivation and planning of IPsec security associations (SAs). Pure.
//!
//! A key covers one direction between two nodes. Both derive it from a cluster secret, their addresses and their salts.
//! The second newest secret encrypts: every node has it by the time a newer one exists, and keeps it when the next
//! arrives. So rotation loses no packet and needs no coordination.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU32;

use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk, Salt};
use serde::Deserialize;

use crate::datapath::desired::{Desired, addr};

/// A secret of the cluster that keys are made of.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub struct Secret(Vec<u8>);

/// Minimum length of a secret in bytes.
const MIN_SECRET_LEN: usize = 32;

/// A 128-bit AES-GCM key and the implicit 32 bits of the nonce (RFC 4106 section 8.1).
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Key(pub(super) [u8; 20]);

/// A security association (RFC 4301 section 4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Association {
    /// The XFRM interface ID of an outbound SA; `None` for an inbound one, which sorts first.
    pub(super) interface: Option<NonZeroU32>,
    pub(super) from: IpAddr,
    pub(super) to: IpAddr,
    /// The security parameter index.
    pub(super) spi: u32,
    /// Names the secret that its key is made of.
    pub(super) secret: u32,
}

/// One change to the kernel's SAs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Add(Association, Key),
    Remove(Association),
}

/// A node's input to key derivation.
#[derive(Clone, Copy)]
struct End {
    vtep: IpAddr,
    salt: NonZeroU32,
}

impl Association {
    /// The other node.
    pub(super) fn peer(&self) -> IpAddr {
        if self.interface.is_none() { self.from } else { self.to }
    }
}

/// The desired SAs with all nodes that can encrypt.
fn desired_associations(desired: &Desired) -> BTreeMap<Association, Key> {
    let node = &desired.node;
    let Some(salt) = node.salt else { return BTreeMap::new() };
    let secrets: Vec<_> = node.secrets.iter().map(Secret::extract).collect();
    let sends = secrets.len().saturating_sub(2);
    let own = End { vtep: node.vtep, salt };
    let others = desired.nodes.iter().filter_map(|member| Some(End { vtep: member.vtep, salt: member.salt? }));
    let of_one = |other: End| {
        let sent = secrets.get(sends).and_then(|secret| derive(secret, Some(salt), own, other));
        let received: Vec<_> = secrets.iter().filter_map(|secret| derive(secret, None, other, own)).collect();
        received.into_iter().chain(sent)
    };
    others.flat_map(of_one).collect()
}

/// The changes from the installed SAs to the desired ones: inbound first, then outbound, removals last.
///
/// An absent node returns with its old keys, so its SAs last as long as their secret. Without secrets, as after a start
/// without managers, nothing is removed.
pub(super) fn plan(desired: &Desired, held: &BTreeSet<Association>) -> Vec<Change> {
    let secrets: BTreeSet<_> = desired.node.secrets.iter().map(|secret| secret.extract().1).collect();
    if secrets.is_empty() {
        return Vec::new();
    }
    let wanted = desired_associations(desired);
    let present: BTreeSet<_> = wanted.keys().map(Association::peer).collect();
    let missing = wanted.iter().filter(|(association, _)| !held.contains(association));
    let is_old = |association: &&Association| {
        !secrets.contains(&association.secret)
            || present.contains(&association.peer()) && !wanted.contains_key(association)
    };
    let added = missing.map(|(association, key)| Change::Add(*association, key.clone()));
    added.chain(held.iter().filter(is_old).map(|association| Change::Remove(*association))).collect()
}

/// An output length in bytes.
struct Length(usize);

impl KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

fn expand<const LENGTH: usize>(secret: &Prk, info: &[&[u8]]) -> Option<[u8; LENGTH]> {
    let mut bytes = [0; LENGTH];
    secret.expand(info, Length(LENGTH)).and_then(|made| made.fill(&mut bytes)).ok()?;
    Some(bytes)
}

/// The association for what is sent from one node to another, and its key.
fn derive(
    (secret, name): &(Prk, u32),
    interface: Option<NonZeroU32>,
    from: End,
    to: End,
) -> Option<(Association, Key)> {
    let end = |end: End| (addr(end.vtep).bytes(), end.salt.get().to_be_bytes());
    let ((from_addr, from_salt), (to_addr, to_salt)) = (end(from), end(to));
    let info = [b"key", &from_addr[..], &from_salt, &to_addr, &to_salt];
    let made: [u8; 24] = expand(secret, &info)?;
    let (spi, key) = made.split_first_chunk()?;
    // RFC 4303 section 2.1: those up to 255 are reserved.
    let spi = u32::from_be_bytes(*spi).max(256);
    Some((Association { interface, from: from.vtep, to: to.vtep, spi, secret: *name }, Key(key.try_into().ok()?)))
}

impl Secret {
    /// The key material, and an identifier that does not reveal it.
    fn extract(&self) -> (Prk, u32) {
        let secret = Salt::new(HKDF_SHA256, b"mesh encrypted networks").extract(&self.0);
        let name = expand(&secret, &[b"name"]).map_or(0, u32::from_be_bytes);
        (secret, name)
    }

    /// Is it too short to be one?
    pub fn is_short(&self) -> bool {
        self.0.len() < MIN_SECRET_LEN
    }
}

impl From<Vec<u8>> for Secret {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text.into_bytes())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}
