//! When a task may follow its predecessors in a slot. The node checks this again for those that it runs itself.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_model::container::ContainerSpec;
use mesh_model::home::{DATA_LABELS, Policy};
use mesh_model::id::TaskId;
use mesh_model::meta::Labels;
use mesh_model::node::NodeState;
use mesh_model::places::Places;
use mesh_model::service::{Service, discovery_time};
use mesh_model::standby::STANDBY_LABEL;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::Tables;

use super::slot::{Slot, SlotId, is_finished, is_live, later, takes_over};
use super::{Action, Context, Plan, is_lost};

/// The time that a node gets for a stop besides the task's own waits: for the drain, SIGKILL and the report.
const STOP_TIMEOUT: Duration = Duration::from_mins(1);

/// When a task that waits in `Ready` may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Start {
    /// Now.
    Now,
    /// At this time, unless its slot changes first.
    At(Timestamp),
    /// Once this predecessor has ended, or its node is lost.
    After(TaskId),
}

impl Context<'_> {
    /// A replacement starts once its predecessors have stopped, and after the restart delay if the last one exited by
    /// itself. There is no delay after the loss of a node.
    pub(super) fn start(&self, service: &Service, slot: &Slot, task: &Task) -> Start {
        // A task that has kept an earlier spec also follows the cancelled tasks of later ones.
        let cancelled = slot.tasks.iter().filter(|other| !is_live(other));
        let before = slot.before(task).chain(cancelled).chain(self.namesakes(service, slot.slot_id));
        // A live one that has ended may be restarted.
        let before = before.filter(|before| is_live(before) || may_run(self.view, before));
        let stopped = before.map(|before| self.given_up(service, before, task));
        let writer = self.writers(service, task).next().map(|writer| self.given_up(service, writer, task));
        // It is the reason to tell users: the slot's old task stays because of it.
        if let Some(after @ Start::After(_)) = writer {
            return after;
        }
        match stopped.chain(writer).chain([Start::At(self.delayed(slot, task))]).max() {
            Some(Start::At(time)) if time <= self.now => Start::Now,
            start => start.unwrap_or(Start::Now),
        }
    }

    /// The end of a task's restart delay.
    pub(super) fn delayed(&self, slot: &Slot, task: &Task) -> Timestamp {
        let last =
            slot.before(task).last().filter(|it| it.job_iteration == task.job_iteration).map(|it| it.status.state);
        let has_exited = matches!(last, Some(TaskState::Complete | TaskState::Failed | TaskState::Rejected));
        // If the clock was set back, the elapsed time is unknown: skip the delay.
        let is_due = has_exited && task.meta.created_at <= self.now;
        if is_due { later(task.meta.created_at, task.spec.restart.delay) } else { self.now }
    }

    /// Whether a new task has one to wait for.
    pub(super) fn is_occupied(&self, service: &Service, slot_id: SlotId, task: &Task) -> bool {
        let own = self.slots.get(&slot_id).into_iter().flat_map(|slot| &slot.tasks);
        let mut before = own.chain(self.namesakes(service, slot_id)).chain(self.writers(service, task));
        before.any(|task| may_run(self.view, task))
    }

    /// When `task` stops waiting for a predecessor that does not end. One that may write files is never given up, and
    /// neither is one that nobody has told to stop: it is live, or its daemon is away.
    fn given_up(&self, service: &Service, before: &Task, task: &Task) -> Start {
        let asked = task.meta.created_at.min(self.now);
        if task.starts_first {
            return Start::At(later(asked, STOP_TIMEOUT));
        }
        let node = before.node_id.and_then(|node| self.view.nodes().get(node));
        match node.filter(|node| node.status.state == NodeState::Ready) {
            Some(node) if !before.spec.container.writes_shared_files() && !is_live(before) => {
                let told = asked.max(node.status.since.unwrap_or(asked)).max(before.meta.updated_at.min(self.now));
                // It has one grace period for its requests, and one after its signal.
                let ([_, discovery], grace) =
                    (discovery_time(&service.spec.annotations.labels), before.spec.container.stop_grace());
                Start::At([discovery, grace, grace, STOP_TIMEOUT].into_iter().fold(told, later))
            }
            Some(_) | None => Start::After(before.id),
        }
    }

    /// Whether the old tasks of a slot make way for this one now.
    pub(super) fn is_due(&self, service: &Service, task: &Task) -> bool {
        takes_over(self.view, task) && (task.status.state == TaskState::Running || !self.is_held_up(service, task))
    }

    /// Whether the task has to wait for another service, which may never make way.
    pub(super) fn is_held_up(&self, service: &Service, task: &Task) -> bool {
        self.writers(service, task).next().is_some()
    }

    /// The tasks that a removed service with the same name has in the slot.
    fn namesakes(&self, service: &Service, slot_id: SlotId) -> impl Iterator<Item = &Arc<Task>> {
        let all = service.spec.task.container.writes_shared_files().then(|| &self.inherited(service).namesakes);
        all.into_iter().flatten().filter(move |task| match slot_id {
            SlotId::Slot(number) => task.slot == number,
            SlotId::Node(node) => task.node_id == Some(node),
        })
    }

    /// The tasks of other services that have left a place to this task, and may still write there.
    fn writers(&self, service: &Service, task: &Task) -> impl Iterator<Item = &Arc<Task>> {
        let places = places_of(self.view, task, &task.spec.container);
        let left = (!places.0.is_empty()).then(|| &self.inherited(service).left);
        // Until the task has a node, a template that names the node may become any place.
        let is_open = task.node_id.is_none() && task.spec.container.places().depend_on_node();
        let is_in_the_way = move |(writer, place): &&(Arc<Task>, Places)| {
            (is_open || place.overlap(&places)) && !self.has_shared(&task.spec.container, writer, place)
        };
        left.into_iter().flatten().filter(is_in_the_way).map(|(writer, _)| writer)
    }

    /// Whether a container like this one has run there beside `writer`. They share the place on purpose, as a socket of the
    /// host, so a restart does not depend on the other service. A changed container may use the place in another way.
    fn has_shared(&self, container: &ContainerSpec, writer: &Task, place: &Places) -> bool {
        self.slots.values().flat_map(|slot| &slot.tasks).filter(|task| task.has_written()).any(|own| {
            let was_beside = !is_finished(own) || own.status.timestamp >= writer.meta.created_at;
            was_beside && own.spec.container == *container && places_of(self.view, own, container).overlap(place)
        })
    }

    /// Finding them takes a scan, so only tasks that write files look for them.
    fn inherited(&self, service: &Service) -> &Inherited {
        self.inherited.get_or_init(|| {
            let mut all = Inherited::default();
            let is_other =
                |task: &&Arc<Task>| task.one_off.is_some() || task.service_id.is_some_and(|id| id != service.id);
            for task in self.view.tasks().iter().filter(is_other) {
                if task.one_off.is_none() && task.service_name == service.spec.annotations.name {
                    all.namesakes.push(Arc::clone(task));
                }
                if is_live(task) || may_run(self.view, task) {
                    let places = left_behind(self.view, task).0.into_iter();
                    all.left.extend(places.map(|place| (Arc::clone(task), Places(vec![place]))));
                }
            }
            all
        })
    }
}

