//! Traffic statistics per service and per local task, and their labels.
//!
//! A service is counted on the ingress node, a task on its own node. Summed over all nodes, each packet counts once for
//! its service and once for its task.

use crate::abi::{Field, Value};
use crate::addr::Mac;

shared! {
    /// Element of the per-CPU array `STATS`. Number 0 is shared by all that have no element of their own.
    pub struct TrafficStats {
        /// Frames received: by a service's frontends on this node, or by a task's link.
        pub packets: u64,
        /// Their bytes, link layer included. Segments that travel as one frame count as one.
        pub bytes: u64,
        /// Reply frames from a task to clients of its service.
        pub replies: u64,
        /// Their bytes.
        pub reply_bytes: u64,
        /// New flows, counted on the task's node.
        pub flows: u64,
    }

    /// Element of `STATS_LABELS`: the owner of the `STATS` element with the same index. No program reads it.
    pub struct StatsLabel {
        /// Name of the service.
        pub service: Name,
        /// Its network.
        pub vni: u32,
        /// Link-layer address of the task; zero for the service as a whole.
        pub task: Mac,
        /// Zero.
        pub pad: [u8; 2],
    }
}

plain_struct! {
    /// A name, cut to what fits.
    pub struct Name {
        /// UTF-8, the rest zero.
        pub bytes: [u8; 64],
    }
}

impl Field for Name {
    fn value(&self) -> Value<'_> {
        Value::Name(self.as_str())
    }
}

impl Name {
    /// From text; what does not fit is cut off.
    pub fn new(text: &str) -> Self {
        let mut bytes = [0; 64];
        let mut end = text.len().min(bytes.len());
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        bytes[..end].copy_from_slice(&text.as_bytes()[..end]);
        Self { bytes }
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        let end = self.bytes.iter().position(|byte| *byte == 0).unwrap_or(self.bytes.len());
        core::str::from_utf8(&self.bytes[..end]).unwrap_or("?")
    }
}
