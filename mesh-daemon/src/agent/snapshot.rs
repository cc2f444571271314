//! What the rest of the node may look at while the agent works.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;
use tokio::time::{Duration, Instant};

use super::desired::{self, Omitted};
use crate::datapath::desired::Subnet;
use crate::model::assignment::{Assignments, PeerNode};
use crate::model::firewall::Rules;
use crate::model::id::{NetworkId, ServiceId, TaskId};
use crate::model::service::{Protocol, PublishMode};
use crate::model::task::Task;

/// A change of leaders takes less.
const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(10);

/// Places in a map of the packet path: its name, how many are taken, how many there are.
pub type MapUsage = (&'static str, usize, u32);

/// What an agent shows of itself; copies show the same.
#[derive(Clone, Default)]
pub struct AgentSnapshot {
    /// What managers told last.
    pub(super) assignments: Arc<Mutex<Assignments>>,
    map_usage: Arc<Mutex<Vec<MapUsage>>>,
    path_mtu: Arc<Mutex<Option<u32>>>,
    omitted: Arc<Mutex<Omitted>>,
    datapath_failure: Arc<Mutex<Option<String>>>,
    removed: Arc<watch::Sender<bool>>,
    /// Links of tasks that packets find, and whether those to a service do; None until the packet path follows this daemon.
    linked: Arc<watch::Sender<Option<BTreeMap<String, bool>>>>,
    /// Since when the node has no session with the leader.
    cut_off: Arc<Mutex<Option<Instant>>>,
    /// Services that have ports.
    pub(super) publishing: Arc<watch::Sender<BTreeSet<ServiceId>>>,
    /// Who is banned and who is admitted, as packets find it; None until the packet path follows this agent.
    pub(super) firewall: Arc<watch::Sender<Option<[Vec<Subnet>; 2]>>>,
    /// Who works on the packet path: a thread in a long system call outlives its agent.
    pub(super) packets: Arc<tokio::sync::Mutex<()>>,
}

impl AgentSnapshot {
    /// What people call the services of the swarm.
    #[must_use]
    pub fn service_names(&self) -> BTreeMap<ServiceId, String> {
        let assignments = lock(&self.assignments);
        assignments.services.values().map(|service| (service.id, service.name.clone())).collect()
    }

    /// The nodes of the swarm.
    #[must_use]
    pub fn members(&self) -> Vec<PeerNode> {
        lock(&self.assignments).members.values().cloned().collect()
    }

    /// Why the packet path does not follow what the node is told, if that lasts.
    #[must_use]
    pub fn datapath_failure(&self) -> Option<String> {
        lock(&self.datapath_failure).clone()
    }

    pub(super) fn put_datapath_failure(&self, why: Option<String>) {
        *lock(&self.datapath_failure) = why;
    }

    /// A warning, if the node has had no session with the leader for a while.
    #[must_use]
    pub fn disconnected_warning(&self) -> Option<String> {
        let since = lock(&self.cut_off).filter(|since| since.elapsed() > DISCONNECTED_TIMEOUT)?.elapsed().as_secs();
        Some(format!("this node has not reached the leader of its swarm for {since} s: see `meshctl doctor`"))
    }

    pub(super) fn lose_session(&self) {
        lock(&self.cut_off).get_or_insert_with(Instant::now);
    }

    pub(super) fn gain_session(&self) {
        *lock(&self.cut_off) = None;
    }

    /// A task of this node.
    #[must_use]
    pub fn local_task(&self, task: TaskId) -> Option<Task> {
        lock(&self.assignments).tasks.get(&task).map(|assigned| assigned.task.clone())
    }

    /// What people call a network.
    #[must_use]
    pub fn network_name(&self, network: NetworkId) -> Option<String> {
        lock(&self.assignments).networks.get(&network).map(|network| network.spec.annotations.name.clone())
    }

    /// The ports that services publish on all nodes.
    #[must_use]
    pub fn published(&self) -> BTreeSet<(Protocol, u16)> {
        let assignments = lock(&self.assignments);
        let ports = assignments.services.values().flat_map(|service| &service.endpoint.ports);
        let ports = ports.filter(|port| port.publish_mode == PublishMode::Ingress);
        ports.map(|port| (port.protocol, port.published_port)).collect()
    }

    /// How full the maps of the packet path are, but for that of flows.
    #[must_use]
    pub fn map_usage(&self) -> Vec<MapUsage> {
        lock(&self.map_usage).clone()
    }

    /// What should be in the packet path of this node and cannot, a line for each reason.
    #[must_use]
    pub fn omitted(&self) -> Vec<String> {
        let line = |(why, count): (&String, &usize)| format!("{count} left out of the packet path: {why}");
        lock(&self.omitted).iter().map(line).collect()
    }

    /// Whether managers say that this node is no longer in the swarm.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        *self.removed.borrow()
    }

    pub(super) fn put_removed(&self, is_removed: bool) {
        self.removed.send_if_modified(|was| std::mem::replace(was, is_removed) != is_removed);
    }

    /// Tells when that changes.
    pub(super) fn watch_removed(&self) -> watch::Receiver<bool> {
        self.removed.subscribe()
    }

    /// The agent has ended: nothing is to be in the packet path.
    pub fn end(&self) {
        self.put_removed(false);
        self.firewall.send_replace(None);
        self.gain_session();
        self.put_datapath_failure(None);
        // The next agent may be of another swarm.
        lock(&self.assignments).members.clear();
        lock(&self.omitted).clear();
    }

    /// Says what is new of it.
    pub(super) fn put_omitted(&self, now: Omitted) {
        let mut before = lock(&self.omitted);
        for (why, count) in now.iter().filter(|(why, _)| !before.contains_key(*why)) {
            tracing::error!(count, why, "left out of the packet path");
        }
        *before = now;
    }

    /// Packets find these links of tasks now.
    pub(super) fn put_linked(&self, links: BTreeMap<String, bool>) {
        let links = Some(links);
        self.linked.send_if_modified(|now| {
            let is_new = *now != links;
            *now = links;
            is_new
        });
    }

    /// Waits until packets find all of these links; with `serve`, until those to a service do.
    pub(super) async fn until_linked(&self, links: &[String], serve: bool) {
        // The sender lives as long as this does.
        let mut linked = self.linked.subscribe();
        let is_found = |now: &Option<BTreeMap<String, bool>>, link| {
            now.as_ref().and_then(|now| now.get(link)).is_some_and(|serves| *serves || !serve)
        };
        let _linked = linked.wait_for(|now| links.iter().all(|link| is_found(now, link))).await;
    }

    /// Waits until the packet path follows this daemon: before, it leads clients to the tasks that the one before it had.
    pub async fn until_followed(&self) {
        // The sender lives as long as this does.
        let mut linked = self.linked.subscribe();
        let _followed = linked.wait_for(Option::is_some).await;
    }

    /// Waits until packets go by the newest of these rules, or by no packet path.
    pub async fn until_enforced(&self, rules: &watch::Sender<Arc<Rules>>) {
        let is_so = |now: &[Vec<Subnet>; 2]| *now == desired::firewall(&rules.borrow());
        // The sender lives as long as this does.
        let _enforced = self.firewall.subscribe().wait_for(|now| now.as_ref().is_none_or(is_so)).await.is_ok();
    }

    /// The size of packets that reach every node.
    #[must_use]
    pub fn path_mtu(&self) -> Option<u32> {
        *lock(&self.path_mtu)
    }

    pub(super) fn put_path_mtu(&self, mtu: Option<u32>) {
        *lock(&self.path_mtu) = mtu;
    }

    pub(super) fn put_map_usage(&self, map_usage: Vec<MapUsage>) {
        *lock(&self.map_usage) = map_usage;
    }

    pub(super) fn assignments(&self) -> Assignments {
        lock(&self.assignments).clone()
    }

    pub(super) fn put_assignments(&self, assignments: &Assignments) {
        lock(&self.assignments).clone_from(assignments);
        let now = assignments.services.values().filter(|it| !it.endpoint.ports.is_empty()).map(|it| it.id).collect();
        self.publishing.send_if_modified(|ids| std::mem::replace(ids, now) != *ids);
    }
}

fn lock<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}
