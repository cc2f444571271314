//! Converts store changes and runtime events to Docker events. Update events list the changed attributes.

use jiff::Timestamp;
use mesh_model::node::Node;
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume::Claim;
use mesh_runtime::{ContainerAction, Health, ImageAction, RuntimeEvent, Status};
use mesh_store::{AnyObject, Event};

use crate::convert;
use crate::types::{self, Labels};

/// Returns None for the cluster object and for most changes of tasks, for which Docker has no events.
pub(crate) fn event(event: &Event, now: Timestamp) -> Option<types::Event> {
    let object = event.object();
    let (action, at) = match event {
        Event::Created(_) => ("create", object.meta().created_at),
        Event::Changed { .. } => ("update", object.meta().updated_at),
        Event::Removed(_) => ("remove", now),
    };
    if let Event::Changed { before: AnyObject::Task(before), after: AnyObject::Task(after) } = event {
        return ejection(before, after, at);
    }
    let noticed = left_behind(event);
    let of_claim =
        |(claim, _): &(&Claim, _)| Some(("service", claim.service_id?.to_string(), claim.user.service.clone()));
    let (kind, id, name) = named(object).or_else(|| of_claim(noticed.as_ref()?))?;
    let action = if noticed.is_some() { "update" } else { action };
    let mut attributes = Labels::from([("name".to_owned(), name)]);
    attributes.extend(noticed.map(|(_, notices)| ("volumes".to_owned(), notices)));
    match event {
        Event::Changed { before: AnyObject::Node(before), after: AnyObject::Node(after) } => {
            changed_attributes(&mut attributes, &of_node(before), &of_node(after));
        }
        Event::Changed { before: AnyObject::Service(before), after: AnyObject::Service(after) } => {
            let run = run(before, after);
            if run.is_none() && is_bookkeeping(before, after) {
                return None;
            }
            attributes.extend(run.map(|what| ("schedule".to_owned(), what)));
            let step = after.last_step.as_ref().filter(|_| before.last_step != after.last_step);
            attributes.extend(step.map(|step| ("autoscale".to_owned(), step.reason.clone())));
            changed_attributes(&mut attributes, &of_service(before), &of_service(after));
        }
        Event::Created(_) | Event::Changed { .. } | Event::Removed(_) => {}
    }
    Some(of_swarm(kind, action, id, attributes, at))
}

fn of_swarm(kind: &str, action: &str, id: String, attributes: Labels, at: Timestamp) -> types::Event {
    types::Event {
        kind: kind.to_owned(),
        action: action.to_owned(),
        actor: types::Actor { id, attributes, ..types::Actor::default() },
        scope: "swarm".to_owned(),
        time: at.as_second(),
        time_nano: i64::try_from(at.as_nanosecond()).unwrap_or(i64::MAX),
        ..types::Event::default()
    }
}

/// A task that is ejected from load balancing, or returns, counts as an update of its service.
fn ejection(before: &Task, after: &Task, at: Timestamp) -> Option<types::Event> {
    let [old, new] =
        [before, after].map(|task| task.status.container.as_ref().and_then(|container| container.sickness));
    let [was_ejected, is_ejected] = [old, new].map(|it| it.is_some_and(|it| it.is_ejected));
    if was_ejected == is_ejected || after.status.state != TaskState::Running {
        return None;
    }
    let task = after.name();
    let service = task.split('.').next()?.to_owned();
    let what = match new {
        Some(sickness) if is_ejected => format!("{task} {}", sickness.ailment),
        Some(sickness) => format!("{task} still {}, but most of its service is in trouble", sickness.ailment),
        None => task,
    };
    let key = if is_ejected { "ejected" } else { "returned" };
    let attributes = Labels::from([("name".to_owned(), service), (key.to_owned(), what)]);
    Some(of_swarm("service", "update", after.service_id?.to_string(), attributes, at))
}

