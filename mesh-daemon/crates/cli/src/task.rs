//! Lists of tasks: `service ps`, `stack ps`, `node ps`.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;

use anyhow::Result;
use jiff::Timestamp;

use super::client::{Client, escape};
use super::columns::{Listing, json, lines};
use super::formatter::{ago, capital, image, short};
use super::table::Output;
use crate::types;

/// In a pipe, errors are truncated to this many characters, as by the docker CLI.
const MAX_ERROR: usize = 30;

/// Options shared by the commands that list tasks.
#[derive(clap::Args)]
pub(super) struct PsStyle {
    /// Do not truncate output.
    #[arg(long)]
    no_trunc: bool,
    /// Do not map IDs to Names.
    #[arg(long)]
    no_resolve: bool,
    /// Only display task IDs.
    #[arg(short, long)]
    quiet: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    /// Filter output based on conditions provided.
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub(super) filter: Vec<String>,
}

/// Prints tasks sorted by service and slot, newest first within a slot.
pub(super) fn print(client: &Client, mut tasks: Vec<types::Task>, style: &PsStyle) -> Result<()> {
    if style.output == Output::Json {
        return json(&tasks);
    }
    let mut names = Names { client, services: BTreeMap::new(), nodes: BTreeMap::new(), raw: style.no_resolve };
    let mut keyed: Vec<_> = tasks.drain(..).map(|task| (names.task(&task), task)).collect();
    keyed.sort_by(|(a, one), (b, other)| {
        let slot = |task: &types::Task| (task.slot, if task.slot == 0 { task.node_id.clone() } else { String::new() });
        let service = |name: &str| name.rsplit_once('.').map_or(name, |(service, _)| service).to_owned();
        (service(a), slot(one)).cmp(&(service(b), slot(other))).then_with(|| other.created_at.cmp(&one.created_at))
    });
    if style.quiet {
        let id = |task: &types::Task| if style.no_trunc { task.id.clone() } else { short(&task.id) };
        return lines(keyed.iter().map(|(_, task)| id(task)));
    }
    let mut list = Listing::new(["ID", "NAME", "IMAGE", "NODE", "DESIRED STATE", "CURRENT STATE", "ERROR", "PORTS"]);
    let mut before = String::new();
    let now = Timestamp::now();
    for (name, task) in keyed {
        let label = if name == before { format!(" \\_ {name}") } else { name.clone() };
        before = name;
        list.push(row(&task, label, names.node(&task.node_id), style.no_trunc, now));
    }
    list.print()
}

fn row(task: &types::Task, name: String, node: String, whole: bool, now: Timestamp) -> [String; 8] {
    let container = task.spec.container_spec.clone().unwrap_or_default();
    let mut error = task.status.err.trim_end().replace('\n', " ");
    if !whole && !std::io::stdout().is_terminal() && error.chars().count() > MAX_ERROR {
        error = error.chars().take(MAX_ERROR - 1).collect::<String>() + "…";
    }
    let ports = task.status.port_status.ports.iter();
    let ports: Vec<_> =
        ports.map(|port| format!("*:{}->{}/{}", port.published_port, port.target_port, port.protocol)).collect();
    let state = format!("{} {}", capital(&task.status.state), lower(&ago(&task.status.timestamp, now)));
    [
        if whole { task.id.clone() } else { short(&task.id) },
        name,
        if whole { container.image.clone() } else { image(&container.image).to_owned() },
        node,
        capital(&task.desired_state),
        state,
        if error.is_empty() { error } else { format!("\"{error}\"") },
        ports.join(","),
    ]
}

/// The last lines of a task, both outputs together.
pub(super) fn log_tail(client: &Client, task: &types::Task, lines: usize) -> Result<Vec<u8>> {
    let stream = client.get_raw(&format!("/tasks/{}/logs?stdout=1&stderr=1&tail={lines}", task.id))?;
    if task.spec.container_spec.as_ref().is_some_and(|container| container.tty) {
        return Ok(stream.to_vec());
    }
    let mut text = Vec::new();
    super::stdcopy::Frames::default().feed(&stream, |output, bytes| {
        // 3 carries the daemon's own errors.
        text.extend(bytes.iter().filter(|_| output != 3));
        Ok(())
    })?;
    Ok(text)
}

fn lower(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map_or(String::new(), |first| first.to_lowercase().chain(letters).collect())
}

/// Cache of service and node names by ID.
struct Names<'a> {
    client: &'a Client,
    services: BTreeMap<String, String>,
    nodes: BTreeMap<String, String>,
    raw: bool,
}

impl Names<'_> {
    fn task(&mut self, task: &types::Task) -> String {
        if !task.name.is_empty() {
            return task.name.clone();
        }
        let service = self.services.entry(task.service_id.clone()).or_insert_with(|| {
            let found: Result<types::Service> = self.client.get(&format!("/services/{}", escape(&task.service_id)));
            found.map_or_else(|_| task.service_id.clone(), |service| service.spec.name)
        });
        if task.slot > 0 { format!("{service}.{}", task.slot) } else { format!("{service}.{}", task.node_id) }
    }

    fn node(&mut self, id: &str) -> String {
        if self.raw || id.is_empty() {
            return id.to_owned();
        }
        let name = self.nodes.entry(id.to_owned()).or_insert_with(|| {
            let found: Result<types::Node> = self.client.get(&format!("/nodes/{}", escape(id)));
            found.map_or_else(|_| id.to_owned(), |node| node.description.hostname)
        });
        name.clone()
    }
}
