//! Actions: the store changes that controllers plan.
//!
//! Each action is checked against the state at the time of the write. A stale action is skipped; its controller plans
//! again after every change.

mod apply;

use std::sync::Arc;

use mesh_model::history::{Monitored, Move, Rollout};
use mesh_model::id::{NetworkId, NodeId, ServiceId, TaskId, VolumeMoveId};
use mesh_model::meta::Labels;
use mesh_model::meta::Version;
use mesh_model::network::Network;
use mesh_model::reason::Reason;
use mesh_model::resources::GenericResource;
use mesh_model::schedule::ScheduleStatus;
use mesh_model::service::{Endpoint, JobStatus, Service, UpdateStatus};
use mesh_model::state::TaskState;
use mesh_model::task::{NetworkAttachment, Task, TaskStatus};
use mesh_model::volume_move::VolumeMove;
use mesh_store::{Error, MAX_BYTES};
use mesh_volume::{Change, Grant};

pub(crate) use self::apply::has_text;

/// One planned change of the store.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Creates a task.
    Create(Box<Task>),
    /// Sets a task's desired state.
    SetDesiredState {
        /// The task.
        task: TaskId,
        /// The state.
        state: TaskState,
    },
    /// Shuts a task down and creates its replacement.
    Replace {
        /// The task to shut down.
        old: TaskId,
        /// The replacement.
        new: Box<Task>,
    },
    /// Shuts down a task that has ended and gets no successor.
    GiveUp {
        /// The task.
        task: TaskId,
        /// Its error, with the reason.
        reason: String,
    },
    /// Sets [`Task::may_return`].
    Spare {
        /// The task.
        task: TaskId,
        /// The new value.
        may_return: bool,
    },
    /// Lets a spared task run on, and cancels its successors. A node that saw only the first half would start a second writer.
    Reinstate {
        /// The task.
        task: TaskId,
        /// The slot's live tasks, with the versions that have not started.
        successors: Vec<(TaskId, Version)>,
    },
    /// Deletes a task.
    Remove(TaskId),
    /// Sets a service's update status.
    Update {
        /// The service.
        service: ServiceId,
        /// The spec version that the status is about.
        version: Version,
        /// The new status.
        status: UpdateStatus,
    },
    /// Stores the counts with which an update starts.
    Rollout {
        /// The service.
        service: ServiceId,
        /// The counts.
        rollout: Rollout,
    },
    /// Records what an update has seen of a task, and counts a failure.
    Monitor {
        /// The task.
        task: TaskId,
        /// What was seen.
        seen: Monitored,
    },
    /// Clears [`Task::restored_at`] and [`Task::is_unverified`].
    Confirm(TaskId),
    /// Clears [`Task::is_unverified`].
    Verify(TaskId),
    /// Sets [`Task::is_left_behind`].
    LeaveBehind {
        /// The task.
        task: TaskId,
        /// The new value.
        is_left: bool,
    },
    /// Gives a task its service's [`mesh_model::home::DATA_LABELS`].
    Relabel {
        /// The task.
        task: TaskId,
        /// Those that the service has.
        labels: Labels,
    },
    /// Gives a task its service's constraints.
    Constrain {
        /// The task.
        task: TaskId,
        /// The constraints, which its node meets.
        constraints: Vec<String>,
    },
    /// Records a move of a service that is rebalanced.
    Move {
        /// The service.
        service: ServiceId,
        /// The move.
        last: Move,
    },
    /// Changes volumes, all or none.
    Volumes(Vec<Change>),
    /// Takes a step of a move of volumes, all of it or none.
    MoveVolumes {
        /// The move afterwards, with the version that was seen.
        after: Box<VolumeMove>,
        /// The changes of its volumes.
        changes: Vec<Change>,
        /// The tasks that it shuts down.
        stopped: Vec<TaskId>,
    },
    /// Deletes a move of volumes that has ended.
    ForgetMove(VolumeMoveId),
    /// Rolls a service back to its previous spec.
    RollBack {
        /// The service.
        service: ServiceId,
        /// The spec version that has failed.
        version: Version,
        /// The reason.
        message: String,
    },
    /// Starts a job iteration.
    Job {
        /// The service.
        service: ServiceId,
        /// The iteration.
        status: JobStatus,
    },
    /// Stores what has become of a scheduled job's runs, unless those have changed meanwhile.
    Schedule {
        /// The service, as it was planned from.
        before: Arc<Service>,
        /// Its new status.
        status: ScheduleStatus,
        /// Whether a run begins.
        begins: bool,
    },
    /// Stores a network's VNI and subnets.
    Network(Box<Network>),
    /// Forgets a removed network whose last task has ended.
    ReleaseNetwork(NetworkId),
    /// Records a network's allocation error.
    NetworkRefused {
        /// The network.
        network: NetworkId,
        /// The reason.
        reason: String,
    },
    /// Stores a service's allocated endpoint.
    Endpoint {
        /// The service.
        service: ServiceId,
        /// Its ports and addresses.
        endpoint: Endpoint,
    },
    /// Records a service's allocation error.
    ServiceRefused {
        /// The service.
        service: ServiceId,
        /// The reason.
        reason: String,
    },
    /// Stores a task's addresses and moves it to `Pending`.
    Addresses {
        /// The task.
        task: TaskId,
        /// Its addresses.
        networks: Vec<NetworkAttachment>,
        /// Its service's ports and addresses.
        endpoint: Option<Endpoint>,
    },
    /// Stores the attachments of a standalone container whose networks have changed.
    Reattach {
        /// The task.
        task: TaskId,
        /// The version of the task that the allocator saw.
        version: Version,
        /// Its attachments, or the reason why its new networks are dropped.
        networks: Result<Vec<NetworkAttachment>, String>,
    },
    /// Assigns a task to a node.
    Assign {
        /// The task.
        task: TaskId,
        /// The node.
        node: NodeId,
        /// The generic resources that it claims.
        resources: Vec<GenericResource>,
        /// What it gets for its volumes.
        grant: Grant,
    },
    /// Ends a pending task.
    Reject {
        /// The task.
        task: TaskId,
        /// Why.
        reason: Reason,
    },
    /// Records why a task waits.
    SetReason {
        /// The task.
        task: TaskId,
        /// The reason.
        reason: Option<Reason>,
    },
    /// Orphans a task whose node is removed or has been down for too long.
    Orphan(TaskId),
    /// Stores a task that its node runs, and that a recovery has lost.
    Adopt(Box<Task>),
    /// Records the end of a task that its node no longer has.
    End(TaskId),
    /// Records that a task has started since the recovered state was saved.
    Started {
        /// The task.
        task: TaskId,
        /// Its status.
        status: Box<TaskStatus>,
    },
}

