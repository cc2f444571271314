//! The worlds with a real swarm: Debian's dockerd, and meshd. The same docker commands set both up.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::dockerd::Dockerd;
use harness::footprint::Footprint;
use harness::nodes::{NodeOptions, Nodes};
use harness::ufw::Ufw;
use harness::{Netns, Testbed, image};

use super::world::{ECHO, Link, PORTS, PUBLISHED, Path, Route, World, cut_frames};

const IMAGE: &str = "localhost/bench-shell:1";
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a docker command on a node.
type Docker<'a> = &'a dyn Fn(usize, &str) -> Result<String>;

/// The namespaces of the tasks. Two callers run on the first node, and the neighbour beside the backend.
struct Tasks {
    callers: [Netns; 2],
    neighbour: Netns,
    backend: Netns,
    address: IpAddr,
}

impl Tasks {
    /// The routes that are the same in both swarms.
    fn routes(&self, bed: &Testbed) -> Vec<Route> {
        let to_backend = |path, from| Route::new(bed, path, from, self.address, &self.backend);
        let mut routes = vec![
            Route::to_host(bed),
            to_backend(Path::Task, &self.callers[0]),
            to_backend(Path::SameNode, &self.neighbour),
            Route::published(bed, Path::LocalPort, &self.backend),
        ];
        routes.extend(Route::loopback_and_outside(bed, &self.callers[0]));
        routes
    }
}

/// The memory of a manager with ten tasks, as a table: Swarm's, mesh's, and mesh's if it finds 2 GiB.
pub(super) fn memory() -> Result<String> {
    let row = |name: &str, bed: &Testbed, docker: Docker<'_>| -> Result<String> {
        deploy(bed, docker, "--endpoint-mode dnsrr", "host")?;
        start(bed, docker, ("idle", 0, 8), "--endpoint-mode dnsrr")?;
        std::thread::sleep(Duration::from_secs(2));
        let Footprint { daemons, shims, code, maps } = Footprint::of(&bed.nodes[0].ns)?;
        let cells = [daemons, shims, maps, daemons + shims + maps, code, daemons + shims + maps + code];
        Ok(format!("| {name} |{}\n", cells.map(|kib| format!(" {} |", (kib + 512) >> 10)).concat()))
    };
    let mut table =
        "| a manager with ten tasks, MiB | daemons | shims | BPF maps | sum | code | with code |\n".to_owned();
    table += "|---|---|---|---|---|---|---|\n";
    let (engines, bed) = engines(Link::Vm)?;
    table += &row("Swarm", &bed, &|at, line| ask_engine(&engines[at], line))?;
    drop((engines, bed));
    for (name, memory) in [("mesh on this host", None), ("mesh on a host of 2 GiB", Some(2048))] {
        let nodes = nodes(Link::Vm, &NodeOptions { memory, ..NodeOptions::default() })?;
        table += &row(name, &nodes.bed, &|at, line| ask_node(&nodes, at, line))?;
    }
    Ok(table)
}

/// Swarm's VIPs and routing mesh need IPVS, which not every kernel has. So it gets its cheaper ways: the task's own address, and
/// ports in mode host.
pub(super) fn docker(link: Link) -> Result<World> {
    let (engines, bed) = engines(link)?;
    let tasks = deploy(&bed, &|at, line| ask_engine(&engines[at], line), "--endpoint-mode dnsrr", "host")?;
    let mut routes = tasks.routes(&bed);
    routes.push(Route::new(&bed, Path::Vip, &tasks.callers[1], tasks.address, &tasks.backend));
    Ok(World::new(routes, (engines, bed)))
}

/// `meshd node` with these arguments, in a swarm with these settings; `meshd` names another version's.
pub(super) fn mesh(link: Link, arguments: &[&str], settings: &[&str], meshd: Option<PathBuf>) -> Result<World> {
    let arguments = arguments.iter().map(|argument| (*argument).to_owned()).collect();
    let nodes = nodes(link, &NodeOptions { arguments, meshd, ..NodeOptions::default() })?;
    Ok(World::new(mesh_routes(&nodes, settings)?, nodes))
}

/// The published ports of mesh, on hosts whose ufw allows them.
pub(super) fn mesh_under_ufw(link: Link) -> Result<World> {
    let nodes = nodes(link, &NodeOptions::default())?;
    let mut routes = mesh_routes(&nodes, &[])?;
    routes.retain(|route| matches!(route.path, Path::LocalPort | Path::RemotePort));
    let published = PORTS.map(|port| (port + PUBLISHED).to_string());
    let allowed = Vec::from_iter(["2377/tcp", "7946"].into_iter().chain(published.iter().map(String::as_str)));
    nodes.bed.nodes.iter().try_for_each(|host| Ufw::enable(&nodes.bed, host, &allowed).map(drop))?;
    Ok(World::new(routes, nodes))
}

