//! Watches: the events of every transaction, in order.

use std::sync::Arc;

use tokio::sync::broadcast;

use super::View;
use super::object::AnyObject;

/// A change of one object.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The object was created.
    Created(AnyObject),
    /// The object was updated.
    Changed {
        /// The old value.
        before: AnyObject,
        /// The new value.
        after: AnyObject,
    },
    /// The object was removed.
    Removed(AnyObject),
}

impl Event {
    /// The new value, or the last value of a removed object.
    #[must_use]
    pub fn object(&self) -> &AnyObject {
        match self {
            Self::Created(object) | Self::Changed { after: object, .. } | Self::Removed(object) => object,
        }
    }
}

/// An applied transaction.
pub struct Transaction {
    /// The view after the transaction.
    pub view: View,
    /// The changes, in no particular order.
    pub events: Vec<Event>,
}

/// An item of a [`Watch`].
#[derive(Clone)]
pub enum WatchEvent {
    /// The next transaction, without a gap.
    Transaction(Arc<Transaction>),
    /// Transactions were missed, or a snapshot was restored: take a new view and reconcile everything.
    Resync,
}

/// A subscription to the store's transactions.
pub struct Watch {
    receiver: broadcast::Receiver<WatchEvent>,
}

impl Watch {
    pub(super) fn new(receiver: broadcast::Receiver<WatchEvent>) -> Self {
        Self { receiver }
    }

    /// Waits for the next event; None when the store is dropped.
    pub async fn next(&mut self) -> Option<WatchEvent> {
        match self.receiver.recv().await {
            Ok(watch_event) => Some(watch_event),
            Err(broadcast::error::RecvError::Lagged(_)) => Some(self.resync()),
            Err(broadcast::error::RecvError::Closed) => None,
        }
    }

    /// The next event, if one is queued.
    pub fn try_next(&mut self) -> Option<WatchEvent> {
        match self.receiver.try_recv() {
            Ok(watch_event) => Some(watch_event),
            Err(broadcast::error::TryRecvError::Lagged(_)) => Some(self.resync()),
            Err(broadcast::error::TryRecvError::Empty | broadcast::error::TryRecvError::Closed) => None,
        }
    }

    /// The number of queued events. Above [`WATCH_BATCHES`](super::WATCH_BATCHES) the oldest are lost.
    #[must_use]
    pub fn backlog(&self) -> usize {
        self.receiver.len()
    }

    /// Skips the queued events, which a new view already includes.
    fn resync(&mut self) -> WatchEvent {
        self.receiver = self.receiver.resubscribe();
        WatchEvent::Resync
    }
}
