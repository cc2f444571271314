//! One reconciliation pass: runs the controllers in order over the objects that changed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_model::cluster::Cluster;
use mesh_model::https::PROXY_NETWORK_ID;
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::network::Network;
use mesh_model::node::NodeState;
use mesh_model::places::Places;
use mesh_model::reason::Reason;
use mesh_model::service::{Endpoint, Service};
use mesh_model::standalone::{Bridge, Restart};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{AnyObject, Event, Key, Tables};
use mesh_volume::Survey;

use super::action::{Action, has_text};
use super::allocator::Allocator;
use super::orchestrator::{Orchestrator, later, left_behind};
use super::scheduler::{Decision, decide};
use super::task_ids::Ids;
use super::volumes::{Inquiry, Placement, Volumes};
use super::{standalone, volume_moves};

/// Tasks are orphaned after their node has been down for this long.
const ORPHAN_TIMEOUT: Duration = Duration::from_hours(24);
/// Delay before a full resync after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Changes since the last pass.
#[derive(Debug, Default)]
struct Dirty {
    services: BTreeSet<ServiceId>,
    nodes: BTreeSet<NodeId>,
    standalone: BTreeSet<TaskId>,
    /// Where services may wait for another's task.
    places: BTreeSet<Places>,
    networks: bool,
    tasks: bool,
    /// Ports or addresses were released or added, which other objects may be waiting for.
    freed: bool,
}

impl Dirty {
    /// Adds the services that wait for what others have left.
    fn widened(mut self, view: &Tables) -> Self {
        if self.freed {
            self.services.extend(waiting_services(view));
        }
        if !self.places.is_empty() {
            let is_there = |own: Places| {
                let may_overlap = |left: &Places| left.overlap(&own) || left.has_template() || own.has_template();
                !own.0.is_empty() && self.places.iter().any(may_overlap)
            };
            let heirs = view.services().iter().filter(|service| is_there(service.spec.task.container.places()));
            self.services.extend(heirs.map(|service| service.id));
        }
        self
    }
}

/// The leader's controllers. Their state only saves work: all of it follows from the store.
pub struct Controllers {
    allocator: Option<Allocator>,
    orchestrator: Orchestrator,
    volumes: Volumes,
    dirty: Dirty,
    wakes: std::collections::BTreeMap<ServiceId, Timestamp>,
    /// Time of the next full resync.
    again: Option<Timestamp>,
    /// Time of the last pass.
    last: Timestamp,
}

/// The result of a pass.
#[derive(Debug, Default)]
pub struct Pass {
    /// The actions to apply, in order.
    pub actions: Vec<Action>,
    /// When to run the next pass if nothing changes.
    pub wake: Option<Timestamp>,
    /// What the nodes have to be asked, for [`Controllers::handle_survey`].
    pub inquiry: Option<Inquiry>,
}

impl Controllers {
    /// Creates empty controllers. Call [`Controllers::resync`] first.
    #[must_use]
    pub fn new(ids: Ids) -> Self {
        Self {
            allocator: None,
            orchestrator: Orchestrator::new(ids),
            volumes: Volumes::default(),
            dirty: Dirty::default(),
            wakes: std::collections::BTreeMap::new(),
            again: None,
            last: Timestamp::MIN,
        }
    }

    /// Reloads the allocator and marks everything dirty.
    pub fn resync(&mut self, view: &Tables) {
        self.allocator = view.cluster().map(|cluster| load(cluster, view));
        self.dirty.services = view.services().iter().map(|service| service.id).collect();
        // Include deleted services, whose tasks must be removed.
        self.dirty.services.extend(view.tasks().iter().filter_map(|task| task.service_id));
        self.dirty.standalone = standalone::among(view.tasks().iter()).collect();
        self.dirty.nodes = view.nodes().iter().map(|node| node.id).collect();
        // Include deleted nodes, whose tasks must be orphaned.
        self.dirty.nodes.extend(view.tasks().iter().filter_map(|task| task.node_id));
        (self.dirty.networks, self.dirty.tasks) = (true, true);
    }

