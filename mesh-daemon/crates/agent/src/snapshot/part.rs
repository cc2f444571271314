//! A value that one component writes, and that all others read or wait on.

use tokio::sync::watch;

/// A part of the agent's status. Its owner is the component that holds the [writer](Self::writer).
#[derive(Clone, Default)]
pub(crate) struct Part<T>(watch::Sender<T>);

impl<T> Part<T> {
    /// The owner waits while the result is held. Never hold those of two parts at once, so that there is no order of locks to keep.
    pub(crate) fn read(&self) -> watch::Ref<'_, T> {
        self.0.borrow()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<T> {
        self.0.subscribe()
    }

    pub(crate) async fn until(&self, is_so: impl FnMut(&T) -> bool) {
        // Cannot fail: `self` owns a sender.
        let _is_so = self.subscribe().wait_for(is_so).await.is_ok();
    }

    /// Only the code that starts the owner calls this, and the snapshot for what the node itself writes.
    pub(crate) fn writer(&self) -> watch::Sender<T> {
        self.0.clone()
    }

    pub(super) fn reset(&self)
    where
        T: Default,
    {
        self.0.send_replace(T::default());
    }
}

/// Publishes a field of a value. Wakes nobody unless the field changes: a thousand runners may be waiting.
pub(crate) fn set_field<T, F: PartialEq>(sender: &watch::Sender<T>, field: impl FnOnce(&mut T) -> &mut F, now: F) {
    sender.send_if_modified(|value| {
        let field = field(value);
        std::mem::replace(field, now) != *field
    });
}

/// Publishes a value if it changed.
pub(crate) fn set_if_changed<T: PartialEq>(sender: &watch::Sender<T>, now: T) {
    set_field(sender, |value| value, now);
}