/// The notices of a service's slots that have just started on a volume without their data. They count as an update of that service.
fn left_behind(event: &Event) -> Option<(&Claim, String)> {
    let (before, after) = match event {
        Event::Created(AnyObject::Volume(after)) => (&[][..], after),
        Event::Changed { before: AnyObject::Volume(before), after: AnyObject::Volume(after) } => {
            (&before.claims[..], after)
        }
        Event::Created(_) | Event::Changed { .. } | Event::Removed(_) => return None,
    };
    let is_told = |claim: &Claim| before.iter().any(|it| it.user.is_alike(&claim.user) && it.notice == claim.notice);
    let noticed = Vec::from_iter(after.claims.iter().filter(|claim| claim.notice.is_some() && !is_told(claim)));
    let first = *noticed.first()?;
    let own = noticed.iter().filter(|it| it.service_id == first.service_id);
    let notices = own.filter_map(|it| Some(format!("slot {}: {}", it.user.slot, it.notice.as_ref()?)));
    Some((first, Vec::from_iter(notices).join("; ")))
}

/// What has happened to the runs of a scheduled job: `started`, `skipped` or a result, or two of those.
fn run(before: &Service, after: &Service) -> Option<String> {
    let (before, after) = (before.schedule_status.as_ref()?, after.schedule_status.as_ref()?);
    let ended = after.last_end.filter(|_| after.last_end != before.last_end).map(|(result, _)| types::word(result));
    let times =
        [("started", before.running_since, after.running_since), ("skipped", before.skipped_at, after.skipped_at)];
    let others = times.into_iter().filter(|(_, before, after)| after.is_some() && before != after);
    ended.into_iter().chain(others.map(|(word, ..)| word.to_owned())).reduce(|all, next| format!("{all}, {next}"))
}

/// Whether the leader only recorded an empty endpoint, the start of a job, or what it must remember. SwarmKit writes
/// none of these.
fn is_bookkeeping(before: &Service, after: &Service) -> bool {
    let remembers = (before.rollout, before.last_move, before.movable, &before.former_addresses)
        != (after.rollout, after.last_move, after.movable, &after.former_addresses);
    let is_noted = remembers && (&before.update_status, &before.endpoint) == (&after.update_status, &after.endpoint);
    let is_empty = after.endpoint.as_ref().is_some_and(|it| it.ports.is_empty() && it.vips.is_empty());
    (before.spec_version, before.previous_spec_version) == (after.spec_version, after.previous_spec_version)
        && ((before.endpoint.is_none() && is_empty) || before.job_status != after.job_status || is_noted)
}

/// Builds a volume event.
pub(crate) fn volume(name: &str, action: &str, now: Timestamp) -> types::Event {
    let attributes = Labels::from([("driver".to_owned(), "local".to_owned())]);
    let event = local("volume", action, name.to_owned(), String::new(), attributes, now);
    types::Event { status: String::new(), id: String::new(), ..event }
}

/// Converts an event of a local container or image.
pub(crate) fn runtime_event(change: RuntimeEvent, now: Timestamp) -> types::Event {
    match change {
        RuntimeEvent::Container(one, act) => container(&one, &action(&act), &more(&act), now),
        RuntimeEvent::Image(name, act) => {
            let action = match act {
                ImageAction::Pulled => "pull",
                ImageAction::Loaded => "load",
                ImageAction::Tagged => "tag",
                ImageAction::Untagged => "untag",
            };
            let name = mesh_images::familiar(&name);
            let untied = name.split('@').next().unwrap_or_default();
            let plain = untied.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(untied, |(of, _)| of);
            let attributes = Labels::from([("name".to_owned(), plain.to_owned())]);
            local("image", action, name, String::new(), attributes, now)
        }
    }
}

