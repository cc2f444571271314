//! `meshctl node drain`: for a shutdown of the current node, or of any node for good.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::{change, resolve};
use crate::client::{Client, escape, filters};
use crate::columns::{line, warn};
use crate::types;
use crate::volume_move::{Mover, submit};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Node name, ID or `self`. Needs a manager, and sets the node's availability to `drain`, which outlasts a restart.
    node: Option<String>,
    /// First move the volumes of its services to other nodes. Drains nothing unless all have moved.
    #[arg(long, requires = "node", conflicts_with = "undo")]
    move_volumes: bool,
    /// Seconds to wait for all service tasks to stop.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u64,
    /// Move the tasks even if no other node takes over a floating address.
    #[arg(long, conflicts_with_all = ["undo", "node"])]
    force: bool,
    /// Cancel the drain and accept tasks again.
    #[arg(long, conflicts_with = "timeout")]
    undo: bool,
}

pub(super) fn run(client: &Client, Args { node, move_volumes, timeout, force, undo }: Args) -> Result<()> {
    let set = |node: &str, availability: &str| {
        change(client, node, |spec| {
            availability.clone_into(&mut spec.availability);
            Ok(())
        })
    };
    match node {
        None if undo => client.delete("/mesh/drain"),
        None => drain_self(client, timeout, force),
        Some(node) if undo => set(&node, "active"),
        Some(node) => {
            let id = client.get::<types::Node>(&format!("/nodes/{}", escape(&resolve(client, &node)?)))?.id;
            if move_volumes {
                move_all(client, &id, &node)?;
            }
            set(&id, "drain")?;
            warn_of_volumes(client, &id);
            until_left(client, &id, timeout)?;
            line(format!("Node {node} is drained."))
        }
    }
}

fn drain_self(client: &Client, timeout: u64, force: bool) -> Result<()> {
    let drained: types::Drained = client.post(&format!("/mesh/drain?timeout={timeout}&force={force}"), &())?;
    stays_behind(&drained.volumes, "NODE");
    ensure!(
        drained.left.is_empty(),
        "drain timed out after {timeout} s; tasks still on this node: {} (`meshctl info` tells whether it reaches a manager)",
        drained.left.join(", ")
    );
    ensure!(
        drained.addresses.is_empty(),
        "the tasks have left, but no other node has taken over {}: see `meshctl address ls`",
        drained.addresses.join(", ")
    );
    line("Node drained. It accepts no tasks until meshd restarts.")
}

/// The node's name, and the volumes and directories that services have there.
fn used_volumes(client: &Client, node: &str) -> Result<(String, Vec<types::Volume>)> {
    let mut all: Vec<types::NodeVolumes> = client.get(&format!("/mesh/volumes?recorded=1&node={}", escape(node)))?;
    let own = all.pop().context("the daemon does not know the node")?;
    Ok((own.node, own.recorded.into_iter().filter(|it| !it.services.is_empty()).collect()))
}

/// Names the data that a drained node keeps.
pub(super) fn warn_of_volumes(client: &Client, node: &str) {
    let (name, volumes) = used_volumes(client, node).unwrap_or_default();
    stays_behind(&Vec::from_iter(volumes.iter().map(|it| format!("{} ({})", it.name, it.services.join(", ")))), &name);
}

fn stays_behind(volumes: &[String], node: &str) {
    if !volumes.is_empty() {
        warn(&format!(
            "WARNING: this data stays on the node: {}. Services with mesh.volumes=wait wait for it, and others start without it. On a \
             manager, `meshctl node drain --move-volumes {node}` takes the data of a node along",
            volumes.join(", ")
        ));
    }
}

/// All moves are submitted first, so that they go on without this command.
fn move_all(client: &Client, id: &str, node: &str) -> Result<()> {
    let (mut mover, mut moves, mut failures) = (Mover::new(client)?, Vec::<types::VolumeMove>::new(), Vec::new());
    // A directory either forbids the move of its service's volumes, or is all that the service has.
    for volume in used_volumes(client, id)?.1 {
        if !moves.iter().any(|it| it.volumes.contains(&volume.name)) {
            submit(client, &volume.name, Some(id), None).map_or_else(|error| failures.push(error), |it| moves.push(it));
        }
    }
    for it in moves {
        match mover.watch(it) {
            Err(error) if error.is::<crate::batch::ProgramExit>() => return Err(error),
            watched => failures.extend(watched.err()),
        }
    }
    failures.iter().for_each(|error| warn(&format!("{error:#}")));
    if !failures.is_empty() {
        bail!(
            "node {node} is not drained: mend that and repeat the command, or drain it without --move-volumes to leave that data"
        );
    }
    Ok(())
}

fn until_left(client: &Client, id: &str, timeout: u64) -> Result<()> {
    let begun = Instant::now();
    loop {
        let mut tasks: Vec<types::Task> = client.get(&format!("/tasks{}", filters(&[("node", id)])))?;
        tasks.retain(|it| !it.service_id.is_empty() && ["starting", "running"].contains(&it.status.state.as_str()));
        if tasks.is_empty() {
            return Ok(());
        }
        ensure!(
            begun.elapsed().as_secs() < timeout,
            "{} tasks still run on the node after {timeout} s: see `meshctl node ps {id}`",
            tasks.len()
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}