    /// Marks the objects affected by a store event.
    pub fn handle_event(&mut self, view: &Tables, event: &Event) {
        match event.object() {
            AnyObject::Cluster(_) if self.allocator.is_none() => self.resync(view),
            AnyObject::Cluster(_)
            | AnyObject::Secret(_)
            | AnyObject::Certificate(_)
            | AnyObject::Config(_)
            | AnyObject::PushedImage(_)
            | AnyObject::Revision(_)
            | AnyObject::Deployment(_)
            | AnyObject::ImportGroup(_)
            | AnyObject::DeploymentPart(_) => {}
            AnyObject::VolumeMove(_) => self.dirty.tasks = true,
            AnyObject::Volume(volume) => {
                self.dirty.tasks = true;
                self.dirty.services.extend(volume.claims.iter().filter_map(|claim| claim.service_id));
            }
            AnyObject::Network(network) => {
                (self.dirty.networks, self.dirty.tasks, self.dirty.freed) = (true, true, true);
                self.dirty.services.extend(users(view, network));
                if let (Event::Removed(_), Some(allocator)) = (event, &mut self.allocator) {
                    allocator.free_network(network.id);
                }
            }
            AnyObject::Service(service) => {
                self.dirty.services.insert(service.id);
                // Others wait for the places that it leaves, until a rollback takes them back.
                if let Event::Changed { before: AnyObject::Service(before), .. } = event
                    && before.spec.task.container.mounts != service.spec.task.container.mounts
                {
                    self.dirty.places.extend([before, service].map(|it| it.spec.task.container.places()));
                }
                if let (Event::Removed(_), Some(allocator)) = (event, &mut self.allocator) {
                    allocator.free_service(service.id);
                    self.dirty.freed = true;
                }
            }
            AnyObject::Node(node) => {
                self.dirty.nodes.insert(node.id);
                self.dirty.tasks = true;
                let on_node = || view.tasks().by_key(Key::Node(node.id));
                self.dirty.services.extend(on_node().filter_map(|task| task.service_id));
                self.dirty.standalone.extend(standalone::among(on_node()));
                let left = on_node().map(|task| left_behind(view, task));
                self.dirty.places.extend(left.filter(|left| !left.0.is_empty()));
                self.dirty.services.extend(view.services().by_key(Key::Global).map(|service| service.id));
            }
            AnyObject::Task(task) => self.handle_task_event(view, event, task),
        }
    }

    fn handle_task_event(&mut self, view: &Tables, event: &Event, task: &Arc<Task>) {
        self.dirty.tasks = true;
        self.dirty.services.extend(task.service_id);
        // A new service waits for the tasks of a removed one with its name.
        self.dirty.services.extend(view.services().named(&task.service_name).map(|service| service.id));
        self.dirty.standalone.extend(standalone::among([task]));
        let before = match event {
            Event::Changed { before: AnyObject::Task(before), .. } => Some(before),
            _ => None,
        };
        let ended = task.status.state.is_terminal() || matches!(event, Event::Removed(_));
        let had_ended = before.is_some_and(|before| before.status.state.is_terminal())
            || (matches!(event, Event::Removed(_)) && task.status.state.is_terminal());
        self.dirty.places.extend(Some(left_behind(view, task)).filter(|left| !left.0.is_empty()));
        if let Some(allocator) = self.allocator.as_mut().filter(|_| ended && !had_ended) {
            allocator.free_task(task.id);
            self.dirty.freed = true;
        }
    }

    /// Takes the nodes' answers.
    pub fn handle_survey(&mut self, inquiry: Inquiry, survey: Survey, now: Timestamp) {
        self.volumes.answer(inquiry, survey, now);
        self.dirty.tasks = true;
    }

