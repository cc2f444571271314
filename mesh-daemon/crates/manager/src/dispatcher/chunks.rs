//! Splits assignment changes into messages within the RPC size limit.

use std::borrow::Cow;

use bytes::Bytes;
use mesh_cluster::rpc::MAX_MESSAGE;
use mesh_model::assignment::ItemKey;
use serde::Serialize;
use serde_json::value::RawValue;

use super::feed::{AssignmentChanges, EncodedItem};
use super::json::write;

/// Target size of a message.
const CHUNK_BYTES: usize = 1 << 20;
/// Upper bound on the size of an encoded key.
const KEY_BYTES: usize = 64;

// An item is made of a stored object, and at most the rule of another. So each fits into a message.
const _: () = assert!(2 * mesh_store::MAX_BYTES < MAX_MESSAGE);

/// A [`Batch`](mesh_model::assignment::Batch) of already encoded items.
#[derive(Default, Serialize)]
struct Chunk<'a> {
    set: Vec<Cow<'a, RawValue>>,
    gone: &'a [ItemKey],
    more: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    differing: Option<&'a [u16]>,
}

/// Splits changes into at least one message, each a [`Batch`](mesh_model::assignment::Batch) as JSON. `json` encodes an item for the receiving node.
pub(super) fn split<'a>(
    changes: &'a AssignmentChanges,
    json: impl Fn(&'a EncodedItem) -> Cow<'a, RawValue>,
) -> Vec<Bytes> {
    let mut bodies = Vec::new();
    let (mut chunk, mut bytes) = (Chunk { differing: changes.differing.as_deref(), ..Chunk::default() }, 0);
    for gone in changes.gone.chunks(CHUNK_BYTES / KEY_BYTES) {
        if !chunk.gone.is_empty() {
            bodies.push(write(&Chunk { more: true, ..std::mem::take(&mut chunk) }));
        }
        (chunk.gone, bytes) = (gone, gone.len() * KEY_BYTES);
    }
    for encoded in &changes.set {
        let json = json(encoded);
        let size = json.get().len();
        if bytes > 0 && bytes + size > CHUNK_BYTES {
            bodies.push(write(&Chunk { more: true, ..std::mem::take(&mut chunk) }));
            bytes = 0;
        }
        bytes += size;
        chunk.set.push(json);
    }
    bodies.push(write(&Chunk { more: changes.more, ..chunk }));
    bodies
}
