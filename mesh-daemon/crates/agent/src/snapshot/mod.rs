//! The agent's status: one value, which its components write and the rest of the node reads or waits on.

mod local_networks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::{Arc, Weak};

use mesh_datapath::pair_history::PairHistory;
use mesh_dns::{Counters, Resolver, View};
use mesh_model::ailment::Sickness;
use mesh_model::assignment::{Assignments, PeerNode};
use mesh_model::autoscale::LoadReport;
use mesh_model::firewall::RuleSets;
use mesh_model::id::{NetworkId, NodeId, ServiceId, TaskId};
use mesh_model::service::{Protocol, PublishMode};
use mesh_model::standalone::{Restarts, RunCommand, RunReply};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Duration, Instant};

use super::desired::{self, Omitted};
use super::outliers::Doubts;
use crate::floating::status::AddressStatus;
use crate::peers::encryption::Stages;
use crate::peers::reach::Unreachable;
use crate::peers::tunnels::Tunnels;

/// Time without a session before a warning; longer than a leader election.
const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(10);

/// Usage of a BPF map: name, entries, capacity.
pub type MapUsage = (&'static str, usize, u32);

pub(super) type TaskLinks = watch::Receiver<BTreeMap<TaskId, crate::network::task_network::TaskNetwork>>;

/// A shared handle to the agent's status.
#[derive(Clone, Default)]
pub struct AgentSnapshot {
    status: watch::Sender<AgentStatus>,
    /// Held by the data path driver, whose thread can outlive its agent in a long system call.
    pub(super) datapath: Arc<tokio::sync::Mutex<()>>,
    /// Who has talked to whom. Apart from the status, because nobody waits for it.
    pub pairs: Arc<parking_lot::Mutex<PairHistory>>,
    /// The services that only other nodes reach. Nobody waits for them either.
    pub(super) unreachable: Arc<parking_lot::Mutex<Unreachable>>,
    /// The resolvers of local tasks, by the name that flows have for them.
    pub(super) views: Arc<parking_lot::Mutex<BTreeMap<String, Vec<Arc<View>>>>>,
    /// When stopping tasks get their signal at the latest, because the host goes down.
    pub signal_by: watch::Sender<Option<Instant>>,
    /// The next load report. Only the session waits for it.
    pub(super) load: watch::Sender<LoadReport>,
    /// The local tasks that are suspect or sick.
    pub(super) doubts: watch::Sender<Doubts>,
    /// The sick ones, once the rule of ejection has been applied.
    pub(super) sick: watch::Sender<BTreeMap<TaskId, Sickness>>,
}

#[derive(Default)]
pub(super) struct AgentStatus {
    /// The latest assignments.
    pub(super) assignments: Assignments,
    /// Their services with published ports.
    pub(super) publishing: BTreeSet<ServiceId>,
    /// The runners of standalone containers.
    pub(super) runners: BTreeMap<TaskId, (mpsc::Sender<Request>, Restarts)>,
    /// The links that the task runners have set up. None while no agent runs.
    pub(super) task_links: Option<TaskLinks>,
    resolver: Weak<Resolver>,
    standing: Standing,
    /// When the node lost its session with the leader, and why the last attempt failed.
    disconnected_at: Option<(Instant, String)>,
    /// When its last session began.
    connected_at: Option<Instant>,
    refusal: Option<String>,
    /// Task links in the data path, and whether each is a service backend. None until the first reconcile.
    linked: Option<BTreeMap<String, bool>>,
    /// The banned and admitted subnets in the data path. None until this agent's first reconcile.
    firewall: Option<desired::FirewallSubnets>,
    /// The floating addresses whose frontends the data path has.
    served: Vec<IpAddr>,
    /// Whether the node has just become active, and a port in host mode has no task yet.
    is_starting: bool,
    addresses: Vec<AddressStatus>,
    /// Whether all tasks behind published ports are on dead nodes.
    is_stranded: bool,
    pub(super) tunnels: Tunnels,
    /// See [`desired::GossipState::lacks_substitution`].
    pub(super) lacks_substitution: bool,
    /// The nodes with which this one should encrypt, and how far it does.
    pub(super) stages: Stages,
    /// The tasks of services that have ended and still have a runner.
    ended: BTreeSet<TaskId>,
    map_usage: Vec<MapUsage>,
    path_mtu: Option<u32>,
    omitted: Omitted,
    datapath_failure: Option<String>,
    /// Why this node cannot encrypt.
    cannot_encrypt: Option<String>,
}

/// Whether the managers count this node as a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The leader has accepted the current session.
    pub has_session: bool,
    /// What the managers have said since the last session.
    pub removal: Option<Removal>,
    /// The leader has refused it since the last session, because another host has its identity.
    pub is_duplicate: bool,
    /// The agent runs no task until its next session.
    pub is_dismissed: bool,
}

