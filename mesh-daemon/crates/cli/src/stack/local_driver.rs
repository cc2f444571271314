//! Drives the planner from this machine, for a deployment that the swarm cannot store: the swarm is Docker's, or the stack is too large.

use std::time::Instant;

use anyhow::Result;
use mesh_deployment::planner::{Applied, Change, Planner, Progress, Purpose, Timers, World, rule_of};

use super::super::client::{Client, is_refusal};
use super::super::network::relabel;
use super::super::{batch, registry};
use super::history::{History, last_deployed};
use super::namespace::Namespace;
use super::watch::{Watcher, exit, interrupted};
use crate::types::{Created, DeploymentRequest, DeploymentState, Network, Service};

pub(super) fn run(
    client: &Client,
    name: &Namespace<'_>,
    request: &DeploymentRequest,
    mut watcher: Watcher<'_>,
) -> Result<()> {
    let (stack, history, start) = (name.text(), History::new(client, name), Instant::now());
    let (mut progress, mut timers, mut is_interrupted) = (Progress::default(), Timers::default(), false);
    let mut revision = request.revision.as_ref().map(|it| it.number);
    let unknown = |error| {
        batch::bare(format!(
            "{error:#}\nThe outcome for stack {stack} is unknown: nothing is rolled back; repeat the command"
        ))
    };
    let stopped = || interrupted("This swarm cannot finish a deployment by itself: deploy again to go on");
    loop {
        let begun = Instant::now();
        let looked = watcher.persist(|| Ok((look(client, name)?, history.list()?)));
        let (world, revisions) = &looked.ok_or_else(stopped)?.map_err(unknown)?;
        if revision.zip(last_deployed(revisions)).is_some_and(|(own, last)| last.number > own) {
            progress.stop(DeploymentState::Superseded, "another deployment of the stack has begun");
        }
        let mut planner = Planner { stack, request, world, progress: &mut progress };
        let changes = planner.changes(&mut timers, start.elapsed());
        for change in &changes {
            match apply(client, &history, world, change) {
                Ok(applied) => {
                    revision = applied.revision.or(revision);
                    planner.record(change, Ok(applied));
                }
                Err(error) if is_refusal(&error) => {
                    planner.record(change, Err(format!("{error:#}")));
                    break;
                }
                Err(error) => {
                    return watcher.show(progress.report(&World::default(), watcher.seen)).and(Err(unknown(error)));
                }
            }
        }
        let current = if changes.is_empty() { world } else { &World::default() };
        if let Some(has_succeeded) = watcher.show(progress.report(current, watcher.seen))? {
            return if is_interrupted { Err(stopped()) } else { exit(has_succeeded) };
        }
        if changes.is_empty() && watcher.pause(begun) {
            is_interrupted = true;
            progress.stop(DeploymentState::Cancelled, "meshctl was interrupted");
        }
    }
}

fn look(client: &Client, name: &Namespace<'_>) -> Result<World> {
    let networks = client.get::<Vec<Network>>("/networks")?.into_iter().filter(|it| it.scope == "swarm");
    let rules = networks.map(|it| (it.name, rule_of(&it.labels.unwrap_or_default()))).collect();
    let names = client.get::<Vec<Service>>("/services")?.into_iter().map(|it| it.spec.name).collect();
    Ok(World { rules, names, ..name.world(client)? })
}

fn apply(client: &Client, history: &History<'_>, world: &World, change: &Change) -> Result<Applied> {
    let mut applied = Applied::default();
    match change {
        Change::Record(revision) => applied.revision = history.create(revision)?,
        Change::Conclude(number, outcome) => history.finish(*number, outcome)?,
        Change::Put(spec, purpose, auth) => {
            let path = match world.services.get(&spec.name).map(|it| &it.service) {
                Some(it) => format!(
                    "/services/{}/update?version={}&mesh-amend={}&mesh-rollback={}",
                    it.id,
                    it.version.index,
                    *purpose == Purpose::FinalRule,
                    *purpose == Purpose::Rollback
                ),
                None => "/services/create".to_owned(),
            };
            applied.warnings = client.post_with::<Created>(&path, spec, &registry::headers(auth.as_deref()))?.warnings;
            applied.service = Some(client.get(&format!("/services/{}", spec.name))?);
        }
        Change::Keep(_) => {}
        Change::Remove(name) => client.delete(&format!("/services/{name}"))?,
        Change::Relabel(name, rule) => {
            let former = world.rules.get(name).into_iter().flat_map(|it| it.keys());
            applied.warnings =
                relabel(client, name, rule.clone(), former.filter(|it| !rule.contains_key(*it)).cloned().collect())?;
        }
    }
    Ok(applied)
}
