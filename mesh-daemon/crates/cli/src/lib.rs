//! The commands of `meshctl` that use the Docker API at `DOCKER_HOST`, one file per noun. They run on any Unix.
//!
//! Messages, columns and exit codes follow the docker CLI. The program on a node adds its own [`Diagnostics`].

mod audit;
mod batch;
pub mod client;
pub mod columns;
mod conditions;
mod container;
mod container_spec;
mod cp;
mod dashboard;
mod dial_stdio;
mod digests;
mod docker_config;
pub mod doctor;
mod env_file;
mod exec;
mod explain;
mod firewall;
mod floating;
mod flows;
mod formatter;
mod forward;
#[cfg(test)]
mod fuzz;
mod help;
mod image;
pub mod import;
mod info;
mod input;
mod key_value;
pub mod man_pages;
mod network;
mod node;
mod payload;
mod ports;
mod push;
mod registry;
mod replica_load;
mod run;
mod service;
mod shlex;
mod signals;
mod site;
mod stack;
mod stdcopy;
mod stdio;
mod swarm;
pub mod table;
mod task;
mod terminal;
mod top;
mod top_replicas;
mod units;
mod volume;
mod volume_archive;
mod volume_move;

use std::process::ExitCode;

use anyhow::Result;
use clap::{FromArgMatches as _, Parser, Subcommand};
use client::Client;
use mesh_api_types as types;
use payload::PayloadKind;

pub use batch::ProgramExit;

/// The commands that depend on where the program runs: on a node they also read its data path.
pub trait Diagnostics: Subcommand {
    /// Runs the command. `host` is the daemon's socket.
    ///
    /// # Errors
    /// The command fails.
    fn run(self, host: &str) -> Result<()>;
}

/// The diagnostics on a machine that is not a node.
#[derive(Subcommand)]
pub enum RemoteDiagnostics {
    /// Check a node or the whole swarm for problems and suggest fixes.
    Doctor(doctor::Args),
}

impl Diagnostics for RemoteDiagnostics {
    fn run(self, host: &str) -> Result<()> {
        let Self::Doctor(args) = self;
        doctor::print(&Client::new(host)?.get::<Vec<_>>("/doctor")?, &args)
    }
}

/// The command line client for mesh.
#[derive(Parser)]
#[command(name = "meshctl", version)]
struct Args<D: Subcommand> {
    /// Daemon socket to connect to: unix://PATH, tcp://ADDRESS:PORT or ssh://USER@HOST (default: `DOCKER_HOST`, or else
    /// unix:///run/mesh/docker.sock).
    #[arg(short = 'H', long, global = true, help_heading = "Global Options")]
    host: Option<String>,
    /// Name of the docker CLI's context to use to connect to the daemon (overrides `DOCKER_HOST` and `DOCKER_CONTEXT`).
    #[arg(long, global = true, conflicts_with = "host", help_heading = "Global Options")]
    context: Option<String>,
    #[command(subcommand)]
    command: Command<D>,
}

