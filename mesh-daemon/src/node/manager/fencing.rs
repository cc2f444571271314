//! Fences a swarm that a recovery has replaced. A former sole manager, or a former majority, still has its quorum, and would run a
//! second copy of each database.
//!
//! Both sides have the same root CA, so their managers can exchange a [`Claim`]. The recovered side calls the addresses of the former
//! managers. A manager with a new address calls its old one, where a backup may have been restored.
//!
//! A rehearsal must never stop the original. So a recovery claims nothing if the original has a quorum at that time, and a claim counts
//! only with hosts of the original. Fencing drains nodes once and deletes no state, so that the user can undo it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::agent::Managers as _;
use crate::cluster::ca::Peer;
use crate::cluster::gossip::{Liveness, Members, NodeKey};
use crate::cluster::raft::Raft;
use crate::cluster::rpc::{self, Code, ManagerAddr, Peers, RpcError, async_trait};
use crate::model::clock::Clock;
use crate::model::cluster::{COPY_OF_LABEL, Cluster, REHEARSAL_LABEL, Recovery};
use crate::model::firewall::Action;
use crate::model::id::NodeId;
use crate::model::node::{Availability, Node, NodeState};
use crate::node::address::remotes::Remotes;
use crate::report::chain;
use crate::store::{self, Store, Tables};

/// The `kind` of a call between managers that carries a claim.
const CLAIM_KIND: u32 = 2;
/// The pause between two rounds of calls.
const CALL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// For so long after a recovery, former managers are called. Their addresses may pass to strangers.
const SEARCH_PERIOD: Duration = Duration::from_hours(30 * 24);
/// For so long after its start, a manager calls its old address although it misses no node.
const START_PERIOD: Duration = Duration::from_hours(1);
/// Maximum number of former managers, over all recoveries.
const MAX_FORMER_MANAGERS: usize = 16;
/// Nodes that one transaction drains.
const NODES_PER_WRITE: usize = 50;

/// What a manager says of its side.
#[derive(Serialize, Deserialize)]
struct Claim {
    manager: NodeId,
    address: SocketAddr,
    recovered_at: Option<Timestamp>,
    /// The nodes that follow it. A host that has joined again has a new ID, and is known by its address.
    hosts: BTreeMap<NodeId, IpAddr>,
}

impl Claim {
    /// Whether it is of a later recovery that has a host of this swarm, and at least as many as this one has workers left.
    fn replaces(&self, view: &Tables) -> bool {
        if !self.recovered_at.is_some_and(|at| is_news(view, at)) {
            return false;
        }
        let addresses: BTreeSet<_> = self.hosts.values().collect();
        let is_taken = |node: &&Arc<Node>| {
            self.hosts.contains_key(&node.id) || node.gossip_addr.is_some_and(|at| addresses.contains(&at.ip()))
        };
        let (taken, left): (Vec<_>, Vec<_>) = view.nodes().iter().partition(is_taken);
        let workers = left.iter().filter(|node| node.manager.is_none() && node.status.state != NodeState::Down);
        taken.len() >= workers.count().max(1)
    }
}

/// What a recovery finds of the swarm whose state it uses.
pub(crate) enum Original {
    /// The manager at this address has a quorum, or the user says that this is a rehearsal.
    Running(SocketAddr),
    /// None of the managers at these addresses has one.
    Lost(Vec<SocketAddr>),
}

impl Original {
    /// Asks its managers.
    pub(crate) async fn find(managers: Vec<SocketAddr>, peers: &Peers) -> Self {
        let checks = managers.iter().map(|at| async move {
            let checked = peers.to(&at.to_string(), None).ok()?.check(CALL_TIMEOUT).await.ok()?;
            checked.serving.then_some(*at)
        });
        let Some(manager) = join_all(checks).await.into_iter().flatten().next() else { return Self::Lost(managers) };
        tracing::warn!(%manager, "the original swarm still runs; this copy has no floating addresses, and will not stop it");
        Self::Running(manager)
    }

    /// Makes the recovered swarm its copy or its successor.
    pub(crate) fn record(&self, cluster: &mut Cluster, now: Timestamp) {
        let (labels, earlier) = (&mut cluster.spec.annotations.labels, cluster.recovery.take());
        match self {
            Self::Running(manager) => {
                labels.insert(COPY_OF_LABEL.to_owned(), manager.to_string());
                labels.insert(REHEARSAL_LABEL.to_owned(), true.to_string());
                cluster.floating_addresses.clear();
                cluster.egress_firewall.retain(|_, action| *action == Action::Ban);
                cluster.recovery =
                    earlier.map(|it| Recovery { former_managers: Vec::new(), newer_nodes: Vec::new(), ..it });
            }
            Self::Lost(managers) => {
                labels.remove(COPY_OF_LABEL);
                labels.remove(REHEARSAL_LABEL);
                let next = earlier.as_ref().and_then(|it| it.at.checked_add(Duration::from_secs(1)).ok());
                let recent = earlier.filter(|it| is_recent(it, now));
                let (older, newer_nodes) = recent.map(|it| (it.former_managers, it.newer_nodes)).unwrap_or_default();
                let former_managers = managers.iter().copied().chain(older).take(MAX_FORMER_MANAGERS).collect();
                cluster.recovery = Some(Recovery { at: now.max(next.unwrap_or(now)), former_managers, newer_nodes });
            }
        }
    }
}

