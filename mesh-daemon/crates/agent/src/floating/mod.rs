//! Floating addresses: follows the offers of all eligible nodes, and holds the addresses that this node wins.
//!
//! Two holders on a link both serve, because every eligible node serves the address. So each node decides by itself, without a quorum.
//! `election` ranks the nodes, `machine` decides what this one does, and `holder` does it.

mod defence;
mod election;
mod firewall;
mod holder;
mod hook;
mod host_ports;
mod machine;
mod rival;
mod services;
mod staleness;
pub(crate) mod status;
mod uplink;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_base::cidr::Cidr;
use mesh_cluster::gossip;
use mesh_datapath::floating::{self as host, HostAddresses, Link};
use mesh_model::assignment::Assignments;
use mesh_model::floating::{AddressProbe, is_host_of};
use mesh_model::id::NodeId;
use tokio::sync::watch;
use tokio::time::Instant;

use self::election::{Candidate, Decision, decide};
use self::firewall::{Firewall, ReadFirewall};
use self::holder::{Holder, Situation};
use self::host_ports::{HostPorts, Losses, Provided};
pub(crate) use self::host_ports::{host_ports, serves, tasks_with_ports};
use self::machine::Fitness;
use self::services::Calls;
pub(crate) use self::services::Services;
use self::staleness::Staleness;
use self::status::{AddressStatus, FloatingStatus, HolderStatus};
use self::view::View;
use crate::desired::GossipState;
use crate::peers::node_report::{Broadcaster, NodeReport, Offer, TunnelState};
use crate::snapshot::AgentSnapshot;
use crate::snapshot::part::set_field;

/// The time between two looks at the links.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The least time between two passes, for a large swarm whose gossip changes all the time.
const MIN_PAUSE: Duration = Duration::from_millis(10);
/// The time in which a node that has become active gets its tasks.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long its ports in host mode may hold up a handover: less than a drain waits for one.
const HOST_PORT_TIMEOUT: Duration = Duration::from_secs(20);
/// An address that lies on no link goes to `lo`, which has this index in every network namespace.
const LOOPBACK: u32 = 1;

/// This node's settings for floating addresses.
#[derive(Debug, Clone)]
pub struct FloatingConfig {
    /// The program that runs on a new holder.
    pub hook: Option<PathBuf>,
    /// How long an address stays here without a daemon.
    pub restart_grace: Duration,
    /// None if the host's firewall does not apply to published ports.
    pub read_firewall: Option<ReadFirewall>,
}

/// What the assignments say.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Eligibility {
    nodes: BTreeMap<Cidr, BTreeSet<NodeId>>,
    /// Whether this node's availability is `drain`.
    is_drained: bool,
    /// See [`staleness::is_irreplaceable`]; false without floating addresses.
    is_irreplaceable: bool,
    host_ports: HostPorts,
    provided: Provided,
    /// See [`firewall::tcp_ports`]; empty unless this node is eligible.
    tcp_ports: BTreeSet<u16>,
    /// Empty without floating addresses.
    services: Arc<Services>,
}

impl Eligibility {
    pub(super) fn of(assignments: &Assignments, gossip_state: &GossipState, own: NodeId) -> Self {
        let mut nodes = BTreeMap::<_, BTreeSet<_>>::new();
        for member in assignments.members.values() {
            for address in &member.floating {
                nodes.entry(*address).or_default().insert(member.id);
            }
        }
        let services =
            if nodes.is_empty() { Arc::default() } else { Arc::new(Services::of(assignments, gossip_state)) };
        let host_ports = HostPorts::of(assignments, &gossip_state.stopped);
        let is_drained = assignments.members.get(&own).is_some_and(|member| member.is_drained);
        let is_irreplaceable = !nodes.is_empty() && staleness::is_irreplaceable(assignments, own);
        let is_eligible = nodes.values().any(|eligible| eligible.contains(&own));
        Self {
            tcp_ports: if is_eligible { firewall::tcp_ports(assignments) } else { BTreeSet::new() },
            nodes,
            is_drained,
            is_irreplaceable,
            host_ports,
            provided: Provided::of(assignments, &gossip_state.stopped),
            services,
        }
    }
}

/// The component that holds addresses.
#[derive(Clone)]
pub(super) struct Floating {
    pub(super) own: NodeId,
    pub(super) config: FloatingConfig,
    pub(super) gossip: gossip::Handle,
    pub(super) broadcaster: Broadcaster,
    pub(super) snapshot: AgentSnapshot,
    pub(super) status: watch::Sender<FloatingStatus>,
    /// None until the node has assignments.
    pub(super) eligibility: watch::Receiver<Option<Eligibility>>,
    /// Whether the user is draining this node.
    pub(super) draining: watch::Receiver<bool>,
}

