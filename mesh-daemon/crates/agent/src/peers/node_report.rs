//! What a node tells its peers by gossip, because it cannot wait for a manager.
//!
//! A report is the node's whole state, not an event, so it holds for as long as the managers are away.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_base::report::chain;
use mesh_cluster::gossip;
use mesh_model::floating::HookState;
use mesh_model::id::TaskId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Stopped tasks that fit into a report. A node with more reports that it is draining.
const MAX_STOPPED: usize = 33;
/// Services with ports in host mode that fit into a report. Those with higher ports move no address.
const MAX_HOST_PORTS: usize = 6;
/// How long a stopped task stays in the report after this node's assignments have dropped it. When a manager returns, its
/// own node has new assignments before the others do.
const ENDED_MEMORY: Duration = Duration::from_mins(1);

/// More than the bytes of an empty report.
const PADDING_BYTES: usize = 32;

/// A node's gossip metadata. Fields are appended, never changed, and zero bytes must decode as their default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    /// The node's gossip generation at the time. With another one, the report is from before a restart or a partition.
    pub(crate) generation: u64,
    /// The node's restart grace period, in seconds.
    pub(crate) grace: u8,
    /// The floating addresses that the node can hold.
    pub(crate) offers: Vec<Offer>,
    /// Whether the node's tasks should get no new connections.
    pub(crate) is_draining: bool,
    /// The node's tasks that do not serve, although its assignments say so or lately did.
    stopped: Vec<[u8; 4]>,
    /// Whether the node has offers, and has had no session with the managers for some seconds.
    pub(crate) is_unmanaged: bool,
    /// How many at the start of `stopped` are unhealthy, and have yet to exit.
    unhealthy: u8,
    pub(crate) tunnels: TunnelState,
    /// The lowest port in host mode of each service that serves on the node, if that has offers.
    host_ports: Vec<[u8; 2]>,
    /// The node's tasks that are [doubted](crate::outliers), as far as `stopped` leaves room.
    doubted: Vec<[u8; 4]>,
    /// How many at the start of `doubted` are sick.
    sick: u8,
    /// Always set, except by version 0.4.
    pub(crate) substitutes: bool,
    /// A mask of the published ports that the node's firewall leaves open, if it is eligible for a floating address.
    pub(crate) open_ports: u64,
}

/// What a node says of its [tunnels](super::tunnels).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum TunnelState {
    /// The node's version echoes no probe.
    #[default]
    Unknown,
    /// The node's programs may not be loaded.
    Starting,
    Sound,
    /// Most of the node's own probes are lost.
    Isolated,
}

/// A node's state of one floating address. It cannot grow, because other fields follow the offers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    /// A hash of the address.
    pub(crate) key: [u8; 4],
    pub(crate) holds: bool,
    /// The node wants the address only if no other node does.
    pub(crate) is_reluctant: bool,
    /// One of the node's ports in host mode has lost its task, it does not reach a published service that others do, or another node
    /// has ports or tunnels that it lacks.
    pub(crate) lacks_port: bool,
    /// The node has lately seen less than half of the eligible nodes, so a holder on the other side has served the clients.
    pub(crate) was_cut_off: bool,
    pub(crate) hook: HookState,
}

/// Ids are random, so 32 bits tell the tasks of one node apart.
fn key_of(task: TaskId) -> [u8; 4] {
    let [.., a, b, c, d] = task.to_u128().to_be_bytes();
    [a, b, c, d]
}

impl NodeReport {
    /// A member's report, if it has sent one.
    pub(crate) fn of(member: &gossip::Member) -> Option<Self> {
        Self::decode(&member.metadata)
    }

    /// The fields that an older sender lacks are read from padding, and those of a newer one are ignored.
    fn decode(metadata: &[u8]) -> Option<Self> {
        let padded = (!metadata.is_empty()).then(|| [metadata, &[0; PADDING_BYTES]].concat())?;
        postcard::from_bytes(&padded).ok()
    }

