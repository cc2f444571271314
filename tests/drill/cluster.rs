//! The swarm under test, and the execution of steps on it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use harness::floating::FLOATING;
use harness::nodes::{Direction, Node, NodeOptions, Nodes};
use harness::process::Cmd;
use harness::{Plan, Testbed, Wire, image};
use nix::sys::signal::Signal;

use crate::checks::CONVERGE_TIMEOUT;
use crate::data::Data;
use crate::inputs::WRONG;
use crate::requests::Requests;
use crate::steps::{Kind, Step};

/// Machines.
pub(crate) const NODES: usize = 5;
/// The service's published port.
pub(crate) const PORT: u16 = 8080;
const IMAGE: &str = "whoami:drill";
/// The disk of each node, in MiB.
const DISK: u32 = 1024;
/// The least time that a disk is full: enough for a health check to use up its retries.
const MIN_FULL_TIME: Duration = Duration::from_secs(4);
/// How long requests may fail after a node failure.
pub(crate) const NODE_FAILURE_GRACE: Duration = Duration::from_secs(8);
/// How long requests may fail after tasks are killed on a healthy node.
pub(crate) const TASK_FAILURE_GRACE: Duration = Duration::from_secs(3);
const DAY: i64 = 24 * 3600;

/// A task that should run.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Task {
    id: String,
    pub(crate) service: String,
    /// Empty while it has none.
    pub(crate) node: String,
}

/// The swarm.
pub(crate) struct Cluster {
    pub(crate) nodes: Nodes,
    /// The indices of the managers.
    pub(crate) managers: BTreeSet<usize>,
    pub(crate) requests: Requests,
    /// The holder of the floating address after the last step, and how often each node had taken it. None before the swarm has one.
    pub(crate) floating: Option<(usize, Vec<usize>)>,
    pub(crate) replicas: usize,
    pub(crate) data: Data,
    /// The tasks of all services after the last step.
    pub(crate) tasks: BTreeSet<Task>,
    /// When the current step began.
    pub(crate) step_began: jiff::Timestamp,
    /// The length of the database's log at that time.
    logged_before: usize,
    /// Configs whose creation a manager acknowledged.
    pub(crate) written: Vec<String>,
    folder: tempfile::TempDir,
}

/// Whether the drill runs with `--tunnel-tso`.
pub(crate) fn has_tunnel_tso() -> bool {
    std::env::var_os("MESH_TUNNEL_TSO").is_some()
}

impl Cluster {
    /// Creates the swarm; `meshd` is an earlier version to start with, and `home` the node of the database.
    pub(crate) fn new(meshd: Option<&PathBuf>, home: usize) -> Result<Self> {
        let wire = if has_tunnel_tso() { Wire::Virtio } else { Wire::Frames };
        let plan = Plan { nodes: u8::try_from(NODES)?, clients: 1, wire, ..Plan::default() };
        let runs =
            |_| NodeOptions { own_clock: true, root_disk: Some(DISK), meshd: meshd.cloned(), ..NodeOptions::default() };
        let nodes = Nodes::start_on(Testbed::new(&plan)?, &image::whoami(IMAGE)?, runs)?;
        nodes.form(3)?;
        let publish = format!("{PORT}:7000");
        let replicas = NODES;
        let fixed = ["service", "create", "-d", "-q", "--name", "web", "--network", "net", "-p", &publish];
        nodes.docker(0, &["network", "create", "-d", "overlay", "net"])?;
        nodes.docker(0, &[&fixed[..], &["--replicas", &replicas.to_string(), IMAGE]].concat())?;
        nodes.until_running(0, "web", replicas)?;
        let data = Data::start(&nodes, home)?;
        nodes.agree(0, CONVERGE_TIMEOUT)?;
        let entries: Vec<_> = nodes.nodes.iter().map(|node| node.host.ip4).collect();
        let client = nodes.bed.clients.first().context("no client")?;
        let requests = Requests::begin(&client.ns, &entries, PORT);
        let mut cluster = Self {
            nodes,
            managers: (0..3).collect(),
            requests,
            floating: None,
            replicas,
            data,
            tasks: BTreeSet::new(),
            step_began: jiff::Timestamp::now(),
            logged_before: 0,
            written: Vec::new(),
            folder: tempfile::tempdir()?,
        };
        cluster.tasks = cluster.identities(NODES)?;
        if meshd.is_none() {
            cluster.add_address()?;
        }
        Ok(cluster)
    }

