//! The agent's status, in parts. One component writes each part, and the others and the rest of the node read it or wait on it.
//!
//! A part's type is declared beside its owner. This module only answers the node's questions.

mod local_networks;
pub(crate) mod part;
mod problems;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::sync::Arc;

use mesh_datapath::pair_history::PairHistory;
use mesh_dns::Counters;
use mesh_model::ailment::Sickness;
use mesh_model::assignment::{Assignments, PeerNode};
use mesh_model::firewall::RuleSets;
use mesh_model::id::{NetworkId, NodeId, ServiceId, TaskId};
use mesh_model::service::{Protocol, PublishMode};
use mesh_model::standalone::{Restarts, RunCommand, RunReply};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use tokio::sync::{oneshot, watch};
use tokio::time::{Duration, Instant};

use self::part::{Part, set_if_changed};
use crate::datapath::status::{DatapathStatus, MapUsage};
use crate::desired::status::DesiredStatus;
use crate::floating::status::{AddressStatus, FloatingStatus};
use crate::https::plan::Knowledge;
use crate::https::status::Proxies;
use crate::network::dns::DnsStatus;
use crate::peers::PeerStatus;
use crate::peers::tunnels::Tunnels;
use crate::session::status::{SessionStatus, Standing};
use crate::task::runners::Runners;

/// A shared handle to the agent's status. It outlives each agent of the daemon.
#[derive(Clone, Default)]
pub struct AgentSnapshot {
    /// Written by `assignments::Running`.
    pub(crate) assignments: Part<Assignments>,
    /// Written by the session, except that the node may [dismiss](Self::dismiss) the agent.
    pub(crate) session: Part<SessionStatus>,
    /// Written by the task runners.
    pub(crate) runners: Part<Runners>,
    /// Written by the agent's loop.
    pub(crate) desired: Part<DesiredStatus>,
    /// Written by the agent's loop, once it knows its peers.
    pub(crate) proxy_knowledge: Part<Option<Knowledge>>,
    /// Written by the drivers of the proxies for sites.
    pub(crate) proxies: Part<Proxies>,
    /// Written by `Peers`.
    pub(crate) peers: Part<PeerStatus>,
    /// Written by the tunnel probes.
    pub(crate) tunnels: Part<Tunnels>,
    /// Written by the holder of floating addresses.
    pub(crate) floating: Part<FloatingStatus>,
    /// Written by `TaskDns`.
    pub(crate) dns: Part<DnsStatus>,
    /// Written by the driver of the data path.
    pub(crate) datapath: Part<DatapathStatus>,
    /// Held by that driver while it runs.
    pub(crate) datapath_permit: Arc<tokio::sync::Mutex<()>>,
    /// Who has talked to whom. Written by that driver.
    pub pairs: Arc<parking_lot::Mutex<PairHistory>>,
    /// When stopping tasks get their signal at the latest, because the host goes down. Written by the node.
    pub signal_by: watch::Sender<Option<Instant>>,
    /// Written by the node.
    cannot_encrypt: Part<Option<String>>,
}

