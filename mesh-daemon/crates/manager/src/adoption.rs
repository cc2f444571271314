//! Reconciles a recovered state with what the nodes run, so that tasks which are newer than a backup keep serving.
//!
//! An adopted task with another spec than its service's is replaced by an ordinary update. A node is trusted with no more than the
//! scheduler could have given it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_model::assignment::Inventory;
use mesh_model::container::ContainerSpec;
use mesh_model::https::PROXY_NETWORK_ID;
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::node::{Availability, Node};
use mesh_model::service::{Endpoint, Port, Service};
use mesh_model::state::TaskState;
use mesh_model::task::{NetworkAttachment, RestartCondition, Task, TaskSpec, TaskStatus};
use mesh_store::{Tables, is_current, is_mac_taken, node_matches, template};

use super::action::Action;
use super::allocator::{Allocator, addresses};

/// A slot of a service: its number, or 0 and its node.
type SlotKey = (Option<ServiceId>, u64, Option<NodeId>);

fn slot_key(task: &Task) -> SlotKey {
    (task.service_id, task.slot, task.node_id.filter(|_| task.slot == 0))
}

/// Ends the stored tasks that their nodes no longer have, and adopts their successors. No allocator may be at work meanwhile.
pub(super) fn plan(view: &Tables, inventories: &BTreeMap<NodeId, Inventory>) -> Vec<Action> {
    let Some(cluster) = view.cluster() else { return Vec::new() };
    // None if its node has not answered.
    let is_present = |task: &Task| Some(inventories.get(&task.node_id?)?.present.contains(&task.id));
    let unended = || view.tasks().iter().map(Arc::as_ref).filter(|task| !task.status.state.is_terminal());
    let (present, unconfirmed): (Vec<_>, Vec<_>) = unended().partition(|task| is_present(task) == Some(true));
    let (networks, services) = (view.networks().iter().map(Arc::as_ref), view.services().iter().map(Arc::as_ref));
    let mut allocator = Allocator::load(cluster, networks, services, present);
    // An address is given out again only once its task has ended.
    let former_holders: BTreeMap<_, _> = unconfirmed
        .into_iter()
        .flat_map(|task| addresses(&task.networks).into_iter().map(move |it| (it, task)))
        .collect();
    let (mut actions, mut slots) = (Vec::new(), BTreeMap::<SlotKey, Vec<&Task>>::new());
    for task in unended().filter(|task| task.desired_state <= TaskState::Running) {
        if is_present(task) == Some(false) && is_replaceable(view, task) {
            actions.push(Action::End(task.id));
        } else {
            slots.entry(slot_key(task)).or_default().push(task);
        }
    }
    let mut offers: Vec<_> =
        inventories.iter().flat_map(|(node, it)| it.tasks.iter().map(move |task| (*node, task))).collect();
    offers.sort_by_key(|(_, task)| Reverse(task.meta.created_at));
    let (mut filled, mut macs) = (BTreeSet::new(), BTreeSet::new());
    for (node, offered) in offers {
        let key = slot_key(&Task { node_id: Some(node), ..offered.clone() });
        let before = slots.get(&key).map_or(&[][..], Vec::as_slice);
        // It was on its way in the backup. As a task that does not serve, it would lose its clients.
        if let Some(known) = before.iter().find(|old| old.id == offered.id && old.node_id == Some(node)) {
            filled.insert(key);
            let ended = before.iter().filter(|old| is_present(old) == Some(false));
            actions.extend(ended.map(|old| Action::End(old.id)));
            actions.push(Action::Started { task: known.id, status: Box::new(status(known, offered)) });
            continue;
        }
        let verdict = adopted(view, node, offered, before).and_then(|task| {
            let runs = |old: &&Task| old.status.state >= TaskState::Starting && is_present(old) == Some(true);
            require(!filled.contains(&key) && !before.iter().any(runs), "another task runs in its slot")?;
            let is_free = !is_mac_taken(view, task.id) && macs.insert(task.id.mac(0)) && allocator.claim(&task);
            require(is_free, "a service or a running task has its address").map(|()| task)
        });
        let task = match verdict {
            Ok(task) => task,
            Err(reason) => {
                tracing::warn!(%node, task = ?offered.name(), reason, "stopping a task that is newer than the recovered state");
                continue;
            }
        };
        filled.insert(key);
        actions.extend(before.iter().map(|old| match is_present(old) {
            Some(false) => Action::End(old.id),
            Some(true) | None => Action::SetDesiredState { task: old.id, state: TaskState::Shutdown },
        }));
        let holders = addresses(&task.networks).into_iter().filter_map(|address| former_holders.get(&address));
        actions.extend(
            holders.map(|old| if old.status.state.is_on_node() { Action::End(old.id) } else { Action::Remove(old.id) }),
        );
        actions.push(Action::Adopt(Box::new(task)));
    }
    actions
}

