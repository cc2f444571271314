//! The swarm under test, and the execution of steps on it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use harness::nodes::{Direction, Node, NodeOptions, Nodes};
use harness::process::Cmd;
use harness::{Plan, Testbed, image};
use nix::sys::signal::Signal;

use crate::checks::CONVERGE_TIMEOUT;
use crate::inputs::WRONG;
use crate::requests::Requests;
use crate::steps::{Kind, Step};

/// Machines.
pub(crate) const NODES: usize = 5;
/// The service's published port.
pub(crate) const PORT: u16 = 8080;
const IMAGE: &str = "whoami:drill";
/// The disk of each node, in MiB.
const DISK: u32 = 256;
/// How long requests may fail after a node failure.
const NODE_FAILURE_GRACE: Duration = Duration::from_secs(8);
/// How long requests may fail after tasks are killed on a healthy node.
const TASK_FAILURE_GRACE: Duration = Duration::from_secs(3);
const DAY: i64 = 24 * 3600;

/// The swarm.
pub(crate) struct Cluster {
    pub(crate) nodes: Nodes,
    /// The indices of the managers.
    pub(crate) managers: BTreeSet<usize>,
    pub(crate) requests: Requests,
    pub(crate) replicas: usize,
    /// The service's tasks, each with its node.
    pub(crate) tasks: BTreeSet<(String, String)>,
    /// Configs whose creation a manager acknowledged.
    pub(crate) written: Vec<String>,
    folder: tempfile::TempDir,
}

impl Cluster {
    /// Creates the swarm; `meshd` is an earlier version to start with.
    pub(crate) fn new(meshd: Option<&PathBuf>) -> Result<Self> {
        let plan = Plan { nodes: u8::try_from(NODES)?, clients: 1, ..Plan::default() };
        let runs =
            |_| NodeOptions { own_clock: true, disk: Some(DISK), meshd: meshd.cloned(), ..NodeOptions::default() };
        let nodes = Nodes::start_on(Testbed::new(&plan)?, &image::whoami(IMAGE)?, runs)?;
        nodes.form(3)?;
        let publish = format!("{PORT}:7000");
        let replicas = NODES;
        let fixed = ["service", "create", "-d", "-q", "--name", "web", "--network", "net", "-p", &publish];
        nodes.docker(0, &["network", "create", "-d", "overlay", "net"])?;
        nodes.docker(0, &[&fixed[..], &["--replicas", &replicas.to_string(), IMAGE]].concat())?;
        nodes.until_running(0, "web", replicas)?;
        nodes.agree(0, CONVERGE_TIMEOUT)?;
        let entries: Vec<_> = nodes.nodes.iter().map(|node| node.host.ip4).collect();
        let client = nodes.bed.clients.first().context("no client")?;
        let requests = Requests::begin(&client.ns, &entries, PORT);
        let (managers, folder) = ((0..3).collect(), tempfile::tempdir()?);
        let mut cluster =
            Self { nodes, managers, requests, replicas, tasks: BTreeSet::new(), written: Vec::new(), folder };
        cluster.tasks = cluster.identities(NODES)?;
        Ok(cluster)
    }

    /// A manager that the step does not affect.
    pub(crate) fn at(&self, but: usize) -> usize {
        self.managers.iter().copied().find(|manager| *manager != but).unwrap_or_default()
    }

    fn node(&mut self, at: usize) -> Result<&mut Node> {
        self.nodes.nodes.get_mut(at).context("no such node")
    }

    fn name(&self, at: usize) -> String {
        format!("node{}", at + 1)
    }

    /// Queries a manager other than this node.
    pub(crate) fn identities(&self, but: usize) -> Result<BTreeSet<(String, String)>> {
        let wanted = ["service", "ps", "web", "--format", "{{.ID}} {{.Node}}", "--filter", "desired-state=running"];
        let tasks = self.nodes.docker(self.at(but), &wanted)?;
        Ok(tasks.lines().filter_map(|line| line.split_once(' ')).map(|(id, node)| (id.into(), node.into())).collect())
    }

