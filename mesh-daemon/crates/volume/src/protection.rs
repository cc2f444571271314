//! Decides which volumes a node must not remove.

use mesh_model::home::Policy;
use mesh_model::id::NodeId;
use mesh_model::node::Node;
use mesh_model::service::Service;
use mesh_model::volume::{Claim, ClaimState, Contents, Protection, Protections, Use};
use mesh_store::node_matches;

use super::Registry;
use super::slot::count;

impl Registry {
    /// Those of a node's volumes with these names that it must keep.
    #[must_use]
    pub fn protections(&self, node: NodeId, names: &[String]) -> Protections {
        names.iter().filter_map(|name| Some((name.clone(), self.protection(node, name)?))).collect()
    }

    fn protection(&self, node: NodeId, name: &str) -> Option<Protection> {
        if let Some(service) = self.standby_user(node, name) {
            return Some(Protection::Latest(service));
        }
        let record = self.on(node, name);
        let mut claims = record.into_iter().flat_map(|volume| self.current_claims(volume));
        if let Some(claim) = claims.find(|claim| claim.state != ClaimState::Diverged) {
            return Some(Protection::Latest(claim.user.service.clone()));
        }
        let is_superseded = |state| matches!(state, ClaimState::Left | ClaimState::Diverged);
        let has_diverged = record.is_some_and(|volume| self.current_claims(volume).next().is_some());
        // The claim of a reader says nothing of which copy is the latest.
        let can_write = |claim: &Claim| claim.contents != Some(Contents::Untouched);
        let is_outdated = record.is_some_and(|volume| {
            volume.claims.iter().all(|claim| is_superseded(claim.state)) && volume.claims.iter().any(can_write)
        });
        // The store knows no place of a global service, of one that has yet to run, or for sure of one that was restored.
        let has_known_home = self.named(name).any(|volume| {
            let is_of_writer = |claim: &Claim| claim.state.is_held() && !claim.state.is_in_doubt() && can_write(claim);
            self.nodes().get(volume.node).is_some() && self.current_claims(volume).any(is_of_writer)
        });
        let node = self.nodes().get(node)?;
        let may_need = |service: &Service| {
            if service.spec.mode.is_global() {
                node_matches(node, &service.spec.task.placement.constraints)
            } else {
                !has_diverged && (!has_known_home && !is_outdated || is_named_by_node(service))
            }
        };
        match self.services().iter().find(|service| mounts(service, node, name) && may_need(service)) {
            Some(service) => Some(Protection::Latest(service.spec.annotations.name.clone())),
            None => (has_diverged || is_outdated).then_some(Protection::Superseded),
        }
    }
}

/// The claims of such a service have the template in place of the name.
fn is_named_by_node(service: &Service) -> bool {
    service.spec.task.container.mounts.iter().any(|mount| mount.source.contains(".Node."))
}

/// Whether a service that has not said `ignore` mounts the volume of this name on this node.
fn mounts(service: &Service, node: &Node, name: &str) -> bool {
    const HOSTNAME: &str = "{{.Node.Hostname}}";
    // A source keeps the name that its host had before it was renamed, and only the node knows that one.
    let is_name = |spelled: String| match spelled.split_once(HOSTNAME) {
        Some((before, after)) => {
            name.starts_with(before) && name.ends_with(after.rsplit(HOSTNAME).next().unwrap_or(after))
        }
        None => spelled == name,
    };
    let is_it = |source: &str| {
        let slots = if service.spec.mode.is_global() { 0..=0 } else { 1..=count(service).max(1) };
        let spelled = |slot| {
            let user = Use { service: service.spec.annotations.name.clone(), slot, ..Use::default() };
            let source = user.spell(source).replace("{{.Service.ID}}", &service.id.to_string());
            source.replace("{{.Node.ID}}", &node.id.to_string())
        };
        match source.split_once("{{") {
            Some((prefix, _)) => name.starts_with(prefix) && slots.map(spelled).any(is_name),
            None => source == name,
        }
    };
    let mut named = service.spec.task.container.mounts.iter().filter(|mount| mount.is_passed_on());
    named.any(|mount| is_it(&mount.source)) && Policy::of(&service.spec.annotations.labels).is_some()
}