    pub(crate) fn host_ports(&self) -> BTreeSet<u16> {
        self.host_ports.iter().copied().map(u16::from_be_bytes).collect()
    }

    pub(crate) fn names_tasks(&self) -> bool {
        !self.stopped.is_empty() || !self.doubted.is_empty()
    }

    /// Whether a doubted task is sick; None for any other.
    pub(crate) fn is_sick(&self, task: TaskId) -> Option<bool> {
        self.doubted.iter().position(|key| *key == key_of(task)).map(|at| at < self.sick.into())
    }

    pub(crate) fn is_stopped(&self, task: TaskId) -> bool {
        self.stopped.contains(&key_of(task))
    }

    pub(crate) fn is_unhealthy(&self, task: TaskId) -> bool {
        self.stopped.iter().take(self.unhealthy.into()).any(|key| *key == key_of(task))
    }
}

/// Broadcasts this node's report whenever it changes. Until both of its parts are known, peers keep that of the previous daemon.
#[derive(Clone)]
pub(crate) struct Broadcaster {
    gossip: gossip::Handle,
    parts: Arc<Mutex<Parts>>,
}

/// The local tasks that are assigned as backends.
#[derive(Default)]
pub(crate) struct LocalBackends {
    pub(crate) serving: BTreeSet<TaskId>,
    pub(crate) stopped: BTreeSet<TaskId>,
    /// The tasks of `stopped` that are unhealthy, and have yet to exit.
    pub(crate) unhealthy: BTreeSet<TaskId>,
    /// The tasks of `serving` that are sick.
    pub(crate) sick: BTreeSet<TaskId>,
    /// The tasks of `serving` that are suspect.
    pub(crate) suspects: BTreeSet<TaskId>,
}

#[derive(Default)]
struct Parts {
    next: NodeReport,
    /// The reported tasks, and when each was last assigned as a backend.
    reported: BTreeMap<TaskId, Instant>,
    has_tasks: bool,
    has_offers: bool,
    sent: Option<NodeReport>,
}

impl Parts {
    fn put_tasks(&mut self, backends: &LocalBackends, now: Instant) {
        let LocalBackends { serving, stopped, unhealthy, sick, suspects } = backends;
        self.reported.retain(|task, at| !serving.contains(task) && now - *at < ENDED_MEMORY);
        self.reported.extend(stopped.iter().map(|task| (*task, now)));
        let ended = self.reported.keys().filter(|task| !stopped.contains(task));
        let mut listed = Vec::from_iter(stopped.iter().chain(ended).copied().take(MAX_STOPPED));
        listed.sort_unstable_by_key(|task| (!unhealthy.contains(task), *task));
        self.next.unhealthy = listed.iter().map(|task| u8::from(unhealthy.contains(task))).sum();
        self.next.stopped = listed.into_iter().map(key_of).collect();
        // Without its suspects, the list could eject the tasks of an overloaded service.
        let room = MAX_STOPPED - self.next.stopped.len();
        let sick = Vec::from_iter(sick.iter().take(if sick.len() + suspects.len() <= room { room } else { 0 }));
        self.next.sick = sick.len() as u8;
        self.next.doubted = sick.into_iter().chain(suspects).take(room).copied().map(key_of).collect();
    }
}

impl Broadcaster {
    pub(crate) fn new(gossip: gossip::Handle) -> Self {
        Self { gossip, parts: Arc::default() }
    }

    pub(crate) fn put_tasks(&self, backends: &LocalBackends, is_draining: bool, tunnels: TunnelState) {
        self.change(|parts| {
            (parts.next.tunnels, parts.next.substitutes) = (tunnels, true);
            parts.put_tasks(backends, Instant::now());
            (parts.next.is_draining, parts.has_tasks) = (is_draining || backends.stopped.len() > MAX_STOPPED, true);
        });
    }

