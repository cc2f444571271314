//! Key derivation and planning of IPsec security associations (SAs). Pure.
//!
//! A key covers one direction between two nodes. Both derive it from their X25519 agreement, a cluster secret, their
//! addresses and their salts. A shared secret, which only a desired state file can have, does without the agreement.
//!
//! The second newest secret encrypts: every node has it by the time a newer one exists, and keeps it when the next
//! arrives. So rotation loses no packet and needs no coordination.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::num::{NonZeroU16, NonZeroU32};

use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk, Salt};
use mesh_common::esp::MARK;

use crate::desired::esp_config::{PrivateKey, PublicKey, Secret};
use crate::desired::{LocalNode, Member};
use crate::subnet::addr;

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
    /// The mark that an inbound SA gives its packets; 0 for an outbound one.
    pub(super) mark: u32,
    /// The UDP port that an outbound SA sends from and to. Inbound packets have lost their UDP header when the SA gets them.
    pub(super) udp_port: Option<NonZeroU16>,
}

/// One change to the kernel's SAs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Add(Association, Key),
    /// Replaces the first SA by the second, which differs only in its UDP port and continues its sequence numbers.
    Replace(Association, Association, Key),
    Remove(Association),
}

/// The X25519 agreements with the current peers. They cost far more than keys, so each is computed once.
#[derive(Default)]
pub(super) struct Agreements {
    own: Option<PrivateKey>,
    with: BTreeMap<PublicKey, Option<Secret>>,
}

/// A node's input to key derivation.
#[derive(Clone, Copy)]
struct End {
    /// Its address in this node's packets.
    vtep: IpAddr,
    /// Its address as all other nodes know it.
    public_vtep: IpAddr,
    salt: NonZeroU32,
}

impl Association {
    /// The other node.
    pub(super) fn peer(&self) -> IpAddr {
        if self.interface.is_none() { self.from } else { self.to }
    }

    /// An inbound SA with all other fields zero, which sorts before all between these addresses.
    pub(super) fn between(from: IpAddr, to: IpAddr) -> Self {
        Self { interface: None, from, to, spi: 0, secret: 0, mark: 0, udp_port: None }
    }
}

impl Agreements {
    fn follow(&mut self, own: Option<&PrivateKey>, peers: &BTreeMap<u32, &Member>) {
        let mut before = std::mem::take(&mut self.with);
        if self.own.as_ref() != own {
            self.own = own.cloned();
            before.clear();
        }
        let keys = peers.values().filter_map(|member| member.public_key);
        self.with = keys.map(|key| (key, before.remove(&key).unwrap_or_else(|| own?.agree(&key)))).collect();
    }
}

/// The desired SAs with those peers that can encrypt.
fn desired_associations(
    node: &LocalNode,
    peers: &BTreeMap<u32, &Member>,
    agreements: &Agreements,
) -> BTreeMap<Association, Key> {
    let mut wanted = BTreeMap::new();
    let Some(salt) = node.salt else { return wanted };
    let own = End { vtep: node.vtep, public_vtep: node.esp.public_vtep.unwrap_or(node.vtep), salt };
    let shared: Vec<_> = node.secrets.iter().map(|secret| (secret.extract(), secret.name())).collect();
    let of_pairs: Vec<_> =
        node.esp.secrets.iter().map(|secret| (Salt::new(HKDF_SHA256, &secret.0), secret.name())).collect();
    let sends = (shared.len() + of_pairs.len()).saturating_sub(2);
    for (mark, member) in peers {
        let Some(other) = member.salt.map(|salt| End { vtep: member.vtep, public_vtep: member.vtep, salt }) else {
            continue;
        };
        let agreed = member.public_key.and_then(|key| agreements.with.get(&key)?.as_ref());
        // Any node can derive a key from a shared secret, so its mark names none.
        let shared = shared.iter().map(|(material, name)| (material.clone(), *name, MARK));
        let of_pair = of_pairs.iter().filter_map(|(secret, name)| Some((secret.extract(&agreed?.0), *name, *mark)));
        for (index, (material, secret, mark)) in shared.chain(of_pair).enumerate() {
            wanted.extend(derive(&material, other, own).map(|(it, key)| (Association { secret, mark, ..it }, key)));
            if index == sends {
                let outbound =
                    |it| Association { interface: Some(salt), secret, udp_port: node.esp_port(member), ..it };
                wanted.extend(derive(&material, own, other).map(|(it, key)| (outbound(it), key)));
            }
        }
    }
    wanted
}

/// The changes from the installed SAs to the desired ones: inbound first, then outbound, removals last. `peers` are by mark.
///
/// A former peer returns with its old keys, whose sequence numbers must not restart, so its SAs last as long as their
/// secret. Without secrets, as after a start without managers, nothing is removed.
pub(super) fn plan(
    node: &LocalNode,
    peers: &BTreeMap<u32, &Member>,
    agreements: &mut Agreements,
    held: &BTreeSet<Association>,
) -> Vec<Change> {
    let secrets: BTreeSet<_> = node.secrets.iter().chain(&node.esp.secrets).map(Secret::name).collect();
    if secrets.is_empty() {
        return Vec::new();
    }
    agreements.follow(node.esp.private_key.as_ref(), peers);
    let wanted = desired_associations(node, peers, agreements);
    let present: BTreeSet<_> = wanted.keys().map(Association::peer).collect();
    let is_old = |association: &&Association| {
        !secrets.contains(&association.secret)
            || present.contains(&association.peer()) && !wanted.contains_key(association)
    };
    let portless = |association: &Association| Association { udp_port: None, ..*association };
    let mut old: BTreeMap<_, _> = held.iter().filter(is_old).map(|it| (portless(it), *it)).collect();
    let missing = wanted.iter().filter(|(association, _)| !held.contains(association));
    let mut changes: Vec<_> = missing
        .map(|(association, key)| match old.remove(&portless(association)) {
            Some(before) => Change::Replace(before, *association, key.clone()),
            None => Change::Add(*association, key.clone()),
        })
        .collect();
    changes.extend(old.into_values().map(Change::Remove));
    changes
}

/// An output length in bytes.
struct Length(usize);

impl KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

impl Secret {
    /// The key material of a shared secret.
    fn extract(&self) -> Prk {
        Salt::new(HKDF_SHA256, b"mesh encrypted networks").extract(&self.0)
    }

    /// An identifier that does not reveal it.
    fn name(&self) -> u32 {
        expand(&self.extract(), &[b"name"]).map_or(0, u32::from_be_bytes)
    }
}

fn expand<const LENGTH: usize>(secret: &Prk, info: &[&[u8]]) -> Option<[u8; LENGTH]> {
    let mut bytes = [0; LENGTH];
    secret.expand(info, Length(LENGTH)).and_then(|made| made.fill(&mut bytes)).ok()?;
    Some(bytes)
}

/// The association for what is sent from one node to another, and its key.
fn derive(material: &Prk, from: End, to: End) -> Option<(Association, Key)> {
    let end = |end: End| (addr(end.public_vtep).bytes(), end.salt.get().to_be_bytes());
    let ((from_addr, from_salt), (to_addr, to_salt)) = (end(from), end(to));
    let info = [b"key", &from_addr[..], &from_salt, &to_addr, &to_salt];
    let made: [u8; 24] = expand(material, &info)?;
    let (spi, key) = made.split_first_chunk()?;
    // RFC 4303 section 2.1: those up to 255 are reserved.
    let spi = u32::from_be_bytes(*spi).max(256);
    Some((Association { spi, ..Association::between(from.vtep, to.vtep) }, Key(key.try_into().ok()?)))
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}