/// The tasks of other services that a service's new tasks may have to wait for.
#[derive(Default)]
pub(super) struct Inherited {
    /// Those of removed services with the same name, each of which holds up its slot.
    namesakes: Vec<Arc<Task>>,
    /// Those that may still write to a place which their service has left, once for each place.
    left: Vec<(Arc<Task>, Places)>,
}

/// Tells the nodes which of their live tasks are at a place that the service has left, and which [`DATA_LABELS`] they have.
pub(super) fn plan<'a>(view: &Tables, service: &Service, slots: impl Iterator<Item = &'a Slot>, plan: &mut Plan) {
    for task in slots.flat_map(Slot::live) {
        let is_left = task.spec_version != service.spec_version && !left_behind(view, task).0.is_empty();
        if is_left != task.is_left_behind {
            plan.actions.push(Action::LeaveBehind { task: task.id, is_left });
        }
        let labels = &service.spec.annotations.labels;
        let meaning = |labels: &Labels| (Policy::of(labels), labels.contains_key(STANDBY_LABEL));
        if meaning(&task.service_labels) != meaning(labels) {
            let of_data = DATA_LABELS.iter().filter_map(|name| Some(((*name).to_owned(), labels.get(*name)?.clone())));
            plan.actions.push(Action::Relabel { task: task.id, labels: of_data.collect() });
        }
    }
}

/// The places at which its service no longer wants a task: after a removal, a scaling or an update of mounts. A one-off container
/// that has to write alone keeps tasks from its places in the same way.
pub(crate) fn left_behind(view: &Tables, task: &Task) -> Places {
    if task.one_off.is_some_and(|one_off| one_off.is_sole_writer) {
        return places_of(view, task, &task.spec.container);
    }
    let Some(id) = task.service_id.filter(|_| task.spec.container.writes_shared_files()) else {
        return Places::default();
    };
    let service = view.services().get(id).filter(|_| task.desired_state < TaskState::Remove);
    let kept = service.map_or_else(Places::default, |service| {
        let (container, labels) = (&service.spec.task.container, &service.spec.annotations.labels);
        // A template may name a label.
        let relabelled =
            (task.service_labels != *labels).then(|| Task { service_labels: labels.clone(), ..task.clone() });
        places_of(view, relabelled.as_ref().unwrap_or(task), container)
    });
    let own = places_of(view, task, &task.spec.container);
    Places(own.0.into_iter().filter(|place| !kept.0.contains(place)).collect())
}

/// The places that `task` has with this container.
fn places_of(view: &Tables, task: &Task, container: &ContainerSpec) -> Places {
    let node = task.node_id.and_then(|node| view.nodes().get(node));
    container.places().expand(task, node.and_then(|node| node.description.as_ref()))
}

/// Whether the task may have processes on a node that can be asked to stop them.
fn may_run(view: &Tables, task: &Task) -> bool {
    !is_finished(task) && !is_lost(view, task)
}
