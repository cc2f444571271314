//! Real nodes: a `meshd node` in each namespace of a testbed, driven by the real docker CLI.
//!
//! Each has its own files, pins and host name, as a machine has; what differs from machines is that they share a kernel
//! and its control groups. It never speaks to a node but by its socket and its packets.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use mesh_daemon::runtime::LocalImages as _;
use mesh_daemon::runtime::oci::{OciOptions, OciRuntime};
use nix::mount::{MsFlags, mount};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::XdpPass;
use crate::image::Image;
use crate::meshd::files_below;
use crate::process::{Cmd, Output, Proc};
use crate::registry;
use crate::timeout::Timeout;
use crate::topology::{Host, Plan, Testbed, Wire};
use crate::{Netns, api, program};

/// Time for a daemon to start and to end.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a change to become visible to the docker CLI on a busy machine.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The same in an emulator, where the verifier alone can take a minute before a node's first task starts.
const EMULATED_CONVERGE_TIMEOUT: Duration = Duration::from_mins(4);
/// The interval between polls with the docker CLI.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The API version of the recorded docker CLI.
const API: &str = "1.41";

/// A testbed with a node on each of its machines.
pub struct Nodes {
    /// Node by node.
    pub nodes: Vec<Node>,
    /// The machines.
    pub bed: Testbed,
    _ports: Option<XdpPass>,
}

/// A machine with a meshd: running, or to be started again.
pub struct Node {
    /// The machine.
    pub host: Host,
    /// Its pins.
    pub pins: PathBuf,
    /// The restart grace period, from the next start on; `None` uses the default.
    pub restart_grace: Option<Duration>,
    folder: PathBuf,
    process: Option<Proc>,
    /// The logs of earlier runs.
    past: String,
    /// Whether its uplink has XDP. Every second node does, so that each test of a swarm runs both hooks.
    has_xdp: bool,
    runs: NodeOptions,
}

/// Per-node options.
#[derive(Clone, Debug, Default)]
pub struct NodeOptions {
    /// The Docker Engine that runs its containers, by its socket; it has the image already.
    pub engine: Option<PathBuf>,
    /// Further arguments of its daemon.
    pub arguments: Vec<String>,
    /// The size in MiB of a separate disk for its swarm state.
    pub disk: Option<u32>,
    /// The size in MiB of a separate disk for all that it stores: swarm state, images, containers and volumes.
    pub root_disk: Option<u32>,
    /// The file system of that disk.
    pub root_file_system: crate::disk::FileSystem,
    /// Whether it has a wall clock of its own, which [`Node::set_clock`] moves.
    pub own_clock: bool,
    /// A certificate that its daemon trusts in place of the roots of this machine.
    pub trusted: Option<PathBuf>,
    /// The program of its daemon, where that is of an earlier version.
    pub meshd: Option<PathBuf>,
    /// The file that its daemon sees as /etc/resolv.conf. The daemon then has its own mount namespace.
    pub resolv_conf: Option<PathBuf>,
    /// The MiB of memory that its daemon finds in /proc/meminfo, likewise.
    pub memory: Option<u64>,
}

/// The direction in which a link fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Outgoing frames are dropped.
    Out,
    /// Incoming frames are dropped.
    In,
}

/// Moves the wall clock of a program, and no other: Debian's libfaketime.
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

impl Nodes {
    /// Makes the machines, puts an image in each store, and starts the daemons. They are in no swarm.
    pub fn start(plan: &Plan, image: &Image) -> Result<Self> {
        Self::start_on(Testbed::new(plan)?, image, |_| NodeOptions::default())
    }