    /// Plans the actions for all dirty objects.
    pub fn pass(&mut self, view: &Tables, now: Timestamp) -> Pass {
        let mut pass = Pass::default();
        if now < self.last {
            // The clock was set back, so timers may now lie far in the future.
            self.wakes.clear();
            self.dirty.services.extend(view.services().iter().map(|service| service.id));
        }
        if self.again.is_some_and(|again| again <= now || now < self.last) {
            self.again = None;
            self.resync(view);
        }
        self.last = now;
        let (dirty, mut volumes) = (std::mem::take(&mut self.dirty).widened(view), std::mem::take(&mut self.volumes));
        let is_waiting = volumes.is_waiting();
        let mut placement = volumes.begin(view, now);
        placement.plan(&dirty.services, &mut pass.actions);
        volume_moves::plan(view, &mut pass.actions);
        if dirty.networks {
            self.allocate_networks(view, &mut pass);
        }
        let due: Vec<_> = self.wakes.iter().filter(|(_, time)| **time <= now).map(|(service, _)| *service).collect();
        let services: BTreeSet<_> = dirty.services.iter().copied().chain(due).collect();
        for node in &dirty.nodes {
            if view.nodes().get(*node).is_none() {
                // A deleted node never reports its tasks again.
                let tasks = view.tasks().by_key(Key::Node(*node)).filter(|task| task.status.state.is_on_node());
                pass.actions.extend(tasks.map(|task| Action::Orphan(task.id)));
            }
        }
        release_networks(view, &mut pass);
        let given_up = orphan_tasks(view, now, &mut pass);
        for service in &services {
            self.allocate_service(view, *service, &mut pass);
            self.wakes.remove(service);
            let plan = self.orchestrator.plan(view, *service, now);
            pass.actions.extend(plan.actions);
            if let Some(wake) = plan.wake {
                self.wakes.insert(*service, wake);
            }
        }
        pass.actions.extend(dirty.standalone.iter().filter_map(|task| standalone::plan(view, *task)));
        if dirty.tasks || is_waiting || !services.is_empty() {
            let of_services = services.iter().flat_map(|service| view.tasks().by_key(Key::Service(*service)));
            let standalone = dirty.standalone.iter().filter_map(|task| view.tasks().get(*task));
            self.reallocate_tasks(standalone.clone(), &mut pass);
            self.allocate_tasks(view, of_services.chain(standalone), &mut pass);
            schedule(view, &mut placement, now, &mut pass);
        }
        let (inquiry, polled) = placement.end();
        (self.volumes, pass.inquiry) = (volumes, inquiry);
        pass.wake = self.wakes.values().copied().chain(given_up).chain(polled).chain(self.again).min();
        pass
    }

    fn allocate_networks(&mut self, view: &Tables, pass: &mut Pass) {
        let Some(allocator) = &mut self.allocator else { return };
        allocator.reserve(view.cluster().into_iter().flat_map(|cluster| &cluster.retired_networks));
        allocator.avoid(view.nodes().iter().flat_map(|node| &node.subnets).copied());
        for network in view.networks().iter() {
            match allocator.allocate_network(network) {
                Ok(None) => {}
                Ok(Some(changed)) => pass.actions.push(Action::Network(Box::new(changed))),
                Err(error) => {
                    let reason = error.to_string();
                    if network.allocation_error != reason {
                        pass.actions.push(Action::NetworkRefused { network: network.id, reason });
                    }
                }
            }
        }
    }

    fn allocate_service(&mut self, view: &Tables, id: ServiceId, pass: &mut Pass) {
        let (Some(allocator), Some(service)) = (&mut self.allocator, view.services().get(id)) else { return };
        let has_tasks = |network| {
            let live = view.tasks().by_key(Key::Service(id)).filter(|task| !task.status.state.is_terminal());
            live.flat_map(|task| &task.networks).any(|attachment| attachment.network_id == network)
        };
        let (wanted, has) = (&service.spec.endpoint, service.endpoint.as_ref().map(|endpoint| &endpoint.spec));
        if has != Some(wanted) && wanted.ports.iter().any(|port| port.published_port == 0) {
            let listeners = mesh_model::listener::Listeners::of(view.nodes().iter().map(AsRef::as_ref));
            allocator.avoid_ports(listeners.ports().collect());
        }
        match allocator.allocate_service(service, has_tasks) {
            Ok(allocated) => {
                let allocated = grown(view, service, allocated);
                let next = super::former_targets::next_endpoint(view, service, allocated);
                pass.actions.extend(next.map(|endpoint| Action::Endpoint { service: id, endpoint }));
            }
            Err(error) => {
                let reason = error.to_string();
                if service.allocation_error != reason {
                    pass.actions.push(Action::ServiceRefused { service: id, reason });
                }
            }
        }
    }

