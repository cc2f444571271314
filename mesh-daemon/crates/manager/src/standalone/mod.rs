//! Standalone containers: tasks without a service, which a node creates and removes for its user.

mod change;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_cluster::rpc::{Code, RpcError};
use mesh_model::id::{NodeId, TaskId};
use mesh_model::meta::Annotations;
use mesh_model::network::{HOST, Network};
use mesh_model::service::{Endpoint, EndpointSpec, Port, PublishMode};
use mesh_model::standalone::{Attachment, ContainerOptions, ContainerRequest, MIN_ID_PREFIX, Standalone};
use mesh_model::state::TaskState;
use mesh_model::task::{NetworkAttachmentSpec, RestartCondition, RestartPolicy, Task, TaskSpec, TaskStatus};
use mesh_store::{Error, Key, Object as _, Store, Tables, Tx, WatchEvent, is_mac_taken};

use super::action::Action;

/// A watch returns the current status after this time.
const WATCH_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number per node, so that a compromised node cannot fill the store.
const MAX_OF_NODE: usize = 1000;
/// Maximum total size per node, as JSON.
const MAX_BYTES_OF_NODE: usize = 16 << 20;

/// The standalone containers among tasks.
pub(super) fn among<'a>(tasks: impl IntoIterator<Item = &'a Arc<Task>>) -> impl Iterator<Item = TaskId> {
    tasks.into_iter().filter(|task| task.service_id.is_none()).map(|task| task.id)
}

/// Deletes a finished task that was removed or has `--rm`, and any task whose node is gone.
pub(super) fn plan(view: &Tables, task: TaskId) -> Option<Action> {
    let task = view.tasks().get(task)?;
    // The client of a one-off container reads its error first.
    let is_unwanted = task.auto_remove && task.one_off.is_none() || task.desired_state == TaskState::Remove;
    // An unassigned task never gets a final status.
    let is_over = task.status.state.is_terminal()
        || (task.desired_state == TaskState::Remove && task.status.state < TaskState::Assigned);
    let node_is_gone = task.node_id.is_none_or(|node| view.nodes().get(node).is_none());
    (node_is_gone || (is_unwanted && is_over)).then_some(Action::Remove(task.id))
}

/// Executes a node's request and returns the task's status.
///
/// # Errors
///
/// If the container cannot be created, or belongs to another node.
pub async fn execute(
    store: &Store,
    node: NodeId,
    container_request: ContainerRequest,
    now: Timestamp,
) -> Result<TaskStatus, RpcError> {
    match container_request {
        ContainerRequest::Make(wanted) => create(store, node, *wanted, ContainerOptions::default(), now).await,
        ContainerRequest::MakeWith(wanted, options) => create(store, node, *wanted, options, now).await,
        ContainerRequest::Change(task, change) => change::execute(store, node, task, &change, now).await,
        ContainerRequest::Start(task) => set_desired_state(store, node, task, TaskState::Running, now).await,
        ContainerRequest::Remove(task) => set_desired_state(store, node, task, TaskState::Remove, now).await,
        ContainerRequest::Watch(task, least) => {
            // Return an allocation error instead of waiting.
            let is_reached = |task: &Task| task.status.state >= least || !task.status.err.is_empty();
            Ok(watch(store, node, task, is_reached).await?.status.clone())
        }
    }
}

async fn create(
    store: &Store,
    node: NodeId,
    wanted: Standalone,
    options: ContainerOptions,
    now: Timestamp,
) -> Result<TaskStatus, RpcError> {
    let view = store.fresh_view().await.map_err(refused)?;
    let mut task = Task { options, ..task(&view, node, wanted, now)? };
    change::record_network_names(&view, &mut task);
    let made = store.update(|tx| make(tx, node, &task)).await;
    made.map_err(refused).map(|()| task.status)
}

fn refused(error: Error) -> RpcError {
    let code = if matches!(error, Error::Refused(_)) { Code::ResourceExhausted } else { Code::Unavailable };
    RpcError::new(code, error.to_string())
}

/// Validates a standalone container and converts it into a task.
fn task(view: &Tables, node: NodeId, wanted: Standalone, now: Timestamp) -> Result<Task, RpcError> {
    // A node may read only the payloads of its service tasks.
    if !wanted.container.secrets.is_empty() || !wanted.container.configs.is_empty() {
        let text = "secrets and configs are only available to services, not to standalone containers";
        return Err(RpcError::new(Code::PermissionDenied, text));
    }
    if let Some(label) = wanted.container.labels.keys().find(|label| mesh_base::access_rule::is_label(label)) {
        let text = format!("label {label:?} would have no effect on a standalone container: give it to its network");
        return Err(RpcError::new(Code::InvalidArgument, text));
    }
    ports_are_free(view, &wanted.ports)?;
    let networks = wanted.networks.iter().map(|wanted| attachment(view, wanted)).collect::<Result<_, _>>()?;
    let spec = TaskSpec {
        container: wanted.container,
        resources: wanted.resources,
        log_driver: wanted.log_driver,
        networks,
        restart: RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() },
        ..TaskSpec::default()
    };
    let mut task = Task::new(wanted.id, None, spec);
    task.annotations = Annotations::named(&wanted.name);
    task.node_id = Some(node);
    task.desired_state = TaskState::Ready;
    task.auto_remove = wanted.auto_remove;
    let spec = EndpointSpec { ports: wanted.ports.clone(), ..EndpointSpec::default() };
    task.endpoint = Some(Endpoint { spec, ports: wanted.ports, ..Endpoint::default() });
    "created".clone_into(&mut task.status.message);
    task.status.timestamp = now;
    Ok(task)
}

