//! What the orchestrator remembers. It is stored in tasks and services, so that every leader decides alike.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::id::{NodeId, TaskId};
use super::meta::Version;

/// What happened in a slot under one spec version. A task inherits it from its predecessor, which may be deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotHistory {
    /// The number of restarts.
    pub restarts: u64,
    /// When the latest ones happened, if the restart policy has a window.
    pub restarted_at: Vec<Timestamp>,
    /// Where and when the latest tasks failed.
    pub failures: Vec<(NodeId, Timestamp)>,
    /// When the first predecessor ended by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_failure: Option<Timestamp>,
    /// Whether a node has prepared a predecessor, which wrote files.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_prepared: bool,
    /// Whether the task, which writes files, or a predecessor had run when it was told to stop. One that was cancelled ends alike.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_written: bool,
}

/// What an update knows of a task that it monitors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Monitored {
    /// It began to run at this time.
    RunningSince(Timestamp),
    /// It ended early, and is among the [failures](Rollout::failures).
    Failed,
}

/// The counts of the update or rollback in progress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rollout {
    /// The spec version that it rolls out.
    pub version: Version,
    /// The slots that were outdated at its start.
    pub slots: u64,
    /// The slots whose first new task ended within its monitoring period.
    pub failures: u64,
    /// The last of those tasks.
    pub last_failed: Option<TaskId>,
}

/// The last move of a service that is rebalanced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The task that it created.
    pub task: TaskId,
    /// When it began.
    pub begun: Timestamp,
    /// Consecutive failed moves before it.
    pub failures: u32,
    /// The node that it has taken a task from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<super::id::NodeId>,
}

/// A replica that may move without a label, because its node has just found no long-lived connection in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Movable {
    /// Its task.
    pub task: TaskId,
    /// When that finding is too old.
    pub until: Timestamp,
}
