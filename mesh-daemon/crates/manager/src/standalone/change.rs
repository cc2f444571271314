//! Changes of existing standalone containers. A new network enters the spec here; the allocator then adds its addresses.

use jiff::Timestamp;
use mesh_cluster::rpc::{Code, RpcError};
use mesh_model::id::{NetworkId, NodeId, TaskId};
use mesh_model::network::HOST_ID;
use mesh_model::standalone::{Attachment, BRIDGE, Bridge, ContainerChange, MAX_LINKS};
use mesh_model::state::TaskState;
use mesh_model::task::{NetworkAttachment, Task, TaskStatus};
use mesh_store::{Error, Store, Tables, Tx};

use super::{attachment, check_quota, owned_task, ports_are_free, refused};

/// Applies a change in one transaction.
pub(super) async fn execute(
    store: &Store,
    node: NodeId,
    id: TaskId,
    change: &ContainerChange,
    now: Timestamp,
) -> Result<TaskStatus, RpcError> {
    let write = |tx: &mut Tx| -> Result<Result<TaskStatus, RpcError>, Error> {
        let task = match owned_task(tx, node, id).and_then(|task| changed(tx, task, change, now)) {
            Ok(task) => task,
            Err(refusal) => return Ok(Err(refusal)),
        };
        if matches!(change, ContainerChange::Connect(_) | ContainerChange::Rename(_)) {
            check_quota(tx, node, &task)?;
        }
        tx.modify::<Task>(id, |stored| stored.clone_from(&task))?;
        Ok(Ok(task.status))
    };
    store.update(write).await.map_err(refused)?
}

fn changed(view: &Tables, task: &Task, change: &ContainerChange, now: Timestamp) -> Result<Task, RpcError> {
    if task.desired_state == TaskState::Remove {
        return Err(denied(format!("container {} is being removed", task.name())));
    }
    if task.one_off.is_some() {
        return Err(denied(format!("container {} belongs to a `meshctl run`, and runs once", task.name())));
    }
    let mut task = task.clone();
    // A disconnect may name the removed network by its id.
    if !matches!(change, ContainerChange::Disconnect(_)) {
        follow_recreated_networks(view, &mut task);
    }
    match change {
        ContainerChange::Renew(ended) if *ended == task.status.run => renew(view, &mut task, now)?,
        // A repeated or concurrent request.
        ContainerChange::Renew(_) => {}
        ContainerChange::Connect(wanted) => connect(view, &mut task, wanted)?,
        ContainerChange::Disconnect(network) => disconnect(view, &mut task, network)?,
        ContainerChange::Rename(name) => task.annotations.name.clone_from(name),
        ContainerChange::Restart(policy) => task.options.restart = *policy,
    }
    record_network_names(view, &mut task);
    Ok(task)
}

pub(super) fn record_network_names(view: &Tables, task: &mut Task) {
    let named = |id: NetworkId| {
        let current = view.networks().get(id).map(|network| &network.spec.annotations.name);
        Some((id, current.or(task.options.network_names.get(&id))?.clone()))
    };
    task.options.network_names = task.spec.networks.iter().filter_map(|spec| named(spec.network_id)).collect();
}

/// Replaces each removed network by the attachable one that has its name now, as after `stack rm` and `stack deploy`.
fn follow_recreated_networks(view: &Tables, task: &mut Task) {
    for (old, name) in task.options.network_names.iter().filter(|(id, _)| view.networks().get(**id).is_none()) {
        let Ok(new) = attachment(view, &Attachment { network: name.clone(), ..Attachment::default() }) else {
            continue;
        };
        let specs = task.spec.networks.iter_mut().map(|spec| &mut spec.network_id);
        let ids = specs.chain(task.networks.iter_mut().map(|network| &mut network.network_id));
        ids.filter(|id| **id == *old).for_each(|id| *id = new.network_id);
    }
}

fn denied(text: String) -> RpcError {
    RpcError::new(Code::PermissionDenied, text)
}