impl AgentSnapshot {
    /// Resolves at the next change of the assignments, the session, the runners, the floating addresses or the data path, counted from
    /// this call.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let (mut assignments, mut session) = (self.assignments.subscribe(), self.session.subscribe());
        let (mut runners, mut floating) = (self.runners.subscribe(), self.floating.subscribe());
        let mut datapath = self.datapath.subscribe();
        async move {
            tokio::select! {
                _ = assignments.changed() => {}
                _ = session.changed() => {}
                _ = runners.changed() => {}
                _ = floating.changed() => {}
                _ = datapath.changed() => {}
            }
        }
    }

    /// Resets the status after the agent has stopped. What describes the containers and the data path stays, as they do.
    pub fn end(&self) {
        *self.pairs.lock() = PairHistory::default();
        // The next agent may belong to another swarm.
        self.assignments.writer().send_modify(|assignments| assignments.members.clear());
        self.datapath.writer().send_modify(|status| {
            let DatapathStatus { linked, map_usage, path_mtu, .. } = std::mem::take(status);
            *status = DatapathStatus { linked, map_usage, path_mtu, ..DatapathStatus::default() };
        });
        self.session.reset();
        self.runners.reset();
        self.desired.reset();
        self.proxy_knowledge.reset();
        self.proxies.reset();
        self.peers.reset();
        self.tunnels.reset();
        self.floating.reset();
        self.dns.reset();
        self.cannot_encrypt.reset();
    }

    /// Makes the agent stop all tasks with their grace periods and forget their secrets, unless it has a session by now.
    pub fn dismiss(&self) {
        self.session.writer().send_modify(|status| status.standing.is_dismissed = !status.standing.has_session);
    }

    /// Records the result of probing the kernel.
    pub fn put_cannot_encrypt(&self, why: Option<String>) {
        set_if_changed(&self.cannot_encrypt.writer(), why);
    }

    /// Why this node cannot encrypt; None if it can.
    #[must_use]
    pub fn cannot_encrypt(&self) -> Option<String> {
        self.cannot_encrypt.read().clone()
    }

    /// A copy of the latest assignments.
    #[must_use]
    pub fn assignments(&self) -> Assignments {
        self.assignments.read().clone()
    }

    /// Service names by id.
    #[must_use]
    pub fn service_names(&self) -> BTreeMap<ServiceId, String> {
        let assignments = &self.assignments.read();
        assignments.services.values().map(|service| (service.id, service.name.clone())).collect()
    }

    /// The nodes of the swarm.
    #[must_use]
    pub fn members(&self) -> Vec<PeerNode> {
        self.assignments.read().members.values().cloned().collect()
    }

    /// The UDP port that carries ESP, if any.
    #[must_use]
    pub fn esp_udp_port(&self) -> Option<NonZeroU16> {
        self.assignments.read().esp_udp_port()
    }

    /// A task of this node.
    #[must_use]
    pub fn local_task(&self, task: TaskId) -> Option<Task> {
        self.assignments.read().tasks.get(&task).map(|assigned| assigned.task.clone())
    }

    /// The name of a network.
    #[must_use]
    pub fn network_name(&self, network: NetworkId) -> Option<String> {
        self.assignments.read().networks.get(&network).map(|network| network.spec.annotations.name.clone())
    }

    /// The ports that services publish on all nodes.
    pub(crate) fn published(&self) -> BTreeSet<(Protocol, u16)> {
        let assignments = &self.assignments.read();
        let ports = assignments.services.values().flat_map(|service| &service.endpoint.ports);
        let ports = ports.filter(|port| port.publish_mode == PublishMode::Ingress);
        ports.map(|port| (port.protocol, port.published_port)).collect()
    }

    /// The running tasks of services on this node, each with the name of its service and its sickness.
    #[must_use]
    pub fn replicas(&self) -> Vec<(Task, String, Option<Sickness>)> {
        let sick = self.peers.read().sick.clone();
        let assignments = &self.assignments.read();
        let running = assignments
            .tasks
            .values()
            .map(|assigned| &assigned.task)
            .filter(|task| task.status.state == TaskState::Running);
        let replica = |task: &Task| {
            let service = assignments.services.get(&task.service_id?)?;
            Some((task.clone(), service.name.clone(), sick.get(&task.id).copied()))
        };
        running.filter_map(replica).collect()
    }

    /// Waits while this node has the only running tasks of a service, and another has one that is starting.
    pub async fn until_others_serve(&self, own: NodeId) {
        let others_serve = |Assignments { backends, .. }: &Assignments| {
            let others = || backends.values().filter(|backend| backend.node != own && !backend.draining);
            let served = others().filter(|backend| !backend.is_non_serving).filter_map(|backend| backend.service);
            let own = backends.values().filter(|backend| backend.node == own && !backend.is_non_serving);
            let only_here = &BTreeSet::from_iter(own.filter_map(|backend| backend.service)) - &served.collect();
            !others().any(|backend| backend.service.is_some_and(|service| only_here.contains(&service)))
        };
        self.assignments.until(others_serve).await;
    }

    /// Whether the managers count this node as a member.
    #[must_use]
    pub fn standing(&self) -> Standing {
        self.session.read().standing
    }

    /// Why the leader has refused this node since its last session.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        self.session.read().refusal.clone()
    }

    /// A warning, if the leader refuses the node, or it has had no session for a while.
    #[must_use]
    pub fn disconnected_warning(&self) -> Option<String> {
        self.session.read().warning()
    }

    /// Sends a command to the runner of a standalone container and waits for the reply. None if the task has no runner.
    pub async fn command(&self, task: TaskId, command: RunCommand) -> Option<RunReply> {
        let requests = self.runners.read().standalone.get(&task)?.requests.clone();
        let (reply, replied) = oneshot::channel();
        requests.send((command, reply)).await.ok()?;
        replied.await.ok()
    }

    /// What the restart policy of a task has done.
    #[must_use]
    pub fn restarts(&self, task: TaskId) -> Restarts {
        self.runners.read().standalone.get(&task).map(|runner| runner.restarts).unwrap_or_default()
    }

    /// The floating addresses that any node is eligible for.
    #[must_use]
    pub fn addresses(&self) -> Vec<AddressStatus> {
        self.floating.read().addresses.clone()
    }

    /// Waits until this node holds no address that another node is ready to take, or has begun to.
    pub async fn until_handed_over(&self, own: NodeId) {
        let is_pending = |address: &AddressStatus| {
            let has_successor = !address.standby.is_empty() || address.holders.len() > 1 || address.has_unready_node;
            has_successor && address.holders.iter().any(|holder| holder.node == own)
        };
        self.floating.until(|status| !status.addresses.iter().any(is_pending)).await;
    }

    /// The DNS queries of local tasks since the agent started.
    #[must_use]
    pub fn dns_queries(&self) -> Counters {
        self.dns.read().resolver.upgrade().map(|resolver| resolver.counters()).unwrap_or_default()
    }

    /// The name that the local tasks of a service have resolved to an address, if it no longer leads there.
    #[must_use]
    pub fn former_name(&self, client: &str, address: std::net::IpAddr) -> Option<String> {
        let dns = self.dns.read();
        dns.resolver.upgrade()?.former_name(dns.views.get(client)?, address)
    }

    /// The names that local tasks have asked for in vain: the service or container, the name, how long ago, and whether the upstream
    /// servers were silent.
    #[must_use]
    pub fn unresolved_names(&self) -> Vec<(String, String, Duration, bool)> {
        let mut all = Vec::new();
        for (client, views) in &self.dns.read().views {
            let unresolved = views.iter().flat_map(|view| view.unresolved());
            all.extend(unresolved.map(|(name, age, is_unanswered)| (client.clone(), name, age, is_unanswered)));
        }
        all
    }

    /// The error, if reconciling the data path keeps failing.
    #[must_use]
    pub fn datapath_failure(&self) -> Option<String> {
        self.datapath.read().failure.clone()
    }

    /// Usage of the BPF maps, except the flow table.
    #[must_use]
    pub fn map_usage(&self) -> Vec<MapUsage> {
        self.datapath.read().map_usage.clone()
    }

    /// The smallest path MTU to any node.
    #[must_use]
    pub fn path_mtu(&self) -> Option<u32> {
        self.datapath.read().path_mtu
    }

    /// Waits for the first reconcile. Until then the data path has the backends of the previous daemon.
    pub async fn until_followed(&self) {
        self.datapath.until(|status| status.linked.is_some()).await;
    }

    /// Waits until the data path has applied the latest rules. Returns at once if there is no data path.
    pub async fn until_enforced(&self, rules: &watch::Sender<Arc<RuleSets>>) {
        let is_enforced = |status: &DatapathStatus| {
            status.firewall.as_ref().is_none_or(|applied| *applied == crate::desired::firewall(&rules.borrow()))
        };
        // The rules may also change back to those that the data path has.
        let mut changes = rules.subscribe();
        loop {
            tokio::select! {
                () = self.datapath.until(is_enforced) => return,
                _ = changes.changed() => {}
            }
        }
    }

    /// Waits until the data path driver of an agent that has been stopped has finished its last pass.
    pub async fn until_datapath_is_idle(&self) {
        drop(self.datapath_permit.lock().await);
    }
}
