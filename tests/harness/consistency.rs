//! Cluster consistency: compares services and tasks in each node's maps, each task's DNS and the managers' store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use mesh_common::addr::Addr;
use mesh_daemon::datapath::Pins;
use mesh_daemon::datapath::desired::mac;
use mesh_daemon::datapath::maps::Maps;
use mesh_daemon::datapath::tables::Tables;
use serde_json::Value;

use crate::api;
use crate::nodes::{Node, Nodes};
use crate::timeout::Timeout;

/// The interval between comparisons.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The VNI of each node's bridge network, for tasks without a cluster network.
const OWN: u32 = 4094;
/// The VNI of the ingress network, in which tasks reuse an address from another network.
const INGRESS: u32 = 4095;

/// A node's lookup results by network and frontend or name, without node-local ids, slots and interfaces.
type Path = BTreeMap<(u32, String), String>;

/// A protocol's number and a port.
type Port = (u8, u16);

/// The content of a node's maps.
#[derive(Debug, Default, PartialEq, Eq)]
struct MapView {
    /// The tunnel destinations of endpoints that are not backends.
    speakers: BTreeMap<(u32, IpAddr), String>,
    /// Cluster-wide state.
    path: Path,
    /// Addresses of tasks, each in its network.
    endpoints: BTreeSet<(u32, IpAddr)>,
    /// Node-local state.
    own: LocalView,
}

/// Node-local state.
#[derive(Debug, Default, PartialEq, Eq)]
struct LocalView {
    /// How many tasks are in no network of the cluster.
    alone: usize,
    /// Ports that lead to tasks of this node only.
    ports: BTreeSet<Port>,
}

/// The expected state, according to the managers.
#[derive(Debug, Default)]
struct ManagerView {
    /// Addresses of each task that should run and does, each in its network.
    endpoints: BTreeSet<(u32, IpAddr)>,
    /// Those that every node must know: of services with ports in the routing mesh.
    everywhere: BTreeSet<(u32, IpAddr)>,
    /// The networks in which each node has a task: it must know everything there.
    attached: BTreeSet<(String, u32)>,
    /// Names, by the network in which they are known, and their addresses.
    names: BTreeMap<(String, String), BTreeSet<IpAddr>>,
    /// The networks of each task, by its id.
    networks: BTreeMap<String, BTreeSet<String>>,
    /// Ports that every node answers at.
    published: BTreeSet<Port>,
    /// Node-local state, by node name.
    own: BTreeMap<String, LocalView>,
    /// Inconsistencies within the managers' state.
    wrong: Vec<String>,
}

impl Nodes {
    /// Waits until all running nodes are consistent with each other and with manager `at`, and returns the time taken. A timeout
    /// reports the differences.
    ///
    /// # Errors
    /// They do not agree, or cannot be asked.
    pub fn agree(&self, at: usize, limit: Duration) -> Result<Duration> {
        let begun = Instant::now();
        loop {
            let looked = begun.elapsed();
            let differences = self.differences(at);
            let took = begun.elapsed() - looked;
            if matches!(&differences, Ok(differences) if differences.is_empty()) {
                return Ok(looked);
            }
            if begun.elapsed() >= limit {
                let (differences, logs) = (differences?.join("\n"), self.logs()?);
                bail!(Timeout::new(format!("the nodes do not agree within {limit:?}:\n{differences}{logs}")));
            }
            std::thread::sleep(POLL_INTERVAL.max(2 * took));
        }
    }

    /// Everything in which nodes differ now.
    fn differences(&self, at: usize) -> Result<Vec<String>> {
        let manager_view = manager_view(self, at)?;
        let mut differences = manager_view.wrong.clone();
        let running: Vec<&Node> = self.nodes.iter().filter(|node| node.is_running()).collect();
        let listed = self.ask(at, "/nodes")?;
        let statuses = || listed.as_array().into_iter().flatten().map(|node| &node["Status"]);
        let is_down = |vtep: &String| statuses().any(|status| status["State"] == "down" && status["Addr"] == *vtep);
        let mut paths = Vec::new();
        for node in running {
            let name = node.host.name.as_str();
            let mut held = held(&tables(node).with_context(|| format!("maps of {name}"))?, &manager_view.published);
            // Tasks of a node that is down may run on: they are answered, and sent no clients.
            held.endpoints
                .retain(|it| manager_view.endpoints.contains(it) || !held.speakers.get(it).is_some_and(is_down));
            differences.extend(task_differences(name, &held, &manager_view));
            paths.push((name, held.path));
            differences.extend(name_differences(node, &manager_view)?);
        }
        differences.extend(path_differences(&paths, &manager_view));
        Ok(differences)
    }
}