    /// Starts nodes on an existing testbed; `runs` gives each node's options by index.
    pub fn start_on(bed: Testbed, image: &Image, runs: impl Fn(usize) -> NodeOptions) -> Result<Self> {
        let is_fit_for_xdp = bed.carries == Wire::Frames;
        let ports = is_fit_for_xdp.then(|| XdpPass::on_wire(&bed)).transpose()?;
        let (pins, folder) = (bed.pin_dir("nodes")?, bed.folder("nodes")?);
        let archive = folder.join("image.tar");
        image.write_tar(std::fs::File::create(&archive)?)?;
        let mut nodes = Vec::new();
        for (number, host) in bed.nodes.iter().enumerate() {
            let mut node = Node {
                host: host.clone(),
                pins: pins.join(&host.name),
                restart_grace: None,
                folder: folder.join(&host.name),
                process: None,
                past: String::new(),
                has_xdp: is_fit_for_xdp && number % 2 == 1,
                runs: runs(number),
            };
            if let Some(mib) = node.runs.root_disk {
                crate::disk::mount_new(&node.root(), mib, node.runs.root_file_system)?;
            }
            let is_ours = node.runs.engine.is_none() && node.runs.meshd.is_none();
            if is_ours {
                node.load(&archive)?;
            }
            node.put_on_disk()?;
            node.start()?;
            if node.runs.meshd.is_some() {
                node.docker(&["load", "--quiet", "--input", &archive.display().to_string()])?;
            }
            nodes.push(node);
        }
        Ok(Self { nodes, bed, _ports: ports })
    }

    /// Makes a swarm: the first node leads, so many of the next are managers, the others workers.
    pub fn form(&self, managers: usize) -> Result<()> {
        let [first, others @ ..] = &self.nodes[..] else { bail!("no nodes") };
        first.docker(&["swarm", "init", "--advertise-addr", &first.host.ip4.to_string()])?;
        for (number, node) in others.iter().enumerate() {
            let role = if number + 1 < managers { "manager" } else { "worker" };
            let token = first.docker(&["swarm", "join-token", "-q", role])?;
            let (own, manager) = (node.host.ip4.to_string(), format!("{}:2377", first.host.ip4));
            node.docker(&["swarm", "join", "--token", token.trim(), "--advertise-addr", &own, &manager])?;
        }
        Ok(())
    }

    /// The leader, according to node `at`.
    pub fn leader(&self, at: usize) -> Result<usize> {
        let nodes = self.ask(at, "/nodes")?;
        let mut nodes = nodes.as_array().into_iter().flatten();
        let leader = nodes.find(|node| node["ManagerStatus"]["Leader"] == true).context("nobody leads")?;
        let name = &leader["Description"]["Hostname"];
        self.nodes.iter().position(|node| *name == node.host.name).with_context(|| format!("no node {name}"))
    }

    /// Queries a node's API.
    pub fn ask(&self, at: usize, path: &str) -> Result<Value> {
        api::get(&self.nodes.get(at).context("no such node")?.socket(), path)
    }

    /// Runs the docker CLI on a node and returns its output.
    pub fn docker(&self, node: usize, arguments: &[&str]) -> Result<String> {
        self.nodes.get(node).context("no such node")?.docker(arguments)
    }

    /// Waits until a condition holds; a timeout reports all daemon logs.
    pub fn until(&self, what: &str, mut so: impl FnMut(&Self) -> Result<bool>) -> Result<Duration> {
        let is_emulated = std::env::var_os("MESH_EMULATED").is_some();
        let limit = if is_emulated { EMULATED_CONVERGE_TIMEOUT } else { CONVERGE_TIMEOUT };
        let begun = Instant::now();
        let mut last = None;
        while begun.elapsed() < limit {
            let look = Instant::now();
            match so(self) {
                Ok(true) => return Ok(begun.elapsed()),
                Ok(false) => {}
                Err(error) => last = Some(error),
            }
            // To start a docker command takes a processor about as long as that.
            std::thread::sleep(POLL_INTERVAL.max(2 * look.elapsed()));
        }
        let mut message = format!("not within {limit:?}: {what}");
        if let Some(error) = last {
            message += &format!("\nlast error: {error:#}");
        }
        bail!(Timeout::new(message + &self.logs()?))
    }

    /// As [`Self::until`], for a condition whose absence breaks an invariant: a port stays open, a second writer runs, or data is
    /// missing. A test that fails here is never repeated.
    pub fn until_safe(&self, what: &str, so: impl FnMut(&Self) -> Result<bool>) -> Result<Duration> {
        self.until(what, so).map_err(|error| anyhow::anyhow!("broken invariant: {error:#}"))
    }

    /// The logs of all daemons.
    pub(crate) fn logs(&self) -> Result<String> {
        self.nodes.iter().map(|node| Ok(format!("\n--- {}\n{}", node.host.name, node.log()?))).collect()
    }