fn is_recent(recovery: &Recovery, now: Timestamp) -> bool {
    now.duration_since(recovery.at).unsigned_abs() < SEARCH_PERIOD
}

/// One manager's part.
pub(super) struct Fencing {
    pub(super) own: NodeId,
    pub(super) raft: Raft,
    pub(super) store: Store,
    pub(super) remotes: Arc<Remotes>,
    pub(super) members: watch::Receiver<Arc<Members>>,
    pub(super) clock: Clock,
}

impl Fencing {
    /// Calls the addresses at which another side may be, until it is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        let (began, settings) = (Instant::now(), self.remotes.settings());
        let chosen = settings.advertise_origin.map(|it| SocketAddr::new(it.address, settings.advertise.port()));
        let old = settings.former_advertise.into_iter().chain(chosen);
        let old: Vec<_> = old.filter(|address| *address != settings.advertise).collect();
        loop {
            join_all(self.targets(&old, began).into_iter().map(|address| self.call_at(address))).await;
            sleep(CALL_INTERVAL).await;
        }
    }

    fn targets(&self, old: &[SocketAddr], began: Instant) -> BTreeSet<SocketAddr> {
        let view = self.store.view();
        let recovery = view.cluster().and_then(|it| it.recovery.as_ref()).filter(|it| is_recent(it, self.clock.now()));
        let has_rejoined = |at: &SocketAddr| self.hosts(&view).values().any(|host| *host == at.ip());
        let former = recovery.into_iter().flat_map(|it| &it.former_managers).filter(|at| !has_rejoined(at));
        let misses_node = || self.hosts(&view).len() < view.nodes().iter().count();
        former.chain(old.iter().filter(|_| began.elapsed() < START_PERIOD || misses_node())).copied().collect()
    }

    /// Store and gossip must agree: the states of a backup are stale, and `--force-new-cluster` leaves both sides the same gossip keys.
    fn hosts(&self, view: &Tables) -> BTreeMap<NodeId, IpAddr> {
        let members = Arc::clone(&self.members.borrow());
        let ready = view.nodes().iter().filter(|node| node.status.state == NodeState::Ready);
        let heard = ready.filter_map(|node| {
            let member = members.get(&NodeKey(node.id.to_u128()))?;
            (member.was_heard() && member.liveness == Liveness::Alive).then(|| (node.id, member.address.ip()))
        });
        heard.chain([(self.own, self.remotes.settings().advertise.ip())]).collect()
    }

    fn claim(&self) -> Bytes {
        let (view, address) = (self.store.view(), self.remotes.settings().advertise);
        let recovered_at = view.cluster().and_then(|cluster| Some(cluster.recovery.as_ref()?.at));
        let claim = Claim { manager: self.own, address, recovered_at, hosts: self.hosts(&view) };
        serde_json::to_vec(&claim).unwrap_or_default().into()
    }

    async fn call_at(&self, address: SocketAddr) {
        let exchange = async {
            let link = self.remotes.dedicated_link(&address.to_string())?;
            self.receive(&link.raft(CLAIM_KIND, self.claim(), CALL_TIMEOUT).await?).await
        };
        if let Err(error) = exchange.await {
            tracing::debug!(%address, error = chain(&error), "no exchange with a former manager's address");
        }
    }

    async fn receive(&self, claim: &[u8]) -> Result<(), RpcError> {
        let claim: Claim =
            serde_json::from_slice(claim).map_err(|error| RpcError::new(Code::InvalidArgument, error.to_string()))?;
        if !claim.replaces(&self.store.view()) {
            return Ok(());
        }
        // A replica that is still being replayed may lack the recovery of its own side.
        let Ok(Ok(view)) = tokio::time::timeout(CALL_INTERVAL, self.store.fresh_view()).await else {
            // Without a quorum the agent asks the other side, whose refusal takes the node out of service.
            let address = claim.address.to_string();
            self.remotes.add_candidates(vec![ManagerAddr { node: claim.manager, address, leader: false }]);
            return Ok(());
        };
        let Some(at) = claim.recovered_at.filter(|_| claim.replaces(&view)) else { return Ok(()) };
        fence(&self.store, &view, at, claim.address)
            .await
            .map_err(|error| RpcError::new(Code::Unavailable, chain(&error)))
    }
}

/// Whether a recovery is later than this swarm's own, and has not fenced it yet.
pub(super) fn is_news(view: &Tables, at: Timestamp) -> bool {
    view.cluster().is_some_and(|cluster| Some(at) > cluster.recovery.as_ref().map(|own| own.at).max(cluster.fenced_for))
}

