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
use mesh_daemon::datapath::attach::TcMode;
use mesh_daemon::datapath::features::{self, Feature};
use mesh_daemon::datapath::{Pins, file_driver, pins, reconcile};
use mesh_daemon::node::{self, Remote};
use mesh_daemon::runtime::oci::{container_fs, shim};
use mesh_daemon::{cli, config, malloc};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

/// The node daemon of mesh.
#[derive(Parser)]
#[command(name = "meshd", version)]
struct Args {
    /// Where maps and links are pinned; several nodes on one host each need their own.
    #[arg(long, env = "MESH_PIN_DIR", default_value = pins::DEFAULT_DIR, global = true)]
    pin_dir: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Args)]
struct NodeArgs {
    /// Sets the other options, unless they are typed or in the environment: `NAME = VALUE`, without dashes.
    #[arg(long, env = "MESH_CONFIG_FILE", value_name = "FILE", default_value = "/etc/mesh/meshd.toml")]
    config_file: PathBuf,
    /// Check the options, the file that sets them and the files that they name, and exit.
    #[arg(long)]
    validate: bool,
    /// Print the path of the Docker API's socket, and exit.
    #[arg(long, conflicts_with_all = ["validate", "clean"])]
    print_socket: bool,
    /// Take off this machine what a daemon that was stopped has left running: its containers and the packet path. What is
    /// stored stays.
    #[arg(long, conflicts_with = "validate")]
    clean: bool,
    /// Where everything is kept that must outlive the daemon.
    #[arg(long, env = "MESH_ROOT", default_value = "/var/lib/mesh")]
    root: PathBuf,
    /// Where everything is kept that goes with a restart of the machine.
    #[arg(long, env = "MESH_RUN", default_value = "/run/mesh")]
    run: PathBuf,
    /// The socket of the Docker API; docker.sock in the folder of --run, if left out.
    #[arg(long, env = "MESH_SOCKET")]
    socket: Option<PathBuf>,
    #[command(flatten)]
    remote: RemoteArgs,
    /// Serve metrics at http://ADDRESS:PORT/metrics, to whoever asks: docs/reference/metrics.md.
    #[arg(long, value_name = "ADDRESS:PORT")]
    metrics_addr: Option<SocketAddr>,
    /// The OCI runtime that starts containers; runc, crun or youki, the first that is installed, if left out.
    #[arg(long)]
    oci_runtime: Option<PathBuf>,
    /// What runs containers: oci, the node itself; docker, a Docker Engine.
    #[arg(long, value_enum, default_value_t)]
    runtime: node::RuntimeKind,
    /// The Docker Engine.
    #[arg(long, default_value = "unix:///var/run/docker.sock")]
    docker_host: String,
    /// A registry that speaks HTTP, HOST:PORT; those of this host may anyway. May be given more than once.
    #[arg(long, value_name = "HOST:PORT")]
    insecure_registry: Vec<String>,
    /// Bytes of images on disk beyond which those that no container uses are removed, least recently used
    /// first; 50 GiB, if left out.
    #[arg(long, value_name = "BYTES")]
    image_limit: Option<u64>,
    /// What tasks may reserve of this node, KIND=NUMBER or KIND=NAME. May be given more than once.
    #[arg(long, value_name = "KIND=VALUE")]
    node_generic_resource: Vec<node::GenericResource>,
    /// Where published ports answer: data-path, at the interface that tunnels take; all, at every address of the
    /// node. Left out: as the swarm says (`meshctl swarm update --published-at`).
    #[arg(long, value_enum, value_name = "WHERE")]
    published_at: Option<node::PublishedAt>,
    /// How TC programs are attached.
    #[arg(long, value_enum, default_value_t)]
    tc: TcMode,
    /// Do without a feature of the kernel: with xdp, TC takes all traffic. May be given more than once.
    #[arg(long, value_enum, value_name = "FEATURE", value_delimiter = ',')]
    disable_feature: Vec<Feature>,
    /// The TCP and UDP port of membership at this node. Left out: 7946, or the next free one if that was taken when the node joined.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    gossip_port: Option<u16>,
    /// For so many seconds after the daemon has ended, its tasks are left alone and sent to: it will be
    /// back. 0: its end is the node's.
    #[arg(long, env = "MESH_ABSENCE", value_name = "SECONDS", default_value_t = 60,
        value_parser = clap::value_parser!(u64).range(..=node::MAX_RESTART_GRACE_SECONDS))]
    absence: u64,
}

