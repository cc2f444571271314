//! A node as the daemon would configure it, with as many services and backends as asked for.
//!
//! Nothing is attached: programs run through `BPF_PROG_TEST_RUN`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use aya::Ebpf;
use aya::programs::Program;
use mesh_common::addr::Mac;
use mesh_common::counter::Counter;
use mesh_common::flow::NewFlowRate;
use mesh_daemon::datapath::desired::{
    Endpoint, Group, LocalNode, Member, Network, PairEncryption, Port, Protocol, ReturnPath, Scope, Service,
};
use mesh_daemon::datapath::facts::{Facts, Interface, Path};
use mesh_daemon::datapath::maps::Maps;
use mesh_daemon::datapath::sizes::Sizes;
use mesh_daemon::datapath::tables::{Change, Tables, plan};
use mesh_daemon::datapath::{Desired, Pins, attach, loader, maps, render};

use super::driver;
use mesh_daemon::access_rule::AccessRule;
use mesh_daemon::datapath::desired::access::{Access, Workload};

/// This node.
pub(crate) const VTEP: &str = "192.0.2.1";
/// The first remote node.
pub(crate) const OTHER_VTEP: &str = "192.0.2.11";
/// The network of all tasks.
pub(crate) const VNI: u32 = 7;
/// Task A: behind interface 1, where test runs come from. Serves `a`.
pub(crate) const A: Task = Task { ip4: "10.0.0.2", ip6: "fd00:a::2", mac: [2, 0x42, 10, 0, 0, 2] };
/// Task B: behind interface 2. Serves `b`.
pub(crate) const B: Task = Task { ip4: "10.0.0.3", ip6: "fd00:a::3", mac: [2, 0x42, 10, 0, 0, 3] };
/// The first task of `far`, on another node.
pub(crate) const REMOTE: Task = Task { ip4: "10.1.0.0", ip6: "fd00:b::", mac: [2, 0x43, 0, 0, 0, 0] };
/// VIP of `b`.
pub(crate) const VIP_B: &str = "10.255.0.2";
/// Published ports: of `a`, of `b`, of `far`; for TCP and UDP alike.
pub(crate) const PORT_A: u16 = 81;
/// See above.
pub(crate) const PORT_B: u16 = 82;
/// The first of consecutive ports, one for each service on the other nodes.
pub(crate) const PORT_REMOTE: u16 = 10_000;
/// The target port.
pub(crate) const TARGET: u16 = 8080;

const OTHER_NODES: u32 = 100;
const UPLINK: &str = "uplink";
const LINK_B: &str = "link-b";

/// A task by its addresses.
pub(crate) struct Task {
    /// Its IPv4 address.
    pub(crate) ip4: &'static str,
    /// Its IPv6 address.
    pub(crate) ip6: &'static str,
    /// Its link-layer address.
    pub(crate) mac: [u8; 6],
}

/// Interface indices.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Links {
    /// The uplink, which is also the veth of task A.
    pub(crate) uplink: u32,
    /// The veth of task B.
    pub(crate) b: u32,
}

impl Links {
    /// For test runs that transmit nothing: only interface 1 must exist.
    pub(crate) const NOWHERE: Self = Self { uplink: 1, b: 2 };
}

/// The size of the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Size {
    /// Services on the other nodes.
    pub(crate) services: u32,
    /// Backends of each.
    pub(crate) backends: u32,
    /// Services with a rule.
    pub(crate) rules: u32,
}

/// A loaded data path.
pub(crate) struct Fixture {
    ebpf: Ebpf,
    maps: Maps,
    changed_at: Instant,
    tables: Tables,
    /// Changes that add a task to the first remote service, and those that remove it; the next come first.
    churn: [Vec<Change>; 2],
}

