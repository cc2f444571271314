//! Finds what is wrong in the store, and puts it into words. Pure.
//!
//! A consequence is no trouble of its own: a service whose node is dead appears in the line of that node, and one that a failed
//! deployment has broken in that of the deployment. The words are fixed but for names, because the error of a task may quote a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use mesh_api_types::{Condition, DeploymentState, ServiceReason, ServiceState};
use mesh_deployment::condition::{self, whereabouts};
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::node::{Availability, Node, NodeState, Role};
use mesh_model::notifications::{Cause, Reported};
use mesh_model::problem::DISK_FULL;
use mesh_model::revision::Outcome;
use mesh_model::service::{STACK_LABEL, Service};
use mesh_store::Tables;
use mesh_store::retention::revisions_of;
use mesh_volume::Registry;

use crate::{Observation, Trouble};

/// Longer than the restart of a daemon, and than an election.
pub const NODE_PATIENCE: Duration = Duration::from_secs(20);
/// Longer than the restart of a task, and than the time in which a deployment fails.
const SERVICE_PATIENCE: Duration = Duration::from_secs(30);
/// An image that is unpacked may fill a disk for a moment.
const DISK_PATIENCE: Duration = Duration::from_secs(10);
/// A copy whose node has just returned is late until its first round has ended.
const STANDBY_PATIENCE: Duration = Duration::from_secs(20);
/// The services that one line names.
const MAX_NAMED: usize = 8;

/// All that is wrong, by the leader's store.
#[must_use]
pub fn observe(view: &Tables, now: Timestamp) -> Observation {
    let mut all = Observation::default();
    let releases = add_deployments(view, &mut all);
    let mut stranded = BTreeMap::<NodeId, Vec<&str>>::new();
    for service in view.services().iter() {
        let name = service.spec.annotations.name.as_str();
        let is_reported = |node: &NodeId| view.nodes().get(*node).is_some_and(|node| is_missed(node));
        if let Some(node) = whereabouts::stranded_on(view, service).filter(is_reported) {
            stranded.entry(node).or_default().push(name);
            all.undecided.insert(Cause::Service(service.id));
        } else {
            add_service(view, service, &releases, now, &mut all);
        }
    }
    let standbys = add_standbys(view, now, &mut all);
    for node in view.nodes().iter() {
        let name = node.name_or_id();
        if is_missed(node) {
            let services = stranded.get(&node.id).map(|names| format!(" Without a task: {}.", listed(names)));
            let text = format!(
                "node {name} does not answer.{}{}",
                services.unwrap_or_default(),
                standbys.get(&node.id).map_or("", String::as_str)
            );
            all.troubles.insert(Cause::Node(node.id), trouble(&name, text, NODE_PATIENCE));
        }
        if node.status.state != NodeState::Ready {
            all.undecided.insert(Cause::Disk(node.id));
        } else if node.reported_problems().any(|problem| problem.kind == DISK_FULL) {
            let text = format!("the disk of node {name} is full.");
            all.troubles.insert(Cause::Disk(node.id), trouble(&name, text, DISK_PATIENCE));
        }
    }
    all
}

/// Returns what the line of each missed node says of standby copies.
fn add_standbys(view: &Tables, now: Timestamp, all: &mut Observation) -> BTreeMap<NodeId, String> {
    let mut of_nodes = BTreeMap::<NodeId, Vec<String>>::new();
    let is_reported = |node: &NodeId| view.nodes().get(*node).is_some_and(|node| is_missed(node));
    for status in Registry::new(view).standbys(now) {
        let (Some(slot), cause) = (&status.slot, Cause::Standby(status.volume.id)) else { continue };
        let keeper = status.copy.as_ref().map(|copy| copy.node).filter(is_reported);
        if is_reported(&status.volume.node) {
            let choice = status.choice().map(|choice| format!(" To start {slot} from its standby copy: {choice}."));
            of_nodes.entry(status.volume.node).or_default().extend(choice);
            all.undecided.insert(cause);
        } else if let Some(keeper) = keeper {
            of_nodes.entry(keeper).or_default().push(format!(" It has the standby copy of {slot}."));
            all.undecided.insert(cause);
        } else if status.is_late {
            let text = format!("the standby copy of {slot} is late. See `meshctl doctor`.");
            all.troubles.insert(cause, trouble(&slot.to_string(), text, STANDBY_PATIENCE));
        }
    }
    of_nodes.into_iter().map(|(node, sentences)| (node, sentences.into_iter().take(MAX_NAMED).collect())).collect()
}

/// A worker that the user has drained may be off. A manager is missed all the same, as a vote.
fn is_missed(node: &Node) -> bool {
    let is_retired = node.spec.availability == Availability::Drain && node.spec.role == Role::Worker;
    node.status.state != NodeState::Ready && !is_retired
}

fn trouble(name: &str, text: String, patience: Duration) -> Trouble {
    Trouble { name: name.to_owned(), occasion: String::new(), text, patience }
}

/// What the last deployments have to do with services.
#[derive(Default)]
struct Releases {
    /// The stacks whose last deployment is under way or has failed.
    unsettled: BTreeSet<String>,
    /// The services that a failed deployment has left on its release.
    left: BTreeSet<String>,
}

