//! `import swarm --undo`: the checks that need Docker's swarm or the nodes' files, and what the user must know afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use mesh_deployment::condition::is_one_shot;
use mesh_deployment::spec::is_job;

use super::docker::Engine;
use super::specs::{constraints, is_running};
use super::{Args, confirm, watch};
use crate::client::Client;
use crate::columns::{line, lines};
use crate::types::{Import, ImportGoal, ImportGroup, ImportPhase, NodeVolumes, Service, ServiceSpec, Task, Volume};
use crate::volume::ANONYMOUS_LABEL;

/// Swarm's default for watching a new task.
const MONITOR_PERIOD: Duration = Duration::from_secs(5);
/// A task may crash while its database starts, and Swarm replaces it after five seconds.
const MAX_PERIODS: usize = 5;

pub(super) fn run(mesh: &Client, docker: &Engine<'_>, stored: &Import, args: &Args) -> Result<()> {
    let away = Vec::from_iter(
        stored.groups.iter().filter(|it| !matches!(it.phase, ImportPhase::Waiting | ImportPhase::Returned)),
    );
    if stored.goal != ImportGoal::Undo {
        check(mesh, docker, &away, &args.accept)?;
        tell_dropped_changes(mesh, &away)?;
        confirm(args, "Each group will be down for a few seconds. Give the services back to Docker?")?;
    }
    watch::submit(mesh, &Import { goal: ImportGoal::Undo, ..Import::default() })?;
    let (services, tasks) = (docker.services()?, docker.get::<Vec<Task>>("/tasks")?);
    for group in away {
        for planned in &group.services {
            let Some(Service { spec: now, .. }) = services.iter().find(|it| it.spec.name == planned.spec.name) else {
                line(format!("Service {} was removed from Docker, and runs nowhere", planned.spec.name))?;
                continue;
            };
            for added in constraints(now).filter(|it| constraints(&planned.original).all(|had| had != *it)) {
                line(format!("Service {} has got the constraint {added}, which keeps it with its data", now.name))?;
            }
        }
        lines(group.guarded.iter().map(|it| format!("Volume {it} stays blocked on the nodes that lack its data")))?;
    }
    let staying = Vec::from_iter(mesh.get::<Vec<Service>>("/services")?.into_iter().map(|it| it.spec.name)).join(", ");
    lines((!staying.is_empty()).then(|| format!("These stay on mesh, and cannot reach Docker's networks: {staying}")))?;
    watch_docker(docker, stored, &services, tasks)?;
    line("Docker runs its services again, with the data written under mesh")
}

/// Waits until each service has a task that has lasted, or has ended as it is meant to. Docker shows a task as running that is about to crash.
fn watch_docker(docker: &Engine<'_>, stored: &Import, services: &[Service], mut before: Vec<Task>) -> Result<()> {
    let groups = stored.groups.iter().filter(|group| group.phase != ImportPhase::Waiting);
    let ran = groups.flat_map(|group| &group.services).filter(|planned| planned.running > 0);
    let mut unproven = Vec::from_iter(ran.filter_map(|planned| {
        let service = services.iter().find(|service| service.spec.name == planned.spec.name)?;
        let is_wanted = service.spec.mode.replicated.as_ref().is_none_or(|mode| mode.replicas != Some(0));
        is_wanted.then_some((planned, service))
    }));
    for _ in 0..MAX_PERIODS {
        if unproven.is_empty() {
            break;
        }
        std::thread::sleep(MONITOR_PERIOD);
        let tasks = docker.get::<Vec<Task>>("/tasks")?;
        let were_running = BTreeSet::from_iter(before.iter().filter(|task| is_running(task)).map(|task| &task.id));
        unproven.retain(|(planned, service)| {
            let has_lasted = |task: &Task| is_running(task) && were_running.contains(&task.id);
            let may_end = is_job(&service.spec) || is_one_shot(service);
            let has_completed =
                |task: &Task| may_end && task.status.state == "complete" && task.version.index > planned.version;
            !tasks.iter().any(|task| task.service_id == service.id && (has_lasted(task) || has_completed(task)))
        });
        before = tasks;
    }
    if let Some((_, service)) = unproven.first() {
        bail!(
            "all services are Docker's again, but {0} does not run: see `docker service ps --no-trunc {0}`",
            service.spec.name
        );
    }
    Ok(())
}

fn check(mesh: &Client, docker: &Engine<'_>, away: &[&ImportGroup], accepted: &[String]) -> Result<()> {
    let names = Vec::from_iter(away.iter().flat_map(|it| &it.services).map(|it| &it.spec.name));
    let present = BTreeSet::from_iter(docker.services()?.into_iter().map(|it| it.spec.name));
    if let Some(name) = names.iter().find(|it| !present.contains(**it)) {
        bail!(
            "Docker no longer has service {name}: deploy it there again, which cannot start on its data, and repeat this"
        );
    }
    let volumes = mesh.get::<Vec<NodeVolumes>>("/mesh/volumes")?;
    let users = BTreeSet::from_iter(volumes.iter().flat_map(|it| &it.volumes).filter_map(anonymous_user));
    let losing = names.iter().filter(|it| users.contains(it.as_str()) && !accepted.contains(it));
    let losing = Vec::from_iter(losing.map(|it| it.as_str())).join(",");
    ensure!(
        losing.is_empty(),
        "nothing is undone: {losing} has files in anonymous volumes, which end with their tasks. Save them with `docker cp` if you \
         need them, and add --accept {losing}"
    );
    Ok(())
}

/// Names the services whose programs get other settings than they have had under mesh.
fn tell_dropped_changes(mesh: &Client, away: &[&ImportGroup]) -> Result<()> {
    let settings = |spec: &ServiceSpec| {
        let container = spec.task_template.container_spec.clone().unwrap_or_default();
        let configs = container.configs.into_iter().map(|config| config.config_name);
        (BTreeSet::from_iter(container.env), BTreeSet::from_iter(configs))
    };
    let live = mesh.get::<Vec<Service>>("/services")?;
    let changed = away.iter().flat_map(|it| &it.services).filter(|planned| {
        live.iter().any(|it| it.spec.name == planned.spec.name && settings(&it.spec) != settings(&planned.spec))
    });
    lines(
        changed.map(|it| format!("Service {} returns to the environment and the configs of the import", it.spec.name)),
    )
}

/// The service of the running task that has files in this volume, if it is anonymous.
fn anonymous_user(volume: &Volume) -> Option<&str> {
    let has_files = volume.labels.contains_key(ANONYMOUS_LABEL) && volume.usage_data.as_ref()?.size != 0;
    volume.last_user.as_ref().filter(|it| has_files && it.running)?.name.trim_start_matches('/').split('.').next()
}
