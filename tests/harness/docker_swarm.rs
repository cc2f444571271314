//! A swarm of real Docker Engines, with a meshd in no swarm beside each: the state from which an import begins.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::dockerd::Dockerd;
use crate::nodes::{NodeOptions, Nodes};
use crate::postgres::{self, CONNECTION, WITNESS};
use crate::process::Cmd;
use crate::{Netns, Plan, Testbed, image};

/// Time for a command, also in an emulator.
const TIMEOUT: Duration = Duration::from_mins(20);
/// Lets both daemons pull from a registry of the testbed.
const PLAIN_REGISTRIES: &str = "--insecure-registry=0.0.0.0/0";
/// The secret `key`. It is no text, and ends with a line feed.
pub const KEY: &[u8] = b"sesame-7f3a\x00\xff\n";

/// The machines. Only the engines have the image of PostgreSQL.
pub struct DockerSwarm {
    /// Node by node. They end before the machines.
    pub engines: Vec<Dockerd>,
    /// The daemons of mesh.
    pub nodes: Nodes,
    /// What tasks have at /witness.
    pub witness: PathBuf,
    folder: PathBuf,
}

/// A client that inserts rows through the proxy.
pub struct Writer {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Result<Written>>,
}

/// What a [`Writer`] has achieved.
#[derive(Default)]
pub struct Written {
    /// The rows whose commit was acknowledged.
    pub rows: BTreeSet<String>,
    /// The longest time between two of them.
    pub outage: Duration,
}

fn sql(client: &Netns, server: &str, statement: &str) -> Cmd {
    client.command(postgres::psql().into_iter().chain(["-c".to_owned(), statement.to_owned(), server.to_owned()]))
}

impl DockerSwarm {
    /// Starts so many machines, of which so many are Docker's managers.
    pub fn start(count: u8, managers: usize) -> Result<Self> {
        let bed = Testbed::new(&Plan { nodes: count, clients: 1, ..Plan::default() })?;
        let (folder, witness) = (bed.folder("import")?, bed.folder(WITNESS)?);
        fs::write(witness.join("stop-seconds"), "0")?;
        postgres::image()?.write_tar(fs::File::create(folder.join("image.tar"))?)?;
        let mut engines = Vec::new();
        for host in &bed.nodes {
            // Each engine finds its own machine's meshd under the path that the first has, and a socket of Docker's.
            let (own, first) = (folder.join(&host.name), folder.join(&bed.nodes[0].name));
            fs::create_dir(&own)?;
            let script = format!(
                "mount --bind {} {} && mount -t tmpfs run /run && touch /run/docker.sock",
                own.display(),
                first.display()
            );
            let engine = Dockerd::start_after(host, &script, &format!("--label disk=ssd {PLAIN_REGISTRIES}"))?;
            engine.load(&folder.join("image.tar"))?;
            engines.push(engine);
        }
        let options = |at: usize| NodeOptions {
            arguments: vec![
                format!("--docker-host=unix://{}", engines[at].socket().display()),
                PLAIN_REGISTRIES.to_owned(),
            ],
            ..NodeOptions::default()
        };
        let nodes = Nodes::start_on(bed, &image::shell("unused:1")?, options)?;
        for node in &nodes.nodes {
            std::os::unix::fs::symlink(node.socket(), folder.join(&node.host.name).join("mesh.sock"))?;
        }
        let swarm = Self { engines, nodes, witness, folder };
        let first = swarm.engines[0].host.ip4;
        swarm.docker(0, &format!("swarm init --advertise-addr {first}"))?;
        for (at, Dockerd { host, .. }) in swarm.engines.iter().enumerate().skip(1) {
            let token = swarm
                .docker(0, &format!("swarm join-token -q {}", if at < managers { "manager" } else { "worker" }))?;
            swarm.docker(at, &format!("swarm join --advertise-addr {} --token {token} {first}:2377", host.ip4))?;
        }
        Ok(swarm)
    }

    /// A docker command for an engine, as a shell reads it.
    pub fn command(&self, at: usize, line: &str) -> Cmd {
        let command = self.engines[at].host.ns.command(["sh", "-c", &format!("exec docker {line}")]).limit(TIMEOUT);
        command.env("DOCKER_HOST", format!("unix://{}", self.engines[at].socket().display()))
    }

    /// Runs that, and returns its output.
    pub fn docker(&self, at: usize, line: &str) -> Result<String> {
        Ok(self.command(at, line).run()?.stdout.trim_end().to_owned())
    }

