//! Broadcasts: updates that nodes gossip to each other without a manager.
//!
//! Each origin numbers its broadcasts per boot. Gossip is lossy, so every node keeps a [`Watermark`] per origin and
//! periodically compares it with a peer's. Only the latest broadcast of a topic is kept.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::MAX_MEMBERS;
use super::member::{NodeKey, TaskKey};

/// Maximum size of a node's metadata, in bytes.
pub const MAX_METADATA: usize = 256;
/// Lifetime of a removed task's tombstone. By then the managers have distributed the removal too.
const REMOVED_TASK_TTL: Duration = Duration::from_mins(10);
/// Maximum tombstones per node; the oldest is evicted.
const MAX_REMOVED_TASKS: usize = 4096;
/// Maximum stored broadcasts; further ones are refused and counted.
const MAX_BROADCASTS: usize = 65_536;

/// The content of a broadcast.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BroadcastPayload {
    /// A task of this node is gone: nothing should be sent to it.
    Gone(TaskKey),
    /// Whether this node is draining.
    Draining(bool),
    /// Node metadata, opaque to this module.
    Metadata(Vec<u8>),
}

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

/// Tasks that are gone, and the node each was on.
pub type RemovedTasks = BTreeMap<TaskKey, NodeKey>;

/// A payload with its origin and sequence number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Broadcast {
    pub(super) origin: NodeKey,
    pub(super) boot_id: u64,
    pub(super) number: u32,
    pub(super) payload: BroadcastPayload,
}

/// The sequence number up to which all broadcasts of an origin's boot were received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Watermark {
    pub(super) origin: NodeKey,
    pub(super) boot_id: u64,
    pub(super) complete: u32,
}

/// A broadcast supersedes its origin's earlier ones with the same topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Topic {
    Gone(TaskKey),
    Draining,
    Metadata,
}

impl BroadcastPayload {
    pub(super) fn topic(&self) -> Topic {
        match self {
            Self::Gone(task) => Topic::Gone(*task),
            Self::Draining(_) => Topic::Draining,
            Self::Metadata(_) => Topic::Metadata,
        }
    }

    /// # Errors
    ///
    /// If the metadata is too long.
    pub(super) fn check(&self) -> Result<(), BroadcastError> {
        match self {
            Self::Metadata(bytes) if bytes.len() > MAX_METADATA => {
                Err(BroadcastError::MetadataTooLong { length: bytes.len() })
            }
            Self::Gone(_) | Self::Draining(_) | Self::Metadata(_) => Ok(()),
        }
    }
}

/// The broadcasts of one origin's latest boot.
#[derive(Debug, Default)]
struct OriginLog {
    boot_id: u64,
    complete: u32,
    gone: BTreeMap<u32, (TaskKey, Duration)>,
    draining: Option<(u32, bool)>,
    metadata: Option<(u32, Arc<[u8]>)>,
}

/// The result of receiving a broadcast.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReceiveOutcome {
    New,
    Known,
    Refused,
}

/// The broadcasts of all nodes, including this one.
#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    origins: HashMap<NodeKey, OriginLog>,
    count: usize,
    /// Grows with every change.
    changes: u64,
}

impl Broadcasts {
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    /// Stores a broadcast received at `now`.
    pub(super) fn receive(&mut self, broadcast: &Broadcast, now: Duration) -> ReceiveOutcome {
        if broadcast.payload.check().is_err() || broadcast.number == 0 {
            return ReceiveOutcome::Refused;
        }
        let full = self.count >= MAX_BROADCASTS;
        let room = self.origins.len() < MAX_MEMBERS || self.origins.contains_key(&broadcast.origin);
        if full || !room {
            return ReceiveOutcome::Refused;
        }
        let log = self.origins.entry(broadcast.origin).or_default();
        if broadcast.boot_id < log.boot_id {
            return ReceiveOutcome::Known;
        }
        self.count -= log.count();
        if broadcast.boot_id > log.boot_id {
            *log = OriginLog { boot_id: broadcast.boot_id, ..OriginLog::default() };
        }
        let outcome = log.receive(broadcast, now);
        self.count += log.count();
        self.changes += u64::from(outcome == ReceiveOutcome::New);
        outcome
    }

    /// Advances to a peer's watermarks, after the peer has sent the missing broadcasts.
    pub(super) fn complete(&mut self, marks: &[Watermark]) {
        for mark in marks {
            if !self.origins.contains_key(&mark.origin) && self.origins.len() >= MAX_MEMBERS {
                continue;
            }
            let log = self.origins.entry(mark.origin).or_default();
            if mark.boot_id > log.boot_id {
                self.count -= log.count();
                *log = OriginLog { boot_id: mark.boot_id, ..OriginLog::default() };
            }
            if mark.boot_id == log.boot_id {
                log.complete = log.complete.max(mark.complete);
                log.advance();
            }
        }
    }

    pub(super) fn watermarks(&self) -> Vec<Watermark> {
        let mark = |(origin, log): (&NodeKey, &OriginLog)| Watermark {
            origin: *origin,
            boot_id: log.boot_id,
            complete: log.complete,
        };
        self.origins.iter().map(mark).collect()
    }