    /// The name and node of each task of a service that should run and does.
    pub fn running(&self, at: usize, service: &str) -> Result<Vec<(String, String)>> {
        let nodes = self.ask(at, "/nodes")?;
        let hostname = |id: &Value| {
            let node = nodes.as_array().into_iter().flatten().find(|node| node["ID"] == *id);
            node.and_then(|node| node["Description"]["Hostname"].as_str()).unwrap_or_default().to_owned()
        };
        let wanted = api::filters(&[("service", service), ("desired-state", "running")]);
        let tasks = self.ask(at, &format!("/tasks?{wanted}"))?;
        let running = tasks.as_array().into_iter().flatten().filter(|task| task["Status"]["State"] == "running");
        let row = |task: &Value| {
            let slot = task["Slot"].as_u64().filter(|slot| *slot > 0).map(|slot| slot.to_string());
            let place = slot.unwrap_or_else(|| task["NodeID"].as_str().unwrap_or_default().to_owned());
            (format!("{service}.{place}"), hostname(&task["NodeID"]))
        };
        let mut rows: Vec<_> = running.map(row).collect();
        rows.sort();
        Ok(rows)
    }

    /// Waits until so many tasks of a service run; where they are.
    pub fn until_running(&self, node: usize, service: &str, tasks: usize) -> Result<Vec<(String, String)>> {
        let what = format!("{tasks} tasks of {service} run");
        self.until(&what, |nodes| Ok(nodes.running(node, service)?.len() == tasks))?;
        self.running(node, service)
    }
}

impl Node {
    /// Its API socket.
    pub fn socket(&self) -> PathBuf {
        self.run_dir().join("docker.sock")
    }

    /// The directory of its swarm state.
    pub fn state_dir(&self) -> PathBuf {
        self.root().join("swarm")
    }

    /// Where its own runtime keeps images.
    pub fn images_dir(&self) -> PathBuf {
        self.root().join("containers/images")
    }

    fn put_on_disk(&self) -> Result<()> {
        let Some(mib) = self.runs.disk else { return Ok(()) };
        let dir = self.state_dir();
        std::fs::create_dir_all(&dir)?;
        let size = format!("size={mib}m");
        mount(Some("tmpfs"), &dir, Some("tmpfs"), MsFlags::empty(), Some(size.as_str())).context("a disk of its own")
    }

    /// The directory of all that it stores.
    pub fn root(&self) -> PathBuf {
        self.folder.join("lib")
    }

    fn run_dir(&self) -> PathBuf {
        self.folder.join("run")
    }

    /// Puts an image into its store, as long as no daemon runs.
    fn load(&self, archive: &Path) -> Result<()> {
        let options = OciOptions {
            state: self.run_dir().join("oci"),
            shim: program("meshd")?,
            ..OciOptions::new(self.root().join("containers"))
        };
        let threads = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        threads.block_on(async {
            let runtime = OciRuntime::open(options, jiff::Timestamp::now).await?;
            runtime.load(archive).await.context("loading the image")
        })?;
        Ok(())
    }