fn mesh_routes(nodes: &Nodes, settings: &[&str]) -> Result<Vec<Route>> {
    let bed = &nodes.bed;
    let tasks = deploy(bed, &|at, line| ask_node(nodes, at, line), "", "ingress")?;
    for setting in settings {
        nodes.nodes[0].meshctl(&["swarm", "update", setting])?;
    }
    for node in &bed.nodes {
        if node.ns.run(["ip", "link", "show", node.uplink])?.stdout.contains("xdp") {
            cut_frames(bed, node)?;
        }
    }
    let vips = nodes.ask(0, "/services/backend")?["Endpoint"]["VirtualIPs"].to_string();
    let mut routes = tasks.routes(bed);
    routes.push(Route::new(bed, Path::Vip, &tasks.callers[1], overlay_address(&vips)?, &tasks.backend));
    routes.push(Route::published(bed, Path::RemotePort, &tasks.backend));
    Ok(routes)
}

fn engines(link: Link) -> Result<(Vec<Dockerd>, Testbed)> {
    let bed = link.testbed()?;
    let archive = bed.folder("image")?.join("image.tar");
    image::shell(IMAGE)?.write_tar(std::fs::File::create(&archive)?)?;
    let engines = bed.nodes.iter().map(Dockerd::start_on).collect::<Result<Vec<_>>>()?;
    engines.iter().try_for_each(|engine| engine.load(&archive))?;
    Ok((engines, bed))
}

fn ask_engine(engine: &Dockerd, line: &str) -> Result<String> {
    let host = format!("unix://{}", engine.socket().display());
    let output = engine.host.ns.run(["docker", "--host", &host].into_iter().chain(line.split_whitespace()))?;
    Ok(output.stdout.trim().to_owned())
}

fn nodes(link: Link, options: &NodeOptions) -> Result<Nodes> {
    Nodes::start_on(link.testbed()?, &image::shell(IMAGE)?, |_| options.clone())
}

fn ask_node(nodes: &Nodes, at: usize, line: &str) -> Result<String> {
    nodes.docker(at, &line.split_whitespace().collect::<Vec<_>>())
}

fn deploy(bed: &Testbed, docker: Docker<'_>, options: &str, mode: &str) -> Result<Tasks> {
    let [first, second] = [0, 1].map(|at| bed.nodes[at].ip4);
    docker(0, &format!("swarm init --advertise-addr {first}"))?;
    let token = docker(0, "swarm join-token -q worker")?;
    docker(1, &format!("swarm join --advertise-addr {second} --token {token} {first}:2377"))?;
    docker(0, "network create -d overlay --subnet 10.9.0.0/24 net")?;
    let publish =
        |port, protocol| format!("-p published={},target={port},protocol={protocol},mode={mode} ", port + PUBLISHED);
    let ports = PORTS.map(|port| publish(port, "tcp")).concat() + &publish(ECHO, "udp");
    let task = |name, at, more: &str| start(bed, docker, (name, at, 1), &format!("{options} {more}"));
    let (callers, neighbour) = ([task("caller", 0, "")?, task("dialler", 0, "")?], task("neighbour", 1, "")?);
    let backend = task("backend", 1, &ports)?;
    let address = overlay_address(&backend.run(["ip", "-4", "address"])?.stdout)?;
    Ok(Tasks { callers, neighbour, backend, address })
}

/// Runs so many idle tasks on a node, and returns the namespace of one.
fn start(
    bed: &Testbed,
    docker: Docker<'_>,
    (name, at, replicas): (&str, usize, usize),
    options: &str,
) -> Result<Netns> {
    let placement = format!("--network net --replicas {replicas} --constraint node.hostname=={}", bed.nodes[at].name);
    let command = format!("--stop-grace-period 0s --entrypoint sleep {IMAGE} 99999");
    docker(0, &format!("service create -d --no-resolve-image --name {name} {placement} {options} {command}"))?;
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        if let Some(container) = docker(at, &format!("ps -q -f name={name}"))?.lines().nth(replicas - 1) {
            let pid = docker(at, &format!("inspect -f {{{{.State.Pid}}}} {container}"))?;
            return bed.nodes[at].adopt(name, pid.parse()?);
        }
        let tasks = || docker(0, &format!("service ps --no-trunc {name}"));
        ensure!(Instant::now() < deadline, "{name} does not start: {}", tasks()?);
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// The first address of the overlay network in a text.
fn overlay_address(text: &str) -> Result<IpAddr> {
    let mut words = text.split(|it: char| it != '.' && !it.is_ascii_digit());
    Ok(words
        .find(|word| word.starts_with("10.9.0."))
        .with_context(|| format!("no overlay address in {text}"))?
        .parse()?)
}
