//! Actions: the store changes that controllers plan.
//!
//! Each action is checked against the state at the time of the write. A stale action is skipped; its controller plans
//! again after every change.

use crate::model::id::{NetworkId, NodeId, ServiceId, TaskId};
use crate::model::meta::Version;
use crate::model::network::Network;
use crate::model::resources::GenericResource;
use crate::model::service::{Endpoint, JobStatus, Service, UpdateState, UpdateStatus};
use crate::model::state::{Actor, TaskState};
use crate::model::task::{NetworkAttachment, Task};
use crate::store::{Error, MAX_BYTES, Tx};

use jiff::Timestamp;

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
    /// Deletes a task.
    Remove(TaskId),
    /// Sets a service's update status.
    Update {
        /// The service.
        service: ServiceId,
        /// The new status.
        status: UpdateStatus,
    },
    /// Rolls a service back to its previous spec.
    RollBack {
        /// The service.
        service: ServiceId,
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
    /// Stores a network's VNI and subnets.
    Network(Box<Network>),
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
    },
    /// Records why a task is pending or is not restarted.
    SetMessage {
        /// The task.
        task: TaskId,
        /// The reason.
        reason: String,
    },
    /// Rejects a task that no longer fits its node.
    Evict {
        /// The task.
        task: TaskId,
        /// The reason.
        reason: String,
    },
    /// Orphans a task whose node is removed or has been down for too long.
    Orphan(TaskId),
}

impl Action {
    /// Applies the action, unless it is stale.
    ///
    /// # Errors
    ///
    /// If the transaction exceeds its limits.
    pub fn apply(&self, tx: &mut Tx, now: Timestamp) -> Result<(), Error> {
        match self {
            Self::Create(task) => create(tx, task),
            Self::SetDesiredState { task, state } => set_desired_state(tx, *task, *state),
            Self::Replace { old, new } => {
                if tx.tasks().get(*old).is_none() {
                    return Ok(());
                }
                set_desired_state(tx, *old, TaskState::Shutdown)?;
                create(tx, new)
            }
            Self::Remove(task) => ignore_not_found(tx.remove::<Task>(*task)),
            Self::Update { service, status } => {
                on_service(tx, *service, |service| service.update_status = Some(status.clone()))
            }
            Self::RollBack { service, message } => on_service(tx, *service, |service| roll_back(service, message, now)),
            Self::Job { service, status } => on_service(tx, *service, |service| service.job_status = Some(*status)),
            Self::Network(network) => match tx.networks().get(network.id) {
                Some(there) if !there.is_numbered() => {
                    tx.modify::<Network>(network.id, |there| copy_allocation(there, network))
                }
                Some(_) | None => Ok(()),
            },
            // Skip an unchanged error: each write would trigger another pass, which would write it again.
            Self::NetworkRefused { network, reason } => match tx.networks().get(*network) {
                Some(there) if there.allocation_error != *reason => {
                    tx.modify::<Network>(*network, |network| network.allocation_error.clone_from(reason))
                }
                Some(_) | None => Ok(()),
            },
            Self::Endpoint { service, endpoint } => on_service(tx, *service, |service| {
                service.endpoint = Some(endpoint.clone());
                service.allocation_error.clear();
            }),
            Self::ServiceRefused { service, reason } => match tx.services().get(*service) {
                Some(there) if there.allocation_error != *reason => {
                    on_service(tx, *service, |service| service.allocation_error.clone_from(reason))
                }
                Some(_) | None => Ok(()),
            },
            Self::Addresses { task, networks, endpoint } => {
                move_task(tx, *task, Actor::Allocator, TaskState::Pending, now, |task| {
                    task.networks.clone_from(networks);
                    task.endpoint.clone_from(endpoint);
                    "pending task scheduling".clone_into(&mut task.status.message);
                    task.status.err.clear();
                })
            }
            Self::Reattach { task, version, networks } => reattach(tx, *task, *version, networks),
            Self::Assign { task, node, resources } => {
                move_task(tx, *task, Actor::Scheduler, TaskState::Assigned, now, |task| {
                    task.node_id = Some(*node);
                    task.generic_resources.clone_from(resources);
                    "scheduler assigned task to node".clone_into(&mut task.status.message);
                    task.status.err.clear();
                })
            }
            Self::SetMessage { task, reason } => match tx.tasks().get(*task) {
                Some(there) if there.status.err != *reason => {
                    tx.modify::<Task>(*task, |task| task.status.err.clone_from(reason))
                }
                Some(_) | None => Ok(()),
            },
            Self::Evict { task, reason } => move_task(tx, *task, Actor::Enforcer, TaskState::Rejected, now, |task| {
                reason.clone_into(&mut task.status.err);
                "task rejected by constraint enforcer".clone_into(&mut task.status.message);
            }),
            Self::Orphan(task) => move_task(tx, *task, Actor::Dispatcher, TaskState::Orphaned, now, |task| {
                "node is down or was removed".clone_into(&mut task.status.message);
            }),
        }
    }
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
            Self::Addresses { task, .. } | Self::Assign { task, .. } => Some(Self::SetMessage { task: *task, reason }),
            Self::Reattach { task, version, networks } => {
                networks.is_ok().then_some(Self::Reattach { task: *task, version: *version, networks: Err(reason) })
            }
            Self::SetDesiredState { .. }
            | Self::Remove(_)
            | Self::Update { .. }
            | Self::Job { .. }
            | Self::NetworkRefused { .. }
            | Self::ServiceRefused { .. }
            | Self::SetMessage { .. }
            | Self::Evict { .. }
            | Self::Orphan(_) => None,
        }
    }
}