    /// Starts its daemon and waits until it is ready.
    pub fn start(&mut self) -> Result<()> {
        ensure!(self.process.is_none(), "{} is running", self.host.name);
        let hostname = &self.host.name;
        // A machine has a name of its own.
        let script = format!("hostname {hostname} && exec \"$@\"");
        let mut argv: Vec<std::ffi::OsString> =
            ["unshare", "--uts", "sh", "-c", &script, "sh"].into_iter().map(Into::into).collect();
        let meminfo = self.runs.memory.map(|mib| {
            let file = self.folder.join("meminfo");
            std::fs::write(&file, format!("MemTotal: {} kB\n", mib << 10)).map(|()| file)
        });
        for (file, seen_as) in
            [(self.runs.resolv_conf.clone(), "/etc/resolv.conf"), (meminfo.transpose()?, "/proc/meminfo")]
        {
            let (Some(file), script) = (file, format!("mount --bind \"$0\" {seen_as} && exec \"$@\"")) else {
                continue;
            };
            argv.extend(["unshare", "--mount", "--propagation", "slave", "sh", "-c", &script].map(Into::into));
            argv.push(file.into());
        }
        // libfaketime cannot move the clock of a package's static daemon.
        let dynamic = std::env::var_os("MESH_DYNAMIC_DAEMON").filter(|_| self.runs.own_clock).map(PathBuf::from);
        argv.push(self.runs.meshd.clone().or(dynamic).map_or_else(|| program("meshd"), Ok)?.into());
        argv.extend(["--pin-dir".into(), self.pins.clone().into(), "node".into()]);
        argv.extend(["--root".into(), self.root().into(), "--run".into(), self.run_dir().into()]);
        argv.extend((self.has_xdp && self.runs.meshd.is_none()).then(|| "--xdp=eth0=on".into()));
        argv.extend(self.restart_grace.map(|grace| format!("--restart-grace={}", grace.as_secs()).into()));
        argv.extend(self.runs.arguments.iter().map(Into::into));
        if let Some(socket) = &self.runs.engine {
            let host = format!("unix://{}", socket.display());
            argv.extend(["--runtime".into(), "docker".into(), "--docker-host".into(), host.into()]);
        }
        // The log's library tells each heartbeat that finds nobody.
        let mut command = self.host.ns.command(argv).env("RUST_LOG", "info,openraft=error");
        // What this machine's own daemon is told is none of its business.
        command = command.env("MESH_CONFIG_FILE", "/dev/null");
        if let Some(file) = &self.runs.trusted {
            command = command.env("SSL_CERT_FILE", file);
        }
        if self.runs.meshd.is_none() {
            // As a service manager starts it, but that nobody listens.
            command = command.env("NOTIFY_SOCKET", "/dev/null");
        }
        if self.runs.own_clock {
            let file = self.clock_file();
            if !file.exists() {
                self.set_clock(0)?;
            }
            for (key, value) in [("LD_PRELOAD", FAKETIME), ("FAKETIME_NO_CACHE", "1"), ("FAKETIME_DISABLE_SHM", "1")] {
                command = command.env(key, value);
            }
            // What measures time goes on as it did, as on a machine whose clock is set.
            command = command.env("FAKETIME_TIMESTAMP_FILE", file).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
            command = command.env("NO_FAKE_STAT", "1");
        }
        let mut process = command.spawn()?;
        process.wait_line("ready", DAEMON_TIMEOUT)?;
        self.process = Some(process);
        Ok(())
    }

    /// Replaces its daemon by this program; None: by the one of this version.
    pub fn install(&mut self, meshd: Option<PathBuf>) -> Result<()> {
        self.terminate()?;
        self.start_with_daemon(meshd)
    }

    /// Starts this daemon of an earlier version, or the workspace's.
    pub fn start_with_daemon(&mut self, meshd: Option<PathBuf>) -> Result<()> {
        self.runs.meshd = meshd;
        self.start()
    }

    /// Starts its daemon with this Docker Engine, or with the embedded runtime.
    pub fn start_with_engine(&mut self, engine: Option<PathBuf>) -> Result<()> {
        self.runs.engine = engine;
        self.start()
    }

    fn clock_file(&self) -> PathBuf {
        self.folder.join("clock")
    }

    /// Whether its daemon runs without libfaketime, as the static one of the packages does.
    #[must_use]
    pub fn has_fixed_clock(&self) -> bool {
        let lacks_faketime = |pid| {
            std::fs::read_to_string(format!("/proc/{pid}/maps"))
                .is_ok_and(|it| !it.is_empty() && !it.contains("faketime"))
        };
        self.pid().is_some_and(lacks_faketime)
    }

    /// Offsets its wall clock by this many seconds.
    pub fn set_clock(&self, seconds: i64) -> Result<()> {
        ensure!(!self.has_fixed_clock(), "the clock of a static meshd cannot be moved");
        // Written beside and moved: a daemon may read it at any moment.
        let (file, new) = (self.clock_file(), self.folder.join("clock.new"));
        std::fs::write(&new, format!("{seconds:+}\n"))?;
        Ok(std::fs::rename(new, file)?)
    }

    /// Ends its daemon by SIGKILL; containers stay.
    pub fn kill(&mut self) -> Result<()> {
        self.end(Signal::SIGKILL).map(drop)
    }

