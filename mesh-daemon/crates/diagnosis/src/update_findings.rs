//! What is wrong with the update of a service, and what one has left behind, for `doctor` and `explain`.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_base::finding::Finding;
use mesh_deployment::condition::{Pause, is_unplaced};
use mesh_model::reason::Filter;
use mesh_model::service::{STACK_LABEL, UpdateState};
use mesh_model::task::Task;
use mesh_store::is_current;
use mesh_volume::former_volume;

use super::service_findings::{CHECK, Examined, MAX_LISTED, listed};

impl Examined<'_> {
    /// A new task that does not start, while the one that it is to replace keeps the count full.
    pub(super) fn stall(&self) -> Option<Finding> {
        let task = self.stalled()?;
        let (cause, mut fix) = if task.status.reason().is_none() { self.slowness(task) } else { self.cause(task) };
        let held = [
            (Filter::HostPorts, "that port"),
            (Filter::MaxReplicas, "its place on the node"),
            (Filter::Resources, "its reservation"),
        ];
        let reserves = self.serving().any(|old| old.spec.resources.reservations != Default::default());
        let held = held
            .iter()
            .take(if reserves { 3 } else { 2 })
            .find(|(filter, _)| task.status.reason().is_some_and(|reason| reason.has_filter(*filter)));
        if let Some((_, held)) = held.filter(|_| is_unplaced(task) && task.starts_first) {
            let command = format!("meshctl service update --force --update-order stop-first {}", self.name());
            fix = format!("with start-first the old task keeps {held}: make room for both, or run `{command}`");
        }
        let what =
            if self.is_updating() { "its update hangs, and the old tasks serve" } else { "a new task does not start" };
        Some(self.finding(format!("{}: {what}; {cause}", self.name()), fix))
    }

    /// What is wrong with the update of the service.
    pub fn update(&self) -> Option<Finding> {
        let status = self.service.update_status.as_ref()?;
        let pause = self.pause();
        let failed = self.last_crash(|task| pause.is_none() || self.is_current(task));
        let cause = failed.map(|task| self.cause(task)).map(|(cause, _fix)| format!("; {cause}")).unwrap_or_default();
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
        if pause == Some(Pause::Passed) {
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
        Some(self.finding(format!("{name}: its {what} is paused{cause}"), fix))
    }

    /// Whether the previous spec works. After a second change, such as of the scale, the previous spec is that of the failed update.
    fn has_working_previous_spec(&self) -> bool {
        let Some(previous) =
            self.service.previous_spec.as_ref().filter(|previous| previous.task != self.service.spec.task)
        else {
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
            let architecture = self
                .node(task)
                .and_then(|node| node.description.as_ref())
                .map(|description| &description.platform.architecture);
            let image = &task.spec.container.image;
            let id = image.split_once('@').map_or(inspection.image_id.as_str(), |(_, digest)| digest);
            by_architecture.entry(architecture).or_default().entry(id).or_default().push(task);
        }
        let describe = |(id, tasks): (&str, Vec<&Arc<Task>>)| {
            let image = tasks.first().and_then(|task| task.spec.container.image.split('@').next()).unwrap_or_default();
            let id: String = id.trim_start_matches("sha256:").chars().take(12).collect();
            format!("{image} ({id}) in {}", listed(tasks.iter().map(|task| self.label(task))))
        };
        let images = by_architecture.into_values().find(|images| images.len() > 1)?;
        let images: Vec<_> = images.into_iter().take(MAX_LISTED).map(describe).collect();
        let fix = "deploy one image: from a registry, or with `meshctl image push`, which pin it to its digest";
        Some(Finding::warning(CHECK, format!("{} runs different images: {}", self.name(), images.join("; ")), fix))
    }
}
