//! Encodes the changes of a node's assignments. A large change of what all nodes receive is encoded and compressed once.

use std::borrow::Cow;
use std::collections::HashMap;

use bytes::Bytes;
use mesh_cluster::rpc::compress;
use mesh_model::assignment::Item;
use mesh_model::id::NodeId;

use super::chunks;
use super::feed::{self, AssignmentChanges, Feed};

/// Fewer changes are not worth a message of their own.
pub(super) const MIN_SHARED_CHANGES: usize = 32;

/// The node that an update is for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reader {
    pub(super) node: NodeId,
    /// The version up to which it has all changes.
    pub(super) since: u64,
    /// See [`mesh_cluster::rpc::Hello::reads_zstd`].
    pub(super) reads_zstd: bool,
}

/// The encoded changes of a node's assignments up to a version.
pub(super) struct Update {
    pub(super) version: u64,
    pub(super) is_complete: bool,
    /// Empty if nothing has changed for the node.
    pub(super) chunks: Vec<Bytes>,
}

/// Encodes the updates of one round.
#[derive(Default)]
pub(super) struct Encoder {
    /// By the versions that they lead from and to. None if each node gets them among its other changes.
    shared: HashMap<(u64, u64), Option<SharedChunks>>,
    /// The changes that it has encoded.
    pub(super) encoded: usize,
}

/// Changes for all nodes. They hold no task, so their compressed size tells nothing about a task's environment or credentials.
struct SharedChunks {
    plain: Vec<Bytes>,
    compressed: Vec<Bytes>,
}

impl Update {
    /// Encodes the changes for a node that is at version `since`.
    pub(super) fn of(changes: &AssignmentChanges, since: u64) -> Self {
        let has_news = changes.complete || changes.len() > 0;
        let chunks = if has_news { encode(changes, since) } else { Vec::new() };
        Self { version: changes.version, is_complete: changes.complete, chunks }
    }
}

impl Encoder {
    pub(super) fn update(&mut self, feed: &Feed, Reader { node, since, reads_zstd }: Reader) -> Update {
        let shared = self.shared.entry((since, feed.version)).or_insert_with(|| {
            let changes = feed.changes_for_all(since).filter(|changes| changes.len() >= MIN_SHARED_CHANGES)?;
            self.encoded += changes.len();
            let plain = encode(&changes, since);
            Some(SharedChunks { compressed: plain.iter().map(compress).collect(), plain })
        });
        let Some(shared) = shared else {
            let changes = feed.changes_since(node, since);
            self.encoded += changes.len();
            return Update::of(&changes, since);
        };
        let rest = feed.remaining_changes(node, since);
        self.encoded += rest.len();
        let mut chunks = if reads_zstd { &shared.compressed } else { &shared.plain }.clone();
        // Even without changes, because the node acts only after a last chunk.
        chunks.extend(encode(&rest, since));
        Update { version: rest.version, is_complete: false, chunks }
    }
}

fn encode(changes: &AssignmentChanges, since: u64) -> Vec<Bytes> {
    chunks::split(changes, |entry| match &**entry {
        Item::Task(assigned) if !changes.complete && entry.base <= since => {
            Cow::Owned(feed::json(&assigned.progress()))
        }
        _ => Cow::Borrowed(entry.json()),
    })
}
