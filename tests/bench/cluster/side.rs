//! A swarm of meshd or of Debian's dockerd, behind the same docker commands.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use harness::dockerd::Dockerd;
use harness::image::Image;
use harness::nodes::Nodes;
use harness::{Netns, Plan, Testbed, Wire};
use serde_json::Value;

use super::client::list;

const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// One side of a comparison.
pub(super) enum Side {
    Mesh(Box<Nodes>),
    Swarm(Vec<Dockerd>, Testbed),
}

impl Side {
    /// Runs `work` on both sides at the same time, and returns mesh's result first. Each has the overlay network `net`.
    pub(super) fn both<T: Send>(
        (nodes, managers): (u8, usize),
        image: &Image,
        work: impl Fn(&mut Self) -> Result<T> + Sync,
    ) -> Result<[T; 2]> {
        let plan = Plan { nodes, clients: 0, wire: Wire::Bulk, ..Plan::default() };
        let run = |mut side: Self| side.form(managers).and_then(|()| work(&mut side));
        std::thread::scope(|scope| {
            let swarm = scope.spawn(|| run(Self::swarm(&plan, image)?).context("Swarm"));
            let mesh = run(Self::Mesh(Box::new(Nodes::start(&plan, image)?))).context("mesh")?;
            Ok([mesh, swarm.join().map_err(|_| anyhow!("Swarm's thread panicked"))??])
        })
    }

    fn swarm(plan: &Plan, image: &Image) -> Result<Self> {
        let bed = Testbed::new(plan)?;
        let archive = bed.folder("image")?.join("image.tar");
        image.write_tar(std::fs::File::create(&archive)?)?;
        let engines = bed.nodes.iter().map(Dockerd::start_on).collect::<Result<Vec<_>>>()?;
        engines.iter().try_for_each(|engine| engine.load(&archive))?;
        Ok(Self::Swarm(engines, bed))
    }

    fn form(&self, managers: usize) -> Result<()> {
        let first = self.bed().nodes[0].ip4;
        self.docker(0, &format!("swarm init --advertise-addr {first}"))?;
        for (at, host) in self.bed().nodes.iter().enumerate().skip(1) {
            let role = if at < managers { "manager" } else { "worker" };
            let token = self.docker(0, &format!("swarm join-token -q {role}"))?;
            self.docker(at, &format!("swarm join --advertise-addr {} --token {token} {first}:2377", host.ip4))?;
        }
        self.docker(0, "network create -d overlay net").map(drop)
    }

    pub(super) fn bed(&self) -> &Testbed {
        match self {
            Self::Mesh(nodes) => &nodes.bed,
            Self::Swarm(_, bed) => bed,
        }
    }

    pub(super) fn socket(&self, at: usize) -> PathBuf {
        match self {
            Self::Mesh(nodes) => nodes.nodes[at].socket(),
            Self::Swarm(engines, _) => engines[at].socket(),
        }
    }

    /// A shell splits the line.
    pub(super) fn docker(&self, at: usize, line: &str) -> Result<String> {
        let line = format!("exec docker --host unix://{} {line}", self.socket(at).display());
        Ok(self.bed().nodes[at].ns.run(["sh", "-c", &line])?.stdout.trim().to_owned())
    }

    /// Creates a service in `net`, and waits for so many tasks. Swarm's VIPs need IPVS, which not every kernel has, so there the name
    /// resolves to the tasks.
    pub(super) fn create(&self, name: &str, tasks: usize, rest: &str) -> Result<()> {
        let mode = if matches!(self, Self::Mesh(_)) { "vip" } else { "dnsrr" };
        let options = format!("--name {name} --network net --endpoint-mode {mode} --replicas {tasks}");
        self.docker(0, &format!("service create -d --no-resolve-image {options} {rest}"))?;
        let running =
            || Ok(self.tasks(name)?.iter().filter(|task| task["Status"]["State"] == "running").count() == tasks);
        until(&format!("{name} runs"), running)
    }

    /// All tasks that a service has had.
    pub(super) fn tasks(&self, service: &str) -> Result<Vec<Value>> {
        list(&self.socket(0), &format!("/tasks?{}", harness::api::filters(&[("service", service)])))
    }

    /// Starts an idle task on a node, and returns its network namespace.
    pub(super) fn client(&self, at: usize, image: &str) -> Result<Netns> {
        let host = &self.bed().nodes[at];
        self.create("client", 1, &format!("--constraint node.hostname=={} {image}", host.name))?;
        let pid = self.tasks("client")?.iter().filter_map(|it| it["Status"]["ContainerStatus"]["PID"].as_u64()).max();
        host.adopt("client", pid.context("the client has no process")?.try_into()?)
    }

    /// Stops a daemon, runs a shell command in its state directory, and starts it.
    pub(super) fn restart(&mut self, at: usize, command: &str) -> Result<()> {
        let ns = self.bed().nodes[at].ns.clone();
        let run = |dir: PathBuf| ns.run(["sh", "-c", &format!("cd {} && {command}", dir.display())]);
        match self {
            Self::Mesh(nodes) => {
                nodes.nodes[at].terminate()?;
                run(nodes.nodes[at].state_dir())?;
                nodes.nodes[at].start()
            }
            Self::Swarm(engines, _) => {
                engines[at].stop()?;
                run(engines[at].state_dir())?;
                engines[at].resume()
            }
        }
    }
}

/// Polls so seldom that it disturbs no measurement.
pub(crate) fn until(what: &str, mut so: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    loop {
        let found = so();
        if matches!(found, Ok(true)) {
            return Ok(());
        }
        ensure!(begun.elapsed() < WAIT_TIMEOUT, "not within {WAIT_TIMEOUT:?}: {what}: {found:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
}
