//! The testbeds: nodes with meshd, nodes with the kernel's overlay, a relay, and two bare hosts. Backends run on the second node.
//!
//! Unlike a NIC, a veth copies most frames for XDP. For a fair comparison the kernel's testbed has a pass-all XDP program on both ends
//! of its links; the bare hosts have none.
//!
//! Rows that reach the same task use separate clients. Otherwise their source ports would collide with the task's TIME-WAIT sockets.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result};
use aya::programs::{Xdp, XdpMode};
use harness::clients::{Ping, ping};
use harness::meshd::{Cluster, State, TaskSpec};
use harness::netns::mac_text;
use harness::process::Proc;
use harness::servers::{self, Nginx};
use harness::{Host, KernelVxlan, Netns, Plan, Task, TaskPlan, Testbed, XdpPass};
use tempfile::TempDir;

use super::load::Echo;
use crate::datapath::driver::Driver;

/// Ports of the servers, and as they are published.
pub(super) const IPERF: u16 = 5201;
pub(super) const HTTP: u16 = 8080;
pub(super) const ECHO: u16 = 7001;
const PORTS: [u16; 3] = [IPERF, HTTP, ECHO];
/// Offset of HAProxy's ports.
const HAPROXY: u16 = 10_000;
/// Offset of the ports with direct server return.
const DSR: u16 = 1_000;

/// A path from a client to the servers.
pub(super) struct Candidate {
    pub(super) name: &'static str,
    pub(super) from: Netns,
    pub(super) to: IpAddr,
    /// Added to each server's port.
    pub(super) shift: u16,
    /// Names of the rows it is compared with.
    pub(super) beside: &'static [&'static str],
}

impl Candidate {
    pub(super) fn at(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.to, port + self.shift)
    }
}

/// The servers of a backend; stopped on drop.
struct Servers {
    _iperf: Proc,
    _http: Nginx,
    _echo: Echo,
}

impl Servers {
    fn start(ns: &Netns) -> Result<Self> {
        Ok(Self {
            _iperf: servers::iperf3(ns, IPERF)?,
            _http: Nginx::start(ns, HTTP, "0123456789abcdef")?,
            _echo: Echo::start(ns, ECHO)?,
        })
    }
}

const BARE: &str = "host to host, no XDP on the veth";
const HOST: &str = "host to host, no overlay";
/// The baseline without an overlay: a namespace behind a veth.
const ROUTED: &str = "host to task, by the kernel's routing alone";
/// The bound for a task on another node: one CPU pays for both crossings of the wire.
const RELAYED: &str = "host to host through a node that only rewrites MACs at XDP";
const OVERLAY_NAME: &str = "kernel's parts: task to task";
const KERNEL: &str = "kernel's parts: port of the node without the task";
const HAPROXY_NAME: &str = "HAProxy (TCP) on the node without the task";

/// Two directly connected hosts.
pub(super) struct Bare {
    // Dropped before the testbed: servers are stopped through their namespaces.
    _servers: Servers,
    bed: Testbed,
}

impl Bare {
    pub(super) fn start() -> Result<Self> {
        let bed = Testbed::new(&Plan { nodes: 1, clients: 1, public: false, gro: true, ..Plan::default() })?;
        Ok(Self { _servers: Servers::start(&bed.nodes[0].ns)?, bed })
    }

    pub(super) fn candidate(&self) -> Candidate {
        let from = self.bed.clients[0].ns.clone();
        Candidate { name: BARE, from, to: self.bed.nodes[0].ip4.into(), shift: 0, beside: &[HOST] }
    }
}

/// A client and the second node, whose frames pass through the first.
pub(super) struct Relay {
    // Dropped before the testbed, as above.
    _servers: Servers,
    _driver: Driver,
    _xdp: [XdpPass; 2],
    bed: Testbed,
}

impl Relay {
    pub(super) fn start() -> Result<Self> {
        let bed = Testbed::new(&Plan { nodes: 2, clients: 1, public: false, gro: true, ..Plan::default() })?;
        let (client, relay, server) = (&bed.clients[0], &bed.nodes[0], &bed.nodes[1]);
        let xdp = [XdpPass::on_wire(&bed)?, XdpPass::on(&bed, [(&server.ns, server.uplink)])?];
        let mut driver = Driver::load()?;
        let program: &mut Xdp = driver.object().program_mut("relay").context("relay")?.try_into()?;
        relay.ns.enter(|| program.attach(relay.uplink, XdpMode::Driver))??;
        for (from, to) in [(client, server), (server, client)] {
            from.ns.ip(&[format!("neigh replace {} lladdr {} dev {}", to.ip4, mac_text(relay.mac), from.uplink)])?;
        }
        Ok(Self { _servers: Servers::start(&server.ns)?, _driver: driver, _xdp: xdp, bed })
    }