    /// Gives the swarm a floating address, and a client of it.
    pub(crate) fn add_address(&mut self) -> Result<()> {
        let add = |nodes: &Nodes| {
            nodes.nodes[self.at(NODES)].meshctl(&["address", "add", &FLOATING.to_string()]).map(|_| true)
        };
        self.nodes.until("the swarm takes a floating address", add)?;
        self.floating = Some(self.find_holder()?);
        self.requests.add_client(&self.nodes.bed.clients[0].ns, FLOATING, PORT);
        Ok(())
    }

    pub(crate) fn find_holder(&self) -> Result<(usize, Vec<usize>)> {
        self.nodes.until_standby(self.at(NODES))?;
        let takes = self.nodes.nodes.iter().map(|node| Ok(node.log()?.matches("taking a floating address").count()));
        Ok((self.nodes.holder(FLOATING)?, takes.collect::<Result<_>>()?))
    }

    /// A manager that the step does not affect.
    pub(crate) fn at(&self, but: usize) -> usize {
        self.managers.iter().copied().find(|manager| *manager != but).unwrap_or_default()
    }

    fn node(&mut self, at: usize) -> Result<&mut Node> {
        self.nodes.nodes.get_mut(at).context("no such node")
    }

    pub(crate) fn name(&self, at: usize) -> String {
        format!("node{}", at + 1)
    }

    /// Queries a manager other than this node.
    pub(crate) fn identities(&self, but: usize) -> Result<BTreeSet<Task>> {
        let wanted = ["service", "ps", "--format", "{{.Node}} {{.Name}} {{.ID}}", "--filter", "desired-state=running"];
        let tasks = self.nodes.docker(self.at(but), &[&wanted[..], &["web", "db", "notes"]].concat())?;
        let task = |line: &str| {
            let (node, rest) = line.split_once(' ')?;
            let (service, id) = (rest.split_once('.')?.0, rest.rsplit_once(' ')?.1);
            Some(Task { id: id.into(), service: service.into(), node: node.into() })
        };
        tasks.lines().map(|line| task(line).with_context(|| format!("no task: {line:?}"))).collect()
    }

    /// The node on which `notes` ran after the last step.
    pub(crate) fn notes_node(&self) -> Result<usize> {
        let task = self.tasks.iter().find(|task| task.service == "notes").context("notes has no task")?;
        (0..NODES).find(|at| self.name(*at) == task.node).context("notes has no node")
    }

    /// The errors that `service ps` shows for the tasks that should run.
    pub(crate) fn errors(&self, at: usize, service: &str) -> Result<String> {
        let wanted = ["service", "ps", "--no-trunc", "--format", "{{.Error}}", "--filter", "desired-state=running"];
        self.nodes.docker(at, &[&wanted[..], &[service]].concat())
    }

    /// What the database has logged since the current step began.
    pub(crate) fn database_log_of_step(&self) -> Result<String> {
        Ok(self.data.log()?.split_off(self.logged_before))
    }

