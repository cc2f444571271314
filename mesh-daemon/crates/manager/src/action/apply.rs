//! Writes an action to the store, unless the state has changed since it was planned.

use jiff::Timestamp;
use mesh_model::cluster::Cluster;
use mesh_model::history::Monitored;
use mesh_model::home::DATA_LABELS;
use mesh_model::id::{NetworkId, ServiceId, TaskId};
use mesh_model::meta::Labels;
use mesh_model::meta::Version;
use mesh_model::network::Network;
use mesh_model::reason::Reason;
use mesh_model::schedule::ScheduleStatus;
use mesh_model::service::{Service, UpdateState, UpdateStatus};
use mesh_model::state::{Actor, TaskState};
use mesh_model::task::{NetworkAttachment, Task, TaskStatus};
use mesh_model::volume_move::VolumeMove;
use mesh_store::{Error, Tx};
use mesh_volume::{Change, Grant};

use super::Action;

/// How many addresses of its removed tasks a service remembers.
const MAX_FORMER_ADDRESSES: usize = 256;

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
            Self::Replace { old, new } => replace(tx, *old, new),
            Self::GiveUp { task, reason } => give_up(tx, *task, reason),
            Self::Spare { task, may_return } => on_task(tx, *task, |task| task.may_return = *may_return),
            Self::Reinstate { task, successors } => reinstate(tx, *task, successors),
            Self::Remove(task) => ignore_not_found(tx.remove::<Task>(*task)),
            // Each new status begins or ends a rollout.
            Self::Update { service, version, status } => on_spec(tx, *service, *version, |service| {
                (service.update_status, service.rollout) = (Some(status.clone()), None);
            }),
            Self::Rollout { service, rollout } => {
                on_spec(tx, *service, rollout.version, |service| service.rollout = Some(*rollout))
            }
            Self::Monitor { task, seen } => monitor(tx, *task, *seen),
            Self::Confirm(task) => on_task(tx, *task, |task| (task.restored_at, task.is_unverified) = (None, false)),
            Self::LeaveBehind { task, is_left } => on_task(tx, *task, |task| task.is_left_behind = *is_left),
            Self::Relabel { task, labels } => on_task(tx, *task, |task| relabel(task, labels)),
            Self::Constrain { task, constraints } => {
                on_task(tx, *task, |task| task.spec.placement.constraints.clone_from(constraints))
            }
            Self::Move { service, last } => {
                on_service(tx, *service, |service| (service.last_move, service.movable) = (Some(*last), None))
            }
            Self::Verify(task) => on_task(tx, *task, |task| task.is_unverified = false),
            Self::Volumes(changes) => Change::apply_all(changes, tx).map(drop),
            Self::MoveVolumes { after, changes, stopped } => move_volumes(tx, after, changes, stopped),
            Self::ForgetMove(id) => ignore_not_found(tx.remove::<VolumeMove>(*id)),
            Self::RollBack { service, version, message } => roll_back(tx, *service, *version, message, now),
            Self::Job { service, status } => {
                on_spec(tx, *service, status.iteration, |it| it.job_status = Some(*status))
            }
            Self::Schedule { before, status, begins } => schedule(tx, before, status, begins.then_some(now)),
            Self::Network(network) => allocate_network(tx, network),
            Self::ReleaseNetwork(network) => release_network(tx, *network),
            Self::NetworkRefused { network, reason } => refuse_network(tx, *network, reason),
            Self::Endpoint { service, endpoint } => on_service(tx, *service, |service| {
                service.endpoint = Some(endpoint.clone());
                service.allocation_error.clear();
            }),
            Self::ServiceRefused { service, reason } => refuse_service(tx, *service, reason),
            Self::Addresses { task, networks, endpoint } => {
                move_task(tx, *task, Actor::Allocator, TaskState::Pending, now, |task| {
                    task.networks.clone_from(networks);
                    task.endpoint.clone_from(endpoint);
                    "pending task scheduling".clone_into(&mut task.status.message);
                    task.status.set_reason(None);
                })
            }
            Self::Reattach { task, version, networks } => reattach(tx, *task, *version, networks),
            Self::Assign { task, node, resources, grant } => {
                move_task(tx, *task, Actor::Scheduler, TaskState::Assigned, now, |task| {
                    task.node_id = Some(*node);
                    task.generic_resources.clone_from(resources);
                    Grant { stamp: task.stamp, clearance: task.clearance, notice: task.notice } = grant.clone();
                    "scheduler assigned task to node".clone_into(&mut task.status.message);
                    task.status.set_reason(None);
                })
            }
            Self::Reject { task, reason } => move_task(tx, *task, Actor::Scheduler, TaskState::Rejected, now, |task| {
                task.status.set_reason(Some(reason.clone()));
            }),
            Self::SetReason { task, reason } => set_reason(tx, *task, reason.as_ref()),
            Self::Adopt(task) => tx.create(Task::clone(task)),
            Self::End(task) => end(tx, *task, now),
            Self::Started { task, status } => start(tx, *task, status, now),
            Self::Orphan(task) => move_task(tx, *task, Actor::Dispatcher, TaskState::Orphaned, now, |task| {
                "node is down or was removed".clone_into(&mut task.status.message);
            }),
        }
    }
}

