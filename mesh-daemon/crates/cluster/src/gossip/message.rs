//! Gossip messages: the plaintext of a packet.

use foca::{Invalidates, State};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::broadcasts::{Broadcast, Watermark};
use super::member::{Identity, NodeKey};

/// A member and its state on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberEntry {
    pub(super) id: Identity,
    pub(super) incarnation: u16,
    pub(super) state: MemberState,
}

/// The states of a member on the wire. Numbers are appended, never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum MemberState {
    Alive,
    Suspect,
    Down,
}

/// A message. All but [`Frame::Sync`] travel over UDP. Variants are appended, never reused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Frame {
    /// A SWIM message of foca.
    Protocol(Vec<u8>),
    /// Asks a suspect to refute.
    Accuse(MemberEntry),
    /// A death or a refutation, sent directly to all members of a small cluster.
    MemberUpdate(MemberEntry),
    /// A broadcast, sent directly to all members of a small cluster.
    Broadcast(Broadcast),
    /// The fingerprint of the sender's state.
    Hint(u64),
    /// One of the three messages of a push/pull exchange.
    Sync(Sync),
}

/// The state in a push/pull message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sync {
    pub(super) members: Vec<MemberEntry>,
    /// The sender's watermarks.
    pub(super) has: Vec<Watermark>,
    pub(super) broadcasts: Vec<Broadcast>,
    /// The receiver's watermarks after it has applied the broadcasts. Only released versions read them.
    pub(super) then: Vec<Watermark>,
}

impl Frame {
    pub(super) fn to_bytes(&self) -> Option<Vec<u8>> {
        to_bytes(self)
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        from_bytes(bytes)
    }
}

impl Broadcast {
    pub(super) fn to_bytes(&self) -> Option<Vec<u8>> {
        to_bytes(self)
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        from_bytes(bytes)
    }
}

fn to_bytes(value: &impl Serialize) -> Option<Vec<u8>> {
    postcard::to_allocvec(value).ok()
}

/// Decodes a value and rejects trailing bytes.
fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(bytes).ok()?;
    rest.is_empty().then_some(value)
}

impl From<&foca::Member<Identity>> for MemberEntry {
    fn from(member: &foca::Member<Identity>) -> Self {
        let state = match member.state() {
            State::Alive => MemberState::Alive,
            State::Suspect => MemberState::Suspect,
            State::Down => MemberState::Down,
        };
        Self { id: *member.id(), incarnation: member.incarnation(), state }
    }
}

impl From<MemberEntry> for foca::Member<Identity> {
    fn from(entry: MemberEntry) -> Self {
        let state = match entry.state {
            MemberState::Alive => State::Alive,
            MemberState::Suspect => State::Suspect,
            MemberState::Down => State::Down,
        };
        Self::new(entry.id, entry.incarnation, state)
    }
}

/// A broadcast's key in foca's queue: a newer broadcast with the same origin invalidates an older one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BroadcastKey {
    pub(super) origin: NodeKey,
    pub(super) age: (u64, u32),
}

impl Invalidates for BroadcastKey {
    fn invalidates(&self, other: &Self) -> bool {
        self.origin == other.origin && self.age >= other.age
    }
}