    /// Runs a step to completion: every machine is up afterwards.
    pub(crate) fn play(&mut self, step: &Step) -> Result<()> {
        let (node, other) = (step.node, self.at(step.node));
        let pause = Duration::from_secs(step.much);
        match step.kind {
            Kind::Crash => {
                self.node(node)?.kill()?;
                self.write_during(other, pause)?;
                self.node(node)?.start()
            }
            Kind::Restart => {
                self.node(node)?.terminate()?;
                self.write_during(other, pause)?;
                self.node(node)?.start()
            }
            Kind::Hang => {
                self.node(node)?.signal(Signal::SIGSTOP)?;
                self.write_during(other, pause)?;
                self.node(node)?.signal(Signal::SIGCONT)
            }
            Kind::Machine | Kind::Flap | Kind::Cut | Kind::OneWay => self.fail(step),
            Kind::Tasks | Kind::OutOfMemory => self.kill_tasks(step),
            Kind::Upgrade => self.upgrade(node),
            Kind::Rotate => self.nodes.docker(other, &["swarm", "ca", "--rotate", "--quiet"]).map(drop),
            Kind::Wrong => self.send_invalid_input(other),
            Kind::Clock => {
                let by = if step.much.is_multiple_of(2) { DAY } else { -DAY };
                self.node(node)?.set_clock(by)?;
                self.write_during(other, pause)?;
                self.node(node)?.set_clock(0)
            }
            Kind::Disk => {
                let ballast = self.node(node)?.state_dir().join("ballast");
                let is_full = std::fs::write(&ballast, vec![0; (DISK as usize + 1) << 20]).is_err();
                ensure!(is_full, "the disk is larger than it should be");
                self.write_during(other, pause)?;
                Ok(std::fs::remove_file(&ballast)?)
            }
            Kind::Promote | Kind::Demote | Kind::Rejoin | Kind::Drain => self.command(step),
            Kind::Scale => {
                self.replicas = 3 + usize::try_from(step.much)?;
                let wanted = format!("web={}", self.replicas);
                self.nodes.docker(other, &["service", "scale", "-d", &wanted]).map(drop)
            }
            Kind::Update => self.nodes.docker(other, &["service", "update", "-q", "--force", "web"]).map(drop),
            Kind::Configs | Kind::Ports | Kind::Missing | Kind::Loop => self.visit(step),
        }
    }

    /// The programs of a node's tasks are killed, with its daemon or without.
    fn kill_tasks(&mut self, step: &Step) -> Result<()> {
        let (node, other, name) = (step.node, self.at(step.node), self.name(step.node));
        self.requests.allow_failures(TASK_FAILURE_GRACE);
        if step.kind == Kind::OutOfMemory {
            self.requests.allow_failures_at(node);
            self.node(node)?.kill()?;
        }
        self.node(node)?.kill_tasks()?;
        self.write_during(other, Duration::from_secs(step.much))?;
        let are_replaced = |_: &Nodes| Ok(self.identities(node)?.intersection(&self.tasks).all(|(_, at)| *at != name));
        self.nodes.until("its tasks are replaced", are_replaced)?;
        if step.kind == Kind::OutOfMemory { self.node(node)?.start() } else { Ok(()) }
    }

    /// Every daemon is replaced by a new file, one after the other.
    fn upgrade(&mut self, first: usize) -> Result<()> {
        let (new, meshd) = (self.folder.path().join("meshd.new"), self.folder.path().join("meshd"));
        std::fs::copy(harness::program("meshd")?, &new)?;
        std::fs::rename(new, &meshd)?;
        for node in (0..NODES).map(|count| (first + count) % NODES) {
            self.node(node)?.install(Some(meshd.clone()))?;
            self.write_during(self.at(node), Duration::from_secs(2))?;
        }
        Ok(())
    }

    fn send_invalid_input(&mut self, at: usize) -> Result<()> {
        let huge = self.folder.path().join("huge");
        std::fs::write(&huge, vec![b'x'; 2 << 20])?;
        for line in WRONG {
            let line = line.replace("HUGE", &huge.display().to_string());
            self.node(at)?.refused(&line.split(' ').collect::<Vec<_>>())?;
        }
        Ok(())
    }

    /// Injects a machine or link failure.
    fn fail(&mut self, step: &Step) -> Result<()> {
        let (node, other) = (step.node, self.at(step.node));
        self.requests.allow_failures(NODE_FAILURE_GRACE);
        self.requests.allow_failures_at(node);
        let bed = &self.nodes.bed;
        let failing = self.nodes.nodes.get_mut(node).context("no such node")?;
        match step.kind {
            Kind::Machine => failing.kill_all()?,
            Kind::OneWay => {
                failing.cut(bed, if step.much.is_multiple_of(2) { Direction::In } else { Direction::Out })?
            }
            _ => failing.unplug(bed)?,
        }
        let pause = if step.kind == Kind::Flap { step.much / 4 } else { 8 + step.much };
        self.write_during(other, Duration::from_secs(pause))?;
        let bed = &self.nodes.bed;
        let failing = self.nodes.nodes.get_mut(node).context("no such node")?;
        match step.kind {
            Kind::Machine => failing.start(),
            Kind::OneWay => Node::heal(bed),
            _ => failing.plug(bed),
        }
    }

