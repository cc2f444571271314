//! `meshctl import swarm`: plans the import of a Docker swarm, prepares mesh while Docker serves, and watches the leader move the groups.

mod copy;
mod docker;
mod engines;
mod groups;
mod image_origin;
mod images;
mod networks;
mod nodes;
mod one_off;
mod plan;
mod specs;
#[cfg(test)]
mod tests;
mod undo;
mod watch;

use std::collections::BTreeSet;
use std::io::IsTerminal as _;

use anyhow::{Context as _, Result, ensure};

use self::docker::{Engine, Swarm};
use self::plan::Plan;
use super::client::{Client, is_not_found};
use super::columns::{line, lines};
use crate::types::{HostAnswer, HostQuestion, Import, ImportGoal, ImportPhase, Payload, ServiceSpec, SystemInfo};

const PATH: &str = "/mesh/import";

/// What can be imported.
#[derive(clap::Subcommand)]
pub enum Command {
    /// Take over the Docker swarm that this host manages, or give it back.
    Swarm(Args),
}

/// The options of `import swarm`.
#[derive(clap::Args)]
pub struct Args {
    /// Socket of the Docker Engine on this host.
    #[arg(long, value_name = "unix://PATH", default_value = "unix:///var/run/docker.sock")]
    from: String,
    /// Show the plan and its obstacles, and change nothing.
    #[arg(long, group = "action")]
    dry_run: bool,
    /// Give the services back to Docker, with all data written since.
    #[arg(long, group = "action")]
    undo: bool,
    /// Dissolve Docker's swarm, after which there is no way back.
    #[arg(long, group = "action")]
    finish: bool,
    /// Accept an obstacle by the name that the plan gives it, such as 5432/tcp (repeatable).
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    accept: Vec<String>,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    yes: bool,
}

/// The checks of meshd that a dry run makes without a daemon.
#[derive(Clone, Copy)]
pub struct Local {
    /// Returns the warnings about a spec, or why mesh refuses it.
    pub check: fn(&ServiceSpec) -> Result<Vec<String>, String>,
    /// Looks at this host.
    pub ask: fn(&HostQuestion) -> HostAnswer,
}

/// Runs the command. `host` is the daemon's socket.
///
/// # Errors
/// There is an obstacle, or a group has not moved.
pub fn run(host: &str, Command::Swarm(args): Command, local: Local) -> Result<()> {
    ensure!(
        args.from.starts_with("unix://"),
        "--from needs a socket of this host, such as unix:///var/run/docker.sock"
    );
    let (mesh, docker) = (Client::new(host)?, Client::new(&args.from)?);
    let docker = Engine::local(&docker);
    let is_manager = match mesh.get::<SystemInfo>("/info") {
        Err(_) if args.dry_run => false,
        info => info?.swarm.local_node_state != "inactive",
    };
    let stored = match is_manager.then(|| watch::patiently(|| mesh.get::<Import>(&format!("{PATH}?services=1")))) {
        Some(Err(error)) if is_not_found(&error) => None,
        stored => stored.transpose()?,
    };
    if args.undo || args.finish {
        let stored = stored.context("there is no import: it has not begun, or it was finished")?;
        return if args.undo {
            undo::run(&mesh, &docker, &stored, &args)
        } else {
            finish(&mesh, &docker, &stored, &args)
        };
    }
    if let Some(stored) = stored.as_ref().filter(|it| !watch::needs_plan(it)) {
        if args.dry_run {
            return lines(stored.groups.iter().map(watch::status));
        }
        ensure!(stored.goal == ImportGoal::Import, "an undo or a finish is under way: repeat that command");
        return watch::submit(&mesh, &Import::default());
    }
    let moved = stored.iter().flat_map(|it| &it.groups).filter(|it| it.phase == ImportPhase::Moved);
    let moved = BTreeSet::from_iter(moved.flat_map(|it| &it.services).map(|it| it.spec.name.clone()));
    let mut swarm = Swarm::read(&docker, &moved).with_context(|| format!("read Docker's swarm at {}", args.from))?;
    swarm.look_at_hosts(&docker, is_manager.then_some(&mesh), local)?;
    let first = Plan::new(&swarm, local, &args.accept);
    first.print(&swarm)?;
    first.check()?;
    if args.dry_run {
        return line("Dry run: no obstacle was found, and nothing was changed");
    }
    ensure!(host.starts_with("unix://"), "run the import on a Docker manager, and not through {host}");
    confirm(&args, "Each group will be down for a few seconds. Import the swarm?")?;
    let request = prepare(&mesh, &docker, &first, &moved, &args, local).context("no service was stopped")?;
    watch::submit(&mesh, &request)
}