    pub(super) fn candidate(&self) -> Candidate {
        let from = self.bed.clients[0].ns.clone();
        Candidate { name: RELAYED, from, to: self.bed.nodes[1].ip4.into(), shift: 0, beside: &[HOST] }
    }
}

/// Three nodes with meshd; two client tasks on the first, two backends on the second.
pub(super) struct Mesh {
    // Dropped before the cluster, as above.
    _servers: [Servers; 2],
    cluster: Cluster,
}

impl Mesh {
    pub(super) fn start() -> Result<Self> {
        let service = |name: &str, shift: u16, rest: &str| {
            let ports = PORTS.map(|port| format!("{{ published = {}, target = {port} }}", port + shift)).join(", ");
            format!("[[services]]\nname = \"{name}\"\nnetwork = \"net\"\nports = [{ports}]\n{rest}\n")
        };
        let services =
            service("web", 0, &format!("vips = [\"{VIP}\"]")) + &service("dsr", DSR, "return_path = \"direct\"");
        let tasks = vec![
            TaskSpec::new("caller", 0, 2),
            TaskSpec::new("dialler", 0, 4),
            TaskSpec::new("backend", 1, 3).of("web"),
            TaskSpec::new("direct", 1, 5).of("dsr"),
        ];
        let plan = Plan { nodes: 3, clients: 3, gro: true, ..Plan::default() };
        let cluster = Cluster::start(&plan, State { services, tasks, ..State::default() }, &[])?;
        let servers = [Servers::start(&cluster.task("backend")?.ns)?, Servers::start(&cluster.task("direct")?.ns)?];
        Ok(Self { cluster, _servers: servers })
    }

    pub(super) fn candidates(&self) -> Result<Vec<Candidate>> {
        let clients = &self.cluster.bed.clients;
        let caller = &self.cluster.task("caller")?.ns;
        let dialler = &self.cluster.task("dialler")?.ns;
        let backend = TaskSpec::new("backend", 1, 3).addresses()[0];
        let nodes = &self.cluster.bed.nodes;
        let way = |name, from: &Netns, to: IpAddr, beside| Candidate { name, from: from.clone(), to, shift: 0, beside };
        let published =
            |name, client: usize, node: usize, beside| way(name, &clients[client].ns, nodes[node].ip4.into(), beside);
        Ok(vec![
            way("mesh: task to task on another node", caller, backend, &[ROUTED, OVERLAY_NAME]),
            way("mesh: task to VIP", dialler, VIP.into(), &[ROUTED, OVERLAY_NAME]),
            published("mesh: published port, task on that node", 0, 1, &[HOST, ROUTED]),
            published("mesh: published port, task on another node", 1, 0, &[HOST, RELAYED, KERNEL, HAPROXY_NAME]),
            Candidate { shift: DSR, ..published("mesh: the same with direct server return", 2, 0, &[HOST, RELAYED]) },
        ])
    }
}

const VIP: Ipv4Addr = Ipv4Addr::new(10, 0, 9, 200);
/// Network of the kernel's overlay.
const OVERLAY: &str = "10.1.9";

/// Two nodes with a bridged VXLAN device, and DNAT and SNAT in nftables like Swarm's routing mesh. The first also runs HAProxy, the
/// second also runs servers on the host.
pub(super) struct Kernel {
    // Dropped before the testbed, as above.
    _servers: Vec<Servers>,
    _haproxy: Proc,
    bed: Testbed,
    tasks: Vec<Task>,
    _xdp: [XdpPass; 2],
    _files: TempDir,
}