/// Why a task is not adopted.
type Reason = &'static str;

fn require(condition: bool, otherwise: Reason) -> Result<(), Reason> {
    if condition { Ok(()) } else { Err(otherwise) }
}

/// Whether a new task would be as good as this running one, however that has ended.
fn is_replaceable(view: &Tables, task: &Task) -> bool {
    let service = task.service_id.and_then(|service| view.services().get(service));
    task.status.state == TaskState::Running
        && task.spec.restart.condition == RestartCondition::Any
        && !task.spec.container.writes_shared_files()
        && service.is_some_and(|service| is_current(view, service, task))
}

/// The task to store for a node's offer. `before` has the live tasks of its slot.
fn adopted(view: &Tables, node: NodeId, offered: &Task, before: &[&Task]) -> Result<Task, Reason> {
    let service = offered.service_id.and_then(|id| view.services().get(id)).ok_or("its service is newer too")?;
    let has_slot = !service.spec.mode.is_job() && (offered.slot == 0) == service.spec.mode.is_global();
    require(has_slot && offered.status.state == TaskState::Running, "it is no running replica")?;
    let mut on_node = before.iter().copied().filter(|old| old.node_id == Some(node));
    let mut task = match on_node.clone().find_map(|old| as_restart_of(old, offered)) {
        Some(task) => task,
        None => {
            as_task_of(view, service, view.nodes().get(node).ok_or("its node is removed")?, offered, on_node.next())?
        }
    };
    task.status = status(&task, offered);
    Ok(task)
}

/// The offered status, within the limits of a report on `task`.
fn status(task: &Task, offered: &Task) -> TaskStatus {
    let (state, applied_by) = (TaskState::Running, task.node_id);
    let mut status = TaskStatus { state, applied_by, run: 0, notice: None, ..offered.status.clone() };
    status.ports.truncate(task.endpoint.as_ref().map_or(0, |endpoint| endpoint.ports.len()));
    status.cut_texts();
    status
}

/// The offer as a copy of a stored task on its node, if it differs in nothing that a process sees. That spec need not be the
/// service's, as during an update that cannot work.
fn as_restart_of(old: &Task, offered: &Task) -> Option<Task> {
    let (known, new) = (&old.spec, &offered.spec);
    let is_same = (&known.container, &known.resources, &known.restart, &known.log_driver)
        == (&new.container, &new.resources, &new.restart, &new.log_driver)
        && host_ports(old.endpoint.as_ref()) == host_ports(offered.endpoint.as_ref())
        && old.networks.iter().map(|it| it.network_id).eq(offered.networks.iter().map(|it| it.network_id));
    let mut task = is_same.then(|| old.clone())?;
    (task.id, task.desired_state) = (offered.id, TaskState::Running);
    task.networks.iter_mut().zip(&offered.networks).for_each(|(own, has)| own.addresses.clone_from(&has.addresses));
    Some(task)
}

