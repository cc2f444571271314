//! `meshctl node`: manages swarm nodes.

mod drain;
mod shutdown;

use anyhow::Result;
use clap::Subcommand;
use jiff::Timestamp;

use super::batch::{self, Batch};
use super::client::{self, Client, escape, filters};
use super::columns::{Listing, Style, line};
use super::formatter::{ago, bytes, capital};
use super::{key_value, task};
use crate::types;

#[derive(Subcommand)]
pub(super) enum Command {
    /// List nodes in the swarm.
    Ls {
        #[command(flatten)]
        style: Style,
    },
    /// List tasks running on one or more nodes, defaults to current node.
    Ps {
        /// Node names, IDs or `self`.
        nodes: Vec<String>,
        #[command(flatten)]
        style: task::PsStyle,
    },
    /// Display detailed information on one or more nodes (`self` is the current node).
    Inspect {
        #[command(flatten)]
        nodes: batch::InspectOpts,
        /// Print the information in a human friendly format.
        #[arg(long, conflicts_with = "output")]
        pretty: bool,
    },
    /// Update a node.
    Update {
        /// Node name, ID or `self`.
        node: String,
        /// Availability of the node ("active", "pause", "drain").
        #[arg(long)]
        availability: Option<String>,
        /// Role of the node ("worker", "manager").
        #[arg(long)]
        role: Option<String>,
        /// Add or update a node label ("key=value").
        #[arg(long)]
        label_add: Vec<String>,
        /// Remove a node label by its key.
        #[arg(long)]
        label_rm: Vec<String>,
    },
    /// Promote one or more nodes to manager in the swarm.
    Promote {
        /// Node names or IDs.
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Demote one or more nodes from manager in the swarm.
    Demote {
        /// Node names or IDs.
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Drain the current node until its daemon restarts, or a named node for good.
    ///
    /// Service tasks are rescheduled in their update order (`stop-first` or `start-first`). Standalone containers keep running.
    /// Without a name it also works on a worker.
    Drain(drain::Args),
    /// Remove one or more nodes from the swarm.
    ///
    /// Standalone containers on a removed node cannot start again. Their files stay until the node leaves the swarm.
    Rm {
        /// Node names or IDs.
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Force remove a node from the swarm, even if it is not down.
        #[arg(short, long)]
        force: bool,
    },
}

pub(super) fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Ls { style } => ls(client, &style),
        Command::Ps { nodes, style } => ps(client, nodes, &style),
        Command::Inspect { nodes, pretty } => {
            let ids = nodes.names.iter().map(|node| resolve(client, node)).collect::<Result<Vec<_>>>()?;
            if pretty {
                return batch::for_each(&ids, |id| show(&client.get(&format!("/nodes/{}", escape(id)))?));
            }
            batch::inspect(client, &ids, |id| format!("/nodes/{}", escape(id)))
        }
        Command::Update { node, availability, role, label_add, label_rm } => {
            let drains = availability.as_deref() == Some("drain");
            change(client, &node, |spec| {
                spec.availability = availability.unwrap_or_else(|| spec.availability.clone());
                spec.role = role.unwrap_or_else(|| spec.role.clone());
                key_value::change(&mut spec.labels, &label_add, &label_rm)
            })?;
            if drains {
                drain::warn_of_volumes(client, &resolve(client, &node)?);
            }
            line(node)
        }
        Command::Promote { nodes } => set_role(client, &nodes, "manager"),
        Command::Demote { nodes } => set_role(client, &nodes, "worker"),
        Command::Drain(args) => drain::run(client, args),
        Command::Rm { nodes, force } => {
            let query = if force { "?force=1" } else { "" };
            Batch::new(&nodes).for_each_printing(|node| client.delete(&format!("/nodes/{}{query}", escape(node))))
        }
    }
}

/// Resolves `self` to the ID of the connected node.
pub(super) fn resolve(client: &Client, node: &str) -> Result<String> {
    if node != "self" {
        return Ok(node.to_owned());
    }
    let info: types::SystemInfo = client.get("/info")?;
    if info.swarm.node_id.is_empty() {
        // Provoke the daemon's own error: the node is not a manager, or not in a swarm.
        let _: Vec<types::Node> = client.get("/nodes")?;
    }
    Ok(info.swarm.node_id)
}

