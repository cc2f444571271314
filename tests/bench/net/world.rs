//! What all worlds have in common: two nodes and three clients on a wire, the paths between them, and the servers.

use std::any::Any;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use harness::servers::{self, Nginx};
use harness::{Host, Netns, Plan, Testbed, Wire};

use super::flood;
use super::load::Echo;

/// Ports of the servers. The last one is UDP too.
pub(super) const IPERF: u16 = 5201;
pub(super) const HTTP: u16 = 8080;
pub(super) const ECHO: u16 = 7001;
pub(super) const PORTS: [u16; 3] = [IPERF, HTTP, ECHO];
/// Added to a port where it is published, since the hosts have servers too.
pub(super) const PUBLISHED: u16 = 1_000;

/// Seconds that a new swarm gets to carry traffic.
const MAX_ATTEMPTS: u32 = 30;

/// How the wire treats large frames.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    /// They cross whole, as between virtual machines, except towards a card that runs XDP.
    Vm,
    /// They are cut to the MTU, and joined again by GRO.
    Frames,
}

impl Link {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Vm => "vm",
            Self::Frames => "frames",
        }
    }

    pub(super) fn testbed(self) -> Result<Testbed> {
        let bed = Testbed::new(&Plan { nodes: 2, clients: 3, public: false, wire: Wire::Bulk, ..Plan::default() })?;
        for host in bed.hosts() {
            // XDP can send only into a veth whose other end polls.
            bed.wire.run(["ethtool", "-K", &host.port, "gro", "on"])?;
            if self == Self::Frames {
                cut_frames(&bed, host)?;
            }
        }
        for node in &bed.nodes {
            node.ns.ip(&[format!("route add {} via {}", flood::SOURCES, bed.clients[2].ip4)])?;
        }
        Ok(bed)
    }
}

/// Makes the wire send a host neither large frames nor unfinished checksums, as a hypervisor does for a virtio card with XDP.
pub(super) fn cut_frames(bed: &Testbed, host: &Host) -> Result<()> {
    let offloads = ["tx", "tso", "gso", "tx-udp_tnl-segmentation", "tx-udp_tnl-csum-segmentation"];
    bed.wire
        .run(["ethtool", "-K", &host.port].into_iter().chain(offloads.into_iter().flat_map(|it| [it, "off"])))
        .map(drop)
}

/// From where to where. The backend is on the second node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Path {
    /// A client to a process of the first node.
    Host,
    /// A task of the first node to the backend's address.
    Task,
    /// A task of the first node to the service's VIP.
    Vip,
    /// A client to the port that the second node publishes.
    LocalPort,
    /// A client to the port that the first node publishes.
    RemotePort,
}

impl Path {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Host => "the host's own",
            Self::Task => "task to task",
            Self::Vip => "task to VIP",
            Self::LocalPort => "published port, local task",
            Self::RemotePort => "published port, remote task",
        }
    }
}

/// A path in one world. Paths to one backend have separate clients, whose ports would otherwise collide with its TIME-WAIT sockets.
pub(super) struct Route {
    pub(super) path: Path,
    pub(super) from: Netns,
    pub(super) to: IpAddr,
    /// Added to each server's port.
    pub(super) shift: u16,
    /// Where the servers are.
    pub(super) servers: Netns,
    /// A machine that sends floods, and drops what comes back.
    pub(super) flooder: Netns,
}

impl Route {
    pub(super) fn new(bed: &Testbed, path: Path, from: &Netns, to: impl Into<IpAddr>, servers: &Netns) -> Self {
        let flooder = bed.clients[2].ns.clone();
        Self { path, from: from.clone(), to: to.into(), shift: 0, servers: servers.clone(), flooder }
    }

    /// To a process of the first node.
    pub(super) fn to_host(bed: &Testbed) -> Self {
        Self::new(bed, Path::Host, &bed.clients[0].ns, bed.nodes[0].ip4, &bed.nodes[0].ns)
    }

    /// [`Path::LocalPort`] or [`Path::RemotePort`].
    pub(super) fn published(bed: &Testbed, path: Path, backend: &Netns) -> Self {
        let (client, node) = if path == Path::LocalPort { (0, 1) } else { (1, 0) };
        Self { shift: PUBLISHED, ..Self::new(bed, path, &bed.clients[client].ns, bed.nodes[node].ip4, backend) }
    }

    pub(super) fn at(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.to, port + self.shift)
    }
}

/// One contestant on one wire.
pub(super) struct World {
    routes: Vec<Route>,
    // Dropped before the machines: servers are stopped through their namespaces.
    servers: Vec<Box<dyn Any>>,
    _machines: Box<dyn Any>,
}

impl World {
    pub(super) fn new(routes: Vec<Route>, machines: impl Any) -> Self {
        Self { routes, servers: Vec::new(), _machines: Box::new(machines) }
    }

    /// Host to host, without containers: the bound of every path that crosses the wire once.
    pub(super) fn bare(link: Link) -> Result<Self> {
        let bed = link.testbed()?;
        let routes = [Path::Host, Path::Task, Path::LocalPort].map(|path| Route { path, ..Route::to_host(&bed) });
        Ok(Self::new(routes.into(), bed))
    }

    pub(super) fn route(&self, path: Path) -> Option<&Route> {
        self.routes.iter().find(|route| route.path == path)
    }

    /// Starts the servers, on the CPU of this thread, and waits until each route reaches them.
    pub(super) fn serve(&mut self) -> Result<()> {
        for (at, route @ Route { servers: ns, from, .. }) in self.routes.iter().enumerate() {
            if self.routes[..at].iter().all(|other| other.servers.name() != ns.name()) {
                let all =
                    (servers::iperf3(ns, IPERF)?, Nginx::start(ns, HTTP, "0123456789abcdef")?, Echo::start(ns, ECHO)?);
                self.servers.push(Box::new(all));
            }
            // Otherwise a client runs out of ports.
            from.sysctl("net/ipv4/tcp_max_tw_buckets", "1000")?;
            let (url, mut attempts) = (format!("http://{}/", route.at(HTTP)), 0);
            while from.run(["curl", "--silent", "--max-time", "1", &url]).is_err() {
                attempts += 1;
                ensure!(attempts < MAX_ATTEMPTS, "{}: no answer from {url}", route.path.name());
                std::thread::sleep(Duration::from_secs(1));
            }
        }
        Ok(())
    }
}
