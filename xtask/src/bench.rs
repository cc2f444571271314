//! Runs the benchmark, built in release, and has it write its figures into docs/bench/README.md.
//!
//! What is measured, and beside what, is the affair of tests/bench. Never part of continuous
//! integration: figures of a shared machine prove nothing alone.

use crate::programs::Programs;
use crate::{bpffs, command, setup, workspace};
use anyhow::Result;
use clap::{Args, ValueEnum};

/// Arguments of `cargo xtask bench`.
#[derive(Args)]
pub(crate) struct Bench {
    /// Parts to run (default: all).
    parts: Vec<Part>,
    /// Run fewer rounds with one service count, and do not update the page.
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    programs: Programs,
}

/// A part of the benchmark.
#[derive(Clone, Copy, ValueEnum)]
enum Part {
    /// Nanoseconds per packet beside Katran; `MESH_KATRAN` names its compiled balancer.bpf.o.
    Katran,
    /// Nanoseconds per packet for each path through the eBPF programs.
    Datapath,
    /// Packet rate from veth to veth.
    Live,
    /// Throughput, round trips and connections per second, with real sockets.
    Net,
    /// Docker API latency, compared with Debian's dockerd.
    Api,
    /// Every command of meshctl and every route of the API, with 10 and with 1,000 services.
    Commands,
    /// The processor time of one change, with 50 and with 500 services.
    Changes,
    /// Failure detection and recovery times, and a node's resource usage.
    Cluster,
    /// A small change in a large image, from the build to three nodes, beside a registry and Swarm.
    Deploy,
    /// The move of a database, beside two passes of rsync over SSH.
    Volumes,
    /// What a standby copy costs a database, and what it saves, on three file systems.
    Standby,
    /// The import of a Docker swarm and its undo: outage, and time for 10 and 100 services.
    Import,
    /// Ten times a typical workload on real daemons; a leader with a thousand simulated nodes.
    Scale,
    /// What three real managers spend on 100 and on 1,000 simulated agents.
    Fleet,
    /// Tasks replaced and requests failed in short outages, beside Swarm.
    Outages,
    /// Requests failed in rolling updates, beside Swarm; `MESH_TRAEFIK` names a static traefik, or micromamba installs one.
    Updates,
    /// Requests failed and slowed by one sick replica, beside round robin and HAProxy.
    Sick,
    /// HTTPS by a label, beside a Caddy that is configured by hand, and after the death of a host.
    Sites,
}

impl Part {
    fn name(self) -> &'static str {
        match self {
            Self::Katran => "katran",
            Self::Datapath => "datapath",
            Self::Live => "live",
            Self::Net => "net",
            Self::Api => "api",
            Self::Commands => "commands",
            Self::Changes => "changes",
            Self::Cluster => "cluster",
            Self::Deploy => "deploy",
            Self::Volumes => "volumes",
            Self::Standby => "standby",
            Self::Import => "import",
            Self::Scale => "scale",
            Self::Fleet => "fleet",
            Self::Outages => "outages",
            Self::Updates => "updates",
            Self::Sick => "sick",
            Self::Sites => "sites",
        }
    }
}

impl Bench {
    pub(crate) fn run(self) -> Result<()> {
        setup::ensure(setup::Purpose::All)?;
        let packaged = self.programs.unpack()?;
        // `net`, `api` and `cluster` run the daemon itself. Built together, the two share all they stand on.
        let build = ["build", "--release", "--package", "mesh-tests", "--package", "mesh-daemon"];
        let what = ["--features", "mesh-tests/bench", "--bin", "mesh-bench", "--bin", "meshd", "--bin", "meshctl"];
        command::run(command::cargo().args(build).args(what))?;
        let programs = workspace::target().join("release");
        bpffs::ensure()?;
        let mut bench = command::program(programs.join("mesh-bench"));
        bench.env("MESH_BIN_DIR", packaged.unwrap_or(programs));
        let needs_traefik = self.parts.is_empty() || self.parts.iter().any(|part| matches!(part, Part::Updates));
        if needs_traefik && std::env::var_os("MESH_TRAEFIK").is_none() {
            bench.envs(setup::traefik()?.map(|program| ("MESH_TRAEFIK", program)));
        }
        bench.args(self.parts.iter().map(|part| part.name()));
        if self.quick {
            bench.arg("--quick");
        } else if std::env::var_os("MESH_CASE").is_none() {
            // A selection of rows would replace the whole table.
            bench.arg("--page").arg("docs/bench/README.md");
        }
        command::run(&mut bench)
    }
}