#[derive(Subcommand)]
enum Command {
    /// Run a node: in no swarm at first; the docker CLI or meshctl makes or joins one by the socket.
    Node(Box<NodeArgs>),
    /// Run the packet path alone, without a cluster.
    Datapath {
        /// The desired state, a TOML file; read again when it changes.
        #[arg(long, required_unless_present = "remove")]
        desired: Option<PathBuf>,
        /// How TC programs are attached.
        #[arg(long, value_enum, default_value_t)]
        tc: TcMode,
        /// Do without a feature of the kernel: with xdp, TC takes all traffic. May be given more than once.
        #[arg(long, value_enum, value_name = "FEATURE", value_delimiter = ',')]
        disable_feature: Vec<Feature>,
        /// Where to say what is in force, as JSON: the version, what is missing, and how drains are doing.
        #[arg(long, conflicts_with = "remove")]
        status: Option<PathBuf>,
        /// Detach everything, remove every pin, and exit.
        #[arg(long, conflicts_with = "desired")]
        remove: bool,
    },
    /// Be the parent of a program that an OCI runtime leaves in a container: meshd starts it.
    #[command(hide = true)]
    Attend {
        /// Where its number will be.
        pid_file: PathBuf,
        /// What starts it.
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Keep the node's place while its daemon is away: meshd starts it.
    #[command(hide = true)]
    Hold {
        /// Where the next daemon finds it.
        #[arg(long)]
        socket: PathBuf,
        /// Which tasks the node has.
        #[arg(long)]
        assignments: PathBuf,
        /// It waits so long for one.
        #[arg(long)]
        seconds: u64,
    },
    /// Read or write files of one container: meshd starts it.
    #[command(hide = true)]
    Inside {
        /// What to do, as JSON.
        order: String,
    },
    /// Write manual pages, completions of shells, and a configuration file that shows all options and sets none.
    Pages {
        /// Where to.
        folder: PathBuf,
    },
    /// Stand beside one container: meshd starts it.
    #[command(hide = true)]
    Shim {
        /// The container's directory.
        #[arg(long)]
        directory: PathBuf,
    },
}

/// The Docker API over TCP, in dockerd's words.
#[derive(clap::Args)]
struct RemoteArgs {
    /// Serve the Docker API at tcp://ADDRESS:PORT too, to clients with a certificate.
    #[arg(long, value_name = "tcp://ADDRESS:PORT", value_parser = tcp, requires_all = ["tlsverify", "tlscacert", "tlscert", "tlskey"])]
    api: Option<SocketAddr>,
    /// Let in only who shows a certificate of --tlscacert; there is no TCP without it.
    #[arg(long, requires = "api")]
    tlsverify: bool,
    /// The authority of clients' certificates, PEM.
    #[arg(long, requires = "api")]
    tlscacert: Option<PathBuf>,
    /// The certificate that is shown, PEM.
    #[arg(long, requires = "api")]
    tlscert: Option<PathBuf>,
    /// Its key, PEM.
    #[arg(long, requires = "api")]
    tlskey: Option<PathBuf>,
}

impl RemoteArgs {
    fn remote(self) -> Option<Remote> {
        Some(Remote { address: self.api?, ca: self.tlscacert?, cert: self.tlscert?, key: self.tlskey? })
    }
}

/// `tcp://ADDRESS:PORT`.
fn tcp(text: &str) -> Result<SocketAddr, String> {
    let address = text.strip_prefix("tcp://").ok_or("it begins with tcp://")?;
    address
        .parse()
        .map_err(|_| format!("{address} is not an address with a port, as 192.0.2.1:2376 or [2001:db8::1]:2376"))
}

/// What openraft warns of comes ten times a second while a manager is away; what matters of it is said by `cluster::raft`.
const LOGGED: &str = "openraft=off";
/// The logged levels, if RUST_LOG does not say others.
const LEVEL: &str = "info";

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

/// What is logged: as RUST_LOG says, which may name openraft too.
fn filter(wanted: Option<String>) -> EnvFilter {
    let wanted = wanted.filter(|wanted| !wanted.trim().is_empty()).unwrap_or_else(|| LEVEL.to_owned());
    EnvFilter::try_new(format!("{LOGGED},{wanted}")).unwrap_or_else(|_| EnvFilter::new(format!("{LOGGED},{LEVEL}")))
}

fn start(args: Args) -> Result<()> {
    // There is one for each container: without the threads of a daemon.
    if let Command::Shim { directory } = &args.command {
        return Ok(shim::run(directory, Timestamp::now)?);
    }
    if let Command::Attend { pid_file, command } = &args.command {
        return Err(cli::ProgramExit(shim::supervise(pid_file, command)?).into());
    }
    if let Command::Inside { order } = &args.command {
        return Ok(container_fs::run(order)?);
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

/// What a package brings beside the two programs.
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
        Command::Datapath { desired: Some(file), tc, status, disable_feature, remove: _ } => {
            features::disable(&disable_feature);
            Ok(file_driver::run(file, pins, tc, seconds, status).await?)
        }
        Command::Datapath { desired: None, .. } => Ok(reconcile::remove(&pins).await?),
        Command::Node(args) if args.validate => Ok(node::validate(&args.config(pins))?),
        Command::Node(args) if args.print_socket => {
            Ok(writeln!(std::io::stdout(), "{}", args.config(pins).socket.display())?)
        }
        Command::Node(args) if args.clean => Ok(node::clean(args.config(pins)).await?),
        Command::Node(args) => {
            features::disable(&args.disable_feature);
            run_node(args.config(pins)).await
        }
        Command::Attend { .. }
        | Command::Hold { .. }
        | Command::Inside { .. }
        | Command::Pages { .. }
        | Command::Shim { .. } => Ok(()),
    }
}

impl NodeArgs {
    fn config(self, pins: Pins) -> node::Config {
        node::Config {
            socket: self.socket.unwrap_or_else(|| self.run.join("docker.sock")),
            runtime: node::RuntimeChoice {
                kind: self.runtime,
                docker_host: self.docker_host,
                program: self.oci_runtime,
                state: Some(self.run.join("oci")),
                image_limit: self.image_limit,
                insecure_registries: self.insecure_registry,
            },
            remote: self.remote.remote(),
            metrics: self.metrics_addr,
            packets: node::DatapathConfig { pins, tc: self.tc, clock: seconds },
            generic_resources: self.node_generic_resource,
            root: self.root,
            run: self.run,
            absence: Duration::from_secs(self.absence),
            published_at: self.published_at,
            gossip_port: self.gossip_port,
            clock: wall,
        }
    }
}

/// Runs a node until a signal ends it.
async fn run_node(config: node::Config) -> Result<()> {
    let stop = CancellationToken::new();
    let mut terminate = signal(SignalKind::terminate()).context("wait for signals")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("wait for signals")?;
    let running = node::run(config, stop.clone());
    tokio::pin!(running);
    loop {
        tokio::select! {
            ended = &mut running => return Ok(ended?),
            _ = terminate.recv() => stop.cancel(),
            _ = interrupt.recv() => stop.cancel(),
        }
    }
}

/// The time, in seconds since 1970.
fn seconds() -> u64 {
    wall().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// The time.
#[expect(clippy::disallowed_methods, reason = "the one clock of the process, which it hands to its parts")]
fn wall() -> SystemTime {
    SystemTime::now()
}
