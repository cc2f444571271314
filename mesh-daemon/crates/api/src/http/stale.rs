//! Notes that a response is built from a replica that may lag.

use std::cell::Cell;

tokio::task_local! {
    /// Whether the current response is built from a replica that may lag.
    static STALE: Cell<bool>;
}

/// Marks the current response as possibly stale.
pub(crate) fn mark_stale() {
    // Fails only outside a request.
    let _ = STALE.try_with(|stale| stale.set(true));
}

/// Whether the current response may be stale.
pub(crate) fn is_stale() -> bool {
    STALE.try_with(Cell::get).unwrap_or(false)
}

/// Builds a response, and tells whether it is stale.
pub(crate) async fn watch<R>(respond: impl Future<Output = R>) -> (R, bool) {
    STALE.scope(Cell::new(false), async { (respond.await, is_stale()) }).await
}