fn set_reason(tx: &mut Tx, task: TaskId, reason: Option<&Reason>) -> Result<(), Error> {
    match tx.tasks().get(task) {
        Some(there) if !has_text(there, reason) => tx.modify::<Task>(task, |it| it.status.set_reason(reason.cloned())),
        Some(_) | None => Ok(()),
    }
}

/// Whether a reason is stored already. It goes by the text, because some statuses have nothing else.
pub(crate) fn has_text(task: &Task, reason: Option<&Reason>) -> bool {
    task.status.err == reason.map(ToString::to_string).unwrap_or_default()
}

fn create(tx: &mut Tx, task: &Task) -> Result<(), Error> {
    if is_for_current_spec(tx, task) { tx.create(task.clone()) } else { Ok(()) }
}

/// A task that was planned for an outdated spec is skipped: the next pass creates a current one.
fn is_for_current_spec(tx: &Tx, task: &Task) -> bool {
    task.service_id.and_then(|id| tx.services().get(id)).is_some_and(|it| it.spec_version == task.spec_version)
}

fn replace(tx: &mut Tx, old: TaskId, new: &Task) -> Result<(), Error> {
    // A slot with data may keep its spec.
    let keeps_spec = |old: &Task| old.spec_version == new.spec_version && new.spec.container.writes_shared_files();
    // Without its successor the old task would stop for nothing, and the slot would forget its restarts.
    if !tx.tasks().get(old).is_some_and(|old| keeps_spec(old) || is_for_current_spec(tx, new)) {
        return Ok(());
    }
    set_desired_state(tx, old, TaskState::Shutdown)?;
    tx.create(new.clone())
}

fn schedule(tx: &mut Tx, before: &Service, status: &ScheduleStatus, begin: Option<Timestamp>) -> Result<(), Error> {
    on_spec(tx, before.id, before.spec_version, |service| {
        if service.schedule_status == before.schedule_status {
            service.schedule_status = Some(status.clone());
            begin.into_iter().for_each(|now| service.begin_run(now));
        }
    })
}

fn move_volumes(tx: &mut Tx, after: &VolumeMove, changes: &[Change], stopped: &[TaskId]) -> Result<(), Error> {
    let is_seen = tx.volume_moves().get(after.id).is_some_and(|it| it.meta.version == after.meta.version);
    if !is_seen || !Change::apply_all(changes, tx)? {
        return Ok(());
    }
    tx.update(after.clone())?;
    stopped.iter().try_for_each(|task| set_desired_state(tx, *task, TaskState::Shutdown))
}

fn give_up(tx: &mut Tx, task: TaskId, reason: &str) -> Result<(), Error> {
    set_desired_state(tx, task, TaskState::Shutdown)?;
    ignore_not_found(tx.modify::<Task>(task, |task| {
        task.is_last_attempt = true;
        reason.clone_into(&mut task.status.err);
    }))
}

fn start(tx: &mut Tx, task: TaskId, status: &TaskStatus, now: Timestamp) -> Result<(), Error> {
    set_desired_state(tx, task, TaskState::Running)?;
    move_task(tx, task, Actor::Agent, TaskState::Running, now, |task| task.status.clone_from(status))
}

fn end(tx: &mut Tx, task: TaskId, now: Timestamp) -> Result<(), Error> {
    set_desired_state(tx, task, TaskState::Shutdown)?;
    move_task(tx, task, Actor::Agent, TaskState::Shutdown, now, |task| {
        "ended before the recovery".clone_into(&mut task.status.message);
        task.status.ports.clear();
        task.status.container.iter_mut().for_each(|container| container.pid = 0);
    })
}

/// The one case in which a desired state goes back.
fn reinstate(tx: &mut Tx, task: TaskId, successors: &[(TaskId, Version)]) -> Result<(), Error> {
    let is_same = |(id, version): &(TaskId, Version)| tx.tasks().get(*id).is_some_and(|it| it.meta.version == *version);
    if !tx.tasks().get(task).is_some_and(|task| task.is_spared()) || !successors.iter().all(is_same) {
        return Ok(());
    }
    // Removed, because `service ps` would show the newer task as that of the slot.
    successors.iter().try_for_each(|(id, _)| set_desired_state(tx, *id, TaskState::Remove))?;
    tx.modify::<Task>(task, |task| (task.desired_state, task.may_return) = (TaskState::Running, false))
}