/// The offer as a task of its service, with which the node gains nothing. `old` is a stored task of the slot on that node.
fn as_task_of(
    view: &Tables,
    service: &Service,
    node: &Node,
    offered: &Task,
    old: Option<&Task>,
) -> Result<Task, Reason> {
    let endpoint = service.endpoint.as_ref().map(Endpoint::of_task);
    require(node.availability() == Availability::Active, "its node is paused or drained")?;
    require(node_matches(node, &service.spec.task.placement.constraints), "the constraints exclude its node")?;
    require(host_ports(offered.endpoint.as_ref()) == host_ports(endpoint.as_ref()), "it has other ports in host mode")?;
    let mut spec = TaskSpec {
        container: without_foreign_payloads(view, service, offered.spec.container.clone()),
        resources: offered.spec.resources.clone(),
        restart: offered.spec.restart.clone(),
        log_driver: offered.spec.log_driver.clone(),
        registry_auth: None,
        has_pushed_image: false,
        docker: None,
        ..template(service)
    };
    spec.networks.retain(|wanted| offered.networks.iter().any(|has| has.network_id == wanted.network_id));
    let mut task = Task {
        service_name: service.spec.annotations.name.clone(),
        service_labels: service.spec.annotations.labels.clone(),
        slot: offered.slot,
        node_id: Some(node.id),
        networks: attachments(view, service, offered).ok_or("it is in another network")?,
        endpoint,
        generic_resources: offered.generic_resources.clone(),
        ..Task::new(offered.id, Some(service.id), spec)
    };
    let is_current = is_current(view, service, &task);
    if is_current {
        (task.spec, task.spec_version) = (template(service), service.spec_version);
    }
    // Data must not return to an older program unasked, and only the user can say which of two copies counts.
    if task.spec.container.writes_shared_files() || service.spec.task.container.writes_shared_files() {
        require(is_current, "it can write to a mount, and has another spec")?;
        let old = old.ok_or("it can write to a mount, and its slot was not on this node")?;
        (task.restored_at, task.is_unverified) = (old.restored_at, old.is_unverified);
        (task.notice, task.stamp, task.clearance) = (old.notice.clone(), old.stamp.clone(), old.clearance.clone());
    }
    Ok(task)
}

fn host_ports(endpoint: Option<&Endpoint>) -> Option<Vec<Port>> {
    endpoint.map(|it| it.of_task().spec.ports)
}

/// A node may fetch the secrets and configs that its tasks name. A running task needs none that its service lacks.
fn without_foreign_payloads(view: &Tables, service: &Service, mut container: ContainerSpec) -> ContainerSpec {
    let own = &service.spec.task.container;
    container.secrets.retain(|it| {
        view.secrets().get(it.secret_id).is_none() || own.secrets.iter().any(|own| own.secret_id == it.secret_id)
    });
    container.configs.retain(|it| {
        view.configs().get(it.config_id).is_none() || own.configs.iter().any(|own| own.config_id == it.config_id)
    });
    container
}

/// The offered addresses under the service's aliases. None if one is in a network that the service has no part in.
fn attachments(view: &Tables, service: &Service, offered: &Task) -> Option<Vec<NetworkAttachment>> {
    let attachment = |has: &NetworkAttachment| {
        let (aliases, driver_options) = match service.spec.networks().iter().find(|it| it.network_id == has.network_id)
        {
            Some(wanted) => (wanted.aliases.clone(), wanted.driver_options.clone()),
            None if service.needs_proxy_network() && has.network_id == PROXY_NETWORK_ID => Default::default(),
            None if (service.publishes() || service.needs_proxy_network())
                && view.networks().get(has.network_id)?.spec.ingress =>
            {
                Default::default()
            }
            None => return None,
        };
        Some(NetworkAttachment { aliases, driver_options, link: None, ..has.clone() })
    };
    offered.networks.iter().map(attachment).collect()
}