impl Fixture {
    /// Loads the programs and writes their maps, by the daemon's own code.
    pub(crate) fn new(pin_dir: PathBuf, size: Size, links: Links) -> Result<Self> {
        let pins = Pins::new(pin_dir);
        let mut ebpf = loader::load(&pins, &Sizes::of_host(None).at_limits())?;
        attach::load(&mut ebpf)?;
        let mut maps = Maps::take(&mut ebpf)?;
        // Unpinned, the maps are freed on drop.
        pins.remove()?;
        let mut desired = desired(size)?;
        desired.check()?;
        let (tables, waiting) = render::render(&desired, &facts(&desired, links), maps.flow_sets(), &Tables::default());
        ensure!(waiting.is_empty(), "the benchmark's fixture waits for {waiting:?}");
        let mut written = Tables::default();
        maps.write(plan(&written, &tables), &mut written)?;
        for group in desired.groups.values_mut() {
            Arc::make_mut(group).endpoints.push(far(size.services * size.backends, "far0".to_owned()));
        }
        let (scaled, _) = render::render(&desired, &facts(&desired, links), maps.flow_sets(), &tables);
        Ok(Self {
            ebpf,
            maps,
            changed_at: Instant::now(),
            churn: [plan(&tables, &scaled), plan(&scaled, &tables)],
            tables,
        })
    }

    /// Scales a service up or down if a tenth of a second has passed.
    pub(crate) fn churn(&mut self) -> Result<()> {
        const INTERVAL: Duration = Duration::from_millis(100);
        if self.changed_at.elapsed() >= INTERVAL {
            self.changed_at =
                if self.changed_at.elapsed() < 2 * INTERVAL { self.changed_at + INTERVAL } else { Instant::now() };
            self.maps.write(self.churn[0].clone(), &mut self.tables)?;
            self.churn.reverse();
        }
        Ok(())
    }

    /// Sets the count of new flows, and keeps the clock from resetting it.
    pub(crate) fn set_new_flows(&mut self, flows: u64) -> Result<()> {
        driver::set_per_cpu(&mut self.ebpf, maps::NEW_FLOW_RATE, NewFlowRate { flows, second: u32::MAX, jiffies: 0 })
    }

    /// A program of the data path.
    pub(crate) fn program(&self, name: &str) -> Result<&Program> {
        self.ebpf.program(name).with_context(|| format!("no program {name}"))
    }

    /// The value of a counter.
    pub(crate) fn count(&self, counter: Counter) -> Result<u64> {
        let counters = self.maps.counters()?;
        counters.iter().find(|(known, _)| *known == counter).map(|(_, count)| *count).context("no such counter")
    }

    /// Drops by reason, for an error message.
    pub(crate) fn drops(&self) -> Result<String> {
        let drops = self.maps.drops()?;
        let seen = drops.iter().filter(|(_, count)| *count != 0);
        Ok(seen.map(|(reason, count)| format!("{}={count}", reason.name())).collect::<Vec<_>>().join(" "))
    }
}

fn desired(size: Size) -> Result<Desired> {
    let mut services = vec![service("a", PORT_A, "10.255.0.1"), service("b", PORT_B, VIP_B)];
    let mut endpoints = vec![local(&A, UPLINK, "a")?, local(&B, LINK_B, "b")?];
    for number in 0..size.services {
        let name = format!("far{number}");
        let vip = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 254, 0, 1)) + number).to_string();
        endpoints.extend((0..size.backends).map(|task| far(number * size.backends + task, name.clone())));
        services.push(service(&name, PORT_REMOTE + u16::try_from(number)?, &vip));
    }
    let nodes = (0..OTHER_NODES)
        .map(|number| Member {
            is_vxlan_only: false,
            encryption: PairEncryption::Off,
            name: node(number),
            vtep: vtep(number),
            addresses: Vec::new(),
            salt: None,
            public_key: None,
        })
        .collect();
    Ok(Desired {
        floating: Vec::new(),
        version: 0,
        node: LocalNode {
            name: "here".to_owned(),
            uplinks: vec![UPLINK.to_owned()],
            vtep: VTEP.parse()?,
            vxlan_port: 4789,
            tunnel_tso: false,
            ingress_vni: Some(4096),
            addresses: vec![VTEP.parse()?, "2001:db8::1".parse()?],
            floating: Vec::new(),
            masquerade_ports: None,
            ban: Vec::new(),
            admit: Vec::new(),
            egress: Vec::new(),
            source_ports: Vec::new(),
            salt: None,
            secrets: Vec::new(),
            esp: Default::default(),
        },
        nodes: Arc::new(nodes),
        networks: vec![Network {
            name: "net".to_owned(),
            vni: VNI,
            mtu: 1450,
            gateways: Vec::new(),
            subnets: Vec::new(),
            internal: false,
            scope: Scope::Swarm,
        }]
        .into(),
        groups: Group { access: access(&endpoints, size.rules), services, endpoints }.alone(),
    })
}