/// Does all that needs no outage.
fn prepare(
    mesh: &Client,
    docker: &Engine<'_>,
    first: &Plan,
    moved: &BTreeSet<String>,
    args: &Args,
    local: Local,
) -> Result<Import> {
    one_off::remove_all(docker)?;
    nodes::join(mesh, docker, &Swarm::read(docker, moved)?)?;
    let mut swarm = Swarm::read(docker, moved)?;
    swarm.look_at_hosts(docker, Some(mesh), local)?;
    let hosts = nodes::hosts(&swarm)?;
    if moved.is_empty() {
        nodes::copy_specs(mesh, &swarm, &hosts)?;
    }
    let mut plan = Plan::new(&swarm, local, &args.accept);
    plan.add_findings(mesh)?;
    plan.print_news(first)?;
    plan.check()?;
    let ids = copy::all(mesh, docker, &swarm)?;
    let unlogged = images::copy(mesh, &swarm, &mut plan.groups, &args.accept)?;
    plan.groups.iter_mut().flat_map(|it| &mut it.services).try_for_each(|it| copy::adapt(mesh, &mut it.spec, &ids))?;
    lines(unlogged)?;
    Ok(Import { hosts, groups: plan.groups, ..Import::default() })
}

fn finish(mesh: &Client, docker: &Engine<'_>, stored: &Import, args: &Args) -> Result<()> {
    if stored.goal != ImportGoal::Finish {
        let imported = BTreeSet::from_iter(stored.groups.iter().flat_map(|it| &it.services).map(|it| &it.spec.name));
        let others = docker.services()?.into_iter().filter(|it| !imported.contains(&it.spec.name));
        let mut lost = Vec::from_iter(others.map(|it| ("service", it.spec.name)));
        for kind in ["secret", "config"] {
            let own = mesh.get::<Vec<Payload>>(&format!("/{kind}s"))?;
            let theirs = docker.get::<Vec<Payload>>(&format!("/{kind}s"))?.into_iter().map(|it| it.spec.name);
            lost.extend(theirs.filter(|name| own.iter().all(|it| it.spec.name != *name)).map(|name| (kind, name)));
        }
        lost.retain(|(_, name)| !args.accept.contains(name));
        ensure!(
            lost.is_empty(),
            "only Docker has {}: its swarm would take that along. Create it in mesh, or give it up with --accept {}",
            Vec::from_iter(lost.iter().map(|(kind, name)| format!("{kind} {name}"))).join(", "),
            Vec::from_iter(lost.iter().map(|(_, name)| name.as_str())).join(",")
        );
        confirm(args, "Docker's swarm will be dissolved, and there will be no way back. Finish the import?")?;
    }
    watch::submit(mesh, &Import { goal: ImportGoal::Finish, ..Import::default() })
}

fn confirm(args: &Args, question: &str) -> Result<()> {
    if args.yes {
        return Ok(());
    }
    ensure!(std::io::stdin().is_terminal(), "nothing was changed: there is no terminal to confirm on, so add --yes");
    line(format!("{question} [y/N]"))?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).context("read the answer")?;
    ensure!(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()), "nothing was changed");
    Ok(())
}
