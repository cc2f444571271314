//! meshd: the node daemon of mesh.

use std::ffi::OsString;
use std::io::{IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use clap::{CommandFactory as _, Parser, Subcommand};
use jiff::Timestamp;
use mesh_daemon::datapath::attach::AttachOptions;
use mesh_daemon::datapath::desired::PortRange;
use mesh_daemon::datapath::features::{self, Feature};
use mesh_daemon::datapath::{Pins, file_driver, pins, reconcile};
use mesh_daemon::images::{Mirror, RegistryOptions, unpacker};
use mesh_daemon::model::permission::Permissions;
use mesh_daemon::node::{self, Remote};
use mesh_daemon::runtime::MountedSocket;
use mesh_daemon::runtime::oci::{SelinuxLabelling, container_fs, freezer, shim};
use mesh_daemon::{cli, config, malloc};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

/// The mesh node daemon: Swarm mode on an eBPF data path.
#[derive(Parser)]
#[command(name = "meshd", version)]
struct Args {
    /// Directory for pinned BPF maps and links (must differ between nodes on one host).
    #[arg(long, env = "MESH_PIN_DIR", default_value = pins::DEFAULT_DIR, global = true)]
    pin_dir: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Args)]
struct NodeArgs {
    /// Daemon configuration file (`NAME = VALUE`, without leading dashes); flags and environment variables override it.
    #[arg(long, env = "MESH_CONFIG_FILE", value_name = "FILE", default_value = "/etc/mesh/meshd.toml")]
    config_file: PathBuf,
    /// Validate daemon configuration and the files it refers to, and exit.
    #[arg(long)]
    validate: bool,
    /// Print the path of the Docker API socket and exit.
    #[arg(long, conflicts_with_all = ["validate", "clean"])]
    print_socket: bool,
    /// Remove the containers and the data path that a stopped daemon left running; persistent state is kept.
    #[arg(long, conflicts_with = "validate")]
    clean: bool,
    /// Root directory of persistent state.
    #[arg(long, env = "MESH_ROOT", default_value = "/var/lib/mesh")]
    root: PathBuf,
    /// Root directory for execution state files, which do not survive a reboot.
    #[arg(long, env = "MESH_RUN", default_value = "/run/mesh")]
    run: PathBuf,
    /// Path of the Docker API socket (default: docker.sock in the --run directory).
    #[arg(long, env = "MESH_SOCKET")]
    socket: Option<PathBuf>,
    #[command(flatten)]
    remote: RemoteArgs,
    /// Also serve a read-only Docker API on this socket; give it a directory of its own, for containers to mount.
    #[arg(long, value_name = "PATH")]
    read_only_socket: Option<PathBuf>,
    /// Group for the read-only socket.
    #[arg(long, value_name = "GROUP", default_value = "mesh-read")]
    read_only_group: String,
    /// Let clients of the read-only API fetch the logs of containers.
    #[arg(long)]
    read_only_logs: bool,
    /// Size in MiB of the audit log, for changes and for refusals each (0 = no audit log).
    #[arg(long, value_name = "MIB", default_value_t = 32)]
    audit_log_size: u16,
    /// Address and port to serve /metrics on, without authentication (see docs/reference/metrics.md).
    #[arg(long, value_name = "ADDRESS:PORT")]
    metrics_addr: Option<SocketAddr>,
    /// Address and port to serve /health on, without authentication, for a load balancer in front of the nodes.
    #[arg(long, value_name = "ADDRESS:PORT")]
    health_addr: Option<SocketAddr>,
    /// Seconds for which /health is negative before `meshctl node drain` moves tasks (only with --health-addr).
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    health_drain_delay: u16,
    /// Program that leads a cloud's traffic to this node when it takes a floating address; its arguments are the address and the interface.
    #[arg(long, value_name = "PATH")]
    address_hook: Option<PathBuf>,
    /// OCI runtime for containers (default: the first installed of runc, crun, youki).
    #[arg(long)]
    oci_runtime: Option<PathBuf>,
    /// Container runtime: oci (built in) or docker (a Docker Engine).
    #[arg(long, value_enum, default_value_t)]
    runtime: node::RuntimeKind,
    /// Give containers of the built-in runtime SELinux labels.
    #[arg(long, value_enum, value_name = "WHEN", default_value_t)]
    selinux_labels: SelinuxLabelling,
    /// Socket that a container gets when it mounts /var/run/docker.sock.
    #[arg(long, value_enum, value_name = "WHOSE", default_value_t)]
    mounted_socket: MountedSocket,
    /// Let services use the devices that match this path, in which * stands for any text (repeatable).
    #[arg(long, value_name = "PATTERN", value_delimiter = ',', value_parser = device_pattern)]
    allow_devices: Vec<String>,
    /// Let services be privileged, use any device, and share the host's namespaces.
    #[arg(long)]
    allow_privileged: bool,
    /// Docker Engine socket to connect to, for --runtime docker and for an import.
    #[arg(long, default_value = "unix:///var/run/docker.sock")]
    docker_host: String,
    /// Enable insecure registry communication (unverified HTTPS, then HTTP) for a registry or a CIDR range; always enabled
    /// for localhost (repeatable).
    #[arg(long, value_name = "HOST:PORT")]
    insecure_registry: Vec<String>,
    /// Preferred registry mirror: URL for Docker Hub, REGISTRY=URL for another registry (repeatable).
    #[arg(long, value_name = "URL")]
    registry_mirror: Vec<Mirror>,
    /// Directory with the CAs and client certificates of registries, in one subdirectory per HOST:PORT.
    #[arg(long, value_name = "DIRECTORY", default_value = "/etc/docker/certs.d")]
    registry_certs: PathBuf,
    /// Image disk usage above which unused pulled images are removed, least recently used first (default: 50 GiB).
    #[arg(long, value_name = "BYTES")]
    image_limit: Option<u64>,
    /// Free disk space below which unused pulled images are removed (default: a tenth of the file system, at most 10 GiB).
    #[arg(long, value_name = "BYTES")]
    image_min_free: Option<u64>,
    /// Size of all container logs above which the oldest are removed, first those of ended containers (default: a tenth of
    /// the file system).
    #[arg(long, value_name = "BYTES")]
    log_limit: Option<u64>,
    /// Set parent cgroup for all containers of the embedded runtime, such as /mesh.slice for systemd's slice of that name (default: /mesh).
    #[arg(long, value_name = "PATH", value_parser = cgroup_path)]
    cgroup_parent: Option<String>,
    /// Advertise user-defined resource, as KIND=NUMBER or KIND=NAME (repeatable).
    #[arg(long, value_name = "KIND=VALUE")]
    node_generic_resource: Vec<node::GenericResource>,
    /// Addresses to publish ports on: data-path (the data path interface) or all (default: the swarm's setting, see
    /// `meshctl swarm update --published-at`).
    #[arg(long, value_enum, value_name = "WHERE")]
    published_at: Option<node::PublishedAt>,
    /// Source ports for connections of tasks to the outside, which the host's own sockets then leave alone (default: 49152-65535).
    #[arg(long, value_name = "FIRST-LAST")]
    masquerade_ports: Option<PortRange>,
    #[command(flatten)]
    attach: AttachOptions,
    /// Disable the use of a kernel feature; without xdp, TC handles all traffic (repeatable).
    #[arg(long, value_enum, value_name = "FEATURE", value_delimiter = ',')]
    disable_feature: Vec<Feature>,
    /// TCP and UDP port for gossip (default: 7946, or the next free port if it was in use when the node joined).
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    gossip_port: Option<u16>,
    /// Seconds for which tasks stay in service after the daemon exits, so that it can restart (0 = the node is down at
    /// once).
    #[arg(long, value_name = "SECONDS", default_value_t = 60,
        value_parser = clap::value_parser!(u64).range(..=node::MAX_RESTART_GRACE_SECONDS))]
    restart_grace: u64,
}