fn create(tx: &mut Tx, task: &Task) -> Result<(), Error> {
    let service = task.service_id.filter(|service| tx.services().get(*service).is_some());
    // Skip a task planned for an outdated spec: the next pass creates a current one.
    let current = service
        .is_some_and(|id| tx.services().get(id).is_some_and(|service| service.spec_version == task.spec_version));
    if current { tx.create(task.clone()) } else { Ok(()) }
}

fn set_desired_state(tx: &mut Tx, task: TaskId, state: TaskState) -> Result<(), Error> {
    let fits = |task: &Task| Actor::Orchestrator.may_set_desired(task.desired_state, state);
    if tx.tasks().get(task).is_some_and(|task| fits(task)) {
        return tx.modify::<Task>(task, |task| task.desired_state = state);
    }
    Ok(())
}

fn reattach(
    tx: &mut Tx,
    task: TaskId,
    version: Version,
    networks: &Result<Vec<NetworkAttachment>, String>,
) -> Result<(), Error> {
    if tx.tasks().get(task).is_none_or(|task| task.meta.version != version) {
        return Ok(());
    }
    tx.modify::<Task>(task, |task| match networks {
        Ok(networks) => task.networks.clone_from(networks),
        Err(reason) => {
            task.spec.networks.retain(|spec| task.networks.iter().any(|has| has.network_id == spec.network_id));
            task.options.allocation_error.clone_from(reason);
        }
    })
}

fn move_task(
    tx: &mut Tx,
    task: TaskId,
    actor: Actor,
    to: TaskState,
    now: Timestamp,
    change: impl FnOnce(&mut Task),
) -> Result<(), Error> {
    if !tx.tasks().get(task).is_some_and(|task| actor.may_move(task.status.state, to)) {
        return Ok(());
    }
    tx.modify::<Task>(task, |task| {
        task.status.state = to;
        task.status.timestamp = now;
        change(task);
    })
}

fn on_service(tx: &mut Tx, service: ServiceId, change: impl FnOnce(&mut Service)) -> Result<(), Error> {
    ignore_not_found(tx.modify(service, change))
}

/// The same as a manual rollback, except for the message.
fn roll_back(service: &mut Service, message: &str, now: Timestamp) {
    let Some(previous) = service.previous_spec.take() else { return };
    service.spec = *previous;
    service.previous_spec_version = None;
    service.update_status = Some(UpdateStatus {
        state: UpdateState::RollbackStarted,
        started_at: Some(now),
        completed_at: None,
        message: message.to_owned(),
    });
}

fn copy_allocation(there: &mut Network, network: &Network) {
    there.vni = network.vni;
    there.subnets.clone_from(&network.subnets);
    there.driver_options.clone_from(&network.driver_options);
    there.allocation_error.clear();
}

/// A deleted object needs no change.
fn ignore_not_found(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(Error::NotFound { .. }) => Ok(()),
        other => other,
    }
}
