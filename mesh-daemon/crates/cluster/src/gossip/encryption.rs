//! Encryption, authentication and replay protection of gossip packets.
//!
//! A packet is the cleartext header `version, key, node, boot id, salt, counter` and an AES-256-GCM payload. The header
//! is authenticated. Each boot of a node derives its own key from the ring key, by HKDF over node, boot id and salt, so
//! the counter is a unique nonce regardless of other nodes. The counter also detects replays.
//! Random nonces of 96 bits would be too short for a thousand nodes under one key.
//!
//! Any holder of a ring key is a member and can impersonate other members. A receiver that has just started has no
//! replay state; at worst, a replayed packet announces a dead node, which probing then detects.

use std::collections::HashMap;
use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use rand::Rng;

use super::MAX_MEMBERS;
use super::member::NodeKey;
use crate::ca::nonce;

/// Maximum keys in a ring: current, previous and next.
pub const MAX_KEYS: usize = 3;

const VERSION: u8 = 1;
const HEADER: usize = 1 + 4 + 16 + 8 + 4 + 8;
const TAG: usize = 16;
/// Size of the replay window, in packets. A power of two.
const WINDOW: u64 = 1024;
const WORDS: usize = (WINDOW / 64) as usize;

/// A gossip key with the number that the managers assigned to it.
#[derive(Clone, PartialEq, Eq)]
pub struct RingKey {
    /// Names the key in packets.
    pub number: u32,
    /// The key.
    pub secret: [u8; 32],
}

impl std::fmt::Debug for RingKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RingKey").field("number", &self.number).finish_non_exhaustive()
    }
}

/// A ring that cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyRingError {
    /// Without keys nothing can be sent.
    #[error("membership: the key ring is empty")]
    Empty,
    /// A key was not retired.
    #[error("membership: {count} keys in the ring; at most {MAX_KEYS} are kept: retire the oldest")]
    TooMany {
        /// How many were given.
        count: usize,
    },
    /// Two keys share a number, so packets would be ambiguous.
    #[error("membership: two keys of the ring have the number {number}")]
    Twice {
        /// The number.
        number: u32,
    },
}

/// The accepted keys. The first, the primary key, encrypts outgoing packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRing {
    keys: Vec<RingKey>,
}

impl KeyRing {
    /// Creates a ring, primary key first.
    ///
    /// # Errors
    ///
    /// If there are no keys, more than [`MAX_KEYS`], or two with the same number.
    pub fn new(keys: Vec<RingKey>) -> Result<Self, KeyRingError> {
        if keys.is_empty() {
            return Err(KeyRingError::Empty);
        }
        if keys.len() > MAX_KEYS {
            return Err(KeyRingError::TooMany { count: keys.len() });
        }
        let twice = |at: usize| keys[..at].iter().any(|key| key.number == keys[at].number);
        match (0..keys.len()).find(|at| twice(*at)) {
            Some(at) => Err(KeyRingError::Twice { number: keys[at].number }),
            None => Ok(Self { keys }),
        }
    }

    fn get(&self, number: u32) -> Option<&RingKey> {
        self.keys.iter().find(|key| key.number == number)
    }
}

/// Reasons to reject a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Rejected {
    /// Too short, or of another version.
    Malformed,
    /// Encrypted with a key that is not in the ring.
    UnknownKey,
    /// Authentication failed.
    Forged,
    /// A duplicate, or from an earlier boot of the sender.
    Replayed,
    /// Our own packet came back.
    Own,
    /// Authentic but not decodable: from another version of mesh.
    NotUnderstood,
    /// The sender would exceed the member limit.
    TooManyMembers,
    /// The sender was removed from the cluster.
    RemovedSender,
}

/// This node's identity as a sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LocalIdentity {
    /// This node.
    pub node: NodeKey,
    /// Increases with each start of the daemon: the time in milliseconds, or the stored value plus one if that is larger.
    pub boot_id: u64,
}

/// The inputs from which a sender's key is derived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SenderId {
    node: NodeKey,
    boot_id: u64,
    salt: u32,
}

struct SenderState {
    sender_id: SenderId,
    keys: Vec<(u32, LessSafeKey)>,
    window: ReplayWindow,
    at: Duration,
}

/// Encrypts and decrypts packets for one boot of one node.
pub(super) struct PacketCipher {
    me: SenderId,
    ring: KeyRing,
    sealing: LessSafeKey,
    counter: u64,
    senders: HashMap<NodeKey, SenderState>,
}

impl PacketCipher {
    /// # Errors
    ///
    /// The first key of the ring cannot be used.
    pub(super) fn new(me: LocalIdentity, ring: KeyRing, rng: &mut impl Rng) -> Result<Self, KeyRingError> {
        let me = SenderId { node: me.node, boot_id: me.boot_id, salt: rng.next_u32() };
        let first = ring.keys.first().ok_or(KeyRingError::Empty)?;
        let sealing = derive(first, me).ok_or(KeyRingError::Empty)?;
        Ok(Self { me, ring, sealing, counter: 0, senders: HashMap::new() })
    }

    /// Replaces the ring. Only the new ring's keys are accepted from now on.
    pub(super) fn rotate(&mut self, ring: KeyRing) {
        let Some(sealing) = ring.keys.first().and_then(|key| derive(key, self.me)) else {
            return; // a ring is never empty
        };
        self.sealing = sealing;
        self.ring = ring;
        for sender in self.senders.values_mut() {
            // A key number may be reused for another secret.
            sender.keys.clear();
        }
    }

    pub(super) fn forget(&mut self, node: NodeKey) {
        self.senders.remove(&node);
    }