fn tables(node: &Node) -> Result<Tables> {
    Ok(Maps::open(&Pins::new(node.pins.clone()))?.tables()?)
}

fn ip(addr: Addr) -> IpAddr {
    if addr.is_v4() { IpAddr::from(Ipv4Addr::from(addr.low4())) } else { Ipv6Addr::from(addr.bytes()).into() }
}

fn text(addr: Addr) -> String {
    ip(addr).to_string()
}

/// Reads a node's maps into a node-independent form; `published` are the cluster-wide ports.
fn held(tables: &Tables, published: &BTreeSet<Port>) -> MapView {
    let this = tables.config.get(&0).copied().unwrap_or_default();
    let vtep = |node: u32| match tables.nodes.get(&node) {
        Some(node) if node.vtep != Addr::ZERO => text(node.vtep),
        _ => text(this.vtep),
    };
    let backend = |number: u32| match tables.backends.get(&number) {
        Some(backend) => format!("{} at {}", mac::format(backend.mac), vtep(backend.node)),
        None if number == 0 => "nobody".to_owned(),
        None => format!("backend {number}, which there is not"),
    };
    let mut held = MapView::default();
    for (key, service) in &tables.services {
        let port = (key.proto, u16::from_be_bytes(key.port));
        if key.proto != 0 && !published.contains(&port) {
            // The others lead from the address of a task that has left to its replicas.
            held.own.ports.extend(key.is_published().then_some(port));
            continue;
        }
        // A port is published at each node's own addresses.
        let orig_dst = if key.vni == 0 && key.proto != 0 {
            format!("IPv{} of the node", if key.addr.is_v4() { 4 } else { 6 })
        } else {
            text(key.addr)
        };
        let slots = tables.slots.get(&service.slots_at).filter(|_| service.slots != 0);
        let slots: Vec<_> = slots.into_iter().flatten().map(|slot| backend(slot.current)).collect();
        let what = format!("service {orig_dst} vni {} proto {} port {}", key.vni, port.0, port.1);
        held.path.insert(
            (key.vni, what),
            format!("to port {}: {}", u16::from_be_bytes(service.target_port), slots.join(", ")),
        );
    }
    for (key, endpoint) in &tables.endpoints {
        if key.vni == OWN {
            held.own.alone += 1;
            continue;
        }
        let v4 = Ipv4Addr::from(endpoint.addr4);
        let v6 = Some(endpoint.addr6).filter(|it| !is_derived(*it)).unwrap_or(Addr::ZERO);
        let way = format!("{v4} {} at {}", text(v6), vtep(endpoint.node));
        held.path.insert((key.vni, format!("endpoint {} vni {}", mac::format(key.mac), key.vni)), way);
        let both = [IpAddr::from(v4), ip(v6)].into_iter().filter(|address| !address.is_unspecified());
        let speakers = both.clone().filter(|_| endpoint.backend == 0);
        held.speakers.extend(speakers.map(|address| ((key.vni, address), vtep(endpoint.node))));
        held.endpoints.extend(both.map(|address| (key.vni, address)));
    }
    for (key, neighbour) in tables.neighbours.iter().filter(|(key, _)| key.vni != OWN && !is_derived(key.addr)) {
        held.path
            .insert((key.vni, format!("neighbour {} vni {}", text(key.addr), key.vni)), mac::format(neighbour.mac));
    }
    held
}

/// Is it an IPv6 address for published ports alone? The store has none, and for a port in host mode only one node has.
fn is_derived(address: Addr) -> bool {
    text(address).starts_with("fd6d:6573:6801:")
}