fn relabel(task: &mut Task, labels: &Labels) {
    task.service_labels.retain(|name, _| !DATA_LABELS.contains(&name.as_str()));
    task.service_labels.extend(labels.clone());
}

/// A task is marked in the transaction that counts it, so it counts once.
fn monitor(tx: &mut Tx, id: TaskId, seen: Monitored) -> Result<(), Error> {
    let Some(task) = tx.tasks().get(id).filter(|task| task.monitored != Some(seen)).cloned() else { return Ok(()) };
    tx.modify::<Task>(id, |task| task.monitored = Some(seen))?;
    let Some(service) = task.service_id.filter(|_| seen == Monitored::Failed) else { return Ok(()) };
    on_spec(tx, service, task.spec_version, |service| {
        if let Some(rollout) = &mut service.rollout {
            (rollout.failures, rollout.last_failed) = (rollout.failures + 1, Some(id));
        }
    })
}

fn allocate_network(tx: &mut Tx, network: &Network) -> Result<(), Error> {
    match tx.networks().get(network.id) {
        Some(there) if there.vni.is_none() => tx.modify::<Network>(network.id, |there| copy_allocation(there, network)),
        Some(_) | None => Ok(()),
    }
}

fn release_network(tx: &mut Tx, network: NetworkId) -> Result<(), Error> {
    let Some(cluster) = tx.cluster().map(|cluster| cluster.id) else { return Ok(()) };
    tx.modify::<Cluster>(cluster, |cluster| cluster.retired_networks.retain(|retired| retired.id != network))
}

/// Skips an unchanged error: each write would trigger another pass, which would write it again.
fn refuse_network(tx: &mut Tx, network: NetworkId, reason: &str) -> Result<(), Error> {
    match tx.networks().get(network) {
        Some(there) if there.allocation_error != reason => {
            tx.modify::<Network>(network, |network| reason.clone_into(&mut network.allocation_error))
        }
        Some(_) | None => Ok(()),
    }
}

/// Skips an unchanged error too.
fn refuse_service(tx: &mut Tx, service: ServiceId, reason: &str) -> Result<(), Error> {
    match tx.services().get(service) {
        Some(there) if there.allocation_error != reason => {
            on_service(tx, service, |service| reason.clone_into(&mut service.allocation_error))
        }
        Some(_) | None => Ok(()),
    }
}

fn set_desired_state(tx: &mut Tx, task: TaskId, state: TaskState) -> Result<(), Error> {
    let fits = |task: &Task| Actor::Orchestrator.may_set_desired(task.desired_state, state);
    let Some(task) = tx.tasks().get(task).filter(|task| fits(task)).cloned() else { return Ok(()) };
    if state == TaskState::Remove {
        remember_addresses(tx, &task)?;
    }
    tx.modify::<Task>(task.id, |task| {
        task.history.has_written = task.has_written();
        task.desired_state = state;
    })
}

fn remember_addresses(tx: &mut Tx, task: &Task) -> Result<(), Error> {
    let has_http = task.status.container.as_ref().is_some_and(|container| !container.http_ports.is_empty());
    let Some(service) = task.service_id.filter(|_| has_http) else { return Ok(()) };
    on_service(tx, service, |service| {
        let former = &mut service.former_addresses;
        former.extend(crate::allocator::addresses(&task.networks));
        former.drain(..former.len().saturating_sub(MAX_FORMER_ADDRESSES));
    })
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

fn on_task(tx: &mut Tx, id: TaskId, change: impl FnOnce(&mut Task)) -> Result<(), Error> {
    ignore_not_found(tx.modify(id, change))
}

fn on_service(tx: &mut Tx, service: ServiceId, change: impl FnOnce(&mut Service)) -> Result<(), Error> {
    ignore_not_found(tx.modify(service, change))
}

/// Changes a service unless a user has replaced this version of its spec meanwhile.
fn on_spec(tx: &mut Tx, id: ServiceId, version: Version, change: impl FnOnce(&mut Service)) -> Result<(), Error> {
    let is_same = tx.services().get(id).is_some_and(|service| service.spec_version == version);
    if is_same { tx.modify(id, change) } else { Ok(()) }
}

/// The same as a manual rollback, except for the message.
fn roll_back(tx: &mut Tx, id: ServiceId, version: Version, message: &str, now: Timestamp) -> Result<(), Error> {
    on_spec(tx, id, version, |service| {
        let Some(previous) = service.previous_spec.take() else { return };
        service.spec = *previous;
        (service.previous_spec_version, service.rollout) = (None, None);
        service.update_status = Some(UpdateStatus {
            state: UpdateState::RollbackStarted,
            started_at: Some(now),
            completed_at: None,
            message: message.to_owned(),
        });
    })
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
