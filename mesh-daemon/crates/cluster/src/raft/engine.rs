//! openraft's instance, and what it knows of a follower.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::{Instant as _, RaftMetrics};

use super::state_machine::StateMachine;
use super::types::{RaftId, Types};

pub(super) type Engine = openraft::Raft<Types, StateMachine>;

/// A follower's replication state, as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Follower {
    /// The match index; None until the follower has answered in this term.
    pub matched: Option<u64>,
    /// Time since its last response; None if there was none in this term.
    pub silent: Option<Duration>,
}

impl Follower {
    pub(super) fn all(metrics: &RaftMetrics<Types>) -> BTreeMap<RaftId, Self> {
        let silence = |id: &RaftId| metrics.heartbeat.as_ref()?.get(id)?.as_ref().map(|at| at.elapsed());
        let matched = metrics.replication.iter().flatten();
        let follower = |(id, log_id): (&RaftId, &Option<super::types::LogId>)| {
            (*id, Self { matched: log_id.map(|log_id| log_id.index), silent: silence(id) })
        };
        matched.filter(|(id, _)| **id != metrics.id).map(follower).collect()
    }
}
