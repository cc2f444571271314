//! Broadcasts: each node's metadata, which nodes gossip to each other without a manager.
//!
//! Only an origin's latest broadcast counts, and it never expires. Gossip is lossy, so every node keeps a [`Watermark`] per origin and
//! periodically compares it with a peer's.

use std::collections::HashMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::MAX_MEMBERS;
use super::member::NodeKey;

/// Maximum size of a node's metadata, in bytes. Released versions refuse more.
pub const MAX_METADATA: usize = 256;
/// The kind of payload. Released versions also decode 0 and 1, and send none.
const METADATA: u8 = 2;

/// Reasons why a broadcast is not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BroadcastError {
    /// The metadata exceeds [`MAX_METADATA`].
    #[error("membership: {length} bytes of metadata exceed the limit of {MAX_METADATA}")]
    MetadataTooLong {
        /// The size in bytes.
        length: usize,
    },
    /// The sequence numbers of this boot are exhausted.
    #[error("membership: broadcast sequence numbers are exhausted: restart this node")]
    OutOfNumbers,
}

/// Metadata with its origin and sequence number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Broadcast {
    pub(super) origin: NodeKey,
    boot_id: u64,
    number: u32,
    kind: u8,
    metadata: Vec<u8>,
}

/// The latest broadcast of an origin that a node has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Watermark {
    pub(super) origin: NodeKey,
    pub(super) boot_id: u64,
    pub(super) number: u32,
}

impl Broadcast {
    pub(super) const fn new(origin: NodeKey, boot_id: u64, number: u32, metadata: Vec<u8>) -> Self {
        Self { origin, boot_id, number, kind: METADATA, metadata }
    }

    /// Orders the broadcasts of one origin.
    pub(super) const fn age(&self) -> (u64, u32) {
        (self.boot_id, self.number)
    }

    const fn watermark(&self) -> Watermark {
        Watermark { origin: self.origin, boot_id: self.boot_id, number: self.number }
    }
}

/// The result of receiving a broadcast.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReceiveOutcome {
    New,
    Known,
    Refused,
}

/// The latest broadcast of each node, including this one.
#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    origins: HashMap<NodeKey, Broadcast>,
    /// Grows with every change.
    changes: u64,
}

impl Broadcasts {
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn receive(&mut self, broadcast: &Broadcast) -> ReceiveOutcome {
        let is_valid = broadcast.kind == METADATA && broadcast.metadata.len() <= MAX_METADATA && broadcast.number != 0;
        match self.origins.get(&broadcast.origin) {
            _ if !is_valid => ReceiveOutcome::Refused,
            None if self.origins.len() >= MAX_MEMBERS => ReceiveOutcome::Refused,
            Some(known) if known.age() >= broadcast.age() => ReceiveOutcome::Known,
            Some(_) | None => {
                self.origins.insert(broadcast.origin, broadcast.clone());
                self.changes += 1;
                ReceiveOutcome::New
            }
        }
    }

    pub(super) fn watermarks(&self) -> Vec<Watermark> {
        self.origins.values().map(Broadcast::watermark).collect()
    }

    /// The broadcasts that a peer with these watermarks lacks, and its watermarks for them afterwards.
    pub(super) fn newer_than(&self, marks: &[Watermark]) -> (Vec<Broadcast>, Vec<Watermark>) {
        let has: HashMap<_, _> = marks.iter().map(|mark| (mark.origin, (mark.boot_id, mark.number))).collect();
        let lacking = self.origins.values().filter(|it| has.get(&it.origin).is_none_or(|age| *age < it.age()));
        lacking.map(|broadcast| (broadcast.clone(), broadcast.watermark())).unzip()
    }

    pub(super) fn forget(&mut self, origin: NodeKey) {
        self.changes += u64::from(self.origins.remove(&origin).is_some());
    }

    pub(super) fn metadata(&self, node: NodeKey) -> Arc<[u8]> {
        self.origins.get(&node).map_or(&[][..], |broadcast| &broadcast.metadata).into()
    }
}