#[derive(Subcommand)]
enum Command<D: Subcommand> {
    /// Manage Swarm.
    #[command(subcommand)]
    Swarm(swarm::Command),
    /// Manage Swarm nodes.
    #[command(subcommand)]
    Node(node::Command),
    /// Manage Swarm services.
    #[command(subcommand)]
    Service(service::Command),
    /// Manage Swarm stacks.
    #[command(subcommand)]
    Stack(stack::Command),
    /// Manage networks.
    #[command(subcommand)]
    Network(network::Command),
    /// Manage Swarm secrets.
    #[command(subcommand)]
    Secret(payload::Command),
    /// Manage Swarm configs.
    #[command(subcommand)]
    Config(payload::Command),
    /// Manage images.
    #[command(subcommand)]
    Image(image::Command),
    /// Manage the volumes of all nodes.
    #[command(subcommand)]
    Volume(volume::Command),
    /// Manage floating addresses, which keep answering when a node fails.
    #[command(subcommand)]
    Address(floating::Command),
    /// Show the sites that the label mesh.https serves.
    #[command(subcommand)]
    Site(site::Command),
    /// Manage firewall rules for published ports and egress.
    #[command(subcommand)]
    Firewall(firewall::Command),
    /// List containers.
    Ps(container::Args),
    /// Stop one or more running containers.
    Stop(container::Stop),
    /// Kill one or more running containers.
    Kill(container::Kill),
    /// Remove one or more containers.
    Rm(container::Remove),
    /// Fetch the logs of a service, task or container.
    Logs(service::logs::Args),
    /// Execute a command in a running task of a service, or in a container.
    Exec(exec::Args),
    /// Run a command in a new container with the image, settings and volumes of a service.
    Run(run::Args),
    /// Forward a port on this machine's loopback to a task of a service.
    Forward(forward::Args),
    /// Copy files between a task of a service and the local file system.
    Cp(cp::Args),
    /// Display a live stream of services and their traffic rates, or of the replicas of one.
    Top(top::Args),
    /// Show who talks to whom: connections, refusals and drops.
    Flows(flows::Args),
    /// Check each step on the way from one service to another.
    Explain(explain::Args),
    /// Serve a read-only page of the swarm on this machine.
    Dashboard(dashboard::Args),
    /// Display system-wide information.
    Info(info::Args),
    /// Show who changed what through this node's API.
    Audit(audit::Args),
    /// Serve clients that connect by ssh://.
    #[command(subcommand)]
    System(dial_stdio::Command),
    #[command(flatten)]
    Diagnostics(D),
    /// Generate the autocompletion script for a shell (`meshctl completion bash > /etc/bash_completion.d/meshctl`).
    Completion {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
}

/// The clap definition of meshctl.
#[must_use]
pub fn command<D: Diagnostics>() -> clap::Command {
    help::adapt(<Args<D> as clap::CommandFactory>::command(), "")
}

/// Converts a program's result to its exit code, and prints an error with its causes on one line.
pub fn exit(program: &str, result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<ProgramExit>() => {
            error.downcast_ref::<ProgramExit>().map_or(ExitCode::FAILURE, |ended| ended.0.into())
        }
        // No prefix: scripts match on the docker CLI's text.
        Err(error) if batch::is_bare(&error) => {
            columns::warn(&format!("{error:#}"));
            ExitCode::FAILURE
        }
        Err(error) => {
            columns::warn(&format!("{program}: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Runs meshctl.
///
/// # Errors
/// The command fails.
pub fn main<D: Diagnostics>() -> Result<()> {
    let mut command = command::<D>();
    let matches = command.get_matches_mut();
    for option in help::options_after_image(&command, &matches) {
        columns::warn(&format!(
            "WARNING: --{option} after the image is read as an option of meshctl: put `--` before the arguments of the program"
        ));
    }
    let args = Args::<D>::from_arg_matches(&matches)?;
    let host = client::select(args.host, args.context);
    let client = || Client::new(&host);
    match args.command {
        Command::Swarm(command) => swarm::run(&client()?, command),
        Command::Node(command) => node::run(&client()?, command),
        Command::Service(command) => service::run(&client()?, command),
        Command::Stack(command) => stack::run(client, command),
        Command::Network(command) => network::run(&client()?, command),
        Command::Secret(command) => payload::run(&client()?, PayloadKind::Secret, command),
        Command::Config(command) => payload::run(&client()?, PayloadKind::Config, command),
        Command::Image(command) => image::run(&client()?, command),
        Command::Volume(command) => volume::run(&client()?, command),
        Command::Address(command) => floating::run(&client()?, command),
        Command::Site(command) => site::run(&client()?, command),
        Command::Firewall(command) => firewall::run(&client()?, command),
        Command::Ps(args) => container::run(&client()?, &args),
        Command::Stop(stop) => container::stop(&client()?, &stop),
        Command::Kill(kill) => container::kill(&client()?, &kill),
        Command::Rm(remove) => container::remove(&client()?, &remove),
        Command::Logs(args) => service::logs::any(&client()?, &args),
        Command::Exec(args) => exec::run(&client()?, &args),
        Command::Run(args) => run::run(&client()?, args),
        Command::Forward(args) => forward::run(&client()?, &args),
        Command::Cp(args) => cp::run(&client()?, &args),
        Command::Top(args) => top::run(&client()?, &args),
        Command::Flows(args) => flows::run(&client()?, &args),
        Command::Explain(args) => explain::run(&client()?, &args),
        Command::Dashboard(args) => dashboard::run(client()?, &args),
        Command::Info(args) => info::run(&client()?, &args),
        Command::Audit(args) => audit::run(&client()?, &args),
        Command::Diagnostics(command) => command.run(&host),
        Command::System(dial_stdio::Command::DialStdio) => dial_stdio::run(&host),
        Command::Completion { shell } => {
            man_pages::complete(self::command::<D>(), shell);
            Ok(())
        }
    }
}
