//! The worlds with a real swarm: Debian's dockerd, and meshd. The same docker commands set both up.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::dockerd::Dockerd;
use harness::nodes::{NodeOptions, Nodes};
use harness::{Netns, Testbed, image};

use super::world::{ECHO, Link, PORTS, PUBLISHED, Path, Route, World, cut_frames};

const IMAGE: &str = "localhost/bench-shell:1";
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a docker command on a node.
type Docker<'a> = &'a dyn Fn(usize, &str) -> Result<String>;

/// The namespaces of the tasks. Two callers run on the first node.
struct Tasks {
    callers: [Netns; 2],
    backend: Netns,
    address: IpAddr,
}

/// Swarm's VIPs and routing mesh need IPVS, which not every kernel has. So it gets its cheaper ways: the task's own address, and
/// ports in mode host.
pub(super) fn docker(link: Link) -> Result<World> {
    let bed = link.testbed()?;
    let archive = bed.folder("image")?.join("image.tar");
    image::shell(IMAGE)?.write_tar(std::fs::File::create(&archive)?)?;
    let engines = bed.nodes.iter().map(Dockerd::start_on).collect::<Result<Vec<_>>>()?;
    engines.iter().try_for_each(|engine| engine.load(&archive))?;
    let docker = |at: usize, line: &str| {
        let host = format!("unix://{}", engines[at].socket().display());
        let output = engines[at].host.ns.run(["docker", "--host", &host].into_iter().chain(line.split_whitespace()))?;
        Ok(output.stdout.trim().to_owned())
    };
    let Tasks { callers, backend, address } = deploy(&bed, &docker, "--endpoint-mode dnsrr", "host")?;
    let routes = vec![
        Route::to_host(&bed),
        Route::new(&bed, Path::Task, &callers[0], address, &backend),
        Route::new(&bed, Path::Vip, &callers[1], address, &backend),
        Route::published(&bed, Path::LocalPort, &backend),
    ];
    Ok(World::new(routes, (engines, bed)))
}

/// `meshd node` with these arguments; `meshd` names another version's.
pub(super) fn mesh(link: Link, arguments: &[&str], meshd: Option<PathBuf>) -> Result<World> {
    let arguments = arguments.iter().map(|argument| (*argument).to_owned()).collect();
    let options = NodeOptions { arguments, meshd, ..NodeOptions::default() };
    let nodes = Nodes::start_on(link.testbed()?, &image::shell(IMAGE)?, |_| options.clone())?;
    let (bed, docker) =
        (&nodes.bed, |at: usize, line: &str| nodes.docker(at, &line.split_whitespace().collect::<Vec<_>>()));
    let Tasks { callers, backend, address } = deploy(bed, &docker, "", "ingress")?;
    for node in &bed.nodes {
        if node.ns.run(["ip", "link", "show", node.uplink])?.stdout.contains("xdp") {
            cut_frames(bed, node)?;
        }
    }
    let vips = nodes.ask(0, "/services/backend")?["Endpoint"]["VirtualIPs"].to_string();
    let routes = vec![
        Route::to_host(bed),
        Route::new(bed, Path::Task, &callers[0], address, &backend),
        Route::new(bed, Path::Vip, &callers[1], overlay_address(&vips)?, &backend),
        Route::published(bed, Path::LocalPort, &backend),
        Route::published(bed, Path::RemotePort, &backend),
    ];
    Ok(World::new(routes, nodes))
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
    let task = |name: &str, at: usize, more: &str| {
        let placement = format!("--network net --constraint node.hostname=={}", bed.nodes[at].name);
        let command = format!("--stop-grace-period 0s --entrypoint sleep {IMAGE} 99999");
        docker(
            0,
            &format!("service create -d --no-resolve-image --name {name} {placement} {options} {more} {command}"),
        )?;
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let container = docker(at, &format!("ps -q -f name={name}"))?;
            if !container.is_empty() {
                return bed.nodes[at]
                    .adopt(name, docker(at, &format!("inspect -f {{{{.State.Pid}}}} {container}"))?.parse()?);
            }
            ensure!(
                Instant::now() < deadline,
                "{name} does not start: {}",
                docker(0, &format!("service ps --no-trunc {name}"))?
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    };
    let (callers, backend) = ([task("caller", 0, "")?, task("dialler", 0, "")?], task("backend", 1, &ports)?);
    let address = overlay_address(&backend.run(["ip", "-4", "address"])?.stdout)?;
    Ok(Tasks { callers, backend, address })
}

/// The first address of the overlay network in a text.
fn overlay_address(text: &str) -> Result<IpAddr> {
    let mut words = text.split(|it: char| it != '.' && !it.is_ascii_digit());
    Ok(words
        .find(|word| word.starts_with("10.9.0."))
        .with_context(|| format!("no overlay address in {text}"))?
        .parse()?)
}
