//! `meshctl ps`, `stop`, `kill` and `rm`, and container lookup for other commands.

use anyhow::Result;
use hyper::Method;
use jiff::Timestamp;

use super::batch::{Batch, bare};
use super::client::{Client, escape, filter_pairs, filters, is_not_found};
use super::columns::{Listing, Style};
use super::formatter::{ago, short};
use crate::types;

#[derive(clap::Args)]
pub(super) struct Args {
    /// Show all containers (default shows just running).
    #[arg(short, long)]
    all: bool,
    /// Don't truncate output.
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    style: Style,
}

/// Options of `stop`. A service replaces its stopped containers.
#[derive(clap::Args)]
pub(super) struct Stop {
    /// Container names, IDs or SERVICE.SLOT.
    #[arg(required = true)]
    containers: Vec<String>,
    /// Seconds to wait before killing the container (default: the service's stop grace period; -1 = no limit).
    #[arg(short, long, allow_negative_numbers = true)]
    time: Option<i64>,
}

/// Options of `kill`.
#[derive(clap::Args)]
pub(super) struct Kill {
    /// Container names, IDs or SERVICE.SLOT.
    #[arg(required = true)]
    containers: Vec<String>,
    /// Signal to send to the container.
    #[arg(short, long, default_value = "KILL")]
    signal: String,
}

/// Options of `rm`.
#[derive(clap::Args)]
pub(super) struct Remove {
    /// Container names, IDs or SERVICE.SLOT.
    #[arg(required = true)]
    containers: Vec<String>,
    /// Force the removal of a running container.
    #[arg(short, long)]
    force: bool,
}

pub(super) fn stop(client: &Client, stop: &Stop) -> Result<()> {
    let query = stop.time.map(|seconds| format!("?t={seconds}")).unwrap_or_default();
    Batch::new(&stop.containers).for_each_printing(|name| {
        client.post_raw(&format!("/containers/{}/stop{query}", find(client, name)?.id)).map(drop)
    })
}

pub(super) fn kill(client: &Client, kill: &Kill) -> Result<()> {
    let signal = escape(&kill.signal);
    Batch::new(&kill.containers).for_each_printing(|name| {
        client.post_raw(&format!("/containers/{}/kill?signal={signal}", find(client, name)?.id)).map(drop)
    })
}

pub(super) fn remove(client: &Client, remove: &Remove) -> Result<()> {
    let query = if remove.force { "?force=1" } else { "" };
    Batch::new(&remove.containers)
        .for_each_printing(|name| client.delete(&format!("/containers/{}{query}", find(client, name)?.id)))
}

/// Commands are truncated to this many characters.
const MAX_COMMAND: usize = 20;

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let query = filters(&filter_pairs(&args.style.filter)?).replace('?', "&");
    let all = u8::from(args.all);
    let containers: Vec<types::ContainerSummary> = client.get(&format!("/containers/json?all={all}{query}"))?;
    let id = |id: &str| if args.no_trunc { id.to_owned() } else { short(id) };
    let now = Timestamp::now();
    args.style.print(
        &containers,
        |container| id(&container.id),
        |containers| {
            let mut list = Listing::new(["CONTAINER ID", "IMAGE", "COMMAND", "CREATED", "STATUS", "PORTS", "NAMES"]);
            for container in containers {
                let created = Timestamp::from_second(container.created).map(|at| ago(&at.to_string(), now));
                list.push([
                    id(&container.id),
                    container.image.clone(),
                    command(&container.command, args.no_trunc),
                    created.unwrap_or_default(),
                    container.status.clone(),
                    container.ports.iter().map(port).collect::<Vec<_>>().join(", "),
                    name(container).to_owned(),
                ]);
            }
            list
        },
    )
}

fn command(command: &str, whole: bool) -> String {
    if whole || command.chars().count() <= MAX_COMMAND {
        return format!("\"{command}\"");
    }
    format!("\"{}…\"", command.chars().take(MAX_COMMAND - 1).collect::<String>())
}

fn port(port: &types::ContainerPort) -> String {
    let own = format!("{}/{}", port.private_port, port.kind);
    if port.public_port == 0 { own } else { format!("{}:{}->{own}", port.ip, port.public_port) }
}

