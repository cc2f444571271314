//! Checks the import of a Docker swarm.

use mesh_base::finding::Finding;
use mesh_control::import::{has_moved, is_paused, of};
use mesh_model::import::{Goal, Phase};
use mesh_store::Tables;

/// An import that is neither finished nor undone.
pub(super) fn finding(view: &Tables) -> Option<Finding> {
    let import = of(view)?;
    if view.import_groups().iter().all(|group| matches!(group.phase, Phase::Waiting | Phase::Returned)) {
        return None;
    }
    if import.goal == Goal::Import && has_moved(view) {
        return Some(Finding::ok("import", "Docker's swarm is kept until `meshctl import swarm --finish` or `--undo`"));
    }
    let option = match import.goal {
        Goal::Import => "",
        Goal::Undo => " --undo",
        Goal::Finish => " --finish",
    };
    let found =
        if is_paused(view, import) { "it is paused, because the swarm was restored" } else { "it is incomplete" };
    Some(Finding::warning("import", found, format!("run `meshctl import swarm{option}`")))
}