/// Checks that nodes agree on shared entries, and that each has the entries of its networks and of published ports.
fn path_differences(paths: &[(&str, Path)], manager_view: &ManagerView) -> Vec<String> {
    let all = paths.iter().flat_map(|(node, path)| path.iter().map(move |(key, value)| (key, (node, value))));
    let mut differences = Vec::new();
    for (key @ (vni, what), (one, expected)) in all.collect::<BTreeMap<_, _>>() {
        for (other, path) in paths {
            let is_needed = || [0, INGRESS].contains(vni) || manager_view.is_attached(other, *vni);
            if path.get(key).map_or_else(is_needed, |value| value != expected) {
                let found = path.get(key).map_or("nothing", String::as_str);
                differences.push(format!("{what}: {one} has {expected:.300}; {other} has {found:.300}"));
            }
        }
    }
    differences
}

/// Checks that a node's endpoints are the addresses of the running tasks it must know, and that its local state is complete.
fn task_differences(node: &str, held: &MapView, manager_view: &ManagerView) -> Vec<String> {
    let missing = manager_view.endpoints.difference(&held.endpoints);
    let missing = missing.filter(|it| manager_view.everywhere.contains(it) || manager_view.is_attached(node, it.0));
    let missing = missing.map(|(vni, address)| format!("{node} has no endpoint {address} in {vni}"));
    let is_known = |wanted: &IpAddr| manager_view.endpoints.iter().any(|(_, address)| address == wanted);
    let surplus = held.endpoints.difference(&manager_view.endpoints);
    let surplus = surplus.filter(|(vni, address)| *vni != INGRESS || !is_known(address));
    let surplus = surplus.map(|(vni, address)| format!("{node} has an endpoint {address} in {vni} of no running task"));
    let mut differences: Vec<_> = missing.chain(surplus).collect();
    let nothing = LocalView::default();
    let own = manager_view.own.get(node).unwrap_or(&nothing);
    if *own != held.own {
        differences.push(format!("{node} has {:?} of its own, and should have {own:?}", held.own));
    }
    differences
}

/// Each task of this node finds the names of its networks.
fn name_differences(node: &Node, manager_view: &ManagerView) -> Result<Vec<String>> {
    let mut differences = Vec::new();
    for space in node.spaces()? {
        let task = space.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Some(networks) = manager_view.networks.get(task) else { continue };
        for ((network, name), addresses) in &manager_view.names {
            if !networks.contains(network) {
                continue;
            }
            let found: BTreeSet<_> = node.resolve(&space, &format!("{name}.{network}"))?.into_iter().collect();
            if found != *addresses {
                let host = &node.host.name;
                differences.push(format!("{name} in {network} is {found:?} at {host}, and should be {addresses:?}"));
            }
        }
    }
    Ok(differences)
}

/// A network of the cluster.
struct Network {
    name: String,
    vni: u32,
    /// Whether only published ports are reached on it.
    is_ingress: bool,
}