/// Why the managers refuse a former member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// `docker node rm`.
    ByUser,
    /// A recovery has left it out, or it has missed a root rotation. Its tasks may be the only ones that still serve.
    Other,
}

/// A command for a runner, and the channel for its reply.
pub(super) type Request = (RunCommand, oneshot::Sender<RunReply>);

impl AgentSnapshot {
    /// Writers wait while this is held.
    pub(super) fn read(&self) -> watch::Ref<'_, AgentStatus> {
        self.status.borrow()
    }

    pub(super) fn write(&self, change: impl FnOnce(&mut AgentStatus)) {
        self.status.send_modify(change);
    }

    /// Wakes nobody unless the value is new: a thousand runners may be waiting.
    fn set<T: PartialEq>(&self, field: impl FnOnce(&mut AgentStatus) -> &mut T, value: T) {
        self.status.send_if_modified(|status| {
            let field = field(status);
            std::mem::replace(field, value) != *field
        });
    }

    pub(super) async fn until(&self, is_so: impl FnMut(&AgentStatus) -> bool) {
        // Cannot fail: `self` owns the sender.
        let _is_so = self.status.subscribe().wait_for(is_so).await.is_ok();
    }

    /// Resolves at the next change of the status, counted from this call.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut status = self.status.subscribe();
        async move { drop(status.changed().await) }
    }

    /// Service names by id.
    #[must_use]
    pub fn service_names(&self) -> BTreeMap<ServiceId, String> {
        let assignments = &self.read().assignments;
        assignments.services.values().map(|service| (service.id, service.name.clone())).collect()
    }

    /// The nodes of the swarm.
    #[must_use]
    pub fn members(&self) -> Vec<PeerNode> {
        self.read().assignments.members.values().cloned().collect()
    }

    /// Waits until the data path driver of an agent that has been stopped has finished its last pass.
    pub async fn until_datapath_is_idle(&self) {
        drop(self.datapath.lock().await);
    }

    /// The error, if reconciling the data path keeps failing.
    #[must_use]
    pub fn datapath_failure(&self) -> Option<String> {
        self.read().datapath_failure.clone()
    }

    pub(super) fn put_datapath_failure(&self, why: Option<String>) {
        self.set(|status| &mut status.datapath_failure, why);
    }

    /// Why this node cannot encrypt; None if it can.
    #[must_use]
    pub fn cannot_encrypt(&self) -> Option<String> {
        self.read().cannot_encrypt.clone()
    }

    /// Records the result of probing the kernel.
    pub fn put_cannot_encrypt(&self, why: Option<String>) {
        self.set(|status| &mut status.cannot_encrypt, why);
    }

    /// Whether the swarm has an encrypted network.
    #[must_use]
    pub fn has_encrypted_network(&self) -> bool {
        self.read().assignments.networks.values().any(|network| network.spec.is_encrypted())
    }

    /// The UDP port that carries ESP, if any.
    #[must_use]
    pub fn esp_udp_port(&self) -> Option<NonZeroU16> {
        self.read().assignments.esp_udp_port()
    }

    /// A warning, if the leader refuses the node, or it has had no session for a while.
    #[must_use]
    pub fn disconnected_warning(&self) -> Option<String> {
        if let Some(why) = self.refusal() {
            return Some(format!("the leader refuses this node: {why}"));
        }
        let (since, reason) =
            self.read().disconnected_at.clone().filter(|(since, _)| since.elapsed() > DISCONNECTED_TIMEOUT)?;
        let seconds = since.elapsed().as_secs();
        Some(format!(
            "this node has not reached the leader of its swarm for {seconds} s: see `meshctl doctor` (last error: {reason})"
        ))
    }

    /// Why the leader has refused this node since its last session.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        self.read().refusal.clone()
    }

    pub(super) fn put_refusal(&self, why: &str) {
        self.set(|status| &mut status.refusal, Some(why.to_owned()));
    }

    pub(super) fn lose_session(&self, reason: &str) {
        self.write(|status| {
            let since = status.disconnected_at.as_ref().map_or_else(Instant::now, |(since, _)| *since);
            (status.disconnected_at, status.standing.has_session) = (Some((since, reason.to_owned())), false);
        });
    }

    pub(super) fn gain_session(&self) {
        let standing = Standing { has_session: true, ..Standing::default() };
        self.write(|status| {
            (status.standing, status.connected_at) = (standing, Some(Instant::now()));
            (status.disconnected_at, status.refusal) = (None, None);
        });
    }

    /// Whether its last session began at least so long ago.
    pub(super) fn is_connected_for(&self, time: Duration) -> bool {
        self.read().connected_at.is_some_and(|at| at.elapsed() >= time)
    }

    /// Whether no manager has answered this node for so long. One that refuses it has answered.
    pub(super) fn is_unmanaged_for(&self, time: Duration) -> bool {
        self.refusal().is_none() && self.standing().removal.is_none() && self.is_disconnected_for(time)
    }

    /// Whether this node has had no session for so long, for whatever reason.
    pub(super) fn is_disconnected_for(&self, time: Duration) -> bool {
        self.read().disconnected_at.as_ref().is_some_and(|(since, _)| since.elapsed() >= time)
    }

    /// The names of the tasks that have ended while this node has no session, and that it has not restarted so far.
    #[must_use]
    pub fn ended_unmanaged(&self) -> Vec<String> {
        let status = self.read();
        let ended = status.ended.iter().filter(|_| !status.standing.has_session);
        let tasks = ended.filter_map(|task| Some(&status.assignments.tasks.get(task)?.task));
        let is_followed = |task: &Task| {
            let mut others =
                status.assignments.tasks.values().map(|it| &it.task).filter(|it| !status.ended.contains(&it.id));
            others
                .any(|it| (it.service_id, it.slot, it.status.state) == (task.service_id, task.slot, TaskState::Running))
        };
        tasks.filter(|task| task.status.state == TaskState::Running && !is_followed(task)).map(Task::name).collect()
    }

    pub(super) fn put_ended(&self, task: TaskId, has_ended: bool) {
        self.status.send_if_modified(|status| {
            if has_ended {
                status.ended.insert(task)
            } else {
                status.ended.remove(&task)
            };
            // Nobody waits for it.
            false
        });
    }

    /// The floating addresses that any node is eligible for.
    #[must_use]
    pub fn addresses(&self) -> Vec<AddressStatus> {
        self.read().addresses.clone()
    }

    pub(super) fn put_addresses(&self, addresses: Vec<AddressStatus>) {
        self.set(|status| &mut status.addresses, addresses);
    }

    pub(super) fn put_lacks_substitution(&self, lacks: bool) {
        self.set(|status| &mut status.lacks_substitution, lacks);
    }

    pub(super) fn put_tunnels(&self, tunnels: Tunnels) {
        self.set(|status| &mut status.tunnels, tunnels);
    }

    /// Whether this daemon's programs are attached, and follow the desired state.
    pub(super) fn has_datapath(&self) -> bool {
        let status = self.read();
        status.firewall.is_some() && status.datapath_failure.is_none()
    }

    pub(super) fn put_stranded(&self, is_stranded: bool) {
        self.set(|status| &mut status.is_stranded, is_stranded);
    }

    /// Waits while this node has the only running tasks of a service, and another has one that is starting.
    pub async fn until_others_serve(&self, own: NodeId) {
        self.until(|status| {
            let others = || status.assignments.backends.values().filter(|it| it.node != own && !it.draining);
            let served: BTreeSet<_> = others().filter(|it| !it.is_non_serving).map(|it| it.service).collect();
            let own = status.assignments.backends.values().filter(|it| it.node == own && !it.is_non_serving);
            let only_here: BTreeSet<_> =
                own.filter(|it| !served.contains(&it.service)).filter_map(|it| it.service).collect();
            !others().any(|it| it.service.is_some_and(|service| only_here.contains(&service)))
        })
        .await;
    }

    /// Waits until this node holds no address that another node is ready to take, or has begun to.
    pub async fn until_handed_over(&self, own: NodeId) {
        let is_pending = |address: &AddressStatus| {
            let has_successor = !address.standby.is_empty() || address.holders.len() > 1 || address.has_unready_node;
            has_successor && address.holders.iter().any(|holder| holder.node == own)
        };
        self.until(|status| !status.addresses.iter().any(is_pending)).await;
    }

    /// Waits until this node is handing no address over.
    pub(super) async fn until_no_handover(&self) {
        self.until(|status| !status.addresses.iter().any(|address| address.is_leaving)).await;
    }

    pub(super) fn serves(&self, floating: IpAddr) -> bool {
        self.read().served.contains(&floating)
    }

    pub(super) fn put_served(&self, floating: Vec<IpAddr>) {
        self.set(|status| &mut status.served, floating);
    }

    pub(super) fn put_starting(&self, is_starting: bool) {
        self.set(|status| &mut status.is_starting, is_starting);
    }

    /// Why this node should get no clients.
    #[must_use]
    pub fn unfit_for_clients(&self, own: NodeId) -> Option<&'static str> {
        let (unreachable, is_cut_off) = (self.unreachable_services(), !self.cut_off_services().is_empty());
        let (is_isolated, status) = (self.is_isolated(), self.read());
        let mut published = status.publishing.iter().filter_map(|id| status.assignments.services.get(id));
        let is_lame = is_isolated && (is_cut_off || published.any(|service| unreachable.contains(&service.name)));
        let reasons = [
            (status.standing.is_duplicate, "another host has this node's identity"),
            (status.standing.removal.is_some(), "this node was removed from its swarm"),
            (status.datapath_failure.is_some(), "the data path is not working"),
            (status.firewall.is_none(), "the data path is starting"),
            (status.assignments.members.get(&own).is_some_and(|own| own.is_drained), "this node is drained"),
            (status.is_starting, "a task with a port in host mode is starting"),
            (status.is_stranded, "this node reaches no task behind a published port"),
            (is_lame, "this node has lost most of its tunnels, and a service with them"),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    /// A task of this node.
    #[must_use]
    pub fn local_task(&self, task: TaskId) -> Option<Task> {
        self.read().assignments.tasks.get(&task).map(|assigned| assigned.task.clone())
    }

    /// The running tasks of services on this node, each with the name of its service and its sickness.
    #[must_use]
    pub fn replicas(&self) -> Vec<(Task, String, Option<Sickness>)> {
        let sick = self.sick.borrow().clone();
        let assignments = &self.read().assignments;
        let running =
            assignments.tasks.values().map(|it| &it.task).filter(|task| task.status.state == TaskState::Running);
        let replica = |task: &Task| {
            let service = assignments.services.get(&task.service_id?)?;
            Some((task.clone(), service.name.clone(), sick.get(&task.id).copied()))
        };
        running.filter_map(replica).collect()
    }

    /// The name of a network.
    #[must_use]
    pub fn network_name(&self, network: NetworkId) -> Option<String> {
        self.read().assignments.networks.get(&network).map(|network| network.spec.annotations.name.clone())
    }

    /// The ports that services publish on all nodes.
    #[must_use]
    pub fn published(&self) -> BTreeSet<(Protocol, u16)> {
        let assignments = &self.read().assignments;
        let ports = assignments.services.values().flat_map(|service| &service.endpoint.ports);
        let ports = ports.filter(|port| port.publish_mode == PublishMode::Ingress);
        ports.map(|port| (port.protocol, port.published_port)).collect()
    }

    /// Usage of the BPF maps, except the flow table.
    #[must_use]
    pub fn map_usage(&self) -> Vec<MapUsage> {
        self.read().map_usage.clone()
    }

    /// The DNS queries of local tasks since the agent started.
    #[must_use]
    pub fn dns_queries(&self) -> Counters {
        self.read().resolver.upgrade().map(|resolver| resolver.counters()).unwrap_or_default()
    }

    /// The name that the local tasks of a service have resolved to an address, if it no longer leads there.
    #[must_use]
    pub fn former_name(&self, client: &str, address: std::net::IpAddr) -> Option<String> {
        let resolver = self.read().resolver.upgrade()?;
        resolver.former_name(self.views.lock().get(client)?, address)
    }

    /// The names that local tasks have asked for in vain: the service or container, the name, how long ago, and whether the upstream servers were silent.
    #[must_use]
    pub fn unresolved_names(&self) -> Vec<(String, String, Duration, bool)> {
        let mut all = Vec::new();
        for (client, views) in self.views.lock().iter() {
            all.extend(
                views
                    .iter()
                    .flat_map(|view| view.unresolved())
                    .map(|(name, age, silent)| (client.clone(), name, age, silent)),
            );
        }
        all
    }

    pub(super) fn put_resolver(&self, resolver: &Arc<Resolver>) {
        self.write(|status| status.resolver = Arc::downgrade(resolver));
    }

    /// One line per reason why entries are omitted from the data path.
    #[must_use]
    pub fn omitted(&self) -> Vec<String> {
        let line = |(why, count): (&String, &usize)| format!("{count} omitted from the data path: {why}");
        self.read().omitted.iter().map(line).collect()
    }

    /// Whether the managers count this node as a member.
    #[must_use]
    pub fn standing(&self) -> Standing {
        self.read().standing
    }

    pub(super) async fn until_standing_differs(&self, from: Standing) {
        self.until(|status| status.standing != from).await;
    }

    pub(super) fn put_removal(&self, removal: Removal) {
        self.set(|status| &mut status.standing.removal, Some(removal));
    }

    pub(super) fn put_duplicate(&self) {
        self.set(|status| &mut status.standing.is_duplicate, true);
    }

    /// Makes the agent stop all tasks with their grace periods and forget their secrets, unless it has a session by now.
    pub fn dismiss(&self) {
        self.write(|status| status.standing.is_dismissed = !status.standing.has_session);
    }

    /// Resets the status after the agent has stopped. What describes the containers and the data path stays, as they do.
    pub fn end(&self) {
        *self.pairs.lock() = PairHistory::default();
        *self.unreachable.lock() = Unreachable::default();
        self.views.lock().clear();
        self.load.send_replace(LoadReport::default());
        self.doubts.send_replace(Doubts::new());
        self.sick.send_replace(BTreeMap::new());
        self.write(|status| {
            let AgentStatus { mut assignments, publishing, linked, map_usage, path_mtu, .. } = std::mem::take(status);
            // The next agent may belong to another swarm.
            assignments.members.clear();
            *status = AgentStatus { assignments, publishing, linked, map_usage, path_mtu, ..AgentStatus::default() };
        });
    }

    /// Stores the stages of encryption and the omissions, and logs new ones of those.
    pub(super) fn put_desired(&self, now: Omitted, stages: Stages) {
        self.set(|status| &mut status.stages, stages);
        let before = self.read().omitted.clone();
        for (why, count) in now.iter().filter(|(why, _)| !before.contains_key(*why)) {
            tracing::error!(count, why, "omitted from the data path");
        }
        self.set(|status| &mut status.omitted, now);
    }

    /// Records the task links and the firewall rules that the data path has applied.
    pub(super) fn put_applied(&self, links: BTreeMap<String, bool>, firewall: desired::FirewallSubnets) {
        self.set(|status| &mut status.linked, Some(links));
        self.set(|status| &mut status.firewall, Some(firewall));
    }

    /// Waits until the data path has all these links; with `serve`, as service backends.
    pub(super) async fn until_linked(&self, links: &[String], serve: bool) {
        let is_found = |status: &AgentStatus, link| {
            status.linked.as_ref().and_then(|now| now.get(link)).is_some_and(|serves| *serves || !serve)
        };
        self.until(|status| links.iter().all(|link| is_found(status, link))).await;
    }

    /// Waits until the data path has none of these links.
    pub(super) async fn until_unlinked(&self, links: &[String]) {
        self.until(|status| status.linked.iter().all(|now| !links.iter().any(|it| now.contains_key(it)))).await;
    }

    /// Waits for the first reconcile. Until then the data path has the backends of the previous daemon.
    pub async fn until_followed(&self) {
        self.until(|status| status.linked.is_some()).await;
    }

    /// Waits until the data path has applied the latest rules. Returns at once if there is no data path.
    pub async fn until_enforced(&self, rules: &watch::Sender<Arc<RuleSets>>) {
        self.until(|status| status.firewall.as_ref().is_none_or(|now| *now == desired::firewall(&rules.borrow())))
            .await;
    }

    /// The smallest path MTU to any node.
    #[must_use]
    pub fn path_mtu(&self) -> Option<u32> {
        self.read().path_mtu
    }

    pub(super) fn put_path_mtu(&self, mtu: Option<u32>) {
        self.set(|status| &mut status.path_mtu, mtu);
    }

    pub(super) fn put_map_usage(&self, map_usage: Vec<MapUsage>) {
        self.set(|status| &mut status.map_usage, map_usage);
    }

    /// A copy of the latest assignments.
    #[must_use]
    pub fn assignments(&self) -> Assignments {
        self.read().assignments.clone()
    }

    pub(super) fn put_assignments(&self, assignments: &Assignments) {
        let publishing =
            assignments.services.values().filter(|it| !it.endpoint.ports.is_empty()).map(|it| it.id).collect();
        self.write(|status| {
            status.assignments.follow(assignments);
            status.publishing = publishing;
        });
    }
}
