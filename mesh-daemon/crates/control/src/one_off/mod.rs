//! The rules of `meshctl run`: what its container takes from the service, and how it ends. `placement` has its node.

mod placement;
#[cfg(test)]
mod tests;

use jiff::Timestamp;
use mesh_model::container::{ContainerSpec, Healthcheck, MountKind};
use mesh_model::id::TaskId;
use mesh_model::meta::Annotations;
use mesh_model::one_off::{self, OneOff};
use mesh_model::resources::ResourceRequirements;
use mesh_model::service::{Endpoint, Service};
use mesh_model::state::TaskState;
use mesh_model::task::{NetworkAttachmentSpec, RestartCondition, RestartPolicy, Task, TaskSpec};
use mesh_store::{Key, Tables, Tx, is_mac_taken};
use mesh_volume::Survey;

pub use self::placement::{Target, question};
use crate::{Error, types};

/// The one-off containers of a swarm at a time.
const MAX_ONE_OFFS: usize = 1000;

/// Stores the task of a new container. `found` has the answers to the [`question`].
pub fn create(
    tx: &mut Tx,
    id: TaskId,
    name: &str,
    request: &types::RunRequest,
    found: &Survey,
    now: Timestamp,
) -> Result<(), Error> {
    check_room(tx, id)?;
    let target = Target::find(tx, name)?;
    let (service, annotations) = (&target.service, &target.service.spec.annotations);
    let mut task = Task::new(id, None, task_spec(service, request));
    task.annotations = Annotations::named(format!("{}.run.{id}", annotations.name));
    (task.service_name, task.service_labels) = (annotations.name.clone(), annotations.labels.clone());
    (task.slot, task.node_id) = (target.slot, Some(target.node(tx, found, now)?));
    // The client attaches to it before it starts it.
    (task.desired_state, task.auto_remove) = (TaskState::Ready, true);
    task.endpoint = Some(Endpoint::default());
    (task.status.message, task.status.timestamp) = ("created".to_owned(), now);
    task.one_off = Some(OneOff { service: service.id, is_sole_writer: false, renewals: 0 });
    let is_sole_writer = target.check_writers(tx, &task)?;
    task.one_off.iter_mut().for_each(|one_off| one_off.is_sole_writer = is_sole_writer);
    Ok(tx.create(task)?)
}

fn check_room(view: &Tables, id: TaskId) -> Result<(), Error> {
    if let Some(cluster) = view.cluster() {
        let allowed = cluster.may_write(one_off::FORMAT, view.nodes().iter().map(AsRef::as_ref));
        allowed.map_err(|why| Error::bad(format!("`meshctl run` cannot be used: {why}")))?;
    }
    if view.tasks().by_key(Key::OneOff).count() >= MAX_ONE_OFFS {
        return Err(Error::bad(format!("{MAX_ONE_OFFS} commands run already, which is the limit")));
    }
    if is_mac_taken(view, id) {
        return Err(Error::bad("the MAC address of the new container is in use: run the command again"));
    }
    Ok(())
}

/// The service's template without all that brings clients, reserves a node's resources, or restarts a task.
fn task_spec(service: &Service, request: &types::RunRequest) -> TaskSpec {
    let template = service.spec.task.clone();
    let unnamed = |network: &NetworkAttachmentSpec| NetworkAttachmentSpec {
        aliases: Vec::new(),
        addresses: Vec::new(),
        ..network.clone()
    };
    TaskSpec {
        container: container_spec(template.container, request),
        resources: ResourceRequirements { limits: template.resources.limits, ..ResourceRequirements::default() },
        restart: RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() },
        networks: service.spec.networks().iter().map(unnamed).collect(),
        registry_auth: template.registry_auth,
        has_pushed_image: template.has_pushed_image,
        log_driver: template.log_driver,
        ..TaskSpec::default()
    }
}

fn container_spec(mut spec: ContainerSpec, request: &types::RunRequest) -> ContainerSpec {
    if !request.entrypoint.is_empty() {
        (spec.command, spec.args) = (vec![request.entrypoint.clone()], Vec::new());
    }
    if !request.command.is_empty() {
        spec.args.clone_from(&request.command);
    }
    let name_of = |variable: &str| variable.split('=').next().map(str::to_owned);
    spec.env.retain(|own| request.env.iter().all(|given| name_of(given) != name_of(own)));
    // The node expands the templates of the environment, and what the user has typed is none.
    spec.env.extend(request.env.iter().map(|variable| variable.replace("{{", "{{\"{{\"}}")));
    for (field, given) in [(&mut spec.user, &request.user), (&mut spec.dir, &request.working_dir)] {
        if !given.is_empty() {
            field.clone_from(given);
        }
    }
    (spec.tty, spec.open_stdin, spec.stdin_once) = (request.tty, request.open_stdin, request.open_stdin);
    spec.healthcheck = Some(Healthcheck { test: vec!["NONE".to_owned()], ..Healthcheck::default() });
    spec.extensions.loopback_ports.clear();
    spec.docker = None;
    let shared = spec.mounts.iter_mut().filter(|mount| matches!(mount.kind, MountKind::Volume | MountKind::Bind));
    for mount in shared.filter(|mount| request.has_read_only_volumes && !mount.source.is_empty()) {
        mount.read_only = true;
    }
    spec
}

/// Extends the lease of a container.
pub fn renew(tx: &mut Tx, id: TaskId) -> Result<(), Error> {
    let is_leased = |task: &&std::sync::Arc<Task>| task.one_off.is_some() && task.desired_state < TaskState::Remove;
    tx.tasks().get(id).filter(is_leased).ok_or_else(|| Error::not_found("run", id.to_string()))?;
    Ok(tx.modify::<Task>(id, |task| task.one_off.iter_mut().for_each(|one_off| one_off.renewals += 1))?)
}

/// Has a container stopped and removed, unless that is done.
pub fn end(tx: &mut Tx, id: TaskId) -> Result<(), Error> {
    if tx.tasks().get(id).is_some_and(|task| task.one_off.is_some()) {
        tx.modify::<Task>(id, |task| task.desired_state = TaskState::Remove)?;
    }
    Ok(())
}
