//! The invariants about data. Those about rows, writers and mounts take nothing on the swarm's word.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use harness::nodes::Nodes;

use crate::cluster::{Cluster, NODES};
use crate::data::{SCRATCH_DEVICE, SERVICES};
use crate::steps::Step;

/// Both services run again, and no task has met the lock of another.
pub(crate) fn directories_have_one_writer(cluster: &mut Cluster, _: &Step) -> Result<()> {
    let running =
        SERVICES.iter().try_for_each(|name| cluster.nodes.until_running(cluster.at(NODES), name, 1).map(drop));
    let overlaps = cluster.data.overlaps();
    ensure!(overlaps.is_empty(), overlaps);
    running
}

/// The database takes rows again, and has all that it has ever acknowledged.
pub(crate) fn rows_stay(cluster: &mut Cluster, _: &Step) -> Result<()> {
    let before = cluster.data.acknowledged()?.len();
    cluster.nodes.until("a row is acknowledged", |_| Ok(cluster.data.acknowledged()?.len() > before))?;
    let (acknowledged, mut stored) = (cluster.data.acknowledged()?, BTreeSet::new());
    cluster.nodes.until("the rows are read", |nodes| {
        stored = cluster.data.select(nodes).run()?.stdout.lines().map(str::to_owned).collect();
        Ok(true)
    })?;
    let missing: Vec<_> = acknowledged.difference(&stored).collect();
    ensure!(missing.is_empty(), "{} of {} are missing, such as {:?}", missing.len(), acknowledged.len(), missing[0]);
    Ok(())
}

/// `notes` leaves its node only if it must, and then `service ps`, the events and `doctor` say where its data is.
pub(crate) fn moves_are_reported(cluster: &mut Cluster, step: &Step) -> Result<()> {
    let (at, from) = (cluster.at(step.node), cluster.notes_node()?);
    let (_, now) = cluster.nodes.until_running(at, "notes", 1)?.pop().context("notes does not run")?;
    if now == cluster.name(from) {
        return Ok(());
    }
    ensure!(step.node == from && step.kind.takes_the_node_away(), "notes has moved from node{} to {now}", from + 1);
    let text = format!("stayed on node {}", cluster.name(from));
    let are_told = |nodes: &Nodes| {
        let (since, until) = (cluster.step_began.to_string(), jiff::Timestamp::now().to_string());
        let events = ["events", "--since", &since, "--until", &until, "--filter", "type=service"];
        for (place, said) in [
            ("service ps", cluster.errors(at, "notes")?),
            ("the events", nodes.docker(at, &events)?),
            ("doctor", nodes.nodes[at].meshctl_command(&["doctor"])?.attempt()?.stdout),
        ] {
            ensure!(said.contains(&text), "{text:?} is not in {place}:\n{said}");
        }
        Ok(true)
    };
    cluster.nodes.until("the move is reported", are_told).map(drop)
}

/// Only running containers have secrets or volumes mounted, by the kernel's table.
pub(crate) fn ended_containers_hold_no_mount(cluster: &mut Cluster, _: &Step) -> Result<()> {
    let notes = cluster.notes_node()?;
    let are_released = |nodes: &Nodes| {
        let table = std::fs::read_to_string("/proc/self/mounts")?;
        for (at, node) in nodes.nodes.iter().enumerate() {
            let (name, own) = (&node.host.name, node.mounts()?);
            let containers = nodes.ask(at, "/containers/json?all=1")?;
            let ended = containers.as_array().into_iter().flatten().filter(|it| it["State"] != "running");
            let ended: Vec<_> = ended.filter_map(|container| container["Id"].as_str()).collect();
            let mut scratch = Vec::new();
            for line in table.lines() {
                let [device, point, kind, ..] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
                if own.iter().any(|own| own == Path::new(point)) {
                    // A container's root stays until its removal. It is on the node's own disk.
                    let is_held = kind != "overlay" && ended.iter().any(|id| point.contains(id));
                    ensure!(!is_held, "{name} has mounted {line}");
                    scratch.extend((device == SCRATCH_DEVICE).then_some(point));
                }
            }
            ensure!(scratch.is_empty() != (at == notes), "notes runs on node{}; {name} has {scratch:?}", notes + 1);
        }
        Ok(true)
    };
    cluster.nodes.until("the mounts are released", are_released).map(drop)
}
