//! Places new volumes beside the others that services and jobs need together with them.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use mesh_model::id::NodeId;
use mesh_model::service::{STACK_LABEL, Service};
use mesh_model::volume::{ClaimState, VolumeGroup};
use mesh_store::node_matches;

use super::{Registry, Slot};

/// The docker CLI creates the services of a stack one by one, and asks a registry for each image. After this pause it is taken to be done.
const STACK_DELAY: SignedDuration = SignedDuration::from_secs(3);

/// What the services say about their volumes.
#[derive(Default)]
pub(crate) struct Links {
    /// One for each service with a named volume.
    groups: Vec<VolumeGroup>,
    /// The volumes to which any of them can write.
    written: BTreeSet<String>,
}

impl Registry {
    /// The nodes that have other volumes of a first slot's group. If there are none, those on which all its services could run.
    pub(crate) fn nodes_of_group(&self, slot: &Slot) -> Vec<NodeId> {
        if slot.user.slot > 1 || slot.volumes().next().is_none() {
            return Vec::new();
        }
        let own = VolumeGroup { volumes: slot.volumes().cloned().collect(), ..VolumeGroup::default() };
        let group = own.connected(&self.links().groups);
        let others = group.volumes.iter().filter(|name| !slot.mounts(name)).flat_map(|name| self.named(name));
        let used = others.filter(|volume| volume.claims.iter().any(|claim| claim.state != ClaimState::Left));
        let nodes = used.filter_map(|volume| self.nodes().get(volume.node));
        let placed = Vec::from_iter(nodes.filter(|node| node.takes_tasks() && slot.allows(node)).map(|node| node.id));
        if !placed.is_empty() || group.constraints.is_empty() {
            return placed;
        }
        let constraints = Vec::from_iter(group.constraints.iter().cloned());
        self.nodes().iter().filter(|node| node_matches(node, &constraints)).map(|node| node.id).collect()
    }

    /// Whether a replicated service or job can write to a volume of this name.
    pub(crate) fn has_writer(&self, volume: &str) -> bool {
        self.links().written.contains(volume)
    }

    /// Until when a slot without a home waits for further services of its stack, which may need its volumes together with others. A
    /// deployment by meshctl has named those.
    #[must_use]
    pub fn stack_complete_at(&self, slot: &Slot, now: Timestamp) -> Option<Timestamp> {
        let stack_of = |service: &Service| service.spec.annotations.labels.get(STACK_LABEL).cloned();
        let service = self.services().get(slot.service_id?).filter(|service| service.volume_group.is_none())?;
        let stack = stack_of(service).filter(|_| slot.volumes().next().is_some() && self.nodes().len() > 1)?;
        let members = self.services().iter().filter(|other| stack_of(other).as_ref() == Some(&stack));
        let last = members.map(|member| member.meta.created_at).filter(|created| *created <= now).max()?;
        last.checked_add(STACK_DELAY).ok().filter(|complete| *complete > now)
    }

    fn links(&self) -> &Links {
        self.links.get_or_init(|| {
            let mut links = Links::default();
            for service in self.services().iter() {
                let Some(slot) = Slot::of_service(service, 1) else { continue };
                let mut group = service.volume_group.clone().unwrap_or_default();
                group.volumes.extend(slot.volumes().cloned());
                group.constraints.extend(slot.constraints.iter().cloned());
                links.groups.push(group);
                let writable = slot.sources.into_iter().filter(|source| source.is_writable());
                links.written.extend(writable.map(|source| source.name));
            }
            links
        })
    }
}