impl Kernel {
    pub(super) fn start() -> Result<Self> {
        let bed = Testbed::new(&Plan { nodes: 2, clients: 2, public: false, gro: true, ..Plan::default() })?;
        let xdp = [XdpPass::on_wire(&bed)?, XdpPass::on(&bed, bed.nodes.iter().map(|node| (&node.ns, node.uplink)))?];
        let mut tasks = Vec::new();
        for (index, name) in ["caller", "backend"].into_iter().enumerate() {
            tasks.push(node(&bed.nodes[index], &bed.nodes[1 - index], index, name)?);
        }
        let pinged = ping(&tasks[0].ns, backend(), &Ping { count: 3, ..Ping::default() })?;
        anyhow::ensure!(pinged.received > 0, "the kernel's overlay carries nothing: {}", pinged.said);
        bed.clients[1].ns.ip(&[format!("route add {} via {}", backend(), bed.nodes[1].ip4)])?;
        let servers = vec![Servers::start(&tasks[1].ns)?, Servers::start(&bed.nodes[1].ns)?];
        let files = tempfile::tempdir()?;
        let haproxy = haproxy(&bed.nodes[0].ns, &files)?;
        Ok(Self { bed, tasks, _servers: servers, _haproxy: haproxy, _xdp: xdp, _files: files })
    }

    pub(super) fn candidates(&self) -> Result<Vec<Candidate>> {
        let clients = &self.bed.clients;
        let nodes = &self.bed.nodes;
        let way =
            |name, from: &Netns, to: IpAddr, shift| Candidate { name, from: from.clone(), to, shift, beside: &[] };
        Ok(vec![
            way(HOST, &clients[0].ns, nodes[1].ip4.into(), 0),
            way(ROUTED, &clients[1].ns, backend(), 0),
            way(OVERLAY_NAME, &self.tasks[0].ns, backend(), 0),
            way(KERNEL, &clients[0].ns, nodes[0].ip4.into(), 0),
            way(HAPROXY_NAME, &clients[1].ns, nodes[0].ip4.into(), HAPROXY),
        ])
    }
}

fn backend() -> IpAddr {
    [10, 1, 9, 3].into()
}

/// A node of the kernel's testbed, with its task.
fn node(own: &Host, other: &Host, index: usize, name: &str) -> Result<Task> {
    let gateway = format!("{OVERLAY}.{}", 250 + index);
    let plan = TaskPlan::new(name).ip4(&format!("{OVERLAY}.{}/24", 2 + index)).gateway(gateway.parse::<IpAddr>()?);
    let task = own.task(&plan)?;
    own.kernel_vxlan(&KernelVxlan {
        name: "vx0",
        vni: 88,
        port: 4789,
        local: own.ip4.into(),
        remote: other.ip4.into(),
        addresses: &[],
        mac: [2, 0, 0, 88, 0, u8::try_from(index)?],
    })?;
    own.ns.ip(&[
        "link add br0 mtu 1450 type bridge".to_owned(),
        format!("addr add {gateway}/24 dev br0"),
        "link set vx0 master br0".to_owned(),
        format!("link set {} master br0", task.host_link),
        "link set br0 up".to_owned(),
    ])?;
    own.ns.sysctl("net/ipv4/ip_forward", "1")?;
    // Only the first node translates: the second has servers on the same ports.
    if index == 0 {
        own.ns.command(["nft", "-f", "-"]).input(ruleset().as_bytes()).run()?;
    }
    Ok(task)
}

fn ruleset() -> String {
    let ports = PORTS.map(|port| port.to_string()).join(", ");
    format!(
        "table ip mesh {{\n chain pre {{ type nat hook prerouting priority dstnat; iifname \"eth0\" tcp dport {{ {ports} }} \
         dnat to {} ; }}\n chain post {{ type nat hook postrouting priority srcnat; oifname \"br0\" masquerade; }}\n}}\n",
        backend()
    )
}

fn haproxy(ns: &Netns, files: &TempDir) -> Result<Proc> {
    let mut config = String::from(
        "global\n  nbthread 1\n  maxconn 4096\ndefaults\n  mode tcp\n  timeout connect 5s\n  timeout client 60s\n  timeout server 60s\n",
    );
    for port in PORTS {
        config += &format!("listen p{port}\n  bind :{}\n  server backend {}:{port}\n", port + HAPROXY, backend());
    }
    let path = files.path().join("haproxy.cfg");
    std::fs::write(&path, config)?;
    let mut process = ns.spawn(["haproxy".as_ref(), "-db".as_ref(), "-f".as_ref(), path.as_os_str()])?;
    process.wait_listening(ns, harness::Transport::Tcp, HTTP + HAPROXY, std::time::Duration::from_secs(10))?;
    Ok(process)
}