    fn allocate_tasks<'a>(&mut self, view: &Tables, tasks: impl Iterator<Item = &'a Arc<Task>>, pass: &mut Pass) {
        let Some(allocator) = &mut self.allocator else { return };
        for task in tasks.filter(|task| task.status.state == TaskState::New && is_desired(task)) {
            let service = task.service_id.and_then(|service| view.services().get(service));
            // A standalone container has its own endpoint, and so has a task that keeps an earlier spec.
            let endpoint = task.endpoint.as_ref().or_else(|| service?.endpoint.as_ref());
            let Some(endpoint) = endpoint.map(Endpoint::of_task) else {
                let reason = service.map(|service| service.allocation_error.clone()).unwrap_or_default();
                wait(task, (!reason.is_empty()).then_some(Reason::Other(reason)), pass);
                continue;
            };
            match allocator.allocate_task(task, service.map(Arc::as_ref)) {
                Ok(networks) => {
                    pass.actions.push(Action::Addresses { task: task.id, networks, endpoint: Some(endpoint) });
                }
                Err(error) => wait(task, Some(Reason::Other(error.to_string())), pass),
            }
        }
    }

    /// Follows `network connect` and `disconnect` for standalone containers that hold addresses.
    fn reallocate_tasks<'a>(&mut self, tasks: impl Iterator<Item = &'a Arc<Task>>, pass: &mut Pass) {
        let Some(allocator) = &mut self.allocator else { return };
        for task in tasks.filter(|task| task.options.bridge != Bridge::Fallback && task.status.state.is_on_node()) {
            let networks = allocator.reallocate_task(task).map_err(|error| error.to_string());
            if networks.as_ref() != Ok(&task.networks) {
                pass.actions.push(Action::Reattach { task: task.id, version: task.meta.version, networks });
            }
        }
    }

    /// Releases the allocations of actions that could not be written, and schedules a full resync.
    pub fn refused(&mut self, view: &Tables, now: Timestamp) {
        self.allocator = view.cluster().map(|cluster| load(cluster, view));
        self.again = Some(later(now, RETRY_DELAY));
    }
}

/// Raises the highest count of a global service's tasks, which no spec states. In powers of two, because every node gets each change.
fn grown(view: &Tables, service: &Service, allocated: Option<Endpoint>) -> Option<Endpoint> {
    let tasks = view.tasks().by_key(Key::Service(service.id)).filter(|task| is_desired(task));
    let nodes: BTreeSet<_> = tasks.take_while(|_| service.spec.mode.is_global()).map(|task| task.node_id).collect();
    match allocated.as_ref().or(service.endpoint.as_ref()) {
        Some(endpoint) if endpoint.most_tasks < nodes.len() as u64 => {
            Some(Endpoint { most_tasks: nodes.len().next_power_of_two() as u64, ..endpoint.clone() })
        }
        Some(_) | None => allocated,
    }
}

fn load(cluster: &Cluster, view: &Tables) -> Allocator {
    Allocator::load(
        cluster,
        view.networks().iter().map(Arc::as_ref),
        view.services().iter().map(Arc::as_ref),
        view.tasks().iter().map(Arc::as_ref),
    )
}

fn schedule(view: &Tables, volumes: &mut Placement<'_>, now: Timestamp, pass: &mut Pass) {
    let waiting = view.tasks().by_key(Key::Pending).filter(|task| is_desired(task));
    for decision in decide(view, waiting.cloned().collect(), volumes, now) {
        let (Decision::Assign { task, .. } | Decision::Wait { task, .. } | Decision::Reject { task, .. }) = &decision;
        let Some(task) = view.tasks().get(*task) else { continue };
        match decision {
            Decision::Assign { node, resources, .. } => {
                pass.actions.push(Action::Assign { task: task.id, node, resources, grant: volumes.grant(task, node) });
            }
            Decision::Reject { reason, .. } => pass.actions.push(Action::Reject { task: task.id, reason }),
            Decision::Wait { reason, .. } => wait(task, Some(reason), pass),
        }
    }
}