/// Names every service as an agent does. With `rules`, each has one, and so do further services without tasks, up to that number.
fn access(endpoints: &[Endpoint], rules: u32) -> Access {
    let mut tasks = BTreeMap::<_, Vec<_>>::new();
    endpoints.iter().for_each(|it| tasks.entry(it.service.clone().unwrap_or_default()).or_default().push(it.mac));
    let more = (tasks.len()..rules as usize).map(|number| (format!("idle{number}"), Vec::new()));
    let workload = |(name, tasks): (String, _)| {
        let sources = ["a", "b", "far*", &name].map(str::to_owned).into();
        let rule = (rules != 0).then_some(AccessRule { sources, is_audit: false });
        Workload { is_proxy: false, service: Some(name.clone()), name, network: "net".to_owned(), tasks, rule }
    };
    Access { workloads: tasks.into_iter().chain(more).map(workload).collect(), ..Access::default() }
}

fn service(name: &str, port: u16, vip: &str) -> Service {
    let port = |protocol| Port::new(protocol, port, TARGET);
    Service {
        name: name.to_owned(),
        network: "net".to_owned(),
        vips: vip.parse().into_iter().collect(),
        ports: vec![port(Protocol::Tcp), port(Protocol::Udp)],
        return_path: ReturnPath::Tunnel,
        ..Service::default()
    }
}

fn local(task: &Task, link: &str, service: &str) -> Result<Endpoint> {
    Ok(Endpoint {
        network: "net".to_owned(),
        node: "here".to_owned(),
        link: Some(link.to_owned()),
        mac: Mac { bytes: task.mac },
        addresses: vec![task.ip4.parse()?, task.ip6.parse()?],
        service: Some(service.to_owned()),
        draining: false,
        drain_until: None,
        is_silent: false,
        is_starting: false,
        ports: Vec::new(),
        weight: 1,
    })
}

/// Task `number` on the other nodes; number 0 is [`REMOTE`].
fn far(number: u32, service: String) -> Endpoint {
    let [_, b, c, d] = number.to_be_bytes();
    let ip4 = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 1, 0, 0)) + number);
    let ip6 = Ipv6Addr::from(u128::from(Ipv6Addr::new(0xfd00, 0xb, 0, 0, 0, 0, 0, 0)) + u128::from(number));
    Endpoint {
        network: "net".to_owned(),
        node: node(number % OTHER_NODES),
        link: None,
        mac: Mac { bytes: [2, 0x43, 0, b, c, d] },
        addresses: vec![ip4.into(), ip6.into()],
        service: Some(service),
        draining: false,
        drain_until: None,
        is_silent: false,
        is_starting: false,
        ports: Vec::new(),
        weight: 1,
    }
}

fn node(number: u32) -> String {
    format!("node{number}")
}

fn vtep(number: u32) -> IpAddr {
    Ipv4Addr::from(u32::from(Ipv4Addr::new(192, 0, 2, 11)) + number).into()
}

/// Bytes of the largest IP packet on the uplink.
const MTU: u32 = 1500;

fn facts(desired: &Desired, links: Links) -> Facts {
    let interface = |ifindex: u32| Interface {
        ifindex,
        mac: Mac { bytes: harness::packet::DST_MAC },
        mtu: MTU,
        xdp_program: None,
        is_l3: false,
    };
    let path = |number: u8| Path {
        mtu: MTU,
        ifindex: links.uplink,
        source_mac: Mac { bytes: [2, 0, 0, 0, 0, 1] },
        next_hop: Mac { bytes: [2, 0, 0, 0, 1, number] },
    };
    Facts {
        interfaces: BTreeMap::from([
            (UPLINK.to_owned(), interface(links.uplink)),
            (LINK_B.to_owned(), interface(links.b)),
        ]),
        paths: desired.nodes.iter().zip(0..).map(|(member, number)| (member.vtep, path(number))).collect(),
        ..Facts::default()
    }
}