    /// Encrypts a message. Never returns None for less than a gigabyte.
    pub(super) fn seal(&mut self, text: &[u8]) -> Option<Vec<u8>> {
        self.counter = self.counter.checked_add(1)?;
        let mut packet = Vec::with_capacity(HEADER + text.len() + TAG);
        packet.push(VERSION);
        packet.extend(self.ring.keys.first()?.number.to_be_bytes());
        packet.extend(self.me.node.0.to_be_bytes());
        packet.extend(self.me.boot_id.to_be_bytes());
        packet.extend(self.me.salt.to_be_bytes());
        packet.extend(self.counter.to_be_bytes());
        let mut body = text.to_vec();
        self.sealing.seal_in_place_append_tag(nonce(self.counter), Aad::from(&packet), &mut body).ok()?;
        packet.extend(body);
        Some(packet)
    }

    /// Decrypts a packet and returns its sender and plaintext.
    pub(super) fn open(&mut self, packet: &[u8], now: Duration) -> Result<(NodeKey, Vec<u8>), Rejected> {
        let (clear, body) = packet.split_at_checked(HEADER).ok_or(Rejected::Malformed)?;
        let (number, sender_id, counter) = read_header(clear).ok_or(Rejected::Malformed)?;
        if sender_id.node == self.me.node {
            return Err(Rejected::Own);
        }
        let key = self.ring.get(number).ok_or(Rejected::UnknownKey)?;
        let open = |with: &LessSafeKey| {
            let mut text = body.to_vec();
            let length = with.open_in_place(nonce(counter), Aad::from(clear), &mut text).ok()?.len();
            text.truncate(length);
            Some(text)
        };
        if let Some(sender) = self.senders.get_mut(&sender_id.node).filter(|sender| sender.sender_id == sender_id) {
            if !sender.window.is_new(counter) {
                return Err(Rejected::Replayed);
            }
            if !sender.keys.iter().any(|(known, _)| *known == number) {
                sender.keys.push((number, derive(key, sender_id).ok_or(Rejected::Forged)?));
            }
            let with = sender.keys.iter().find(|(known, _)| *known == number).ok_or(Rejected::UnknownKey)?;
            let text = open(&with.1).ok_or(Rejected::Forged)?;
            sender.window.mark(counter);
            sender.at = now;
            return Ok((sender_id.node, text));
        }
        let with = derive(key, sender_id).ok_or(Rejected::Forged)?;
        // Authenticate before storing any state for the sender.
        let text = open(&with).ok_or(Rejected::Forged)?;
        if self.senders.get(&sender_id.node).is_some_and(|sender| sender.sender_id.boot_id >= sender_id.boot_id) {
            return Err(Rejected::Replayed);
        }
        self.evict_oldest(sender_id.node);
        let mut window = ReplayWindow::default();
        window.mark(counter);
        self.senders.insert(sender_id.node, SenderState { sender_id, keys: vec![(number, with)], window, at: now });
        Ok((sender_id.node, text))
    }

    /// Evicts the least recently seen sender if the table is full.
    fn evict_oldest(&mut self, node: NodeKey) {
        if self.senders.len() < MAX_MEMBERS || self.senders.contains_key(&node) {
            return;
        }
        let silent = self.senders.iter().min_by_key(|(_, sender)| sender.at).map(|(node, _)| *node);
        if let Some(silent) = silent {
            self.senders.remove(&silent);
        }
    }
}

fn read_header(clear: &[u8]) -> Option<(u32, SenderId, u64)> {
    let (version, rest) = clear.split_first()?;
    let (number, rest) = rest.split_first_chunk()?;
    let (node, rest) = rest.split_first_chunk()?;
    let (boot_id, rest) = rest.split_first_chunk()?;
    let (salt, rest) = rest.split_first_chunk()?;
    let (counter, _) = rest.split_first_chunk()?;
    let sender_id = SenderId {
        node: NodeKey(u128::from_be_bytes(*node)),
        boot_id: u64::from_be_bytes(*boot_id),
        salt: u32::from_be_bytes(*salt),
    };
    (*version == VERSION).then_some((u32::from_be_bytes(*number), sender_id, u64::from_be_bytes(*counter)))
}

fn derive(key: &RingKey, sender_id: SenderId) -> Option<LessSafeKey> {
    let names = [
        b"mesh membership 1".as_slice(),
        &sender_id.node.0.to_be_bytes(),
        &sender_id.boot_id.to_be_bytes(),
        &sender_id.salt.to_be_bytes(),
    ];
    let secret = Salt::new(HKDF_SHA256, &[]).extract(&key.secret);
    let key = secret.expand(&names, &AES_256_GCM).ok()?;
    Some(LessSafeKey::new(UnboundKey::from(key)))
}

/// Anti-replay window (RFC 6479): a bitmap of the last [`WINDOW`] counters. Older counters count as replays.
#[derive(Debug, Default)]
struct ReplayWindow {
    highest: u64,
    seen: [u64; WORDS],
}

impl ReplayWindow {
    fn is_new(&self, counter: u64) -> bool {
        if counter > self.highest {
            return true;
        }
        self.highest - counter < WINDOW - 64 && self.seen[word(counter)] & bit(counter) == 0
    }

    fn mark(&mut self, counter: u64) {
        if counter > self.highest {
            let fresh = (counter / 64 - self.highest / 64).min(WORDS as u64);
            for step in 1..=fresh {
                self.seen[word((self.highest / 64 + step) * 64)] = 0;
            }
            self.highest = counter;
        }
        self.seen[word(counter)] |= bit(counter);
    }
}

fn word(counter: u64) -> usize {
    (counter / 64 % WORDS as u64) as usize
}

fn bit(counter: u64) -> u64 {
    1 << (counter % 64)
}