    pub(crate) fn put_offers(
        &self,
        offers: Vec<Offer>,
        host_ports: &BTreeSet<u16>,
        open_ports: u64,
        grace: u8,
        is_unmanaged: bool,
    ) {
        self.change(|parts| {
            let listed = host_ports.iter().take(if offers.is_empty() { 0 } else { MAX_HOST_PORTS });
            parts.next.host_ports = listed.map(|port| port.to_be_bytes()).collect();
            parts.next.open_ports = open_ports;
            parts.next.is_unmanaged = is_unmanaged && !offers.is_empty();
            (parts.next.offers, parts.next.grace) = (offers, grace);
            parts.has_offers = true;
        });
    }

    fn change(&self, change: impl FnOnce(&mut Parts)) {
        let mut parts = self.parts.lock();
        change(&mut parts);
        parts.next.generation = self.gossip.generation();
        if !(parts.has_tasks && parts.has_offers) || parts.sent.as_ref() == Some(&parts.next) {
            return;
        }
        if let Ok(Err(error)) = postcard::to_allocvec(&parts.next).map(|bytes| self.gossip.broadcast(bytes)) {
            tracing::warn!(error = chain(&error), "failed to broadcast this node's report");
        }
        parts.sent = Some(parts.next.clone());
    }
}

#[test]
fn the_longest_report_fits_into_the_metadata() {
    let offer = Offer { hook: HookState::Failed(255), ..Offer::default() };
    let report = NodeReport {
        generation: u64::MAX,
        offers: vec![offer; mesh_model::floating::MAX_ADDRESSES],
        stopped: vec![[0xff; 4]; MAX_STOPPED],
        host_ports: vec![[0xff; 2]; MAX_HOST_PORTS],
        open_ports: u64::MAX,
        ..NodeReport::default()
    };
    assert!(postcard::to_allocvec(&report).unwrap().len() <= gossip::MAX_METADATA);
}

#[test]
fn a_report_of_an_older_or_newer_version_is_read() {
    let report =
        NodeReport { generation: 7, grace: 60, is_draining: true, is_unmanaged: true, ..NodeReport::default() };
    assert_eq!(postcard::to_allocvec(&report).unwrap(), [7, 60, 0, 1, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(NodeReport::decode(&[7, 60, 0, 1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 9, 9]), Some(report.clone()));
    assert_eq!(NodeReport::decode(&[7, 60, 0, 1]), Some(NodeReport { is_unmanaged: false, ..report }));
    assert_eq!(NodeReport::decode(&[]), None);
}

#[test]
fn a_stopped_task_stays_in_the_report_for_peers_with_older_assignments() {
    let (lost, restarted) = (TaskId::from_u128(1), TaskId::from_u128(2));
    let (mut parts, now) = (Parts::default(), Instant::now());
    parts.put_tasks(&LocalBackends { stopped: [lost, restarted].into(), ..LocalBackends::default() }, now);
    parts.put_tasks(&LocalBackends { serving: [restarted].into(), ..LocalBackends::default() }, now + ENDED_MEMORY / 2);
    assert_eq!([lost, restarted].map(|task| parts.next.is_stopped(task)), [true, false]);
    parts.put_tasks(&LocalBackends::default(), now + ENDED_MEMORY);
    assert!(!parts.next.names_tasks());
}

#[test]
fn an_unhealthy_task_is_told_from_one_that_has_exited() {
    let (tasks, mut parts) = ([1, 2, 3].map(TaskId::from_u128), Parts::default());
    let mut backends =
        LocalBackends { stopped: tasks.into(), unhealthy: [tasks[1]].into(), ..LocalBackends::default() };
    for expected in [[false, true, false], [false; 3]] {
        parts.put_tasks(&backends, Instant::now());
        assert_eq!(tasks.map(|task| parts.next.is_stopped(task)), [true; 3]);
        assert_eq!(tasks.map(|task| parts.next.is_unhealthy(task)), expected);
        backends.unhealthy.clear();
    }
}