/// Rejects ports that conflict with an ingress port, which every node serves.
fn ports_are_free(view: &Tables, wanted: &[Port]) -> Result<(), RpcError> {
    let named = wanted.iter().filter(|port| port.published_port != 0);
    let wanted: BTreeSet<_> = named.map(|port| (port.protocol, port.published_port)).collect();
    for service in view.services().iter().filter(|_| !wanted.is_empty()) {
        let given = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
        let mut all =
            given.chain(&service.spec.endpoint.ports).filter(|port| port.publish_mode == PublishMode::Ingress);
        let Some(port) = all.find(|port| wanted.contains(&(port.protocol, port.published_port))) else { continue };
        let (number, name) = (port.published_port, &service.spec.annotations.name);
        let text = format!("Bind for :::{number} failed: port is already allocated to service {name} on all nodes");
        return Err(RpcError::new(Code::AlreadyExists, text));
    }
    Ok(())
}

fn attachment(view: &Tables, wanted: &Attachment) -> Result<NetworkAttachmentSpec, RpcError> {
    let name = &wanted.network;
    let by_id = || {
        let mut found =
            view.networks().iter().filter(|it| name.len() >= MIN_ID_PREFIX && it.id.to_string().starts_with(name));
        found.next().filter(|_| found.next().is_none())
    };
    let network = if name == HOST {
        Network::host()
    } else {
        let found = Network::table(view).by_name(name).next().or_else(by_id);
        let found = found.ok_or_else(|| RpcError::new(Code::NotFound, format!("network {name} not found")))?;
        if !found.spec.attachable {
            let text = format!("network {name} not manually attachable");
            return Err(RpcError::new(Code::PermissionDenied, text));
        }
        Network::clone(found)
    };
    Ok(NetworkAttachmentSpec {
        network_id: network.id,
        aliases: wanted.aliases.clone(),
        driver_options: Default::default(),
        addresses: wanted.addresses.clone(),
    })
}

/// Checks the node's limits on count and size.
fn check_quota(view: &Tables, node: NodeId, new: &Task) -> Result<(), Error> {
    let there = || {
        view.tasks()
            .by_key(Key::Node(node))
            .map(AsRef::as_ref)
            .filter(|task| task.service_id.is_none() && task.id != new.id)
    };
    if there().count() >= MAX_OF_NODE {
        return Err(Error::Refused(format!("this node has {MAX_OF_NODE} standalone containers already: remove some")));
    }
    let bytes: usize = there().chain([new]).map(|task| serde_json::to_vec(task).map_or(0, |json| json.len())).sum();
    if bytes > MAX_BYTES_OF_NODE {
        return Err(Error::Refused(format!(
            "the standalone containers of this node would take {bytes} bytes at the managers; the limit is {MAX_BYTES_OF_NODE}: remove some"
        )));
    }
    Ok(())
}

/// Creates the task. Idempotent.
fn make(tx: &mut Tx, node: NodeId, task: &Task) -> Result<(), Error> {
    if owned_task(tx, node, task.id).is_ok() {
        return Ok(());
    }
    // The node chooses the id, and with it the address by which packets find the task.
    if is_mac_taken(tx, task.id) {
        return Err(Error::Refused(format!(
            "the MAC address of task {} is in use: create the container again",
            task.id
        )));
    }
    check_quota(tx, node, task)?;
    let host = Network::host();
    let is_on_host = task.spec.networks.iter().any(|network| network.network_id == host.id);
    if is_on_host && tx.networks().get(host.id).is_none() {
        tx.create(host)?;
    }
    tx.create(task.clone())
}

fn owned_task(view: &Tables, node: NodeId, id: TaskId) -> Result<&Arc<Task>, RpcError> {
    let task = view.tasks().get(id).filter(|task| task.service_id.is_none() && task.node_id == Some(node));
    task.ok_or_else(|| RpcError::new(Code::NotFound, format!("task {id} is not a standalone container of this node")))
}

async fn set_desired_state(
    store: &Store,
    node: NodeId,
    task: TaskId,
    state: TaskState,
    now: Timestamp,
) -> Result<TaskStatus, RpcError> {
    let view = store.fresh_view().await.map_err(refused)?;
    let status = owned_task(&view, node, task)?.status.clone();
    store.update(|tx| Action::SetDesiredState { task, state }.apply(tx, now)).await.map_err(refused)?;
    Ok(status)
}

/// Returns the task once it satisfies the condition, or after [`WATCH_TIMEOUT`].
async fn watch(
    store: &Store,
    node: NodeId,
    task: TaskId,
    is_reached: impl Fn(&Task) -> bool,
) -> Result<Arc<Task>, RpcError> {
    let (mut view, mut watch) = store.watch();
    let until = tokio::time::sleep(WATCH_TIMEOUT);
    tokio::pin!(until);
    loop {
        let current = Arc::clone(owned_task(&view, node, task)?);
        if is_reached(&current) {
            return Ok(current);
        }
        let watch_event = tokio::select! {
            watch_event = watch.next() => watch_event,
            () = &mut until => return Ok(current),
        };
        match watch_event {
            Some(WatchEvent::Transaction(transaction)) => view = Arc::clone(&transaction.view),
            Some(WatchEvent::Resync) => (view, watch) = store.watch(),
            None => return Err(RpcError::new(Code::Unavailable, "this manager is shutting down")),
        }
    }
}