/// An object's members by their names, and lists of them; what is not there is empty.
fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn word(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn address(value: &Value) -> Option<IpAddr> {
    value.as_str()?.split('/').next()?.parse().ok()
}

fn port(port: &Value, mode: &str) -> Option<Port> {
    let protocol = if port["Protocol"] == "udp" { 17 } else { 6 };
    let number = u16::try_from(port["PublishedPort"].as_u64()?).ok()?;
    (port["PublishMode"] == mode).then_some((protocol, number))
}

/// Reads the expected state from a manager.
fn manager_view(nodes: &Nodes, at: usize) -> Result<ManagerView> {
    let mut networks = BTreeMap::new();
    for network in list(&nodes.ask(at, "/networks")?).filter(|network| network["Driver"] == "overlay") {
        let vni = word(&network["Options"]["com.docker.network.driver.overlay.vxlanid_list"]);
        let vni = vni.parse().with_context(|| format!("the VNI of {network}"))?;
        let manager_view = Network { name: word(&network["Name"]), vni, is_ingress: network["Ingress"] == true };
        networks.insert(word(&network["Id"]), manager_view);
    }
    let hosts = nodes.ask(at, "/nodes")?;
    let host = |id: &Value| {
        let node = list(&hosts).find(|node| node["ID"] == *id);
        node.map(|node| word(&node["Description"]["Hostname"])).unwrap_or_default()
    };
    let wanted = ["running", "complete"].map(|state| api::filters(&[("desired-state", state)]));
    let mut tasks = Vec::new();
    for wanted in wanted {
        tasks.extend(list(&nodes.ask(at, &format!("/tasks?{wanted}"))?).cloned());
    }
    let mut manager_view = ManagerView::default();
    let standalone = api::filters(&[("runtime", "attachment")]);
    for task in list(&nodes.ask(at, &format!("/tasks?{standalone}"))?) {
        if task["Status"]["State"] == "running" {
            manager_view.add(&word(&task["Name"]), task, &networks, host(&task["NodeID"]));
        }
    }
    for service in list(&nodes.ask(at, "/services")?) {
        manager_view.published.extend(list(&service["Endpoint"]["Ports"]).filter_map(|of| port(of, "ingress")));
        let name = word(&service["Spec"]["Name"]);
        for vip in list(&service["Endpoint"]["VirtualIPs"]) {
            let network = networks.get(&word(&vip["NetworkID"])).filter(|network| !network.is_ingress);
            let attached = list(&service["Spec"]["TaskTemplate"]["Networks"]);
            let aliases = attached.filter(|of| of["Target"] == vip["NetworkID"]).flat_map(|of| list(&of["Aliases"]));
            if let (Some(network), Some(address)) = (network, address(&vip["Addr"])) {
                for name in aliases.map(word).chain([name.clone()]) {
                    manager_view.names.entry((network.name.clone(), name)).or_default().insert(address);
                }
            }
        }
        let mut slots = BTreeSet::new();
        for task in tasks.iter().filter(|task| task["ServiceID"] == service["ID"]) {
            let slot = if task["Slot"].as_u64().unwrap_or(0) == 0 { &task["NodeID"] } else { &task["Slot"] };
            let place = format!("{name}.{slot}");
            let runs = task["Status"]["State"] == "running";
            if !runs && task["DesiredState"] == "running" {
                manager_view.wrong.push(format!("{place} is {}", task["Status"]["State"]));
            }
            if runs && !slots.insert(place.clone()) {
                manager_view.wrong.push(format!("{place} runs twice"));
            }
            if runs {
                let endpoints = manager_view.add(&format!("tasks.{name}"), task, &networks, host(&task["NodeID"]));
                if list(&service["Endpoint"]["Ports"]).any(|of| port(of, "ingress").is_some()) {
                    manager_view.everywhere.extend(endpoints);
                }
            }
        }
    }
    Ok(manager_view)
}

impl ManagerView {
    fn is_attached(&self, node: &str, vni: u32) -> bool {
        self.attached.contains(&(node.to_owned(), vni))
    }

    /// A task that runs, by the name under which all of its service are found, or it alone; returns its endpoints.
    fn add(
        &mut self,
        name: &str,
        task: &Value,
        networks: &BTreeMap<String, Network>,
        host: String,
    ) -> Vec<(u32, IpAddr)> {
        let (own, mut endpoints) = (self.own.entry(host.clone()).or_default(), Vec::new());
        own.ports.extend(list(&task["Status"]["PortStatus"]["Ports"]).filter_map(|of| port(of, "host")));
        if list(&task["NetworksAttachments"]).next().is_none() {
            own.alone += 1;
        }
        for attachment in list(&task["NetworksAttachments"]) {
            let Some(network) = networks.get(&word(&attachment["Network"]["ID"])) else { continue };
            for address in list(&attachment["Addresses"]).filter_map(address) {
                endpoints.push((network.vni, address));
                self.attached.insert((host.clone(), network.vni));
                if !network.is_ingress {
                    let name = (network.name.clone(), name.to_owned());
                    self.names.entry(name).or_default().insert(address);
                }
            }
            if !network.is_ingress {
                self.networks.entry(word(&task["ID"])).or_default().insert(network.name.clone());
            }
        }
        self.endpoints.extend(&endpoints);
        endpoints
    }
}
