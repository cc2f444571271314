//! `meshctl` on a node: the commands of `mesh_cli`, and those that read this machine's data path.

mod datapath;
mod maps;
mod names;
mod sysdump;

use anyhow::Result;
use mesh_cli::client::{ApiError, Client};
use mesh_cli::{columns, import, table};

use crate::datapath::{Pins, pins};
use crate::doctor::{self, Finding};
pub use mesh_cli::{ProgramExit, exit, man_pages};

#[derive(clap::Subcommand)]
enum Command {
    /// Check this node or the whole swarm for problems and suggest fixes.
    Doctor(Doctor),
    /// Collect this node's state, versions and logs for a bug report, without the contents of secrets.
    Sysdump(sysdump::Args),
    /// Inspect BPF maps.
    Maps(maps::Args),
    /// Inspect and trace the data path.
    Datapath(datapath::Args),
    /// Take over from another orchestrator.
    #[command(subcommand)]
    Import(import::Command),
}

#[derive(clap::Args)]
struct Doctor {
    /// Directory for pinned BPF maps and programs, checked if the daemon is not running.
    #[arg(long, env = "MESH_PIN_DIR", default_value = pins::DEFAULT_DIR)]
    pin_dir: std::path::PathBuf,
    #[command(flatten)]
    output: mesh_cli::doctor::Args,
}

impl mesh_cli::Diagnostics for Command {
    fn run(self, host: &str) -> Result<()> {
        if matches!(self, Self::Maps(_) | Self::Datapath(_)) && !host.starts_with("unix://") {
            columns::warn(&format!("WARNING: this command uses the data path of this machine, not that of {host}"));
        }
        match self {
            Self::Doctor(args) => {
                let findings = findings(&Client::new(host)?, &Pins::new(args.pin_dir))?;
                mesh_cli::doctor::print(&findings, &args.output)
            }
            Self::Sysdump(args) => sysdump::run(|| Client::new(host), &args),
            Self::Import(command) => {
                let check = |spec: &_| crate::control::services::check_alone(spec).map_err(|error| error.to_string());
                import::run(host, command, import::Local { check, ask: crate::api::ask_host })
            }
            Self::Maps(args) => maps::run(args, host),
            Self::Datapath(args) => datapath::run(args, host),
        }
    }
}

/// The clap definition of meshctl.
#[must_use]
pub fn command() -> clap::Command {
    mesh_cli::command::<Command>()
}

/// Runs meshctl.
///
/// # Errors
/// The command fails.
pub fn main() -> Result<()> {
    mesh_cli::main::<Command>()
}

/// The daemon's findings, or else those of the host checks, which do not need it.
fn findings(client: &Client, pins: &Pins) -> Result<Vec<Finding>> {
    match client.get("/doctor") {
        Err(error) if !error.is::<ApiError>() => {
            let mut findings = doctor::machine(pins, None);
            let fix = "start `meshd node` (the remaining checks need the daemon)";
            findings.push(Finding::broken("daemon", format!("{error:#}"), fix));
            Ok(findings)
        }
        answered => answered,
    }
}

/// Every command that is not an action is a query, and scripts need its output as JSON.
#[test]
fn every_query_command_has_json_output() {
    const ACTIONS: &str = "swarm init, swarm join, swarm leave, swarm update, swarm unlock, swarm backup, swarm restore, \
        node update, node promote, node demote, node drain, node rm, service create, service update, service scale, \
        service rollback, service restart, service rm, stack deploy, stack watch, stack cancel, stack rollback, stack rm, network create, network update, network rm, secret create, secret rm, \
        config create, config rm, image load, image pull, image push, image tag, image rm, volume move, volume import, volume choose, volume rm, address add, address rm, \
        site root, firewall ban, firewall admit, firewall rm, stop, kill, rm, exec, run, forward, cp, dashboard, system dial-stdio, sysdump, datapath capture, import swarm, completion";
    fn leaves(command: &clap::Command, path: &str, found: &mut Vec<String>) {
        for below in command.get_subcommands() {
            let path = format!("{path}{}", below.get_name());
            if below.has_subcommands() {
                leaves(below, &format!("{path} "), found);
            } else if below.get_arguments().all(|argument| argument.get_id() != "output") {
                found.push(path);
            }
        }
    }
    let mut found = Vec::new();
    leaves(&command(), "", &mut found);
    assert_eq!(found.join(", "), ACTIONS);
}
