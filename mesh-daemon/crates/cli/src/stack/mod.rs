//! `meshctl stack`: deploys Compose files as swarm networks, secrets, configs and services.

mod build_order;
mod builds;
mod compose;
mod deploy;
mod deploy_section;
mod deployment;
mod desired;
mod difference;
mod field_reader;
mod history;
mod images;
mod kept_labels;
mod local_driver;
mod mounts;
mod namespace;
mod objects;
mod passwords;
mod port_conflicts;
mod preflight;
mod references;
mod remove;
mod rollback;
mod service;
mod service_reader;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod value_tests;
mod versions;
mod volumes;
mod watch;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use clap::Subcommand;
use compose::{Builds, Source, Stack};
use history::History;
use namespace::{NAMESPACE, Namespace};

use super::client::{self, Client, filters};
use super::columns::{self, Listing, Style, warn};
use super::table::{Output, to_stdout};
use super::{batch, input, service as services, task};
use crate::types;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Deploy a new stack or update an existing stack.
    #[command(visible_alias = "up")]
    Deploy(deploy::Args),
    /// Show the progress of the last deployment of a stack, and wait for its verdict.
    Watch {
        /// Stack name.
        stack: String,
    },
    /// Stop the deployment of a stack; services keep the spec that they have by then.
    Cancel {
        /// Stack name.
        stack: String,
    },
    /// List the revisions of a stack.
    History {
        /// Stack name.
        stack: String,
        /// Output format.
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
    /// Show how the services of a stack differ from a revision.
    Diff {
        /// Stack name.
        stack: String,
        /// Revision to compare (default: the last).
        from: Option<u64>,
        /// Revision to compare it with (default: the services as they are).
        to: Option<u64>,
        /// Print values that look like passwords too.
        #[arg(long)]
        show_passwords: bool,
        /// Output format.
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
    /// Revert the services, configs and secrets of a stack to an earlier revision.
    Rollback(rollback::Args),
    /// List stacks.
    Ls {
        /// Output format.
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
    /// List the tasks in the stack.
    Ps {
        /// Stack name.
        stack: String,
        #[command(flatten)]
        style: task::PsStyle,
    },
    /// Fetch the logs of all services of a stack, also of their former tasks.
    Logs {
        /// Stack name.
        stack: String,
        #[command(flatten)]
        options: services::logs::Options,
    },
    /// List the services in the stack.
    Services {
        /// Stack name.
        stack: String,
        #[command(flatten)]
        style: Style,
    },
    /// Remove one or more stacks.
    #[command(visible_alias = "down")]
    Rm {
        /// Stack names.
        #[arg(required = true)]
        stacks: Vec<String>,
        /// Do not wait for stack removal.
        #[arg(short, long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set)]
        detach: bool,
    },
    /// Outputs the final config file, after doing merges and interpolations.
    Config {
        #[command(flatten)]
        files: Files,
        /// Output format.
        #[arg(short, long, value_parser = ["yaml", "json"], default_value = "yaml")]
        output: String,
    },
}

/// Options that select what is loaded.
#[derive(clap::Args)]
pub(super) struct Files {
    /// Path to a Compose file, or "-" to read from stdin; later files override earlier ones.
    #[arg(short, long, required = true)]
    compose_file: Vec<String>,
    /// Specify a profile to enable ("*" for all).
    #[arg(long, env = "COMPOSE_PROFILES", value_delimiter = ',')]
    profile: Vec<String>,
}

pub(super) fn run(client: impl Fn() -> Result<Client>, command: Command) -> Result<()> {
    match command {
        Command::Deploy(args) => deploy::run(&client()?, &args),
        Command::Watch { stack } => watch::last(&client()?, &stack),
        Command::Cancel { stack } => watch::cancel(&client()?, &stack),
        Command::History { stack, output } => History::new(&client()?, &Namespace::new(&stack)?).print(output),
        Command::Diff { stack, from, to, show_passwords, output } => {
            History::new(&client()?, &Namespace::new(&stack)?).print_difference(from, to, show_passwords, output)
        }
        Command::Rollback(args) => rollback::run(&client()?, &args),
        Command::Ls { output } => ls(&client()?, output),
        Command::Ps { stack, style } => ps(&client()?, &stack, &style),
        Command::Logs { stack, options } => services::logs::of_stack(&client()?, &stack, &options),
        Command::Services { stack, style } => list_services(&client()?, &stack, &style),
        Command::Rm { stacks, detach } => {
            let client = client()?;
            batch::for_each(&stacks, |stack| remove::run(&client, &Namespace::new(stack)?, detach))
        }
        Command::Config { files, output } => {
            let stack = read(&files, Builds::Ignore)?;
            compose::keys::warn_of_lost_options(&stack);
            stack.diagnostics.take_warnings().iter().for_each(|warning| warn(warning));
            stack.diagnostics.check().map_err(batch::bare)?;
            if output == "json" {
                return columns::json(&stack.tree);
            }
            let text = serde_saphyr::to_string(&stack.tree).context("write YAML")?;
            to_stdout(|out| Ok(write!(out, "{text}")?))
        }
    }
}

/// Loads Compose files and prints their warnings.
fn read(files: &Files, builds: Builds) -> Result<Stack> {
    let names = &files.compose_file;
    let mut sources = Vec::new();
    for name in names {
        let bytes = input::read(name).map_err(|error| match error.downcast_ref::<std::io::Error>() {
            Some(why) if why.kind() == std::io::ErrorKind::NotFound => {
                batch::bare(format!("open {name}: no such file or directory"))
            }
            _ => error,
        })?;
        let text = input::decode(&bytes).map_err(|why| batch::bare(format!("{name}: {why}")))?;
        sources.push(Source { name: if name == "-" { "stdin".to_owned() } else { name.clone() }, text });
    }
    let folder = names.first().filter(|name| *name != "-").and_then(|name| Path::new(name).parent());
    let folder = folder.filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let stack = compose::load(&sources, folder, environment, &files.profile, builds)
        .map_err(|wrong| batch::bare(wrong.to_string()))?;
    stack.diagnostics.take_warnings().iter().for_each(|warning| warn(warning));
    Ok(stack)
}

fn ls(client: &Client, output: Output) -> Result<()> {
    let services: Vec<types::Service> = client.get(&format!("/services{}", filters(&[("label", NAMESPACE)])))?;
    let mut stacks: BTreeMap<String, u64> = BTreeMap::new();
    for service in services {
        *stacks.entry(service.spec.labels.get(NAMESPACE).cloned().unwrap_or_default()).or_default() += 1;
    }
    if output == Output::Json {
        let rows = stacks.iter().map(|(name, count)| serde_json::json!({ "Name": name, "Services": count }));
        return columns::json(&rows.collect::<Vec<_>>());
    }
    let mut list = Listing::new(["NAME", "SERVICES"]);
    for (name, count) in stacks {
        list.push([name, count.to_string()]);
    }
    list.print()
}

fn ps(client: &Client, stack: &str, style: &task::PsStyle) -> Result<()> {
    let label = Namespace::new(stack)?.filter();
    let mut wanted = client::filter_pairs(&style.filter)?;
    wanted.push(("label", &label));
    let tasks: Vec<types::Task> = client.get(&format!("/tasks{}", filters(&wanted)))?;
    if tasks.is_empty() {
        return Err(batch::bare(format!("nothing found in stack: {stack}")));
    }
    task::print(client, tasks, style)
}

fn list_services(client: &Client, stack: &str, style: &Style) -> Result<()> {
    let label = Namespace::new(stack)?.filter();
    let found: Vec<types::Service> = client.get(&format!("/services{}", filters(&[("label", &label)])))?;
    if found.is_empty() {
        warn(&format!("Nothing found in stack: {stack}"));
        return Ok(());
    }
    services::ls(client, style, vec![("label", &label)])
}
