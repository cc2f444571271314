//! The manager's side of relays: invites a node to open a stream, and waits for it.
//!
//! Workers run no gRPC server. For logs or exec, the manager sends an invitation in the node's session, and the node
//! opens a stream with the invitation's number.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_model::id::NodeId;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::service_traits::Stream;
use super::status::{Code, RpcError};
use crate::ca::Peer;

/// Maximum pending invitations.
const MAX_WAITING: usize = 1024;

/// The invitations of a manager.
#[derive(Clone)]
pub struct Relays {
    waiting: Arc<Mutex<HashMap<u64, PendingRelay>>>,
    draw: Arc<dyn Fn() -> u64 + Send + Sync>,
}

struct PendingRelay {
    node: NodeId,
    met: oneshot::Sender<RelayStreams>,
}

/// The node's stream, and the channel for the manager's stream to the node.
struct RelayStreams {
    up: Stream<Bytes>,
    down: oneshot::Sender<Stream<Bytes>>,
}

/// An invitation; it is withdrawn when this is dropped.
pub struct Invitation {
    relays: Relays,
    number: u64,
    met: oneshot::Receiver<RelayStreams>,
}

impl Relays {
    /// `draw` returns random invitation numbers, so that a late node cannot match a newer invitation.
    pub fn new(draw: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self { waiting: Arc::default(), draw: Arc::new(draw) }
    }

    /// Creates an invitation. The caller sends its number in the node's session.
    ///
    /// # Errors
    /// If too many invitations are waiting.
    pub fn invite(&self, node: NodeId) -> Result<Invitation, RpcError> {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= MAX_WAITING {
            return Err(RpcError::new(
                Code::ResourceExhausted,
                format!("too many pending streams to nodes: the limit is {MAX_WAITING}"),
            ));
        }
        let mut number = (self.draw)();
        while waiting.contains_key(&number) {
            number = number.wrapping_add(1);
        }
        let (sender, met) = oneshot::channel();
        waiting.insert(number, PendingRelay { node, met: sender });
        Ok(Invitation { relays: self.clone(), number, met })
    }

    /// Matches a node's stream `up` with its invitation, and returns the stream to the node.
    ///
    /// # Errors
    /// If the node was not invited, or the invitation was withdrawn.
    pub async fn open(&self, from: Peer, relay: u64, up: Stream<Bytes>) -> Result<Stream<Bytes>, RpcError> {
        let gone = || RpcError::new(Code::NotFound, "the stream invitation is unknown or has expired");
        let waiting = {
            let mut waiting = self.waiting.lock();
            match waiting.get(&relay) {
                Some(invitation) if invitation.node == from.node => waiting.remove(&relay),
                // Another node's invitation counts as unknown.
                _ => None,
            }
        };
        let (down, answer) = oneshot::channel();
        waiting.ok_or_else(gone)?.met.send(RelayStreams { up, down }).map_err(|_| gone())?;
        answer.await.map_err(|_| gone())
    }
}

impl Invitation {
    /// The number to send to the node.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Waits for the node; sends it `down`, and returns what it sends.
    ///
    /// # Errors
    /// If the node does not open the stream in time.
    pub async fn accept(mut self, down: Stream<Bytes>, deadline: Duration) -> Result<Stream<Bytes>, RpcError> {
        let late =
            || RpcError::new(Code::Unavailable, format!("the node has not opened the stream within {deadline:?}"));
        let arrival = timeout(deadline, &mut self.met).await.map_err(|_| late())?.map_err(|_| late())?;
        arrival.down.send(down).map_err(|_| RpcError::new(Code::Unavailable, "the node has closed the stream"))?;
        Ok(arrival.up)
    }
}

impl Drop for Invitation {
    fn drop(&mut self) {
        self.relays.waiting.lock().remove(&self.number);
    }
}
