//! How long a change of 1 MB in an image of 300 MB takes from the build to three nodes: by `meshctl stack deploy --build` over
//! SSH, and by `docker build`, `docker push` to Debian's registry and `docker stack deploy` to a Swarm of Debian's dockerd.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use harness::dockerd::Dockerd;
use harness::nodes::Nodes;
use harness::workstation::{Workstation, noise};
use harness::{Plan, Testbed, Transport, image};

use crate::goal::{self, Goal};
use crate::{Effort, stats};

const NODES: u8 = 3;
const BASE_BYTES: u64 = 300_000_000;
const CHANGE_BYTES: u64 = 1_000_000;
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Seconds and megabytes of each deployment.
#[derive(Default)]
struct Figures(Vec<(f64, f64)>);

impl Figures {
    /// Runs `ship`, and waits until `manager` has three new tasks.
    fn take(&mut self, laptop: &Workstation, manager: &Path, ship: impl FnOnce() -> Result<()>) -> Result<()> {
        let running = || -> Result<Vec<String>> {
            let line = format!(
                "docker --host unix://{} stack ps --format {{{{.ID}}}},{{{{.CurrentState}}}} shop",
                manager.display()
            );
            let tasks = laptop.command(&line)?.attempt()?.stdout;
            Ok(tasks.lines().filter_map(|task| Some(task.split_once(",Running")?.0.to_owned())).collect())
        };
        let (before, sent, begun) = (running()?, laptop.sent_bytes()?, Instant::now());
        ship()?;
        while running()?.iter().filter(|task| !before.contains(task)).count() < NODES.into() {
            anyhow::ensure!(begun.elapsed() < TIMEOUT, "the tasks do not run");
            std::thread::sleep(POLL_INTERVAL);
        }
        self.0.push((begun.elapsed().as_secs_f64(), (laptop.sent_bytes()? - sent) as f64 / 1e6));
        Ok(())
    }

    /// The first deployment, and the median of the changes: seconds and megabytes of each.
    fn summary(&self) -> [f64; 4] {
        let (seconds, sent): (Vec<_>, Vec<_>) = self.0.iter().skip(1).copied().unzip();
        let first = self.0.first().copied().unwrap_or_default();
        [stats::median(&seconds), stats::median(&sent), first.0, first.1]
    }
}

/// Three engines in a swarm, on the machines after mesh's.
fn start_swarm(bed: &Testbed, laptop: &Workstation, options: &str) -> Result<Vec<Dockerd>> {
    let engines = bed.clients[1..].iter().map(|host| Dockerd::start_with(host, options)).collect::<Result<Vec<_>>>()?;
    let docker = |at: usize, line: String| {
        laptop.command(&format!("docker --host unix://{} {line}", engines[at].socket().display()))?.run()
    };
    let leader = engines[0].host.ip4;
    docker(0, format!("swarm init --advertise-addr {leader}"))?;
    let token = docker(0, "swarm join-token -q worker".to_owned())?.stdout;
    for (at, engine) in engines.iter().enumerate().skip(1) {
        docker(at, format!("swarm join --advertise-addr {} --token {} {leader}:2377", engine.host.ip4, token.trim()))?;
    }
    Ok(engines)
}

pub(crate) fn run(effort: Effort) -> Result<String> {
    let nodes = Nodes::start(&Plan { nodes: NODES, clients: NODES + 1, ..Plan::default() }, &image::shell("shell:1")?)?;
    nodes.form(1)?;
    let (bed, manager) = (&nodes.bed, &nodes.nodes[0]);
    let mut laptop = Workstation::new(bed, &bed.clients[0], manager)?;
    laptop.use_ssh(manager)?;
    let (server, files) = (&bed.clients[1], bed.folder("registry")?);
    let config = format!(
        "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: ':5000'}}\n",
        files.display()
    );
    std::fs::write(files.join("config.yml"), config)?;
    let mut registry =
        server.ns.command(["docker-registry", "serve", &files.join("config.yml").display().to_string()]).spawn()?;
    registry.wait_listening(&server.ns, Transport::Tcp, 5000, TIMEOUT)?;
    let (name, options) = (format!("{}:5000/shop", server.ip4), format!("--insecure-registry {}:5000", server.ip4));
    let (builder, swarm) = (Dockerd::start_with(&bed.clients[0], &options)?, start_swarm(bed, &laptop, &options)?);
    // Swarm's VIPs need IPVS, which not every kernel has.
    let service = format!("{{build: ., image: '{name}', deploy: {{mode: global, endpoint_mode: dnsrr}}}}");
    laptop.write("stack.yml", format!("version: '3.8'\nservices: {{web: {service}}}\n"))?;
    laptop.write("base", noise(BASE_BYTES)?)?;
    laptop.write_dockerfile(&["base", "code"], &[])?;
    let local = format!("unix://{}", builder.socket().display());
    let run = |line: String| {
        laptop.command(&line)?.env("DOCKER_HOST", &local).env("MESH_BUILDER", "docker").limit(TIMEOUT).run().map(drop)
    };
    let (mut ours, mut theirs, idle) = (Figures::default(), Figures::default(), manager.resident()?);
    // Fills the builder's cache for both.
    laptop.write("code", [])?;
    run(format!("docker build -t {name} ."))?;
    for _ in 0..=effort.of(5, 1) {
        laptop.write("code", noise(CHANGE_BYTES)?)?;
        let deploy = format!("meshctl -H {} stack deploy -d --build -c stack.yml shop", laptop.daemon);
        ours.take(&laptop, &manager.socket(), || run(deploy)).context("mesh")?;
        laptop.write("code", noise(CHANGE_BYTES)?)?;
        let deploy = format!("docker --host unix://{} stack deploy -c stack.yml shop", swarm[0].socket().display());
        let lines = [format!("docker build -t {name} ."), format!("docker push {name}"), deploy];
        theirs.take(&laptop, &swarm[0].socket(), || lines.into_iter().try_for_each(run)).context("Swarm")?;
    }
    let rows = [
        ("a change runs on all nodes, s", 0.35),
        ("it leaves the client, MB", 1.1),
        ("the first deployment, s", 0.9),
        ("that leaves the client, MB", 1.1),
    ];
    let mut text = "| what | registry and Swarm | mesh | ratio | goal | |\n|---|---|---|---|---|---|\n".to_owned();
    for ((what, max_ratio), (theirs, ours)) in rows.into_iter().zip(theirs.summary().into_iter().zip(ours.summary())) {
        let ratio = ours / theirs;
        let verdict = goal::cells(&[Goal::AtMost(max_ratio).judge("ratio", ratio)]);
        text += &format!("| {what} | {theirs:.2} | {ours:.2} | {ratio:.2} | {verdict} |\n");
    }
    let [idle, after] = [idle, manager.resident()?].map(|kibibytes| kibibytes / 1024);
    Ok(format!("{text}\nThe manager's resident memory is {idle} MiB before, and {after} MiB afterwards.\n"))
}
