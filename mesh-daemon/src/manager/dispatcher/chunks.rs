//! Cuts what a node is to be told into messages that it can read.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde_json::value::RawValue;

use super::feed::{AssignmentChanges, EncodedItem};
use super::session::write;
use crate::cluster::rpc::MAX_MESSAGE;
use crate::model::assignment::ItemKey;

/// A message aims at so many bytes.
const CHUNK_BYTES: usize = 1 << 20;
/// The name of an item takes so many bytes at most.
const KEY_BYTES: usize = 64;
/// An item has so many bytes at most: the rest of a message is for what is around it.
pub(super) const MAX_ITEM: usize = MAX_MESSAGE - 4096;

/// News, cut.
#[derive(Default)]
pub(super) struct Chunks {
    /// At least one; each a [`Batch`](crate::model::assignment::Batch) as JSON.
    pub(super) bodies: Vec<Bytes>,
    /// What fits no message, and how many bytes it has.
    pub(super) unfit: Vec<(Arc<EncodedItem>, usize)>,
}

/// A [`Batch`](crate::model::assignment::Batch), of items that are written already.
#[derive(Default, Serialize)]
struct Chunk<'a> {
    set: Vec<Cow<'a, RawValue>>,
    gone: &'a [ItemKey],
    more: bool,
}

/// Cuts news; `json` has an item as this node reads it.
pub(super) fn split<'a>(changes: &'a AssignmentChanges, json: impl Fn(&'a EncodedItem) -> Cow<'a, RawValue>) -> Chunks {
    let mut cut = Chunks::default();
    let (mut chunk, mut bytes) = (Chunk::default(), 0);
    for gone in changes.gone.chunks(CHUNK_BYTES / KEY_BYTES) {
        if !chunk.gone.is_empty() {
            cut.bodies.push(write(&Chunk { more: true, ..std::mem::take(&mut chunk) }));
        }
        (chunk.gone, bytes) = (gone, gone.len() * KEY_BYTES);
    }
    for told in &changes.set {
        let json = json(told);
        let size = json.get().len();
        if size > MAX_ITEM {
            cut.unfit.push((Arc::clone(told), size));
            continue;
        }
        if bytes > 0 && bytes + size > CHUNK_BYTES {
            cut.bodies.push(write(&Chunk { more: true, ..std::mem::take(&mut chunk) }));
            bytes = 0;
        }
        bytes += size;
        chunk.set.push(json);
    }
    cut.bodies.push(write(&chunk));
    cut
}
