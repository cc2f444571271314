//! What a user types: `meshctl`, one file per noun.
//!
//! Words, columns and exit codes are the docker CLI's. The cluster is asked by HTTP, over the socket that
//! `DOCKER_HOST` names; the kernel of this node through the maps' one owner.

mod batch;
mod client;
mod columns;
mod container;
mod datapath;
mod doctor;
mod env_file;
mod exec;
mod firewall;
mod formatter;
mod image;
mod info;
mod key_value;
pub mod man_pages;
mod maps;
mod node;
mod objects;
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
mod top;
mod units;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

pub use batch::ProgramExit;
use client::Client;

/// The command line of mesh.
#[derive(Parser)]
#[command(name = "meshctl", version)]
struct Args {
    /// The node to ask: unix://PATH or tcp://ADDRESS:PORT.
    #[arg(short = 'H', long, env = "DOCKER_HOST", default_value = client::DEFAULT_HOST, global = true)]
    host: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Make, join, set and leave a swarm.
    #[command(subcommand)]
    Swarm(swarm::Command),
    /// The machines of a swarm.
    #[command(subcommand)]
    Node(node::Command),
    /// What should run.
    #[command(subcommand)]
    Service(service::Command),
    /// What a compose file says.
    #[command(subcommand)]
    Stack(stack::Command),
    /// Overlay networks.
    #[command(subcommand)]
    Network(objects::NetworkCommand),
    /// Files of tasks that nobody else sees.
    #[command(subcommand)]
    Secret(objects::PayloadCommand),
    /// Files of tasks.
    #[command(subcommand)]
    Config(objects::PayloadCommand),
    /// The images of this node.
    #[command(subcommand)]
    Image(image::Command),
    /// Keep clients from all published ports.
    #[command(subcommand)]
    Firewall(firewall::Command),
    /// The containers of this node.
    Ps(container::Args),
    /// Stop containers of this node, as their services would.
    Stop(container::Stop),
    /// Send a signal to containers of this node.
    Kill(container::Kill),
    /// Remove containers of this node.
    Rm(container::Remove),
    /// Print what a service, a task or a container wrote.
    Logs(service::logs::Args),
    /// Run one more program in a container of this node.
    Exec(exec::Args),
    /// Services, their tasks and how fast they are used, live.
    Top(top::Args),
    /// What this node is.
    Info(info::Args),
    /// What is wrong with this node, or with all of them, and what to do about it.
    Doctor(doctor::Args),
    /// Pack what a report of a bug needs: state, versions and logs of this node, without secrets.
    Sysdump(sysdump::Args),
    /// Look into the kernel's maps.
    Maps(maps::Args),
    /// See what the packet path does.
    Datapath(datapath::Args),
    /// Print what a shell needs to complete commands: `meshctl completion bash > /etc/bash_completion.d/meshctl`.
    Completion {
        /// For which one.
        shell: clap_complete::Shell,
    },
}

/// The command line of meshctl.
#[must_use]
pub fn command() -> clap::Command {
    <Args as clap::CommandFactory>::command()
}

/// Ends a program: an error is one line that says what was tried and why it failed.
#[expect(clippy::print_stderr, reason = "the one place where a program speaks its last words")]
pub fn exit(program: &str, result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<ProgramExit>() => {
            error.downcast_ref::<ProgramExit>().map_or(ExitCode::FAILURE, |ended| ended.0.into())
        }
        // In the docker CLI's words, which scripts match on.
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
/// What the command could not do.
pub fn main() -> Result<()> {
    let args = Args::parse();
    let client = || Client::new(&args.host);
    match args.command {
        Command::Swarm(command) => swarm::run(&client()?, command),
        Command::Node(command) => node::run(&client()?, command),
        Command::Service(command) => service::run(&client()?, command),
        Command::Stack(command) => stack::run(client, command),
        Command::Network(command) => objects::network(&client()?, command),
        Command::Secret(command) => objects::secret(&client()?, command),
        Command::Config(command) => objects::config(&client()?, command),
        Command::Image(command) => image::run(&client()?, command),
        Command::Firewall(command) => firewall::run(&client()?, command),
        Command::Ps(args) => container::run(&client()?, &args),
        Command::Stop(stop) => container::stop(&client()?, &stop),
        Command::Kill(kill) => container::kill(&client()?, &kill),
        Command::Rm(remove) => container::remove(&client()?, &remove),
        Command::Logs(args) => service::logs::any(&client()?, &args),
        Command::Exec(args) => exec::run(&client()?, &args),
        Command::Top(args) => top::run(&client()?, &args),
        Command::Info(args) => info::run(&client()?, &args),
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

/// What acts says what it did; whatever else there is tells facts, and programs read those.
#[test]
fn every_command_that_tells_facts_tells_them_as_json() {
    const ACTIONS: &str = "swarm init, swarm join, swarm leave, swarm update, swarm unlock, swarm backup, swarm restore, \
        node update, node promote, node demote, node drain, node rm, service create, service update, service scale, \
        service rollback, service rm, stack deploy, stack rm, network create, network rm, secret create, secret rm, \
        config create, config rm, image load, image pull, image tag, image rm, firewall ban, firewall admit, firewall rm, \
        stop, kill, rm, exec, sysdump, datapath capture, completion";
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
