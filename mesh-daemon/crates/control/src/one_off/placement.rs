//! Where a one-off container runs, and whether it may write there.

use std::sync::Arc;

use jiff::Timestamp;
use mesh_model::home::Policy;
use mesh_model::id::NodeId;
use mesh_model::node::{Node, NodeState};
use mesh_model::places::Places;
use mesh_model::service::{Service, UpdateOrder};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Key, Tables, node_matches};
use mesh_volume::{Need, Question, Registry, Slot, Survey};

use crate::{Error, find};

/// A service, and the slot whose volumes the container gets.
pub struct Target {
    pub(super) service: Arc<Service>,
    /// 0 for a global service.
    pub(super) slot: u64,
}

/// What the nodes have to be asked before a container is created for `name`. None if the store knows enough.
pub fn question(view: &Tables, name: &str) -> Result<Option<Question>, Error> {
    let target = Target::find(view, name)?;
    let slot = Slot::of_service(&target.service, target.slot);
    let slot = slot.filter(|slot| mesh_volume::need(&target.registry(view), slot) != Need::Nothing);
    Ok(slot.map(|slot| Question { prefixes: slot.volumes().cloned().collect(), homes: Vec::new() }))
}

impl Target {
    /// Reads `SERVICE` or `SERVICE.SLOT`. Without a number it is the first slot that runs.
    pub(super) fn find(view: &Tables, name: &str) -> Result<Self, Error> {
        let numbered = name.rsplit_once('.').and_then(|(service, slot)| Some((service, slot.parse::<u64>().ok()?)));
        let service = find::<Service>(view, numbered.map_or(name, |(service, _)| service))?;
        let first = u64::from(!service.spec.mode.is_global());
        let slot = match numbered {
            None => running(view, &service).map(|task| task.slot).min().unwrap_or(first),
            Some((_, slot)) if first == 1 && (1..=service.replicas().unwrap_or(1).max(1)).contains(&slot) => slot,
            Some(_) => return Err(Error::not_found("replica", name)),
        };
        Ok(Self { service, slot })
    }

    /// The registry with what the service's tasks have just reported.
    fn registry(&self, view: &Tables) -> Registry {
        let mut registry = Registry::new(view);
        registry.record(self.service.id);
        registry
    }

    /// The node with the slot's data. Without data it is the one on which the slot runs or would run, so that its tasks find what is written.
    pub(super) fn node(&self, view: &Tables, found: &Survey, now: Timestamp) -> Result<NodeId, Error> {
        let name = &self.service.spec.annotations.name;
        let is_ready = |id: &NodeId| view.nodes().get(*id).is_some_and(|node| node.status.state == NodeState::Ready);
        let own = running(view, &self.service).filter(|task| task.slot == self.slot);
        let mut candidates = Vec::from_iter(own.filter_map(|task| task.node_id));
        if let Some(slot) = Slot::of_service(&self.service, self.slot) {
            let registry = self.registry(view);
            let place = mesh_volume::place(&registry, &slot, found, now)
                .map_err(|doubt| Error::bad(format!("service {name} {}", doubt.reason())))?;
            let running_at_home = place.homes.iter().find(|(home, _)| candidates.contains(home));
            match running_at_home.or(place.homes.first()) {
                Some((home, _)) if is_ready(home) => return Ok(*home),
                Some((_, host)) if place.has_files => {
                    let why = format!("the volumes of service {name} are on node {host}, which does not answer");
                    return Err(Error::bad(why));
                }
                Some(_) | None => {}
            }
            candidates.extend(registry.home_node(&slot).map(|(home, _)| home).into_iter().chain(place.preferred));
        }
        let fits =
            |node: &&Arc<Node>| node.takes_tasks() && node_matches(node, &self.service.spec.task.placement.constraints);
        let others = view.nodes().iter().filter(fits).map(|node| node.id);
        let chosen = candidates.into_iter().chain(others).find(is_ready);
        chosen.ok_or_else(|| Error::bad(format!("no node that takes tasks meets the constraints of service {name}")))
    }

    /// Whether the new task has to be the only writer of its volumes. Fails if it would not be.
    pub(super) fn check_writers(&self, view: &Tables, new: &Task) -> Result<bool, Error> {
        let spec = &self.service.spec;
        let description = new.node_id.and_then(|node| view.nodes().get(node)?.description.as_ref());
        let places = |task: &Task| -> Places { task.spec.container.places().expand(task, description) };
        let own = places(new);
        if own.0.is_empty() || spec.data_sources().next().is_none() || Policy::of(&spec.annotations.labels).is_none() {
            return Ok(false);
        }
        let may_write = |task: &&Arc<Task>| {
            !task.status.state.is_terminal() && (task.node_id.is_some() || task.desired_state <= TaskState::Running)
        };
        let on_node = new.node_id.into_iter().flat_map(|node| view.tasks().by_key(Key::Node(node)));
        let unplaced = view.tasks().by_key(Key::Service(self.service.id)).filter(|task| task.node_id.is_none());
        let writers =
            Vec::from_iter(on_node.chain(unplaced).filter(may_write).filter(|task| places(task).overlap(&own)));
        let is_replica = |task: &Task| task.service_id == Some(self.service.id);
        // The service itself shows that its files bear several writers.
        let is_shared = spec.mode.is_job()
            || spec.update().order == UpdateOrder::StartFirst
            || writers.iter().filter(|task| is_replica(task) && task.status.state == TaskState::Running).count() > 1;
        let is_sole_writer = spec.waits() || !is_shared;
        let is_in_the_way = |task: &Task| match task.one_off {
            Some(other) => other.is_sole_writer,
            None => is_sole_writer && (is_replica(task) || spec.waits() && task.is_exclusive()),
        };
        writers
            .into_iter()
            .find(|task| is_in_the_way(task))
            .map_or(Ok(is_sole_writer), |writer| Err(self.second_writer(writer)))
    }

    fn second_writer(&self, writer: &Task) -> Error {
        let (who, remedy) = match writer.one_off {
            Some(_) => ("another `meshctl run`".to_owned(), "wait for its end".to_owned()),
            None => (
                format!("service {}", writer.service_name),
                format!("use `meshctl exec`, or scale {} to 0 first", writer.service_name),
            ),
        };
        Error::bad(format!(
            "{who} writes to the volumes of {}, and a second writer could corrupt them: add --read-only-volumes, or {remedy}",
            self.service.spec.annotations.name
        ))
    }
}

fn running<'a>(view: &'a Tables, service: &Service) -> impl Iterator<Item = &'a Arc<Task>> + use<'a> {
    let tasks = view.tasks().by_key(Key::Service(service.id));
    tasks.filter(|task| task.status.state == TaskState::Running && task.desired_state == TaskState::Running)
}