/// Builds a container event. Its attributes are the labels, image and name, plus `more`.
pub(crate) fn container(one: &Status, action: &str, more: &[(&str, String)], now: Timestamp) -> types::Event {
    let mut attributes = one.labels.clone();
    attributes.insert("image".to_owned(), one.image.clone());
    attributes.insert("name".to_owned(), one.name.clone());
    attributes.extend(more.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
    local("container", action, one.id.to_string(), one.image.clone(), attributes, now)
}

/// Builds the `connect` or `disconnect` event of the network with this id and name.
pub(crate) fn attachment(container: &Status, action: &str, id: String, name: &str, now: Timestamp) -> types::Event {
    let driver = match name {
        "bridge" | "host" => name,
        "none" => "null",
        _ => "overlay",
    };
    let attributes = [("container", container.id.0.as_str()), ("name", name), ("type", driver)];
    let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    let event = local("network", action, id, String::new(), attributes, now);
    types::Event { status: String::new(), id: String::new(), ..event }
}

/// Builds a local-scope event, with the legacy fields that clients before API 1.22 read.
fn local(kind: &str, action: &str, id: String, from: String, attributes: Labels, now: Timestamp) -> types::Event {
    types::Event {
        status: action.to_owned(),
        id: id.clone(),
        from,
        kind: kind.to_owned(),
        action: action.to_owned(),
        actor: types::Actor { id, attributes, ..types::Actor::default() },
        scope: "local".to_owned(),
        time: now.as_second(),
        time_nano: i64::try_from(now.as_nanosecond()).unwrap_or(i64::MAX),
        ..types::Event::default()
    }
}

fn action(act: &ContainerAction) -> String {
    let word = match act {
        ContainerAction::Created => "create",
        ContainerAction::Started => "start",
        ContainerAction::Killed(_) => "kill",
        ContainerAction::Died(_) => "die",
        ContainerAction::Stopped => "stop",
        ContainerAction::Removed => "destroy",
        ContainerAction::Health(Health::Healthy) => "health_status: healthy",
        ContainerAction::Health(Health::Unhealthy { .. }) => "health_status: unhealthy",
        ContainerAction::Health(Health::Starting) => "health_status: starting",
        ContainerAction::Health(Health::None) => "health_status: none",
    };
    word.to_owned()
}

fn more(act: &ContainerAction) -> Vec<(&'static str, String)> {
    match act {
        ContainerAction::Killed(signal) => {
            let number = mesh_model::signal::parse(signal).map(|number| number.to_string());
            vec![("signal", number.unwrap_or_else(|_| signal.clone()))]
        }
        ContainerAction::Died(code) => vec![("exitCode", code.to_string())],
        ContainerAction::Created
        | ContainerAction::Started
        | ContainerAction::Stopped
        | ContainerAction::Removed
        | ContainerAction::Health(_) => Vec::new(),
    }
}

fn named(object: &AnyObject) -> Option<(&'static str, String, String)> {
    match object {
        AnyObject::Service(service) => Some(("service", service.id.to_string(), service.spec.annotations.name.clone())),
        AnyObject::Node(node) => Some(("node", node.id.to_string(), node.name().to_owned())),
        AnyObject::Network(network) => Some(("network", network.id.to_string(), network.spec.annotations.name.clone())),
        AnyObject::Secret(secret) => Some(("secret", secret.id.to_string(), secret.spec.annotations.name.clone())),
        AnyObject::Config(config) => Some(("config", config.id.to_string(), config.spec.annotations.name.clone())),
        AnyObject::Task(_)
        | AnyObject::Cluster(_)
        | AnyObject::PushedImage(_)
        | AnyObject::Revision(_)
        | AnyObject::Deployment(_)
        | AnyObject::ImportGroup(_)
        | AnyObject::Certificate(_)
        | AnyObject::DeploymentPart(_)
        | AnyObject::Volume(_)
        | AnyObject::VolumeMove(_) => None,
    }
}

/// Adds `KEY.new` and `KEY.old` for each changed attribute.
fn changed_attributes(attributes: &mut Labels, before: &[(&str, String)], after: &[(&str, String)]) {
    for ((key, old), (_, new)) in before.iter().zip(after).filter(|(before, after)| before != after) {
        attributes.insert(format!("{key}.new"), new.clone());
        if !old.is_empty() {
            attributes.insert(format!("{key}.old"), old.clone());
        }
    }
}

fn of_node(node: &Node) -> [(&'static str, String); 6] {
    let tunnel = node.reported_problems().find(|problem| problem.kind == mesh_model::problem::TUNNEL);
    let reachability = node.manager.as_ref().map_or("", |manager| convert::reachability(manager.reachability));
    let leader = node.manager.as_ref().map(|manager| manager.leader.to_string()).unwrap_or_default();
    [
        ("state", convert::node_state(node.status.state).to_owned()),
        ("role", convert::role_name(node.spec.role).to_owned()),
        ("availability", convert::availability_name(node.spec.availability).to_owned()),
        ("reachability", reachability.to_owned()),
        ("leader", leader),
        ("tunnel", tunnel.map(|problem| problem.message.clone()).unwrap_or_default()),
    ]
}

fn of_service(service: &Service) -> [(&'static str, String); 3] {
    let replicas = service.replicas().map(|replicas| replicas.to_string()).unwrap_or_default();
    let update = service.update_status.as_ref().map_or("", |status| convert::update_state(status.state));
    [("replicas", replicas), ("image", service.spec.task.container.image.clone()), ("updatestate", update.to_owned())]
}