/// A stopped container reserves nothing, so its networks and ports are checked again.
fn renew(view: &Tables, task: &mut Task, now: Timestamp) -> Result<(), RpcError> {
    if let Some(gone) = task.spec.networks.iter().find(|it| view.networks().get(it.network_id).is_none()) {
        let name = task.options.network_names.get(&gone.network_id).cloned();
        let name = name.unwrap_or_else(|| gone.network_id.to_string());
        return Err(RpcError::new(Code::NotFound, format!("network {name} not found")));
    }
    task.endpoint.iter().try_for_each(|endpoint| ports_are_free(view, &endpoint.ports))?;
    task.networks.clear();
    task.desired_state = TaskState::Ready;
    let run = task.status.run.saturating_add(1);
    task.status = TaskStatus { run, timestamp: now, message: "created".to_owned(), ..TaskStatus::default() };
    Ok(())
}

/// Makes the link numbers explicit, so that the other links keep their names and MAC addresses.
fn number_links(task: &mut Task) -> Result<(), RpcError> {
    if task.spec.networks.iter().any(|network| network.network_id == HOST_ID) {
        return Err(host_is_fixed());
    }
    if task.options.bridge == Bridge::Fallback {
        task.options.bridge = if task.spec.networks.is_empty() { Bridge::Link(0) } else { Bridge::Detached };
    }
    for (index, network) in task.networks.iter_mut().enumerate() {
        network.link.get_or_insert(index);
    }
    Ok(())
}

fn host_is_fixed() -> RpcError {
    denied("the host network can only be chosen when a container is created, and excludes other networks".to_owned())
}

fn connect(view: &Tables, task: &mut Task, wanted: &Attachment) -> Result<(), RpcError> {
    number_links(task)?;
    let name = task.name();
    if task.spec.networks.len() + usize::from(task.bridge_link().is_some()) >= MAX_LINKS {
        return Err(denied(format!("container {name} is in {MAX_LINKS} networks already, which is the limit")));
    }
    let exists = || denied(format!("endpoint with name {name} already exists in network {}", wanted.network));
    task.options.allocation_error.clear();
    if wanted.network == BRIDGE {
        if task.bridge_link().is_some() {
            return Err(exists());
        }
        task.options.bridge = Bridge::Link(task.free_link());
        return Ok(());
    }
    let spec = attachment(view, wanted)?;
    if spec.network_id == HOST_ID {
        return Err(host_is_fixed());
    }
    if let Some(own) = task.spec.networks.iter().find(|network| network.network_id == spec.network_id) {
        // As in Docker, a container that does not run has no endpoint yet.
        let adds_nothing = *own == spec || (spec.aliases.is_empty() && spec.addresses.is_empty());
        return if adds_nothing && task.status.state != TaskState::Running { Ok(()) } else { Err(exists()) };
    }
    if task.status.state.is_terminal() {
        // Listed by `docker inspect`; the next run allocates the addresses.
        task.networks.push(NetworkAttachment {
            network_id: spec.network_id,
            addresses: Vec::new(),
            link: Some(task.free_link()),
            aliases: spec.aliases.clone(),
            driver_options: spec.driver_options.clone(),
        });
    }
    task.spec.networks.push(spec);
    Ok(())
}

fn disconnect(view: &Tables, task: &mut Task, network: &str) -> Result<(), RpcError> {
    number_links(task)?;
    if network == BRIDGE && task.bridge_link().is_some() {
        task.options.bridge = Bridge::Detached;
        return Ok(());
    }
    // The network of a stopped container may have been removed.
    let is_named = |id: &NetworkId| {
        let current = view.networks().get(*id).map(|it| &it.spec.annotations.name);
        id.to_string() == network || current.or(task.options.network_names.get(id)).is_some_and(|name| name == network)
    };
    let Some(id) = task.spec.networks.iter().map(|it| it.network_id).find(is_named) else {
        return Err(denied(format!("container {} is not connected to network {network}", task.name())));
    };
    task.spec.networks.retain(|it| it.network_id != id);
    task.networks.retain(|it| it.network_id != id);
    Ok(())
}
