//! What is wrong with the update of a service, and what one has left behind, for `doctor` and `explain`.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::SignedDuration;
use mesh_base::finding::{Finding, Level};
use mesh_model::service::{STACK_LABEL, UpdateState};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{former_volume, is_current};

use super::service_findings::{CHECK, Examined, MAX_LISTED, START_TIMEOUT, last_end, listed};

/// The scheduler's verdict on a new task counts after so long: its predecessor may have to make room.
const PLACEMENT_TIMEOUT: SignedDuration = SignedDuration::from_secs(5);

impl Examined<'_> {
    /// A new task that does not start, while the one that it is to replace keeps the count full.
    pub(super) fn stall(&self) -> Option<Finding> {
        let is_unplaced = |task: &Task| task.status.state == TaskState::Pending && !task.status.err.is_empty();
        let is_stalled = |task: &&Arc<Task>| {
            let mut slot =
                self.serving().filter(|it| it.slot == task.slot && (it.slot != 0 || it.node_id == task.node_id));
            let timeout = if is_unplaced(task) && slot.next().is_some() { PLACEMENT_TIMEOUT } else { START_TIMEOUT };
            self.age(task) > timeout
        };
        let task = self.starting().filter(is_stalled).max_by_key(|task| is_unplaced(task))?;
        let (cause, mut fix) = if task.status.err.is_empty() { self.slowness(task) } else { self.cause(task) };
        let held = [
            ("port already in use", "that port"),
            ("max replicas per node", "its place on the node"),
            ("insufficient resources", "its reservation"),
        ];
        let reserves = self.serving().any(|old| old.spec.resources.reservations != Default::default());
        let held = held.iter().take(if reserves { 3 } else { 2 }).find(|(error, _)| task.status.err.contains(error));
        if let Some((_, held)) = held.filter(|_| is_unplaced(task) && task.starts_first) {
            let command = format!("meshctl service update --force --update-order stop-first {}", self.name());
            fix = format!("with start-first the old task keeps {held}: make room for both, or run `{command}`");
        }
        let what =
            if self.is_updating() { "its update hangs, and the old tasks serve" } else { "a new task does not start" };
        let level = if self.is_updating() && is_unplaced(task) { Level::Broken } else { Level::Warning };
        Some(Finding { level, ..Finding::warning(CHECK, format!("{}: {what}; {cause}", self.name()), fix) })
    }

    fn is_updating(&self) -> bool {
        let state = self.service.update_status.as_ref().map(|status| status.state);
        matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted))
    }

    pub(super) fn update(&self) -> Option<Finding> {
        let status = self.service.update_status.as_ref()?;
        // The failures of the former spec may be what the update mends.
        let is_paused = matches!(status.state, UpdateState::Paused | UpdateState::RollbackPaused);
        let is_new = |task: &&Arc<Task>| !is_paused || task.spec == self.service.spec.task;
        let new = self.all_tasks().filter(is_new);
        let failed = new.clone().filter(|task| self.has_crashed(task)).max_by_key(|task| task.status.timestamp);
        let cause = failed.map(|task| format!("; {}", self.cause(task).0)).unwrap_or_default();
        let name = self.name();
        let what = match status.state {
            UpdateState::RollbackCompleted
                if failed.is_some_and(|task| {
                    task.spec != self.service.spec.task && self.is_recent(task.status.timestamp)
                }) =>
            {
                return Some(Finding::warning(
                    CHECK,
                    format!("{name}: its update was rolled back{cause}"),
                    "the former spec runs: correct the new one before you deploy it again",
                ));
            }
            UpdateState::Paused => "update",
            UpdateState::RollbackPaused => "rollback",
            UpdateState::Updating | UpdateState::RollbackStarted => {
                let old = self.serving().filter(|task| !is_current(self.view, self.service, task)).count();
                return Some(Finding::ok(CHECK, format!("{name} is being updated, with {old} of its old tasks left")));
            }
            UpdateState::Completed | UpdateState::RollbackCompleted => return None,
        };
        if failed.is_none() && new.clone().any(|it| it.status.state == TaskState::Complete) {
            let found =
                format!("{name}: its {what} is paused, since a new task has exited with 0 within the monitor time");
            let command = format!("meshctl service update -d --force --update-failure-action continue {name}");
            return Some(Finding::warning(CHECK, found, format!("if it is meant to end, run `{command}`")));
        }
        if failed.is_some() && self.slots().all(|slot| self.has_recovered(slot)) {
            let found = format!("{name}: its {what} is paused by a failure that has passed{cause}");
            return Some(Finding::warning(CHECK, found, "to go on, deploy the same spec again"));
        }
        // Another rollback would lead to the spec that has failed first.
        let fix = if let Some(volume) = former_volume(self.view, self.service) {
            format!("deploy a corrected spec: a rollback would return to {volume}, which lacks what was written since")
        } else if status.state == UpdateState::Paused && self.has_working_previous_spec() {
            format!("deploy a corrected spec, or run `meshctl service rollback {name}`")
        } else if let Some(stack) = self.service.spec.annotations.labels.get(STACK_LABEL) {
            format!("deploy a corrected spec, or one that has worked: see `meshctl stack history {stack}`")
        } else {
            "deploy a corrected spec, or one that has worked".to_owned()
        };
        Some(Finding::broken(CHECK, format!("{name}: its {what} is paused{cause}"), fix))
    }

    /// Whether the present spec has not failed in a slot, or has since run steadily or ended well there, as a migration does.
    fn has_recovered(&self, mut slot: Vec<&Task>) -> bool {
        slot.retain(|task| task.spec == self.service.spec.task);
        last_end(&slot).is_none_or(|task| !self.has_crashed(task))
            || slot.iter().any(|task| self.is_running(task) && self.is_steady(task))
    }

    /// After a second change, such as of its scale, the previous spec is that of the failed update.
    fn has_working_previous_spec(&self) -> bool {
        let Some(previous) = self.service.previous_spec.as_ref().filter(|it| it.task != self.service.spec.task) else {
            return false;
        };
        let has_it = |task: &&Arc<Task>| task.spec == previous.task;
        let old = Vec::from_iter(self.serving().filter(|task| !is_current(self.view, self.service, task)));
        let has_failed = self.all_tasks().filter(has_it).any(|task| self.has_crashed(task));
        old.iter().all(has_it) && (!has_failed || old.iter().any(|task| self.is_steady(task)))
    }

    /// Tasks that run different images, outside an update. One tag may stand for other images on other nodes.
    pub(super) fn images(&self) -> Option<Finding> {
        if self.is_updating() {
            return None;
        }
        let mut by_architecture = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
        for task in self.serving() {
            let Some(inspection) = self.inspections.get(&task.id) else { continue };
            let architecture =
                self.node(task).and_then(|it| it.description.as_ref()).map(|it| &it.platform.architecture);
            let image = &task.spec.container.image;
            let id = image.split_once('@').map_or(inspection.image_id.as_str(), |(_, digest)| digest);
            by_architecture.entry(architecture).or_default().entry(id).or_default().push(task);
        }
        let describe = |(id, tasks): (&str, Vec<&Arc<Task>>)| {
            let image = tasks.first().and_then(|it| it.spec.container.image.split('@').next()).unwrap_or_default();
            let id: String = id.trim_start_matches("sha256:").chars().take(12).collect();
            format!("{image} ({id}) in {}", listed(tasks.iter().map(|task| self.label(task))))
        };
        let images = by_architecture.into_values().find(|images| images.len() > 1)?;
        let images: Vec<_> = images.into_iter().take(MAX_LISTED).map(describe).collect();
        let fix = "deploy one image: from a registry, or with `meshctl image push`, which pin it to its digest";
        Some(Finding::warning(CHECK, format!("{} runs different images: {}", self.name(), images.join("; ")), fix))
    }
}
