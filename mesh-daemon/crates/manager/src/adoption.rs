//! Reconciles a recovered state with what the nodes run, so that tasks which are newer than a backup keep serving.
//!
//! An adopted task with another spec than its service's is replaced by an ordinary update. A node is trusted with no more than the
//! scheduler could have given it: see [`is_permitted`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mesh_model::assignment::Inventory;
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::node::{Availability, Node};
use mesh_model::service::{Endpoint, Service};
use mesh_model::state::TaskState;
use mesh_model::task::{NetworkAttachment, RestartCondition, Task, TaskSpec, TaskStatus};
use mesh_store::{Tables, is_current, node_matches, template};

use super::action::Action;
use super::controller::load;
use super::task_ids::is_mac_taken;

/// A slot of a service: its number, or 0 and its node.
type SlotKey = (Option<ServiceId>, u64, Option<NodeId>);

fn slot_key(task: &Task) -> SlotKey {
    (task.service_id, task.slot, task.node_id.filter(|_| task.slot == 0))
}

/// Ends the stored tasks that their nodes no longer have, and adopts their successors. No allocator may be at work meanwhile.
pub(super) fn plan(view: &Tables, inventories: &BTreeMap<NodeId, Inventory>) -> Vec<Action> {
    let Some(mut allocator) = view.cluster().map(|cluster| load(cluster, view)) else { return Vec::new() };
    // None if its node has not answered.
    let is_present = |task: &Task| Some(inventories.get(&task.node_id?)?.present.contains(&task.id));
    let (mut actions, mut slots) = (Vec::new(), BTreeMap::<SlotKey, Vec<&Task>>::new());
    let live = |task: &Task| task.desired_state <= TaskState::Running && !task.status.state.is_terminal();
    for task in view.tasks().iter().filter(|task| live(task)) {
        if is_present(task) == Some(false) && is_replaceable(view, task) {
            allocator.free_task(task.id);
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
        let is_vacant = !filled.contains(&key) && before.iter().all(|task| is_present(task) != Some(true));
        let task = adopted(view, node, offered, before).filter(|_| is_vacant);
        let Some(task) = task.filter(|task| macs.insert(task.id.mac(0)) && allocator.claim(task)) else {
            tracing::warn!(%node, task = %offered.id, "not adopting a task that is newer than the recovered state; it stops");
            continue;
        };
        filled.insert(key);
        actions.extend(before.iter().map(|old| match is_present(old) {
            Some(_) => Action::End(old.id),
            None => Action::SetDesiredState { task: old.id, state: TaskState::Shutdown },
        }));
        actions.push(Action::Adopt(Box::new(task)));
    }
    actions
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
fn adopted(view: &Tables, node: NodeId, offered: &Task, before: &[&Task]) -> Option<Task> {
    let service = view.services().get(offered.service_id?)?;
    if is_mac_taken(view, offered.id) || !is_permitted(view, service, view.nodes().get(node)?, offered) {
        return None;
    }
    let endpoint = service.endpoint.as_ref()?.of_task();
    let mut status = TaskStatus { applied_by: Some(node), run: 0, notice: None, ..offered.status.clone() };
    status.ports.truncate(endpoint.ports.len());
    status.cut_texts();
    let mut spec = TaskSpec {
        container: offered.spec.container.clone(),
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
        node_id: Some(node),
        status,
        networks: attachments(view, service, offered)?,
        endpoint: Some(endpoint),
        generic_resources: offered.generic_resources.clone(),
        ..Task::new(offered.id, Some(service.id), spec)
    };
    let is_current = is_current(view, service, &task);
    if is_current {
        (task.spec, task.spec_version) = (template(service), service.spec_version);
    }
    // Data must not return to an older program unasked, and only the user can say which of two copies counts.
    if task.spec.container.writes_shared_files() || service.spec.task.container.writes_shared_files() {
        let known = before.iter().find(|old| is_current && old.node_id == Some(node))?;
        (task.restored_at, task.is_unverified) = (known.restored_at, known.is_unverified);
        task.notice.clone_from(&known.notice);
    }
    Some(task)
}

/// Whether the node may run a task of the service, and gains no host port, secret or config of another by this one.
fn is_permitted(view: &Tables, service: &Service, node: &Node, offered: &Task) -> bool {
    let (own, has) = (&service.spec.task.container, &offered.spec.container);
    let host_ports = |endpoint: &Option<Endpoint>| endpoint.as_ref().map(|it| it.of_task().spec.ports);
    let mut secrets = has.secrets.iter().map(|it| it.secret_id).filter(|id| view.secrets().get(*id).is_some());
    let mut configs = has.configs.iter().map(|it| it.config_id).filter(|id| view.configs().get(*id).is_some());
    !service.spec.mode.is_job()
        && (offered.slot == 0) == service.spec.mode.is_global()
        && offered.status.state == TaskState::Running
        && node.availability() == Availability::Active
        && node_matches(node, &service.spec.task.placement.constraints)
        && host_ports(&offered.endpoint) == host_ports(&service.endpoint)
        && secrets.all(|id| own.secrets.iter().any(|it| it.secret_id == id))
        && configs.all(|id| own.configs.iter().any(|it| it.config_id == id))
}

/// The offered addresses under the service's aliases. None if one is in a network that the service has no part in.
fn attachments(view: &Tables, service: &Service, offered: &Task) -> Option<Vec<NetworkAttachment>> {
    let attachment = |has: &NetworkAttachment| {
        let (aliases, driver_options) = match service.spec.networks().iter().find(|it| it.network_id == has.network_id)
        {
            Some(wanted) => (wanted.aliases.clone(), wanted.driver_options.clone()),
            None if service.publishes() && view.networks().get(has.network_id)?.spec.ingress => Default::default(),
            None => return None,
        };
        Some(NetworkAttachment { aliases, driver_options, link: None, ..has.clone() })
    };
    offered.networks.iter().map(attachment).collect()
}
