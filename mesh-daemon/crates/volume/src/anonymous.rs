//! Finds the lone replicas whose data is in anonymous volumes, which only a successor on the same node inherits.

use mesh_model::home::Policy;
use mesh_model::id::NodeId;
use mesh_model::task::Task;
use mesh_model::volume::Contents;

use super::Registry;
use super::doubt::Notice;

impl Registry {
    /// The targets of a lone replica's anonymous volumes with files. Beside a named volume with files, those hold only what the image
    /// has installed.
    pub(crate) fn anonymous_data<'a>(&self, task: &'a Task) -> &'a [String] {
        let Some(container) = task.status.container.as_ref().filter(|it| !it.anonymous_data.is_empty()) else {
            return &[];
        };
        let service = task.service_id.and_then(|id| self.services().get(id));
        let is_kept = service.is_some_and(|service| {
            service.replicas() == Some(1)
                && Policy::of(&service.spec.annotations.labels).is_some_and(Policy::keeps_data)
        });
        let mut named = task.data_mounts().filter(|mount| mount.is_passed_on());
        let has_named_files = named.any(|mount| task.contents_at(&mount.target) == Some(Contents::Files));
        if is_kept && !has_named_files { &container.anonymous_data } else { &[] }
    }

    /// The notice of a task that goes to this node, if its predecessor has such data on another.
    pub(crate) fn left_anonymous(&self, task: &Task, node: NodeId) -> Option<Notice> {
        let predecessor = task.predecessor.filter(|predecessor| predecessor.node != node)?;
        let target = self.anonymous_data(self.tasks().get(predecessor.task)?).first()?.clone();
        let node =
            self.nodes().get(predecessor.node).map_or_else(|| predecessor.node.to_string(), |it| it.name().to_owned());
        Some(Notice::Anonymous { target, node })
    }
}