impl Floating {
    /// Runs until it is dropped, and leaves the addresses in place for the next daemon.
    pub(super) async fn run(self) -> io::Result<()> {
        let (found, firewall) = watch::channel(Firewall::default());
        let reading = firewall::follow(self.config.read_firewall, self.eligibility.clone(), found);
        tokio::select! {
            never = reading => match never {},
            ended = self.follow(firewall) => ended,
        }
    }

    async fn follow(mut self, firewall: watch::Receiver<Firewall>) -> io::Result<()> {
        let (mut members, mut view, mut holders) = (self.gossip.members(), View::default(), BTreeMap::new());
        let (mut active_since, mut losses, mut is_starting) = (None, Losses::default(), false);
        let mut staleness = Staleness::default();
        loop {
            let eligibility = self.eligibility.borrow_and_update().clone();
            if let Some(eligibility) = &eligibility {
                view.members = members.borrow_and_update().clone();
                let is_active = !eligibility.is_drained && !*self.draining.borrow();
                active_since = is_active.then(|| active_since.unwrap_or_else(Instant::now));
                let has_ports = eligibility.host_ports == HostPorts::Served;
                let start_time = if has_ports { ASSIGNMENT_TIMEOUT } else { HOST_PORT_TIMEOUT };
                is_starting = active_since.is_some_and(|since| since.elapsed() < start_time);
                set_field(&self.status, |status| &mut status.is_starting, is_starting && !has_ports);
                let lacks_port = losses.follow(eligibility.host_ports, Instant::now());
                let is_unmanaged = self.snapshot.session.read().is_disconnected_for(staleness::REPORT_DELAY);
                let is_stale =
                    staleness.follow(is_unmanaged && view.has_managed_node() && !eligibility.is_irreplaceable);
                let own =
                    Fitness { is_reluctant: !is_active || is_stale, is_starting, lacks_port, ..Fitness::default() };
                let firewall = firewall.borrow().clone();
                let offers = self.reconcile(eligibility, &firewall, own, &mut view, &mut holders).await?;
                let grace = self.config.restart_grace.as_secs().try_into().unwrap_or(u8::MAX);
                self.broadcaster.put_offers(offers, &eligibility.provided.served, firewall.mask(), grace, is_unmanaged);
            }
            let is_used = is_starting || eligibility.is_some_and(|it| !it.nodes.is_empty());
            tokio::time::sleep(MIN_PAUSE).await;
            tokio::select! {
                Ok(()) = self.eligibility.changed() => {}
                Ok(()) = self.draining.changed() => {}
                Ok(()) = members.changed(), if is_used => {}
                () = tokio::time::sleep(POLL_INTERVAL), if is_used => {}
                else => return Ok(()),
            }
        }
    }

    async fn reconcile(
        &self,
        eligibility: &Eligibility,
        firewall: &Firewall,
        fitness: Fitness,
        view: &mut View,
        holders: &mut BTreeMap<IpAddr, Holder>,
    ) -> io::Result<Vec<Offer>> {
        let own = eligibility.nodes.iter().filter(|(_, nodes)| nodes.contains(&self.own));
        let own: BTreeSet<_> = own.map(|(address, _)| address.address).collect();
        holders.retain(|address, _| own.contains(address));
        let has_hook = self.config.hook.is_some();
        let mut places = blocking(move || find_places(&own, has_hook)).await?;
        view.follow(eligibility.nodes.values().flatten().copied().filter(|node| *node != self.own));
        let fitness = self.fitness(fitness, eligibility, view);
        let (provided, is_isolated) =
            (&eligibility.provided, self.snapshot.tunnels.read().own == TunnelState::Isolated);
        let is_better = |other: &NodeReport| {
            let ports = other.host_ports();
            let has_tunnels = is_isolated && other.tunnels == TunnelState::Sound;
            let has_open_port = other.tunnels != TunnelState::Isolated && firewall.is_exceeded_by(other.open_ports);
            provided.is_exceeded_by(&ports) || (has_tunnels || has_open_port) && provided.served.is_subset(&ports)
        };
        let (mut offers, mut statuses) = (Vec::new(), Vec::new());
        for (cidr, nodes) in &eligibility.nodes {
            let (address, mut others) = (cidr.address, view.others(cidr.address, nodes, self.own));
            let mut status = AddressStatus {
                address: *cidr,
                holders: Vec::new(),
                standby: Vec::new(),
                has_unready_node: others.present.len() > others.candidates.len(),
                is_leaving: false,
                closed_ports: &BTreeSet::from_iter(view.fit(&others).flat_map(NodeReport::host_ports))
                    - &provided.assigned,
                firewalled_ports: view.fit(&others).flat_map(|other| firewall.missed(other.open_ports)).collect(),
                link: None,
                obstacle: None,
                hook_failure: None,
            };
            if let Some(place) = places.remove(&address) {
                let holder = holders.entry(address).or_insert_with(|| Holder::new(address, self.own, &self.config));
                let is_served = self.snapshot.datapath.read().served.contains(&address);
                let situation = Situation {
                    place,
                    others: &others,
                    fitness: Fitness { is_surpassed: view.fit(&others).any(is_better), ..fitness },
                    is_served,
                    generation: self.gossip.generation(),
                    silence: self.gossip.silence(),
                };
                let own = holder.step(situation, &mut status).await;
                offers.extend(own);
                others.candidates.extend(own.map(|offer| Candidate { node: self.own, offer, is_absent: false }));
            }
            status.is_leaving = decide(address, self.own, &others.candidates) == Decision::HandOver;
            for candidate in &others.candidates {
                let (node, offer, is_absent) = (candidate.node, candidate.offer, candidate.is_absent);
                status.holders.extend(offer.holds.then_some(HolderStatus { node, hook: offer.hook, is_absent }));
                status.standby.extend((!offer.holds && !offer.is_reluctant).then_some(node));
            }
            statuses.push(status);
        }
        set_field(&self.status, |status| &mut status.addresses, statuses);
        Ok(offers)
    }

