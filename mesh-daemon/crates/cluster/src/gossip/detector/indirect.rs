//! Finds the members that answer only through others. SWIM counts them as alive, but this node cannot send them traffic.

use std::collections::HashMap;

use foca::{Message, ProbeNumber};

use super::{Identity, NodeKey};

/// Consecutive probes without a direct ack after which the path to a member counts as broken.
const MAX_MISSES: u8 = 3;

/// For each member that has missed a direct ack: the last such probe, and how many there were in a row.
#[derive(Default)]
pub(super) struct IndirectAcks(HashMap<NodeKey, (ProbeNumber, u8)>);

impl IndirectAcks {
    /// Takes a message from a member, and returns whether a verdict has changed. A direct ack counts however late it is, so a slow
    /// path is no broken one.
    pub(super) fn follow(&mut self, from: NodeKey, message: &Message<Identity>) -> bool {
        match message {
            Message::Ack(_) => self.0.remove(&from).is_some_and(|(_, misses)| misses >= MAX_MISSES),
            Message::ForwardedAck { origin, probe_number } => {
                if self.0.len() >= super::MAX_MEMBERS && !self.0.contains_key(&origin.node) {
                    return false;
                }
                let (last, misses) = self.0.entry(origin.node).or_insert((*probe_number, 1));
                // Up to three members forward an ack for one probe.
                let is_new = std::mem::replace(last, *probe_number) != *probe_number;
                *misses = misses.saturating_add(is_new.into());
                is_new && *misses == MAX_MISSES
            }
            _ => false,
        }
    }

    pub(super) fn is_indirect(&self, node: NodeKey) -> bool {
        self.0.get(&node).is_some_and(|(_, misses)| *misses >= MAX_MISSES)
    }

    pub(super) fn forget(&mut self, node: NodeKey) {
        self.0.remove(&node);
    }
}