/// Drains all nodes for the recovery `at` by `manager`. The next call completes an interrupted one.
pub(super) async fn fence(
    store: &Store,
    view: &Tables,
    at: Timestamp,
    manager: SocketAddr,
) -> Result<(), store::Error> {
    let Some(cluster) = view.cluster().filter(|_| is_news(view, at)) else { return Ok(()) };
    tracing::warn!(%manager, "this swarm was recovered elsewhere; draining all its nodes");
    let nodes: Vec<_> = view.nodes().iter().filter(|node| node.replaced_by.is_none()).map(|node| node.id).collect();
    let drain = |node: &mut Node| (node.spec.availability, node.replaced_by) = (Availability::Drain, Some(manager));
    for some in nodes.chunks(NODES_PER_WRITE) {
        store.update(|tx| some.iter().try_for_each(|id| tx.modify::<Node>(*id, drain))).await?;
    }
    store.update(|tx| tx.modify::<Cluster>(cluster.id, |cluster| cluster.fenced_for = Some(at))).await
}

#[async_trait]
impl rpc::Raft for Fencing {
    async fn call(&self, peer: Peer, kind: u32, body: Bytes) -> Result<Bytes, RpcError> {
        if kind != CLAIM_KIND {
            return self.raft.call(peer, kind, body).await;
        }
        self.receive(&body).await?;
        Ok(self.claim())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::id::ClusterId;
    use crate::model::node::{Certificate, Role};
    use crate::node::swarm::recovery::only_manager;

    fn address(host: u8) -> SocketAddr {
        ([192, 0, 2, host], 2377).into()
    }

    /// The hosts are pairs of a node's number and that of its address.
    fn claim(second: i64, hosts: &[(u128, u8)]) -> Claim {
        let hosts = hosts.iter().map(|(id, host)| (NodeId::from_u128(*id), address(*host).ip())).collect();
        let recovered_at = Timestamp::from_second(second).ok();
        Claim { manager: NodeId::from_u128(9), address: address(9), recovered_at, hosts }
    }

    /// A manager and its workers, recovered at second 10.
    async fn swarm(workers: u8) -> Store {
        let store = Store::local(Clock::new(|| Timestamp::UNIX_EPOCH));
        let recovery = Some(Recovery {
            at: Timestamp::from_second(10).unwrap(),
            former_managers: Vec::new(),
            newer_nodes: Vec::new(),
        });
        let made = store.update(|tx| {
            tx.create(Cluster { recovery: recovery.clone(), ..Cluster::new(ClusterId::from_u128(1)) })?;
            tx.create(only_manager(NodeId::from_u128(1), 1, address(1), Certificate::default()))
        });
        made.await.unwrap();
        for host in 2..2 + workers {
            let worker = Node::new(NodeId::from_u128(host.into()), Role::Worker);
            store.update(|tx| tx.create(Node { gossip_addr: Some(address(host)), ..worker.clone() })).await.unwrap();
        }
        store
    }

    #[tokio::test]
    async fn only_a_later_recovery_with_enough_of_the_hosts_replaces_a_swarm() {
        for (what, workers, claim, replaces) in [
            ("with the manager's identity", 0, claim(11, &[(1, 1)]), true),
            ("the same recovery", 0, claim(10, &[(1, 1)]), false),
            ("an earlier one", 0, claim(9, &[(1, 1)]), false),
            ("a rehearsal on a spare host", 0, claim(11, &[(9, 9)]), false),
            ("on the only worker", 1, claim(11, &[(9, 2)]), true),
            ("a rehearsal on one of three workers", 3, claim(11, &[(9, 2)]), false),
            ("a second worker has joined it", 3, claim(11, &[(9, 2), (8, 3)]), true),
        ] {
            assert_eq!(claim.replaces(&swarm(workers).await.view()), replaces, "{what}");
        }
    }

    #[test]
    fn a_second_recovery_still_misses_the_hosts_of_the_first() {
        let (at, newer_nodes) = (Timestamp::UNIX_EPOCH, vec![address(3).ip()]);
        let recovery = Some(Recovery { at, former_managers: vec![address(2)], newer_nodes: newer_nodes.clone() });
        let mut cluster = Cluster { recovery, ..Cluster::new(ClusterId::from_u128(1)) };
        Original::Lost(vec![address(1)]).record(&mut cluster, at);
        let second = cluster.recovery.unwrap();
        assert_eq!((second.former_managers, second.newer_nodes), (vec![address(1), address(2)], newer_nodes));
    }

    #[tokio::test]
    async fn a_recovery_drains_all_nodes_and_only_once() {
        let store = swarm(250).await;
        let claim = claim(11, &Vec::from_iter((1..200).map(|host| (host.into(), host))));
        assert!(claim.replaces(&store.view()));
        fence(&store, &store.view(), claim.recovered_at.unwrap(), claim.address).await.unwrap();
        let view = store.view();
        assert!(
            view.nodes().iter().all(|node| node.availability() == Availability::Drain && node.replaced_by.is_some())
        );
        assert!(!claim.replaces(&view));
    }
}