    /// Ends its daemon by SIGTERM; containers stay.
    pub fn terminate(&mut self) -> Result<Output> {
        self.end(Signal::SIGTERM)
    }

    fn end(&mut self, by: Signal) -> Result<Output> {
        let process = self.process.take().with_context(|| format!("{} is not running", self.host.name))?;
        process.signal(by)?;
        let output = process.wait(DAEMON_TIMEOUT)?;
        self.past += &output.stderr;
        Ok(output)
    }

    /// Signals its daemon, to suspend or resume it.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.process.as_ref().with_context(|| format!("{} is not running", self.host.name))?.signal(signal)
    }

    /// Ends everything that runs on the machine by SIGKILL; its kernel goes on.
    pub fn kill_all(&mut self) -> Result<()> {
        let spaces = [&self.spaces()?[..], &[self.host.ns.path()]].concat();
        registry::kill_inside(&spaces)?;
        let process = self.process.take().with_context(|| format!("{} is not running", self.host.name))?;
        self.past += &process.wait(DAEMON_TIMEOUT)?.stderr;
        Ok(())
    }

    /// Ends the programs of its tasks by SIGKILL.
    pub fn kill_tasks(&self) -> Result<()> {
        registry::kill_inside(&self.spaces()?)
    }

    /// The network namespaces of its tasks.
    pub fn spaces(&self) -> Result<Vec<PathBuf>> {
        registry::mounts_below(&self.run_dir().join("netns"))
    }

    /// What is mounted below its folders.
    pub fn mounts(&self) -> Result<Vec<PathBuf>> {
        registry::mounts_below(&self.folder)
    }

    /// Its pinned maps, programs and links.
    pub fn pinned(&self) -> Vec<PathBuf> {
        files_below(&self.pins)
    }

    /// Names of the interfaces that it made for tasks.
    pub fn links(&self) -> Result<Vec<String>> {
        let shown = self.host.ns.run(["ip", "-json", "link", "show"])?;
        let links: Vec<Value> = serde_json::from_str(&shown.stdout).context("parsing ip -json link")?;
        let names = links.iter().filter_map(|link| link["ifname"].as_str());
        Ok(names.filter(|name| !["lo", "eth1", self.host.uplink].contains(name)).map(str::to_owned).collect())
    }

    /// Does its daemon run?
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// The shims and containers in its namespaces. Excludes the daemon, the port holder and a Docker Engine's processes.
    pub fn processes(&self) -> Result<Vec<i32>> {
        if self.runs.engine.is_some() {
            return Ok(Vec::new());
        }
        let spaces = [&self.spaces()?[..], &[self.host.ns.path()]].concat();
        let own = self.process.as_ref().map(|process| process.id().cast_signed());
        let all = registry::inside(&spaces)?.into_iter();
        Ok(all.filter(|pid| Some(*pid) != own && !is_holder(*pid)).collect())
    }

    /// Its port holders: there is one while it is in a swarm.
    pub fn holders(&self) -> Result<Vec<i32>> {
        let all = registry::inside(&[self.host.ns.path()])?;
        Ok(all.into_iter().filter(|pid| is_holder(*pid)).collect())
    }

    /// The logs of all runs of its daemon.
    pub fn log(&self) -> Result<String> {
        Ok(format!("{}{}", self.past, self.current_log()?))
    }

    /// The log of the daemon that runs now.
    pub fn current_log(&self) -> Result<String> {
        Ok(self.process.as_ref().map(Proc::stderr).transpose()?.unwrap_or_default())
    }

    /// The process of its daemon, if it runs.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Proc::id)
    }

    /// The processor time that its daemon has taken.
    pub fn processor_time(&self) -> Result<Duration> {
        let pid = self.pid().with_context(|| format!("{} is not running", self.host.name))?;
        Ok(nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.cast_signed()))?.now()?.into())
    }

    /// Memory of its daemon, KiB.
    pub fn resident(&self) -> Result<u64> {
        let process = self.process.as_ref().with_context(|| format!("{} is not running", self.host.name))?;
        let status = std::fs::read_to_string(format!("/proc/{}/status", process.id()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
        Ok(line.trim().trim_end_matches(" kB").parse()?)
    }

    /// Builds a docker command for this node.
    pub fn command(&self, arguments: &[&str]) -> Cmd {
        self.for_docker([&["docker"], arguments].concat())
    }

    /// Builds a shell command that runs on a terminal on this node.
    pub fn typed(&self, line: &str) -> Cmd {
        self.for_docker(vec!["script", "--quiet", "--return", "--command", line, "/dev/null"])
    }

    fn for_docker(&self, argv: Vec<&str>) -> Cmd {
        self.host
            .ns
            .command(argv)
            .env("DOCKER_HOST", format!("unix://{}", self.socket().display()))
            .env("DOCKER_API_VERSION", API)
            .env("DOCKER_CONFIG", self.folder.join("docker"))
    }

    /// Runs the docker CLI on this node and returns its output.
    pub fn docker(&self, arguments: &[&str]) -> Result<String> {
        let output = self.command(arguments).run().with_context(|| format!("at {}", self.host.name))?;
        Ok(output.stdout.trim_end().to_owned())
    }

    /// Builds a meshctl command for this node.
    pub fn meshctl_command(&self, arguments: &[&str]) -> Result<Cmd> {
        let argv = std::iter::once(program("meshctl")?.into_os_string()).chain(arguments.iter().map(Into::into));
        let command = self.host.ns.command(argv).env("DOCKER_HOST", format!("unix://{}", self.socket().display()));
        Ok(command.env("MESH_PIN_DIR", &self.pins).env("DOCKER_CONFIG", self.folder.join("docker")))
    }

    /// Runs meshctl on this node and returns its output.
    pub fn meshctl(&self, arguments: &[&str]) -> Result<String> {
        let output = self.meshctl_command(arguments)?.run().with_context(|| format!("at {}", self.host.name))?;
        Ok(output.stdout.trim_end().to_owned())
    }

    /// Runs a docker command that must fail, and returns its message.
    pub fn refused(&self, arguments: &[&str]) -> Result<String> {
        let output = self.command(arguments).attempt()?;
        ensure!(!output.status.success(), "docker {} was not refused: {output}", arguments.join(" "));
        Ok(output.stderr.trim_end().to_owned())
    }

    /// The elements of a map, by `meshctl maps dump -o json`.
    pub fn dump(&self, map: &str) -> Result<Vec<Value>> {
        let meshctl = program("meshctl")?;
        let argv =
            [meshctl.as_os_str(), "maps".as_ref(), "dump".as_ref(), map.as_ref(), "-o".as_ref(), "json".as_ref()];
        let output = self.host.ns.command(argv).env("MESH_PIN_DIR", &self.pins).run()?;
        let document: Value = serde_json::from_str(&output.stdout).context("reading meshctl's JSON")?;
        document[map].as_array().cloned().with_context(|| format!("meshctl prints no list {map}: {document}"))
    }

    /// Looks a name up as a task of this node does; its addresses.
    pub fn resolve(&self, space: &Path, name: &str) -> Result<Vec<IpAddr>> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(file.path(), "nameserver 127.0.0.11\noptions ndots:0\n")?;
        let script = format!("mount --bind {} /etc/resolv.conf && exec getent ahosts {name}", file.path().display());
        let net = format!("--net={}", space.display());
        let output = self.host.ns.command(["nsenter", &net, "unshare", "--mount", "sh", "-c", &script]).attempt()?;
        let rows = output.stdout.lines().filter(|row| row.contains("STREAM"));
        let mut found: Vec<IpAddr> = rows.filter_map(|row| row.split_whitespace().next()?.parse().ok()).collect();
        found.sort();
        Ok(found)
    }

    /// Its machine's namespace.
    pub fn ns(&self) -> &Netns {
        &self.host.ns
    }
}

/// Whether this process is `meshd hold`.
fn is_holder(pid: i32) -> bool {
    let words = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    words.split(|byte| *byte == 0).nth(1) == Some(b"hold")
}

/// Processes in these network namespaces.
///
/// # Errors
/// /proc cannot be read.
pub fn inside(spaces: &[PathBuf]) -> Result<Vec<i32>> {
    registry::inside(spaces)
}