impl Action {
    /// The action that reports this one's failure to the user. Its text is the same on every retry.
    #[must_use]
    pub fn refused(&self, why: &Error) -> Option<Self> {
        let reason = match (self, why) {
            (Self::Endpoint { endpoint, .. }, Error::TooManyBytes { .. }) => {
                format!(
                    "its {} published ports do not fit into the {MAX_BYTES} bytes of a service",
                    endpoint.ports.len()
                )
            }
            (_, Error::TooManyBytes { .. }) => format!("more than the {MAX_BYTES} bytes that fit into one transaction"),
            _ => why.to_string(),
        };
        match self {
            Self::Create(new) | Self::Replace { new, .. } => {
                new.service_id.map(|service| Self::ServiceRefused { service, reason })
            }
            Self::Endpoint { service, .. } | Self::RollBack { service, .. } => {
                Some(Self::ServiceRefused { service: *service, reason })
            }
            Self::Network(network) => Some(Self::NetworkRefused { network: network.id, reason }),
            Self::Addresses { task, .. } | Self::Assign { task, .. } => {
                Some(Self::SetReason { task: *task, reason: Some(Reason::Other(reason)) })
            }
            Self::Reattach { task, version, networks } => {
                networks.is_ok().then_some(Self::Reattach { task: *task, version: *version, networks: Err(reason) })
            }
            Self::SetDesiredState { .. }
            | Self::GiveUp { .. }
            | Self::Spare { .. }
            | Self::Reinstate { .. }
            | Self::Remove(_)
            | Self::Rollout { .. }
            | Self::Monitor { .. }
            | Self::Confirm(_)
            | Self::Verify(_)
            | Self::Volumes(_)
            | Self::MoveVolumes { .. }
            | Self::ForgetMove(_)
            | Self::LeaveBehind { .. }
            | Self::Relabel { .. }
            | Self::Constrain { .. }
            | Self::Move { .. }
            | Self::ReleaseNetwork(_)
            | Self::Update { .. }
            | Self::Job { .. }
            | Self::Schedule { .. }
            | Self::NetworkRefused { .. }
            | Self::ServiceRefused { .. }
            | Self::Reject { .. }
            | Self::SetReason { .. }
            | Self::Adopt(_)
            | Self::End(_)
            | Self::Started { .. }
            | Self::Orphan(_) => None,
        }
    }
}