    /// Runs a step to completion: every machine is up afterwards.
    pub(crate) fn play(&mut self, step: &Step) -> Result<()> {
        let (node, other) = (step.node, self.at(step.node));
        let pause = Duration::from_secs(step.much);
        (self.step_began, self.logged_before) = (jiff::Timestamp::now(), self.data.log()?.len());
        // A node that comes back has much to do, and an early successor should still meet the old task.
        self.data.set_stop_time(if matches!(step.kind, Kind::Cut | Kind::OneWay) { 6 + step.much } else { 2 })?;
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
            Kind::Blink | Kind::Pause | Kind::Switch => crate::weather::blink(self, step),
            Kind::Loss | Kind::Delay => crate::weather::degrade(self, step),
            Kind::Sick => crate::weather::sicken(self, step),
            Kind::OldDisk => crate::weather::revert_log(self, step),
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
                let root = self.node(node)?.root();
                harness::disk::while_full(&root, || self.write_during(other, MIN_FULL_TIME + pause))
            }
            Kind::Promote | Kind::Demote | Kind::Rejoin | Kind::Drain => self.command(step),
            Kind::Scale => {
                self.replicas = 3 + usize::try_from(step.much)?;
                let wanted = format!("web={}", self.replicas);
                self.nodes.docker(other, &["service", "scale", "-d", &wanted]).map(drop)
            }
            Kind::Update => {
                ["web", "db", "notes"].iter().try_for_each(|service| self.update(other, service))?;
                self.until_replaced(node, |_| true)
            }
            Kind::Leader => {
                self.update(other, "db")?;
                // Before, during or after the slow stop of the old task.
                std::thread::sleep(pause / 3);
                self.node(node)?.kill()?;
                self.nodes.until("another leads", |nodes| Ok(nodes.leader(other)? != node))?;
                self.write_during(other, Duration::ZERO)?;
                self.node(node)?.start()?;
                self.until_replaced(node, |task| task.service == "db")
            }
            Kind::Quorum => crate::quorum::lose(self, step),
            Kind::Move => crate::moves::play(self, step),
            Kind::Idle => {
                std::thread::sleep(pause);
                Ok(())
            }
            Kind::Configs | Kind::Ports | Kind::Missing | Kind::Loop => self.visit(step),
        }
    }

    fn update(&self, at: usize, service: &str) -> Result<()> {
        self.nodes.docker(at, &["service", "update", "-d", "--force", service]).map(drop)
    }

    /// Waits until a manager other than the node `but` has given up these tasks.
    fn until_replaced(&self, but: usize, is_meant: impl Fn(&Task) -> bool) -> Result<()> {
        let are_replaced = |_: &Nodes| Ok(!self.identities(but)?.intersection(&self.tasks).any(&is_meant));
        self.nodes.until("the tasks are replaced", are_replaced).map(drop)
    }

    /// If the step has taken the database's node away, waits until `service ps` says that the database waits for it.
    fn until_database_waits(&self, step: &Step) -> Result<()> {
        if step.node == self.data.home && step.kind.takes_the_node_away() {
            let says_so = |_: &Nodes| Ok(self.errors(self.at(step.node), "db")?.contains("waits for node"));
            self.nodes.until("the database waits for its node", says_so)?;
        }
        Ok(())
    }

    /// Empties a node.
    fn drain(&self, step: &Step) -> Result<()> {
        let (other, name) = (self.at(step.node), self.name(step.node));
        self.nodes.docker(other, &["node", "update", "--availability", "drain", &name])?;
        let is_empty = |_: &Nodes| Ok(self.identities(step.node)?.iter().all(|task| task.node != name));
        self.nodes.until("it is empty", is_empty)?;
        // The node leaves or returns only after the slow stop.
        self.nodes.until_running(other, "notes", 1)?;
        self.until_database_waits(step)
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
        self.until_replaced(node, |task| task.node == name)?;
        self.until_database_waits(step)?;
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
        if self.floating.is_none() { self.add_address() } else { Ok(()) }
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
        // The longest outages reach the step at which slots leave their volumes.
        let pause = if step.kind == Kind::Flap { step.much / 4 } else { 17 + step.much * step.much * 2 / 3 };
        self.write_during(other, Duration::from_secs(pause))?;
        self.until_database_waits(step)?;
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
                self.drain(step)?;
                docker(&["node", "update", "--availability", "active", &name])?;
            }
            Kind::Rejoin => {
                self.drain(step)?;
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
    pub(crate) fn write_during(&mut self, at: usize, lasts: Duration) -> Result<()> {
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

    /// Saves the logs of the daemons and the database.
    pub(crate) fn keep_logs(&self, seed: u64) -> Result<PathBuf> {
        let folder = std::env::temp_dir().join(format!("mesh-drill-{seed}"));
        std::fs::create_dir_all(&folder)?;
        for node in &self.nodes.nodes {
            std::fs::write(folder.join(format!("{}.log", node.host.name)), node.log()?)?;
        }
        std::fs::write(folder.join("db.log"), self.data.log()?)?;
        Ok(folder)
    }
}