fn ls(client: &Client, style: &Style) -> Result<()> {
    let mut nodes: Vec<types::Node> =
        client.get(&format!("/nodes{}", filters(&client::filter_pairs(&style.filter)?)))?;
    nodes.sort_by(|a, b| a.description.hostname.cmp(&b.description.hostname));
    let info: types::SystemInfo = client.get("/info")?;
    style.print(
        &nodes,
        |node| node.id.clone(),
        |nodes| {
            let mut list =
                Listing::new(["ID", "HOSTNAME", "STATUS", "AVAILABILITY", "MANAGER STATUS", "ENGINE VERSION"]);
            for node in nodes {
                let here = if node.id == info.swarm.node_id { " *" } else { "" };
                list.push([
                    format!("{}{here}", node.id),
                    node.description.hostname.clone(),
                    capital(&node.status.state),
                    capital(&node.spec.availability),
                    manager_status(node),
                    node.description.engine.engine_version.clone(),
                ]);
            }
            list
        },
    )
}

fn manager_status(node: &types::Node) -> String {
    match &node.manager_status {
        None => String::new(),
        Some(manager) if manager.leader => "Leader".to_owned(),
        Some(manager) => capital(&manager.reachability),
    }
}

fn ps(client: &Client, mut nodes: Vec<String>, style: &task::PsStyle) -> Result<()> {
    if nodes.is_empty() {
        nodes.push("self".to_owned());
    }
    let mut tasks = Vec::new();
    let given = client::filter_pairs(&style.filter)?;
    let wanted = batch::for_each(&nodes, |name| {
        let node: types::Node = client.get(&format!("/nodes/{}", escape(&resolve(client, name)?)))?;
        let mut wanted = given.clone();
        wanted.push(("node", &node.id));
        tasks.extend(client.get::<Vec<types::Task>>(&format!("/tasks{}", filters(&wanted)))?);
        Ok(())
    });
    if !tasks.is_empty() || wanted.is_ok() {
        task::print(client, tasks, style)?;
    }
    wanted
}

/// Reads a node, changes its spec, writes it back.
fn change(client: &Client, node: &str, edit: impl FnOnce(&mut types::NodeSpec) -> Result<()>) -> Result<()> {
    let mut node: types::Node = client.get(&format!("/nodes/{}", escape(&resolve(client, node)?)))?;
    edit(&mut node.spec)?;
    client.post_empty(&format!("/nodes/{}/update?version={}", node.id, node.version.index), &node.spec)
}

fn set_role(client: &Client, nodes: &[String], role: &str) -> Result<()> {
    batch::for_each(nodes, |name| {
        let node: types::Node = client.get(&format!("/nodes/{}", escape(&resolve(client, name)?)))?;
        if node.spec.role == role {
            return line(format!("Node {name} is already a {role}."));
        }
        change(client, name, |spec| {
            spec.role = role.to_owned();
            Ok(())
        })?;
        line(match role {
            "manager" => format!("Node {name} promoted to a manager in the swarm."),
            _ => format!("Manager {name} demoted in the swarm."),
        })
    })
}

/// Prints a node in the layout of `docker node inspect --pretty`.
fn show(node: &types::Node) -> Result<()> {
    let description = &node.description;
    let mut text = vec![format!("ID:\t\t\t{}", node.id)];
    if !node.spec.labels.is_empty() {
        text.push("Labels:".to_owned());
        text.extend(node.spec.labels.iter().map(|(key, value)| format!(" - {key}={value}")));
    }
    text.push(format!("Hostname:              \t{}", description.hostname));
    text.push(format!("Joined at:             \t{} ({})", node.created_at, ago(&node.created_at, Timestamp::now())));
    text.push("Status:".to_owned());
    text.push(format!(" State:\t\t\t{}", capital(&node.status.state)));
    if !node.status.message.is_empty() {
        text.push(format!(" Message:\t\t{}", node.status.message));
    }
    text.push(format!(" Availability:         \t{}", capital(&node.spec.availability)));
    text.push(format!(" Address:\t\t{}", node.status.addr));
    if let Some(manager) = &node.manager_status {
        text.push("Manager Status:".to_owned());
        text.push(format!(" Address:\t\t{}", manager.addr));
        text.push(format!(" Raft Status:\t\t{}", capital(&manager.reachability)));
        text.push(format!(" Leader:\t\t{}", if manager.leader { "Yes" } else { "No" }));
    }
    text.push("Platform:".to_owned());
    text.push(format!(" Operating System:\t{}", description.platform.os));
    text.push(format!(" Architecture:\t\t{}", description.platform.architecture));
    text.push("Resources:".to_owned());
    text.push(format!(" CPUs:\t\t\t{}", description.resources.nano_cpus / 1_000_000_000));
    text.push(format!(" Memory:\t\t{}", bytes(description.resources.memory_bytes)));
    text.push(format!("Engine Version:\t\t{}", description.engine.engine_version));
    super::columns::lines(text.iter().map(|line| super::table::escaped(line, &['\t'])))
}