    /// Adds to the node's `own` state what follows from its data path and from the nodes that it reaches.
    fn fitness(&self, own: Fitness, Eligibility { services, .. }: &Eligibility, view: &View) -> Fitness {
        let has_fault = self.snapshot.datapath_failure().is_some() || !self.snapshot.cut_off_services().is_empty();
        let misses_port = services.publishes_one_of(&self.snapshot.unreachable_services());
        Fitness {
            // The others may miss what runs only here, but new tasks go to them.
            is_reluctant: own.is_reluctant || has_fault || misses_port && self.snapshot.is_isolated(),
            lacks_port: own.lacks_port || misses_port,
            is_stranded: services.is_stranded(|node| view.is_down(node)),
            lacks_service: services.lacks_one(|node| view.is_down(node), || self.calls()),
            others_lack_service: view.misses_any() && services.lacks_one(|node| !view.is_down(node), || self.calls()),
            ..own
        }
    }

    /// The data path keeps them through a restart of the daemon, as the tasks keep their connections.
    fn calls(&self) -> Calls {
        let mut calls = Calls::new();
        for row in self.snapshot.pairs.lock().rows(None) {
            calls.entry(row.source.to_owned()).or_default().insert(row.destination.to_owned());
        }
        calls
    }
}

/// Where this node would hold an address.
struct Place {
    /// The interface, or why there is none.
    link: Result<Link, String>,
    is_held: bool,
    /// Whether another program has put it there, as a cloud's network scripts do with the addresses that the cloud leads to the host.
    is_foreign: bool,
}

/// Finds the interface for each of these addresses, and releases all that are anywhere else.
fn find_places(addresses: &BTreeSet<IpAddr>, has_hook: bool) -> io::Result<BTreeMap<IpAddr, Place>> {
    let host = HostAddresses::read()?;
    let place = |address: &IpAddr| {
        let link = link_of(&host, *address, has_hook);
        let is_held = link.as_ref().is_ok_and(|link| host.held.get(address) == Some(&link.interface.ifindex));
        (*address, Place { link, is_held, is_foreign: host.is_own(*address) })
    };
    let places: BTreeMap<_, _> = addresses.iter().map(place).collect();
    for (address, ifindex) in host.held.iter().filter(|(address, _)| places.get(address).is_none_or(|it| !it.is_held)) {
        tracing::info!(%address, "releasing a floating address that this node cannot hold any more");
        host::release(*address, *ifindex)?;
    }
    Ok(places)
}

fn link_of(host: &HostAddresses, address: IpAddr, has_hook: bool) -> Result<Link, String> {
    if host.is_own(address) && !has_hook {
        return Err("another program has put it on an interface".to_owned());
    }
    let ifindex = match host.subnet_of(address) {
        Some((subnet, ifindex)) if subnet.address == address || is_host_of(subnet, address) => ifindex,
        Some((subnet, _)) => return Err(format!("it is reserved in {}", subnet.network())),
        None if has_hook => LOOPBACK,
        None => return Err("it lies on none of its links".to_owned()),
    };
    let link = Link::read(ifindex).map_err(|error| format!("read its interface: {error}"))?;
    if link.is_up { Ok(link) } else { Err(format!("{} is down", link.name)) }
}

/// Looks for an address on this node's links, before it is added. With a hook no owner is asked for: a cloud answers for all addresses.
///
/// # Errors
///
/// If the kernel refuses.
pub async fn survey(address: IpAddr, config: &FloatingConfig) -> io::Result<AddressProbe> {
    let has_hook = config.hook.is_some();
    blocking(move || {
        let host = HostAddresses::read()?;
        let link = link_of(&host, address, has_hook).ok();
        let owner = link.as_ref().filter(|_| !has_hook).map(|link| host::resolve(address, link)).transpose()?;
        let owner = owner.flatten().map(mesh_datapath::desired::mac::format);
        Ok(AddressProbe { can_hold: link.is_some(), is_own: host.is_own(address), owner })
    })
    .await
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}