    /// Runs an operator's command on a node.
    fn command(&mut self, step: &Step) -> Result<()> {
        let (node, other, name) = (step.node, self.at(step.node), self.name(step.node));
        let docker = |arguments: &[&str]| self.nodes.docker(other, arguments);
        match step.kind {
            Kind::Promote => {
                docker(&["node", "promote", &name])?;
                let status = ["node", "inspect", &name, "--format", "{{.ManagerStatus.Reachability}}"];
                self.nodes.until("it is a manager", |nodes| Ok(nodes.docker(other, &status)? == "reachable"))?;
                self.managers.insert(node);
            }
            Kind::Demote => {
                docker(&["node", "demote", &name])?;
                self.managers.remove(&node);
                let is_worker = |nodes: &Nodes| Ok(nodes.docker(node, &["node", "ls"]).is_err());
                self.nodes.until("it is a worker", is_worker)?;
            }
            Kind::Drain => {
                docker(&["node", "update", "--availability", "drain", &name])?;
                let is_empty = |nodes: &Nodes| Ok(!nodes.running(other, "web")?.iter().any(|(_, at)| *at == name));
                self.nodes.until("it is empty", is_empty)?;
                docker(&["node", "update", "--availability", "active", &name])?;
            }
            Kind::Rejoin => {
                docker(&["node", "update", "--availability", "drain", &name])?;
                let is_empty = |nodes: &Nodes| Ok(!nodes.running(other, "web")?.iter().any(|(_, at)| *at == name));
                self.nodes.until("it is empty", is_empty)?;
                // From then on nobody answers at its ports.
                self.requests.allow_failures_at(node);
                self.nodes.docker(node, &["swarm", "leave"])?;
                self.nodes.docker(other, &["node", "rm", "--force", &name])?;
                let token = self.nodes.docker(other, &["swarm", "join-token", "-q", "worker"])?;
                let manager = self.nodes.nodes.get(other).context("no manager")?.host.ip4;
                self.nodes.docker(node, &["swarm", "join", "--token", &token, &format!("{manager}:2377")])?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Creates and removes an extra service, whose spec may be rejected.
    fn visit(&mut self, step: &Step) -> Result<()> {
        let other = self.at(NODES);
        let fixed = ["service", "create", "-d", "-q", "--name", "guest"];
        let create = |more: &[&str]| -> Result<Cmd> {
            let node = self.nodes.nodes.get(other).context("no such node")?;
            Ok(node.command(&[&fixed[..], more].concat()))
        };
        let mut configs = Vec::new();
        match step.kind {
            Kind::Configs => {
                let file = self.folder.path().join("large");
                std::fs::write(&file, vec![b'x'; 900_000])?;
                for number in 0..=step.much {
                    let name = format!("large{number}");
                    self.nodes.docker(other, &["config", "create", &name, &file.display().to_string()])?;
                    configs.push(name);
                }
                let words: Vec<_> = configs.iter().flat_map(|name| ["--config", name]).collect();
                create(&[&words[..], &["--replicas", "3", IMAGE]].concat())?.run()?;
                self.nodes.until_running(other, "guest", 3)?;
            }
            Kind::Ports => {
                let last = 20_000 + 1000 * step.much;
                let ports = format!("20000-{last}:20000-{last}/udp");
                create(&["-p", &ports, IMAGE])?.run()?;
                self.nodes.until_running(other, "guest", 1)?;
            }
            Kind::Missing => drop(create(&["--no-resolve-image", "192.0.2.250/missing:0"])?.run()?),
            _ => drop(create(&["--restart-delay", "1ms", IMAGE, "--no-such-option"])?.run()?),
        }
        self.write_during(other, Duration::from_secs(step.much))?;
        self.nodes.docker(other, &["service", "rm", "guest"])?;
        for config in configs {
            let is_free = |nodes: &Nodes| nodes.docker(other, &["config", "rm", &config]).map(|_| true);
            self.nodes.until("the config is free", is_free)?;
        }
        Ok(())
    }

    /// Writes to a manager during an action. Acknowledged writes must survive.
    fn write_during(&mut self, at: usize, lasts: Duration) -> Result<()> {
        let until = std::time::Instant::now() + lasts;
        let file = self.folder.path().join("small");
        std::fs::write(&file, "written")?;
        loop {
            let name = format!("write{}", self.written.len());
            let node = self.nodes.nodes.get(at).context("no such node")?;
            let written = node.command(&["config", "create", &name, &file.display().to_string()]).attempt()?;
            // One that was refused while nobody led may have been done all the same.
            if written.status.success() || written.stderr.contains("already exists") {
                self.written.push(name);
            }
            if std::time::Instant::now() >= until {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(300));
        }
    }

    /// Saves the daemons' logs.
    pub(crate) fn keep_logs(&self, seed: u64) -> Result<PathBuf> {
        let folder = std::env::temp_dir().join(format!("mesh-drill-{seed}"));
        std::fs::create_dir_all(&folder)?;
        for node in &self.nodes.nodes {
            std::fs::write(folder.join(format!("{}.log", node.host.name)), node.log()?)?;
        }
        Ok(folder)
    }
}
