//! Checks the last deployment of each stack.

use mesh_base::finding::Finding;
use mesh_control::deployments::latest;
use mesh_model::service::STACK_LABEL;
use mesh_store::Tables;

use crate::types::{self, DeploymentState};

/// The deployments that are under way, and those that have left half a release which nobody has touched since.
pub(super) fn findings(view: &Tables) -> impl Iterator<Item = Finding> {
    latest(view).filter_map(|types::Deployment { id, stack, state, pending, left, .. }| {
        let version = view.deployments().get(id.parse().ok()?)?.meta.version;
        let word = types::word(state).replace('_', " ");
        let has_services =
            view.services().iter().any(|service| service.spec.annotations.labels.get(STACK_LABEL) == Some(&stack));
        let is_left = |name: &&String| {
            has_services && view.services().named(name).is_none_or(|service| service.spec_version < version)
        };
        let is_untouched =
            |name: &String| view.services().named(name).is_some_and(|service| service.spec_version <= version);
        let left = Vec::from_iter(left.into_iter().filter(is_untouched));
        let (found, other) = match state {
            DeploymentState::Paused => {
                (format!("that of stack {stack} is paused, because the swarm was restored"), "cancel")
            }
            _ if !state.is_final() => {
                return Some(Finding::ok("deployment", format!("that of stack {stack} is {word}")));
            }
            DeploymentState::Superseded => return None,
            _ if !left.is_empty() => {
                let failed = format!("that of stack {stack} has ended as {word}, and these services keep its release");
                (format!("{failed}: {}", left.join(", ")), "rollback")
            }
            _ => (
                format!(
                    "that of stack {stack} has ended as {word} before {} got its spec",
                    pending.iter().find(is_left)?
                ),
                "rollback",
            ),
        };
        Some(Finding::warning(
            "deployment",
            found,
            format!("see `meshctl stack watch {stack}`; deploy again, or run `meshctl stack {other} {stack}`"),
        ))
    })
}
