//! Task states and the transitions that each component may make.
//!
//! States only advance within a run. [`Actor::may_move`] is the only transition table; any other transition is a bug.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The state of a task, in lifecycle order. The numbers are SwarmKit's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[repr(u16)]
pub enum TaskState {
    /// Made by an orchestrator; has no addresses yet.
    #[default]
    New = 0,
    /// Allocated; waits for the scheduler.
    Pending = 64,
    /// Assigned to a node, which has not accepted it yet.
    Assigned = 192,
    /// Accepted by the agent.
    Accepted = 256,
    /// The agent pulls the image and creates the container.
    Preparing = 320,
    /// Created; waits for the desired state `Running`.
    Ready = 384,
    /// Started, not yet healthy.
    Starting = 448,
    /// Runs and is healthy.
    Running = 512,
    /// Exited successfully.
    Complete = 576,
    /// Stopped at the orchestrator's request.
    Shutdown = 640,
    /// Ended with an error.
    Failed = 704,
    /// Could not be started on its node.
    Rejected = 768,
    /// A desired state only: stop the task and delete it with its slot.
    Remove = 800,
    /// Its node has been down for too long.
    Orphaned = 832,
}

impl TaskState {
    /// Every state, in order.
    pub const ALL: [Self; 14] = [
        Self::New,
        Self::Pending,
        Self::Assigned,
        Self::Accepted,
        Self::Preparing,
        Self::Ready,
        Self::Starting,
        Self::Running,
        Self::Complete,
        Self::Shutdown,
        Self::Failed,
        Self::Rejected,
        Self::Remove,
        Self::Orphaned,
    ];

    /// As Docker's API writes it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Remove => "remove",
            Self::Orphaned => "orphaned",
        }
    }

    /// Whether the task will never run again.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        self > Self::Running
    }

    /// Whether the task is assigned and not terminal, so that its agent advances it.
    #[must_use]
    pub fn is_on_node(self) -> bool {
        (Self::Assigned..=Self::Running).contains(&self)
    }
}

impl fmt::Display for TaskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// A component that changes task states.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Actor {
    /// Creates tasks and sets their desired state.
    Orchestrator,
    /// Allocates addresses and ports.
    Allocator,
    /// Assigns tasks to nodes.
    Scheduler,
    /// Runs tasks and reports their status.
    Agent,
    /// Orphans the tasks of lost nodes.
    Dispatcher,
}

impl Actor {
    /// Every actor.
    pub const ALL: [Self; 5] = [Self::Orchestrator, Self::Allocator, Self::Scheduler, Self::Agent, Self::Dispatcher];

    /// Whether this actor may make this change of the observed state. An agent may skip states, since reports are
    /// batched. False if the states are equal.
    #[must_use]
    pub fn may_move(self, from: TaskState, to: TaskState) -> bool {
        use TaskState::{Assigned, New, Orphaned, Pending, Rejected};
        match self {
            Self::Orchestrator => false, // it creates tasks in `New`, then only sets the desired state
            Self::Allocator => (from, to) == (New, Pending),
            Self::Scheduler => from == Pending && matches!(to, Assigned | Rejected),
            Self::Agent => from.is_on_node() && from < to && to <= Rejected,
            Self::Dispatcher => from.is_on_node() && to == Orphaned,
        }
    }

    /// Whether this actor may make this change of the desired state.
    #[must_use]
    pub fn may_set_desired(self, from: TaskState, to: TaskState) -> bool {
        use TaskState::{Complete, Ready, Remove, Running, Shutdown};
        match self {
            Self::Orchestrator => from < to && matches!(to, Ready | Running | Complete | Shutdown | Remove),
            Self::Allocator | Self::Scheduler | Self::Agent | Self::Dispatcher => false,
        }
    }
}
