//! The leader's stream to a node that sends or takes the files of volumes.

use bytes::Bytes;
use futures_util::StreamExt as _;
use mesh_cluster::move_messages::Signal;
use mesh_cluster::rpc::Stream;
use mesh_model::node::Node;
use mesh_requests::{Channel, queue};
use tokio::sync::mpsc;

use super::term::Term;

pub(super) enum Failure {
    /// Another attempt may succeed.
    Broken(String),
    /// A node cannot go on.
    Refused(String),
}

/// A stream to a node.
pub(super) struct Link {
    node: String,
    down: mpsc::Sender<Bytes>,
    up: Stream<Bytes>,
}

impl Link {
    pub(super) async fn open(term: &Term, node: &Node, request: &Channel) -> Result<Self, Failure> {
        let ((down, messages), name) = (queue(), node.name().to_owned());
        match term.nodes.transfer(node.id, request, messages).await {
            Ok(up) => Ok(Self { node: name, down, up }),
            Err(error) => Err(Failure::Broken(format!("node {name}: {}", error.text))),
        }
    }

    /// Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Bytes, Failure> {
        let node = &self.node;
        match self.up.next().await {
            Some(Ok(message)) => match Signal::decode(&message) {
                Some(Signal::Failed(why)) => Err(Failure::Refused(format!("node {node}: {why}"))),
                Some(_) | None => Ok(message),
            },
            Some(Err(error)) => Err(Failure::Broken(format!("node {node}: {}", error.text))),
            None => Err(Failure::Broken(format!("node {node} has closed the connection"))),
        }
    }

    pub(super) async fn signal(&mut self) -> Result<Signal, Failure> {
        Signal::decode(&self.next().await?).ok_or_else(|| self.out_of_turn())
    }

    pub(super) async fn done(&mut self) -> Result<(), Failure> {
        if let Signal::Done = self.signal().await? { Ok(()) } else { Err(self.out_of_turn()) }
    }

    /// Ends only if the node says anything.
    pub(super) async fn silence(&mut self) -> Failure {
        self.next().await.err().unwrap_or_else(|| self.out_of_turn())
    }

    pub(super) async fn send(&mut self, message: Bytes) -> Result<(), Failure> {
        if self.down.send(message).await.is_ok() { Ok(()) } else { Err(self.silence().await) }
    }

    pub(super) fn out_of_turn(&self) -> Failure {
        Failure::Refused(format!("node {} has sent a message out of turn", self.node))
    }
}