    /// `meshctl import swarm` on the first machine.
    pub fn import(&self, options: &str) -> Result<Cmd> {
        let (node, from) = (&self.nodes.nodes[0], self.engines[0].socket());
        let socket = self.folder.join(&node.host.name).join("mesh.sock");
        let line = format!("-H unix://{} import swarm --from unix://{} {options}", socket.display(), from.display());
        Ok(node.meshctl_command(&Vec::from_iter(line.split_whitespace()))?.limit(TIMEOUT))
    }

    /// The file of the stack `shop`.
    pub fn stack_file(&self) -> String {
        self.folder.join("shop.yml").display().to_string()
    }

    /// Deploys that stack on three machines. Swarm's VIPs and routing mesh need IPVS, so it does without them where the kernel lacks it.
    pub fn deploy_shop(&self) -> Result<()> {
        let has_ipvs = Path::new("/proc/net/ip_vs").exists();
        let text = include_str!("shop.yml")
            .replace("PORT_MODE", if has_ipvs { "ingress" } else { "host" })
            .replace("ENDPOINT_MODE", if has_ipvs { "vip" } else { "dnsrr" })
            .replace("FIRST_NODE", &self.docker(0, "info -f {{.Swarm.NodeID}}")?)
            .replace("WITNESS", &self.witness.display().to_string());
        fs::write(self.stack_file(), text).and_then(|()| fs::write(self.folder.join("settings"), "colour = blue"))?;
        self.command(0, "secret create key -").input(KEY).run()?;
        for engine in &self.engines[1..] {
            self.docker(0, &format!("node update --label-add tier=app {}", engine.host.name))?;
        }
        self.docker(0, &format!("stack deploy --resolve-image never -c {} shop", self.stack_file()))?;
        self.until_converged()?;
        self.until("the database answers", || self.rows().map(|_| true))
    }

    /// Waits for a condition, also in an emulator.
    pub fn until(&self, what: &str, so: impl Fn() -> Result<bool>) -> Result<()> {
        let wait = || self.nodes.until(what, |_| so());
        (0..2).fold(wait(), |waited, _| waited.or_else(|_| wait())).map(drop)
    }

    /// Waits until Docker runs all tasks, and its jobs are complete.
    pub fn until_converged(&self) -> Result<()> {
        self.until("Docker runs all tasks", || {
            let all = self.docker(0, "service ls --format '{{.Replicas}}'")?;
            let is_whole = |it: &str| {
                it.contains("(1/1 completed)") || it.split_once('/').is_some_and(|(a, b)| a == b && a != "0")
            };
            ensure!(all.lines().all(is_whole), "{}", self.docker(0, "service ps --no-trunc $(docker service ls -q)")?);
            Ok(true)
        })
    }

    fn server(&self) -> String {
        format!("host={} {CONNECTION}", self.engines[0].host.ip4)
    }

    /// The rows of the database, by way of the proxy.
    pub fn rows(&self) -> Result<BTreeSet<String>> {
        let output = sql(&self.nodes.bed.clients[0].ns, &self.server(), "select id from orders").run()?;
        Ok(output.stdout.lines().map(str::to_owned).collect())
    }

    /// Begins to write.
    pub fn write(&self) -> Writer {
        let (client, server) = (Netns::at(&self.nodes.bed.clients[0].ns.path()), self.server());
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let (mut written, mut last, mut is_ending) = (Written::default(), Instant::now(), false);
            loop {
                match stopped.recv_timeout(Duration::from_millis(50)) {
                    Ok(()) => is_ending = true,
                    Err(mpsc::RecvTimeoutError::Timeout) => {}
                    Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(written),
                }
                let insert = sql(&client, &server, "insert into orders default values returning id");
                let output = insert.limit(Duration::from_secs(10)).run().map(|it| it.stdout);
                if let Some(row) = output.as_ref().ok().and_then(|it| it.lines().next()) {
                    written.rows.insert(row.to_owned());
                    (written.outage, last) = (written.outage.max(last.elapsed()), Instant::now());
                    if is_ending {
                        return Ok(written);
                    }
                }
                ensure!(!is_ending || last.elapsed() < TIMEOUT / 4, "the database takes no row: {output:?}");
            }
        });
        Writer { stop, thread }
    }
}

impl Writer {
    /// Ends after its next commit.
    pub fn end(self) -> Result<Written> {
        let _ended = self.stop.send(());
        self.thread.join().map_err(|_| anyhow!("the writer has panicked"))?.context("write to the database")
    }
}