fn add_deployments(view: &Tables, all: &mut Observation) -> Releases {
    let mut releases = Releases::default();
    for deployment in mesh_control::deployments::latest(view) {
        let (stack, cause) = (deployment.stack, Cause::Deployment);
        let outcome = match deployment.state {
            DeploymentState::Succeeded => continue,
            DeploymentState::RolledBack => "has failed, and is rolled back.".to_owned(),
            DeploymentState::Failed if deployment.left.is_empty() => "has failed.".to_owned(),
            DeploymentState::Failed => format!("has failed. On its release: {}.", listed(&deployment.left)),
            DeploymentState::Cancelled | DeploymentState::Superseded => {
                all.undecided.insert(cause(stack));
                continue;
            }
            DeploymentState::Queued
            | DeploymentState::Preparing
            | DeploymentState::Rolling
            | DeploymentState::Verifying
            | DeploymentState::Finishing
            | DeploymentState::RollingBack
            | DeploymentState::Paused => {
                all.undecided.insert(cause(stack.clone()));
                releases.unsettled.insert(stack);
                continue;
            }
        };
        if !has_services(view, &stack) {
            continue;
        }
        let text = format!("the deployment of stack {stack} {outcome} See `meshctl stack watch {stack}`.");
        all.troubles
            .insert(cause(stack.clone()), Trouble { occasion: deployment.id, ..trouble(&stack, text, Duration::ZERO) });
        // Until a release has worked, there is none that a service could have kept.
        let has_worked = revisions_of(view, &stack).iter().any(|revision| revision.outcome == Outcome::Succeeded);
        releases.left.extend(services_of(view, &stack).filter(|_| !has_worked).map(str::to_owned));
        releases.left.extend(deployment.left);
        releases.unsettled.insert(stack);
    }
    releases
}

fn services_of<'a>(view: &'a Tables, stack: &'a str) -> impl Iterator<Item = &'a str> {
    let all = view.services().iter().map(|service| &service.spec.annotations);
    all.filter(move |it| it.labels.get(STACK_LABEL).is_some_and(|own| own == stack)).map(|it| it.name.as_str())
}

fn has_services(view: &Tables, stack: &str) -> bool {
    services_of(view, stack).next().is_some()
}

fn add_service(view: &Tables, service: &Service, releases: &Releases, now: Timestamp, all: &mut Observation) {
    let (name, condition) = (&service.spec.annotations.name, condition::of(view, service, now));
    if condition.reason == ServiceReason::RunFailed {
        let text = format!("the last run of the scheduled job {name} has failed. See `meshctl service logs {name}`.");
        all.troubles.insert(Cause::Job(service.id), trouble(name, text, Duration::ZERO));
        return;
    }
    let is_down = condition.running == 0 && has_lost_its_tasks(view, service, &condition);
    let is_deployed =
        service.spec.annotations.labels.get(STACK_LABEL).is_some_and(|stack| releases.unsettled.contains(stack));
    let is_of_release =
        [ServiceReason::CrashLoop, ServiceReason::TaskFailed, ServiceReason::GivenUp, ServiceReason::NoNode];
    let what = match condition.reason {
        reason if releases.left.contains(name) && is_of_release.contains(&reason) => None,
        ServiceReason::CrashLoop if !service.spec.mode.is_job() => Some("is in a crash loop"),
        _ if is_down => Some("has no running task"),
        _ if condition.is_paused && !is_deployed => Some("has an update that has failed, and is paused"),
        _ if condition.state.has_converged() || condition.running > 0 => return,
        _ => None,
    };
    match what {
        Some(what) => {
            let text = format!("service {name} {what}. See `meshctl service ps {name}`.");
            all.troubles.insert(Cause::Service(service.id), trouble(name, text, SERVICE_PATIENCE));
        }
        None => drop(all.undecided.insert(Cause::Service(service.id))),
    }
}

/// A new service may take its time to pull its image and to start.
fn has_lost_its_tasks(view: &Tables, service: &Service, condition: &Condition) -> bool {
    let has_given_up =
        matches!(condition.reason, ServiceReason::GivenUp | ServiceReason::Exited) && !service.spec.mode.is_job();
    let is_late = condition.state == ServiceState::Failed || !whereabouts::last_nodes(view, service).is_empty();
    has_given_up && condition.state == ServiceState::Failed || is_late && whereabouts::is_to_serve(view, service)
}

/// The line that tells the end of a trouble.
#[must_use]
pub fn ending(view: &Tables, Reported { cause, name, .. }: &Reported) -> String {
    let (node, service) = (|id: &NodeId| view.nodes().get(*id), |id: &ServiceId| view.services().get(*id));
    match cause {
        Cause::Leader => leader_is_back(name),
        Cause::Node(id) | Cause::Disk(id) if node(id).is_none() => format!("node {name} is removed."),
        Cause::Node(id) if node(id).is_some_and(|node| node.status.state != NodeState::Ready) => {
            format!("node {name} is drained, and no longer missed.")
        }
        Cause::Node(_) => format!("node {name} is back."),
        Cause::Disk(_) => format!("the disk of node {name} has room again."),
        Cause::Deployment(_) if !has_services(view, name) => format!("stack {name} is removed."),
        Cause::Deployment(_) => format!("a deployment of stack {name} has succeeded."),
        Cause::Service(id) | Cause::Job(id) if service(id).is_none() => format!("service {name} is removed."),
        Cause::Service(id) if service(id).is_some_and(|service| service.replicas() == Some(0)) => {
            format!("service {name} is scaled to 0.")
        }
        Cause::Service(_) => format!("service {name} runs again."),
        Cause::Standby(_) => format!("the standby copy of {name} is no longer late."),
        Cause::Job(_) => format!("the scheduled job {name} no longer fails."),
    }
}

/// The line that tells the end of [`Cause::Leader`] at a node.
#[must_use]
pub fn leader_is_back(node: &str) -> String {
    format!("node {node} reaches a leader again.")
}

fn listed(names: &[impl AsRef<str>]) -> String {
    let named = Vec::from_iter(names.iter().take(MAX_NAMED).map(AsRef::as_ref)).join(", ");
    match names.len().saturating_sub(MAX_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
