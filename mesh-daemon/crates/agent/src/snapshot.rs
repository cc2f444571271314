//! Agent state that the rest of the node can read.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::sync::{Arc, Weak};

use mesh_dns::{Counters, Resolver};
use mesh_model::assignment::{Assignments, PeerNode};
use mesh_model::firewall::RuleSets;
use mesh_model::id::{NetworkId, ServiceId, TaskId};
use mesh_model::service::{Protocol, PublishMode};
use mesh_model::task::Task;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Duration, Instant};

use super::desired::{self, Omitted};

/// Time without a session before a warning; longer than a leader election.
const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(10);

/// Usage of a BPF map: name, entries, capacity.
pub type MapUsage = (&'static str, usize, u32);

type TaskLinks = watch::Receiver<BTreeMap<TaskId, crate::task_network::TaskNetwork>>;

/// A shared handle to the agent's state.
#[derive(Clone, Default)]
pub struct AgentSnapshot {
    /// The runners of standalone containers.
    pub runners: super::Runners,
    /// The latest assignments.
    pub(super) assignments: Arc<Mutex<Assignments>>,
    map_usage: Arc<Mutex<Vec<MapUsage>>>,
    resolver: Arc<Mutex<Weak<Resolver>>>,
    /// The links that the task runners have set up. None while no agent runs.
    pub(super) task_links: Arc<Mutex<Option<TaskLinks>>>,
    path_mtu: Arc<Mutex<Option<u32>>>,
    omitted: Arc<Mutex<Omitted>>,
    datapath_failure: Arc<Mutex<Option<String>>>,
    /// Why this node cannot encrypt.
    cannot_encrypt: Arc<Mutex<Option<String>>>,
    removed: Arc<watch::Sender<bool>>,
    /// Task links in the data path, and whether each is a service backend. None until the first reconcile.
    linked: Arc<watch::Sender<Option<BTreeMap<String, bool>>>>,
    /// When the node lost its session with the leader, and why the last attempt failed.
    disconnected_at: Arc<Mutex<Option<(Instant, String)>>>,
    refusal: Arc<Mutex<Option<String>>>,
    /// Services with published ports.
    pub(super) publishing: Arc<watch::Sender<BTreeSet<ServiceId>>>,
    /// The banned and admitted subnets in the data path. None until this agent's first reconcile.
    pub(super) firewall: Arc<watch::Sender<Option<desired::FirewallSubnets>>>,
    /// Held by the data path driver, whose thread can outlive its agent in a long system call.
    pub(super) packets: Arc<tokio::sync::Mutex<()>>,
}

impl AgentSnapshot {
    /// Service names by id.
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

    /// The error, if reconciling the data path keeps failing.
    #[must_use]
    pub fn datapath_failure(&self) -> Option<String> {
        lock(&self.datapath_failure).clone()
    }

    pub(super) fn put_datapath_failure(&self, why: Option<String>) {
        *lock(&self.datapath_failure) = why;
    }

    /// Why this node cannot encrypt; None if it can.
    #[must_use]
    pub fn cannot_encrypt(&self) -> Option<String> {
        lock(&self.cannot_encrypt).clone()
    }

    /// Records the result of probing the kernel.
    pub fn put_cannot_encrypt(&self, why: Option<String>) {
        *lock(&self.cannot_encrypt) = why;
    }

    /// Whether the swarm has an encrypted network.
    #[must_use]
    pub fn has_encrypted_network(&self) -> bool {
        lock(&self.assignments).networks.values().any(|network| network.spec.is_encrypted())
    }

    /// The UDP port that carries ESP, if any.
    #[must_use]
    pub fn esp_udp_port(&self) -> Option<NonZeroU16> {
        lock(&self.assignments).esp_udp_port()
    }

    /// A warning, if the leader refuses the node, or it has had no session for a while.
    #[must_use]
    pub fn disconnected_warning(&self) -> Option<String> {
        if let Some(why) = self.refusal() {
            return Some(format!("the leader refuses this node: {why}"));
        }
        let (since, reason) =
            lock(&self.disconnected_at).clone().filter(|(since, _)| since.elapsed() > DISCONNECTED_TIMEOUT)?;
        let seconds = since.elapsed().as_secs();
        Some(format!(
            "this node has not reached the leader of its swarm for {seconds} s: see `meshctl doctor` (last error: {reason})"
        ))
    }

    /// Why the leader has refused this node since its last session.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        lock(&self.refusal).clone()
    }

    pub(super) fn put_refusal(&self, why: &str) {
        *lock(&self.refusal) = Some(why.to_owned());
    }

    pub(super) fn lose_session(&self, reason: &str) {
        reason.clone_into(&mut lock(&self.disconnected_at).get_or_insert_with(|| (Instant::now(), String::new())).1);
    }

    pub(super) fn gain_session(&self) {
        *lock(&self.disconnected_at) = None;
        *lock(&self.refusal) = None;
    }

    /// A task of this node.
    #[must_use]
    pub fn local_task(&self, task: TaskId) -> Option<Task> {
        lock(&self.assignments).tasks.get(&task).map(|assigned| assigned.task.clone())
    }

    /// The name of a network.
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

    /// Usage of the BPF maps, except the flow table.
    #[must_use]
    pub fn map_usage(&self) -> Vec<MapUsage> {
        lock(&self.map_usage).clone()
    }

    /// The DNS queries of local tasks since the agent started.
    #[must_use]
    pub fn dns_queries(&self) -> Counters {
        lock(&self.resolver).upgrade().map(|resolver| resolver.counters()).unwrap_or_default()
    }

    pub(super) fn put_resolver(&self, resolver: &Arc<Resolver>) {
        *lock(&self.resolver) = Arc::downgrade(resolver);
    }

    /// One line per reason why entries are omitted from the data path.
    #[must_use]
    pub fn omitted(&self) -> Vec<String> {
        let line = |(why, count): (&String, &usize)| format!("{count} omitted from the data path: {why}");
        lock(&self.omitted).iter().map(line).collect()
    }

    /// Whether the managers have removed this node from the swarm.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        *self.removed.borrow()
    }

    pub(super) fn put_removed(&self, is_removed: bool) {
        self.removed.send_if_modified(|was| std::mem::replace(was, is_removed) != is_removed);
    }

    /// Subscribes to `is_removed`.
    pub(super) fn watch_removed(&self) -> watch::Receiver<bool> {
        self.removed.subscribe()
    }

    /// Resets the state after the agent has stopped.
    pub fn end(&self) {
        self.put_removed(false);
        self.firewall.send_replace(None);
        self.gain_session();
        self.put_datapath_failure(None);
        self.put_cannot_encrypt(None);
        // The next agent may belong to another swarm.
        lock(&self.assignments).members.clear();
        lock(&self.omitted).clear();
        *lock(&self.task_links) = None;
    }

    /// Stores the omissions and logs new ones.
    pub(super) fn put_omitted(&self, now: Omitted) {
        let mut before = lock(&self.omitted);
        for (why, count) in now.iter().filter(|(why, _)| !before.contains_key(*why)) {
            tracing::error!(count, why, "omitted from the data path");
        }
        *before = now;
    }

    /// Records the task links that the data path has applied.
    pub(super) fn put_linked(&self, links: BTreeMap<String, bool>) {
        let links = Some(links);
        self.linked.send_if_modified(|now| {
            let is_new = *now != links;
            *now = links;
            is_new
        });
    }

    /// Waits until the data path has all these links; with `serve`, as service backends.
    pub(super) async fn until_linked(&self, links: &[String], serve: bool) {
        // Cannot fail: `self` owns the sender.
        let mut linked = self.linked.subscribe();
        let is_found = |now: &Option<BTreeMap<String, bool>>, link| {
            now.as_ref().and_then(|now| now.get(link)).is_some_and(|serves| *serves || !serve)
        };
        let _linked = linked.wait_for(|now| links.iter().all(|link| is_found(now, link))).await;
    }

    /// Waits until the data path has none of these links.
    pub(super) async fn until_unlinked(&self, links: &[String]) {
        // Cannot fail: `self` owns the sender.
        let mut linked = self.linked.subscribe();
        let _gone = linked.wait_for(|now| now.iter().all(|now| !links.iter().any(|it| now.contains_key(it)))).await;
    }

    /// Waits for the first reconcile. Until then the data path has the backends of the previous daemon.
    pub async fn until_followed(&self) {
        // Cannot fail: `self` owns the sender.
        let mut linked = self.linked.subscribe();
        let _followed = linked.wait_for(Option::is_some).await;
    }

    /// Waits until the data path has applied the latest rules. Returns at once if there is no data path.
    pub async fn until_enforced(&self, rules: &watch::Sender<Arc<RuleSets>>) {
        let is_so = |now: &desired::FirewallSubnets| *now == desired::firewall(&rules.borrow());
        // Cannot fail: `self` owns the sender.
        let _enforced = self.firewall.subscribe().wait_for(|now| now.as_ref().is_none_or(is_so)).await.is_ok();
    }

    /// The smallest path MTU to any node.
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
        lock(&self.assignments).follow(assignments);
        let now = assignments.services.values().filter(|it| !it.endpoint.ports.is_empty()).map(|it| it.id).collect();
        self.publishing.send_if_modified(|ids| std::mem::replace(ids, now) != *ids);
    }
}

pub(super) fn lock<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock()
}