    /// The broadcasts that a peer with these watermarks lacks, and its watermarks after receiving them. Returns at most
    /// `limit`; an origin that does not fit completely waits for the next exchange.
    pub(super) fn newer_than(&self, marks: &[Watermark], limit: usize) -> (Vec<Broadcast>, Vec<Watermark>) {
        let has: HashMap<NodeKey, (u64, u32)> =
            marks.iter().map(|mark| (mark.origin, (mark.boot_id, mark.complete))).collect();
        let (mut broadcasts, mut reached) = (Vec::new(), Vec::new());
        for (origin, log) in &self.origins {
            let after = match has.get(origin) {
                Some((boot_id, _)) if *boot_id > log.boot_id => continue,
                Some((boot_id, complete)) if *boot_id == log.boot_id => *complete,
                Some(_) | None => 0,
            };
            let before = broadcasts.len();
            broadcasts.extend(log.after(*origin, after));
            if broadcasts.len() > limit {
                broadcasts.truncate(before);
                break;
            }
            reached.push(Watermark { origin: *origin, boot_id: log.boot_id, complete: log.complete });
        }
        (broadcasts, reached)
    }

    /// Drops expired tombstones.
    pub(super) fn expire(&mut self, now: Duration) {
        for log in self.origins.values_mut() {
            let before = log.gone.len();
            log.gone.retain(|_, (_, at)| now.saturating_sub(*at) < REMOVED_TASK_TTL);
            self.count -= before - log.gone.len();
            self.changes += u64::from(before != log.gone.len());
        }
    }

    pub(super) fn forget(&mut self, origin: NodeKey) {
        if let Some(log) = self.origins.remove(&origin) {
            self.count -= log.count();
            self.changes += 1;
        }
    }

    pub(super) fn removed_tasks(&self) -> RemovedTasks {
        let of = |(origin, log): (&NodeKey, &OriginLog)| {
            let origin = *origin;
            log.gone.values().map(move |(task, _)| (*task, origin)).collect::<Vec<_>>()
        };
        self.origins.iter().flat_map(of).collect()
    }

    pub(super) fn is_draining(&self, node: NodeKey) -> bool {
        self.origins.get(&node).and_then(|log| log.draining).is_some_and(|(_, draining)| draining)
    }

    pub(super) fn metadata(&self, node: NodeKey) -> Arc<[u8]> {
        let metadata = self.origins.get(&node).and_then(|log| log.metadata.as_ref());
        metadata.map_or_else(|| Arc::from([]), |(_, bytes)| Arc::clone(bytes))
    }
}

impl OriginLog {
    fn count(&self) -> usize {
        self.gone.len() + usize::from(self.draining.is_some()) + usize::from(self.metadata.is_some())
    }

    fn receive(&mut self, broadcast: &Broadcast, now: Duration) -> ReceiveOutcome {
        let number = broadcast.number;
        let known = match &broadcast.payload {
            BroadcastPayload::Gone(_) => number <= self.complete || self.gone.contains_key(&number),
            BroadcastPayload::Draining(_) => self.draining.is_some_and(|(latest, _)| number <= latest),
            BroadcastPayload::Metadata(_) => self.metadata.as_ref().is_some_and(|(latest, _)| number <= *latest),
        };
        if known {
            return ReceiveOutcome::Known;
        }
        match &broadcast.payload {
            BroadcastPayload::Gone(task) => {
                self.gone.insert(number, (*task, now));
                if self.gone.len() > MAX_REMOVED_TASKS {
                    self.gone.pop_first();
                }
            }
            BroadcastPayload::Draining(draining) => self.draining = Some((number, *draining)),
            BroadcastPayload::Metadata(bytes) => self.metadata = Some((number, bytes.as_slice().into())),
        }
        self.advance();
        ReceiveOutcome::New
    }

    /// Advances the watermark to the first gap.
    fn advance(&mut self) {
        let has = |number| {
            self.gone.contains_key(&number)
                || self.draining.is_some_and(|(latest, _)| latest == number)
                || self.metadata.as_ref().is_some_and(|(latest, _)| *latest == number)
        };
        while let Some(next) = self.complete.checked_add(1).filter(|next| has(*next)) {
            self.complete = next;
        }
    }

    fn after(&self, origin: NodeKey, after: u32) -> Vec<Broadcast> {
        let broadcast = |number, payload| Broadcast { origin, boot_id: self.boot_id, number, payload };
        let gone = self
            .gone
            .range(after.saturating_add(1)..)
            .map(|(number, (task, _))| broadcast(*number, BroadcastPayload::Gone(*task)));
        let draining = self.draining.map(|(number, draining)| broadcast(number, BroadcastPayload::Draining(draining)));
        let metadata = self
            .metadata
            .as_ref()
            .map(|(number, bytes)| broadcast(*number, BroadcastPayload::Metadata(bytes.to_vec())));
        gone.chain(draining).chain(metadata).filter(|broadcast| broadcast.number > after).collect()
    }
}
