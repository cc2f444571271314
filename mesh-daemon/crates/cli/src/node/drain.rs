//! `meshctl node drain`: for a shutdown of the current node, or of any node for good.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::{change, resolve, shutdown};
use crate::client::{Client, escape, filters};
use crate::columns::{line, warn};
use crate::types;
use crate::volume_move::{Mover, submit};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The rounds of moves after which a node that keeps getting data is given up.
const MAX_ROUNDS: usize = 5;
/// The longest wait for the drained tasks to start elsewhere.
const MAX_START_SECONDS: u64 = 3600;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Node name, ID or `self`. Needs a manager, and sets the node's availability to `drain`, which outlasts a restart.
    node: Option<String>,
    /// First move the volumes of its services to other nodes. Succeeds only if no service has data left on the node.
    #[arg(long, requires = "node", conflicts_with = "undo")]
    move_volumes: bool,
    /// Change nothing, and only tell what would stop if the host were switched off. Fails if anything would.
    #[arg(long, conflicts_with_all = ["move_volumes", "timeout", "force", "undo"])]
    check: bool,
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

pub(super) fn run(client: &Client, Args { node, move_volumes, check, timeout, force, undo }: Args) -> Result<()> {
    let deadline = || Instant::now() + Duration::from_secs(timeout.min(MAX_START_SECONDS));
    match node {
        _ if check => shutdown::check(client, node.as_deref().unwrap_or("self")),
        None if undo => client.delete("/mesh/drain"),
        // That is how a shutdown drains, which nobody could stop any more.
        None if force => drain_self(client, timeout, force),
        None => {
            let moving = shutdown::moving(client, "self");
            drain_self(client, timeout, force).and_then(|()| shutdown::tell(client, "self", &moving, deadline()))
        }
        Some(node) if undo => set_availability(client, &node, "active"),
        Some(name) => {
            let node = client.get::<types::Node>(&format!("/nodes/{}", escape(&resolve(client, &name)?)))?;
            let moving = shutdown::moving(client, &node.id);
            if move_volumes {
                retire(client, &node, &name, timeout)?;
            } else {
                set_availability(client, &node.id, "drain")?;
                warn_of_volumes(client, &node.id);
                until_left(client, &node.id, timeout)?;
            }
            line(format!("Node {name} is drained."))?;
            shutdown::tell(client, &node.id, &moving, deadline())
        }
    }
}

fn set_availability(client: &Client, node: &str, availability: &str) -> Result<()> {
    change(client, node, |spec| {
        availability.clone_into(&mut spec.availability);
        Ok(())
    })
}

/// Pauses the node first, so that it gets neither new tasks nor the volumes of another drain. A task may write its first files as it stops,
/// so the node is looked at again after the drain.
fn retire(client: &Client, node: &types::Node, name: &str, timeout: u64) -> Result<()> {
    let (id, was_active) = (&node.id, node.spec.availability == "active");
    if was_active {
        set_availability(client, id, "pause")?;
    }
    if let Err(error) = empty(client, id, timeout) {
        if was_active {
            set_availability(client, id, "active")?;
        }
        let advice = "mend that and repeat the command, or drain it without --move-volumes to leave that data";
        return Err(error.context(format!("node {name} is not drained: {advice}")));
    }
    set_availability(client, id, "drain")?;
    until_left(client, id, timeout)?;
    empty(client, id, timeout).with_context(|| format!("node {name} is drained, but a service has data there"))
}

/// Moves volumes away until no service has data on the node. A move whose target is retired meanwhile is tried again.
fn empty(client: &Client, id: &str, timeout: u64) -> Result<()> {
    let (mut mover, name) = (Mover::new(client)?, used_volumes(client, id)?.0);
    for _ in 0..MAX_ROUNDS {
        until_nothing_arrives(client, &name, timeout)?;
        let (_, volumes) = used_volumes(client, id)?;
        if volumes.is_empty() {
            return Ok(());
        }
        let failures = move_all(client, &mut mover, id, &volumes)?;
        if !failures.is_empty() {
            failures.iter().for_each(|error| warn(&format!("{error:#}")));
            bail!("not all its data has moved");
        }
    }
    bail!("it still has data after {MAX_ROUNDS} rounds of moves")
}

/// The leader ends the moves to a node that takes no tasks, unless they are decided already.
fn until_nothing_arrives(client: &Client, node: &str, timeout: u64) -> Result<()> {
    let begun = Instant::now();
    loop {
        let mut moves: Vec<types::VolumeMove> = client.get("/mesh/volume-moves")?;
        moves.retain(|open| open.to == node && !open.is_tidy);
        let Some(open) = moves.first() else { return Ok(()) };
        ensure!(
            begun.elapsed().as_secs() < timeout,
            "the move of volume {} to it has yet to end",
            open.volumes.join(", ")
        );
        std::thread::sleep(POLL_INTERVAL);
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
            "WARNING: this data stays on the node: {}. Its services wait for it, unless it is in an anonymous volume, or their label mesh.volumes says otherwise. On a \
             manager, `meshctl node drain --move-volumes {node}` takes the data of a node along",
            volumes.join(", ")
        ));
    }
}

/// Returns the failures that another round would not mend. All moves are submitted first, so that they go on without this command.
fn move_all(client: &Client, mover: &mut Mover<'_>, id: &str, volumes: &[types::Volume]) -> Result<Vec<anyhow::Error>> {
    let (mut moves, mut failures) = (Vec::<types::VolumeMove>::new(), Vec::new());
    for volume in volumes {
        if !moves.iter().any(|open| open.volumes.contains(&volume.name)) {
            submit(client, &volume.name, Some(id), None)
                .map_or_else(|error| failures.push(error), |new| moves.push(new));
        }
    }
    for open in moves {
        let path = format!("/mesh/volume-moves/{}", open.id);
        match mover.watch(open) {
            Err(error) if error.is::<crate::batch::ProgramExit>() => return Err(error),
            Err(error) if !has_lost_target(client, &client.get(&path)?) => failures.push(error),
            Err(_) | Ok(()) => {}
        }
    }
    Ok(failures)
}

/// Whether the target of a move has been paused or drained since it was chosen, as by a second retirement.
fn has_lost_target(client: &Client, ended: &types::VolumeMove) -> bool {
    let target = || client.get::<types::Node>(&format!("/nodes/{}", escape(&ended.to)));
    !ended.to.is_empty() && target().is_ok_and(|node| node.spec.availability != "active")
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
