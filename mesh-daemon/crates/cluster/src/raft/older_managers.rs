//! Keeps this manager apart from those that are older than [`OLDEST_PEER`].
//!
//! Version 0.4 names no format in its requests. But it has a [checkpoint](super::divergence) once its swarm has format 8, which no older manager
//! can be part of. A request with neither is refused. A 0.4 swarm whose format has not risen is thus refused too, and rightly: it still has an
//! older node, and its leader writes the forms that [`mesh_store::conversion`] removes.
//!
//! An older manager would accept the requests of this one. So they are [guarded](super::messages::Message::Guarded) wherever the receiver may
//! be one.

use std::time::Duration;

use mesh_model::format::{OLDEST_PEER, UPGRADE_STEP};
use mesh_store::{ProposeError, Tables};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::messages::{Envelope, Reply, Request};
use super::types::RaftMember;

/// For so long a refusal explains why this manager's requests fail. A further one is logged only after such a pause.
const REFUSAL_PERIOD: Duration = Duration::from_secs(30);

/// The refusals of one manager.
#[derive(Default)]
pub(super) struct OlderManagers {
    last_refused_at: Mutex<Option<Instant>>,
}

impl OlderManagers {
    /// The reply to a request that must not be handled.
    pub(super) fn refuse(&self, envelope: &Envelope) -> Option<Reply> {
        let is_accepted = envelope.format.map_or(envelope.checkpoint.is_some(), |format| format >= OLDEST_PEER);
        if is_accepted || is_query(&envelope.request) {
            return None;
        }
        if !self.has_refused_lately() {
            tracing::warn!(raft_id = envelope.from, "{}", ProposeError::OlderManager);
        }
        *self.last_refused_at.lock() = Some(Instant::now());
        Some(Reply::Failed(format!("the receiver runs a newer meshd, and refuses this manager: {UPGRADE_STEP}")))
    }

    /// Replaces the error of a request by its cause, if this manager is shut out of a swarm that has not been converted.
    pub(super) fn explain(&self, error: ProposeError, view: &Tables) -> ProposeError {
        let is_shut_out = view.lineage().is_none() && self.has_refused_lately();
        if is_shut_out && !matches!(error, ProposeError::Rejected(_)) { ProposeError::OlderManager } else { error }
    }

    fn has_refused_lately(&self) -> bool {
        self.last_refused_at.lock().is_some_and(|at| at.elapsed() < REFUSAL_PERIOD)
    }
}

/// Whether a request must be kept from a receiver that may be older. After a conversion, only the record of its node tells.
pub(super) fn needs_guard(envelope: &Envelope, receiver: &RaftMember, view: &Tables) -> bool {
    let is_recorded_as_older = view.nodes().get(receiver.node_id).is_some_and(|node| node.format() < OLDEST_PEER);
    !is_query(&envelope.request) && (envelope.checkpoint.is_none() || is_recorded_as_older)
}

/// A query changes nothing, and a new manager asks it before it has any state.
fn is_query(request: &Request) -> bool {
    matches!(request, Request::Ping | Request::Sync | Request::ReadIndex)
}