/// Forgets the removed networks in which no task can run any more.
fn release_networks(view: &Tables, pass: &mut Pass) {
    let is_up = |node| view.nodes().get(node).is_some_and(|node| node.status.state != NodeState::Down);
    let may_run = |task: &Arc<Task>| task.status.state.is_on_node() && task.node_id.is_some_and(is_up);
    let retired = view.cluster().into_iter().flat_map(|cluster| &cluster.retired_networks);
    let unused = retired.filter(|network| !view.tasks().by_key(Key::Network(network.id)).any(may_run));
    pass.actions.extend(unused.map(|network| Action::ReleaseNetwork(network.id)));
}

fn is_desired(task: &Task) -> bool {
    task.desired_state <= TaskState::Complete
}

/// Records why a task is waiting, if the reason changed.
fn wait(task: &Task, reason: Option<Reason>, pass: &mut Pass) {
    if !has_text(task, reason.as_ref()) {
        pass.actions.push(Action::SetReason { task: task.id, reason });
    }
}

/// The services that are in a network, or have a task there. Any may need the ingress network or that of the proxies without naming it.
fn users(view: &Tables, network: &Network) -> Vec<ServiceId> {
    if network.spec.ingress || network.id == PROXY_NETWORK_ID {
        return view.services().iter().map(|service| service.id).collect();
    }
    let of_tasks = view.tasks().by_key(Key::Network(network.id)).filter_map(|task| task.service_id);
    view.services().by_key(Key::Network(network.id)).map(|service| service.id).chain(of_tasks).collect()
}

/// Services that wait for an allocation, for themselves or their tasks.
fn waiting_services(view: &Tables) -> impl Iterator<Item = ServiceId> + '_ {
    let refused = view.services().by_key(Key::Refused).map(|service| service.id);
    refused.chain(view.tasks().by_key(Key::New).filter_map(|task| task.service_id))
}

/// Orphans the tasks of nodes that have been down for too long. Returns the next deadline.
fn orphan_tasks(view: &Tables, now: Timestamp, pass: &mut Pass) -> Option<Timestamp> {
    let mut next: Option<Timestamp> = None;
    for node in view.nodes().iter().filter(|node| node.status.state == NodeState::Down) {
        // A returning node applies restart policies without asking the managers, so those addresses stay reserved.
        let expires = |task: &&Arc<Task>| task.status.state.is_on_node() && task.options.restart == Restart::No;
        let mut tasks = view.tasks().by_key(Key::Node(node.id)).filter(expires).peekable();
        let (Some(since), Some(_)) = (node.status.since, tasks.peek()) else { continue };
        let due = later(since, ORPHAN_TIMEOUT);
        if due <= now {
            pass.actions.extend(tasks.map(|task| Action::Orphan(task.id)));
        } else {
            next = Some(next.map_or(due, |next| next.min(due)));
        }
    }
    next
}

#[cfg(test)]
mod tests {
    use mesh_model::id::NetworkId;
    use mesh_model::meta::Annotations;
    use mesh_model::network::NetworkSpec;
    use mesh_model::service::ServiceSpec;
    use mesh_model::task::NetworkAttachmentSpec;
    use mesh_store::{Tx, View};

    use super::*;

    #[test]
    fn a_network_makes_only_the_services_due_that_may_depend_on_it() {
        let mut view = Tx::draft(View::default());
        for number in 1..=3 {
            let mut spec = ServiceSpec { annotations: Annotations::named(format!("s{number}")), ..Default::default() };
            let (network_id, (aliases, driver_options, addresses)) = (NetworkId::from_u128(number), Default::default());
            spec.task.networks = vec![NetworkAttachmentSpec { network_id, aliases, driver_options, addresses }];
            let allocation_error = if number == 3 { "no address".to_owned() } else { String::new() };
            view.create(Service { allocation_error, ..Service::new(ServiceId::from_u128(number), spec) }).unwrap();
        }
        for (ingress, expected) in [(false, &[1, 3][..]), (true, &[1, 2, 3])] {
            let network = Network::new(NetworkId::from_u128(1), NetworkSpec { ingress, ..NetworkSpec::default() });
            let mut controllers = Controllers::new(Box::new(|| TaskId::from_u128(1)));
            controllers.handle_event(&view, &Event::Created(AnyObject::Network(Arc::new(network))));
            let due = controllers.dirty.widened(&view).services;
            assert_eq!(Vec::from_iter(due.iter().map(|id| id.to_u128())), expected, "ingress: {ingress}");
        }
    }
}