fn name(container: &types::ContainerSummary) -> &str {
    container.names.first().map_or("", |name| name.trim_start_matches('/'))
}

/// Finds a container by name, ID prefix or task name (`web.1`).
pub(super) fn find(client: &Client, given: &str) -> Result<types::ContainerDetails> {
    client.repeating(|| client.block_on(look_up(client, given)))
}

async fn inspect(client: &Client, name: &str) -> Result<types::ContainerDetails> {
    client.request_json(Method::GET, &format!("/containers/{}/json", escape(name))).await
}

async fn look_up(client: &Client, given: &str) -> Result<types::ContainerDetails> {
    let unknown = match inspect(client, given).await {
        Err(error) if is_not_found(&error) => error,
        found => return found,
    };
    // A service name without a slot would match any of its tasks.
    if !given.contains('.') {
        return Err(unknown);
    }
    let all: Vec<types::ContainerSummary> = client.request_json(Method::GET, "/containers/json?all=1").await?;
    let of_task = |container: &&types::ContainerSummary| {
        name(container).strip_prefix(given).is_some_and(|rest| rest.starts_with('.') && rest.len() > 1)
    };
    let mut of_task: Vec<_> = all.iter().filter(of_task).collect();
    // Prefer the running task of the slot, then the newest.
    of_task.sort_by_key(|container| (container.state == "running", container.created));
    match of_task.pop() {
        Some(one) => inspect(client, &one.id).await,
        None => Err(unknown),
    }
}

/// As [`find`], but the name of a service stands for one of its running tasks.
pub(super) fn find_running(client: &Client, given: &str) -> Result<types::ContainerDetails> {
    client.repeating(|| client.block_on(running(client, given)))
}

/// As [`find_running`], beside other requests.
pub(super) async fn running(client: &Client, given: &str) -> Result<types::ContainerDetails> {
    let found = look_up(client, given).await;
    // A name such as `db` may also be the start of a container's ID.
    let is_meant =
        |container: &types::ContainerDetails| container.name.strip_prefix('/') == Some(given) || container.id == given;
    if given.contains('.') || found.as_ref().is_ok_and(is_meant) {
        return found;
    }
    let service = client.request_json::<types::Service>(Method::GET, &format!("/services/{}", escape(given))).await;
    let Some(service) = service.ok().filter(|service| service.spec.name == given) else {
        return found.map_err(|error| {
            if is_not_found(&error) { bare(format!("No such container or service: {given}")) } else { error }
        });
    };
    let path = format!("/tasks{}", filters(&[("service", &service.id), ("desired-state", "running")]));
    let mut tasks: Vec<types::Task> = client.request_json(Method::GET, &path).await?;
    tasks.sort_by_key(|task| task.slot);
    let mut last = Err(bare(format!("service {given} has no running task: see `meshctl service ps {given}`")));
    // The node of a task may just have failed.
    for status in
        tasks.into_iter().filter(|task| task.status.state == "running").filter_map(|task| task.status.container_status)
    {
        last = inspect(client, &status.container_id).await;
        if last.is_ok() {
            break;
        }
    }
    last
}

/// The name of a container without the ID of its task, as `web.1`.
pub(super) fn slot_name(container: &types::ContainerDetails) -> &str {
    let name = container.name.trim_start_matches('/');
    mesh_model::id::TaskId::split_name(name).map_or(name, |(slot, _)| slot)
}

/// Finds the newest task of a slot (`web.1`). Returns `None` if the service cannot be looked up.
pub(super) fn task(client: &Client, given: &str) -> Result<Option<types::Task>> {
    let Some((service, slot)) = given.rsplit_once('.') else { return Ok(None) };
    let Ok(slot) = slot.parse::<u64>() else { return Ok(None) };
    let found: Result<types::Service> = client.get(&format!("/services/{}", escape(service)));
    let Ok(service) = found else { return Ok(None) };
    let mut tasks: Vec<types::Task> = client.get(&format!("/tasks{}", filters(&[("service", &service.id)])))?;
    tasks.retain(|task| task.slot == slot);
    tasks.sort_by_key(|task| (task.desired_state == "running", task.created_at.clone()));
    Ok(tasks.pop())
}
