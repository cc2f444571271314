//! The `meshctl` commands, one file per noun.
//!
//! Messages, columns and exit codes follow the docker CLI. Cluster commands use the Docker API at `DOCKER_HOST`; data
//! path commands read this node's BPF maps through `datapath`.

mod audit;
mod batch;
mod client;
mod columns;
mod container;
mod container_spec;
mod datapath;
mod digests;
mod doctor;
mod env_file;
mod exec;
mod firewall;
mod formatter;
#[cfg(test)]
mod fuzz;
mod help;
mod image;
mod info;
mod input;
mod key_value;
pub mod man_pages;
mod maps;
mod network;
mod node;
mod payload;
mod ports;
mod registry;
mod service;
mod shlex;
mod stack;
mod stdcopy;
mod swarm;
mod sysdump;
mod table;
mod task;
mod terminal;
mod top;
mod units;
mod volume;

use std::process::ExitCode;

use anyhow::Result;
use clap::{FromArgMatches as _, Parser, Subcommand};

pub use batch::ProgramExit;
use client::Client;
use payload::PayloadKind;

/// The command line client for mesh.
#[derive(Parser)]
#[command(name = "meshctl", version)]
struct Args {
    /// Daemon socket to connect to (unix://PATH or tcp://ADDRESS:PORT).
    #[arg(short = 'H', long, env = "DOCKER_HOST", default_value = client::DEFAULT_HOST, global = true)]
    #[arg(help_heading = "Global Options")]
    host: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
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
    /// Manage firewall rules for published ports.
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
    /// Execute a command in a running container.
    Exec(exec::Args),
    /// Display a live stream of services, their tasks and traffic rates.
    Top(top::Args),
    /// Display system-wide information.
    Info(info::Args),
    /// Show who changed what through this node's API.
    Audit(audit::Args),
    /// Check this node or the whole swarm for problems and suggest fixes.
    Doctor(doctor::Args),
    /// Collect this node's state, versions and logs for a bug report, without secrets.
    Sysdump(sysdump::Args),
    /// Inspect BPF maps.
    Maps(maps::Args),
    /// Inspect and trace the data path.
    Datapath(datapath::Args),
    /// Generate the autocompletion script for a shell (`meshctl completion bash > /etc/bash_completion.d/meshctl`).
    Completion {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
}

/// The clap definition of meshctl.
#[must_use]
pub fn command() -> clap::Command {
    help::adapt(<Args as clap::CommandFactory>::command(), "")
}

/// Converts a program's result to its exit code, and prints an error with its causes on one line.
#[expect(clippy::print_stderr, reason = "the only function that prints fatal errors")]
pub fn exit(program: &str, result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<ProgramExit>() => {
            error.downcast_ref::<ProgramExit>().map_or(ExitCode::FAILURE, |ended| ended.0.into())
        }
        // No prefix: scripts match on the docker CLI's text.
        Err(error) if batch::is_bare(&error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("{program}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs meshctl.
///
/// # Errors
/// The command fails.
pub fn main() -> Result<()> {
    let args = Args::from_arg_matches(&command().get_matches())?;
    let client = || Client::new(&args.host);
    if matches!(args.command, Command::Maps(_) | Command::Datapath(_)) && !args.host.starts_with("unix://") {
        columns::warn(&format!("WARNING: this command uses the data path of this machine, not that of {}", args.host));
    }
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
        Command::Firewall(command) => firewall::run(&client()?, command),
        Command::Ps(args) => container::run(&client()?, &args),
        Command::Stop(stop) => container::stop(&client()?, &stop),
        Command::Kill(kill) => container::kill(&client()?, &kill),
        Command::Rm(remove) => container::remove(&client()?, &remove),
        Command::Logs(args) => service::logs::any(&client()?, &args),
        Command::Exec(args) => exec::run(&client()?, &args),
        Command::Top(args) => top::run(&client()?, &args),
        Command::Info(args) => info::run(&client()?, &args),
        Command::Audit(args) => audit::run(&client()?, &args),
        Command::Doctor(args) => doctor::run(&client()?, &args),
        Command::Sysdump(args) => sysdump::run(client, &args),
        Command::Maps(args) => maps::run(args),
        Command::Datapath(args) => datapath::run(args),
        Command::Completion { shell } => {
            man_pages::complete(command(), shell);
            Ok(())
        }
    }
}

/// Every command that is not an action is a query, and scripts need its output as JSON.
#[test]
fn every_query_command_has_json_output() {
    const ACTIONS: &str = "swarm init, swarm join, swarm leave, swarm update, swarm unlock, swarm backup, swarm restore, \
        node update, node promote, node demote, node drain, node rm, service create, service update, service scale, \
        service rollback, service rm, stack deploy, stack rm, network create, network rm, secret create, secret rm, \
        config create, config rm, image load, image pull, image tag, image rm, volume rm, firewall ban, \
        firewall admit, firewall rm, stop, kill, rm, exec, sysdump, datapath capture, completion";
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