#[derive(Subcommand)]
enum Command {
    /// Run a node; use the docker CLI or meshctl to initialize or join a swarm.
    Node(Box<NodeArgs>),
    /// Run only the data path, without a swarm.
    Datapath {
        /// Path to the desired state (TOML), reloaded on change.
        #[arg(long, required_unless_present = "remove")]
        desired: Option<PathBuf>,
        #[command(flatten)]
        attach: AttachOptions,
        /// Disable the use of a kernel feature; without xdp, TC handles all traffic (repeatable).
        #[arg(long, value_enum, value_name = "FEATURE", value_delimiter = ',')]
        disable_feature: Vec<Feature>,
        /// Write the status to a JSON file: applied version, unresolved items and drain progress.
        #[arg(long, conflicts_with = "remove")]
        status: Option<PathBuf>,
        /// Detach all programs, remove all pins, and exit.
        #[arg(long, conflicts_with = "desired")]
        remove: bool,
    },
    /// Reap a process that the OCI runtime starts in a container (internal).
    #[command(name = "attend", hide = true)]
    ReapExec {
        /// File that the runtime writes the PID to.
        pid_file: PathBuf,
        /// Runtime command that starts the process.
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Hold the node's port open while the daemon restarts (internal).
    #[command(hide = true)]
    Hold {
        /// Socket for the handover to the next daemon.
        #[arg(long)]
        socket: PathBuf,
        /// Path to the node's assignments.
        #[arg(long)]
        assignments: PathBuf,
        /// Seconds to wait for the next daemon.
        #[arg(long)]
        seconds: u64,
    },
    /// Read or write files in a container (internal).
    #[command(name = "inside", hide = true)]
    CopyFiles {
        /// Request in JSON format.
        order: String,
    },
    /// Freeze cgroups for a moment (internal).
    #[command(hide = true)]
    Pause {
        /// Their directories.
        groups: Vec<PathBuf>,
    },
    /// Generate man pages, shell completions and a configuration file template.
    Pages {
        /// Output directory.
        #[arg(value_name = "DIRECTORY")]
        folder: PathBuf,
    },
    /// Run the shim of a container (internal).
    #[command(hide = true)]
    Shim {
        /// State directory of the container.
        #[arg(long)]
        directory: PathBuf,
    },
    /// Unpack a layer of an image (internal).
    #[command(hide = true)]
    Unpack {
        /// Memory limit in bytes.
        #[arg(long)]
        memory: u64,
        /// Request in JSON format.
        request: String,
    },
}

/// Options for the Docker API over TCP, named as in dockerd.
#[derive(clap::Args)]
#[command(group(clap::ArgGroup::new("tcp").args(["api", "read_only_api"]).multiple(true)))]
struct RemoteArgs {
    /// Also serve the Docker API on a TCP address (requires client certificates).
    #[arg(long, value_name = "tcp://ADDRESS:PORT", value_parser = tcp, requires_all = ["tlsverify", "tlscacert", "tlscert", "tlskey"])]
    api: Option<SocketAddr>,
    /// Also serve a read-only Docker API on a TCP address (requires client certificates).
    #[arg(long, value_name = "tcp://ADDRESS:PORT", value_parser = tcp, requires_all = ["read_only_tlscacert", "tlscert", "tlskey"])]
    read_only_api: Option<SocketAddr>,
    /// Trust certs of read-only clients signed only by this CA (PEM); it must differ from --tlscacert.
    #[arg(long, value_name = "FILE", requires = "read_only_api")]
    read_only_tlscacert: Option<PathBuf>,
    /// Use TLS and verify the remote (required with --api).
    #[arg(long, requires = "tcp")]
    tlsverify: bool,
    /// Trust certs signed only by this CA (PEM).
    #[arg(long, requires = "api")]
    tlscacert: Option<PathBuf>,
    /// Path to TLS certificate file (PEM).
    #[arg(long, requires = "tcp")]
    tlscert: Option<PathBuf>,
    /// Path to TLS key file (PEM).
    #[arg(long, requires = "tcp")]
    tlskey: Option<PathBuf>,
}

impl RemoteArgs {
    /// The listener with full access, and the read-only one.
    fn listeners(self) -> [Option<Remote>; 2] {
        [(self.api, self.tlscacert), (self.read_only_api, self.read_only_tlscacert)].map(|(address, ca)| {
            Some(Remote { address: address?, ca: ca?, cert: self.tlscert.clone()?, key: self.tlskey.clone()? })
        })
    }
}

/// Parses `tcp://ADDRESS:PORT`.
fn tcp(text: &str) -> Result<SocketAddr, String> {
    let address = text.strip_prefix("tcp://").ok_or("the address must start with tcp://")?;
    address
        .parse()
        .map_err(|_| format!("{address} is not an address with a port, such as 192.0.2.1:2376 or [2001:db8::1]:2376"))
}

/// openraft warns ten times a second while a manager is unreachable; `cluster::raft` logs the relevant events instead.
const BASE_LOG_FILTER: &str = "openraft=off";
/// Log level when `RUST_LOG` is not set.
const DEFAULT_LOG_LEVEL: &str = "info";

fn main() -> ExitCode {
    malloc::use_single_arena();
    let args = match config::complete(Args::command(), "node", std::env::args_os().collect()) {
        Ok(arguments) => Args::parse_from(arguments),
        Err(error) => return cli::exit("meshd", Err(error.into())),
    };
    tracing_subscriber::fmt()
        .with_env_filter(filter(std::env::var(EnvFilter::DEFAULT_ENV).ok()))
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        .init();
    cli::exit("meshd", start(args))
}

/// Builds the log filter from `RUST_LOG`, which may enable openraft again.
fn filter(wanted: Option<String>) -> EnvFilter {
    let wanted = wanted.filter(|wanted| !wanted.trim().is_empty()).unwrap_or_else(|| DEFAULT_LOG_LEVEL.to_owned());
    // The library re-exports the crate `mesh_agent` as `mesh_daemon::agent`, and a target matches by its prefix.
    let of_crates = wanted.replace("mesh_daemon::", "mesh_").replace("mesh_daemon", "mesh_");
    EnvFilter::try_new(format!("{BASE_LOG_FILTER},{of_crates},{wanted}"))
        .unwrap_or_else(|_| EnvFilter::new(format!("{BASE_LOG_FILTER},{DEFAULT_LOG_LEVEL}")))
}

fn start(args: Args) -> Result<()> {
    // The daemon's memory holds keys, and that of its helpers the data of containers. Unlike RLIMIT_CORE, containers do not
    // inherit this.
    nix::sys::prctl::set_dumpable(false).context("disable core dumps")?;
    if let Command::Node(_) = &args.command {
        // Sockets must not be writable for others, and containers' users must be able to read new volumes and mount points.
        nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    }
    // These subprocesses run without tokio's threads, since there may be one per container.
    if let Command::Shim { directory } = &args.command {
        return Ok(shim::run(directory, Timestamp::now)?);
    }
    if let Command::ReapExec { pid_file, command } = &args.command {
        return Err(cli::ProgramExit(shim::supervise(pid_file, command)?).into());
    }
    if let Command::CopyFiles { order } = &args.command {
        return Ok(container_fs::run(order)?);
    }
    if let Command::Pause { groups } = &args.command {
        return Ok(freezer::run(groups)?);
    }
    if let Command::Unpack { memory, request } = &args.command {
        malloc::limit_heap(*memory).context("limit the memory")?;
        return Ok(unpacker::run(request)?);
    }
    if let Command::Hold { socket, assignments, seconds } = &args.command {
        return Ok(node::port_holder::run(socket, assignments, Duration::from_secs(*seconds))?);
    }
    if let Command::Pages { folder } = &args.command {
        return pages(folder);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().context("start the runtime")?;
    runtime.block_on(run(args))
}

/// Writes the generated files that a package ships.
fn pages(folder: &Path) -> Result<()> {
    cli::man_pages::write(folder, Args::command(), "8")?;
    cli::man_pages::write(folder, cli::command(), "1")?;
    let file = folder.join("meshd.toml");
    std::fs::write(&file, config::template(Args::command(), "node"))
        .with_context(|| format!("write {}", file.display()))
}

async fn run(args: Args) -> Result<()> {
    let pins = Pins::new(args.pin_dir);
    match args.command {
        Command::Datapath { desired: Some(file), attach, status, disable_feature, remove: _ } => {
            features::disable(&disable_feature);
            Ok(file_driver::run(file, pins, attach, seconds, status).await?)
        }
        Command::Datapath { desired: None, .. } => Ok(reconcile::remove(&pins).await?),
        Command::Node(args) if args.validate => Ok(node::validate(&args.config(pins))?),
        Command::Node(args) if args.print_socket => {
            Ok(writeln!(std::io::stdout(), "{}", args.config(pins).listeners.socket.display())?)
        }
        Command::Node(args) if args.clean => Ok(node::clean(args.config(pins)).await?),
        Command::Node(args) => {
            features::disable(&args.disable_feature);
            run_node(args.config(pins)).await
        }
        Command::ReapExec { .. }
        | Command::Hold { .. }
        | Command::CopyFiles { .. }
        | Command::Pages { .. }
        | Command::Pause { .. }
        | Command::Shim { .. }
        | Command::Unpack { .. } => Ok(()),
    }
}

fn device_pattern(text: &str) -> Result<String, String> {
    let pattern = text.trim();
    if pattern.starts_with(['/', '*']) {
        Ok(pattern.to_owned())
    } else {
        Err("expected a path such as /dev/dri or /dev/ttyUSB*".to_owned())
    }
}

fn cgroup_path(text: &str) -> Result<String, String> {
    let path = text.trim_matches('/');
    if path.split('/').any(|part| matches!(part, "" | "." | "..") || part.contains([':', '\n'])) {
        return Err("expected the path of a cgroup below the root, such as /mesh.slice".to_owned());
    }
    Ok(format!("/{path}"))
}

impl NodeArgs {
    fn config(self, pins: Pins) -> node::Config {
        let [remote, read_only_remote] = self.remote.listeners();
        node::Config {
            listeners: node::Listeners {
                socket: self.socket.unwrap_or_else(|| self.run.join("docker.sock")),
                remote,
                read_only: node::ReadOnly {
                    socket: self.read_only_socket,
                    group: self.read_only_group,
                    remote: read_only_remote,
                    logs: self.read_only_logs,
                },
                metrics: self.metrics_addr,
                health: self.health_addr,
            },
            drain_delay: Duration::from_secs(self.health_addr.map_or(0, |_| self.health_drain_delay.into())),
            address_hook: self.address_hook,
            audit_log_bytes: u64::from(self.audit_log_size) << 20,
            runtime: node::RuntimeChoice {
                kind: self.runtime,
                docker_host: self.docker_host,
                program: self.oci_runtime,
                state: Some(self.run.join("oci")),
                image_limit: self.image_limit,
                image_min_free: self.image_min_free,
                log_limit: self.log_limit,
                cgroup_parent: self.cgroup_parent,
                selinux: self.selinux_labels,
                mounted_socket: self.mounted_socket,
                registries: RegistryOptions {
                    insecure: self.insecure_registry,
                    mirrors: self.registry_mirror,
                    certs_dir: Some(self.registry_certs),
                },
            },
            datapath: node::DatapathConfig {
                pins,
                attach: self.attach,
                masquerade_ports: self.masquerade_ports,
                clock: seconds,
            },
            generic_resources: self.node_generic_resource,
            permissions: Permissions { devices: self.allow_devices, is_privileged: self.allow_privileged },
            root: self.root,
            run: self.run,
            restart_grace: Duration::from_secs(self.restart_grace),
            published_at: self.published_at,
            gossip_port: self.gossip_port,
            clock: wall,
        }
    }
}

/// Runs a node until a signal ends it.
async fn run_node(config: node::Config) -> Result<()> {
    let stop = CancellationToken::new();
    let mut terminate = signal(SignalKind::terminate()).context("install the signal handler")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("install the signal handler")?;
    let running = node::run(config, stop.clone());
    tokio::pin!(running);
    loop {
        tokio::select! {
            ended = &mut running => return Ok(ended?),
            _ = terminate.recv() => stop.cancel(),
            _ = interrupt.recv() => stop.cancel(),
        }
        tracing::info!("received a signal; shutting down");
    }
}

/// Unix time in seconds.
fn seconds() -> u64 {
    wall().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Wall-clock time.
#[expect(clippy::disallowed_methods, reason = "the only clock of the process, injected into its components")]
fn wall() -> SystemTime {
    SystemTime::now()
}
