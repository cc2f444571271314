//! Guards a slot that has no home of its own. Its service is new, renamed, or forgotten by a restore.

use jiff::{SignedDuration, Timestamp};
use mesh_model::home::Home;
use mesh_model::id::{NodeId, TaskId};
use mesh_model::node::Node;

use super::{FoundUse, FoundVolume, Search, is_task, name_or_id};
use crate::UncertainData;
use crate::restored::absent_addresses;
use crate::volume_data::is_proven_home;

/// How long after a recovery a first placement needs the answer of every host.
const ABSENCE_PERIOD: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Maximum number of hosts that a message names.
const MAX_NAMED: usize = 8;

impl Search<'_> {
    /// A volume of the slot, if it waits for its data, and has at most the home of another service.
    fn unplaced_volume(&self, known: Option<&Home>) -> Option<&String> {
        let is_new = self.view.services().get(self.service.id).is_none();
        let is_inherited = |home: &Home| is_new && self.on(home.node).any(|it| self.slot_of(&it.user).is_none());
        self.own.first().filter(|_| self.service.spec.waits() && known.is_none_or(is_inherited))
    }

    /// A recovery may have forgotten the service, so every host must answer that the user has not excluded.
    pub(super) fn check_recovery(&self, known: Option<&Home>, now: Timestamp) -> Result<(), UncertainData> {
        let recovery = self.view.cluster().and_then(|cluster| cluster.recovery.as_ref());
        let is_recent = recovery.is_some_and(|it| now.duration_since(it.at) < ABSENCE_PERIOD);
        // A slot that the backup has is checked at its release.
        let is_open = is_recent && known.map_or(self.service.restored, |home| home.restored).is_none();
        let Some(volume) = self.unplaced_volume(known).filter(|_| is_open && !self.is_proven(known)) else {
            return Ok(());
        };
        let silent = self.silent().filter(|node| !self.is_ruled_out(node));
        let silent = silent.map(|node| (name_or_id(node), format!("node.id!={}", node.id)));
        let absent = absent_addresses(self.view)
            .into_iter()
            .map(|address| address.to_string())
            .filter(|address| !self.constraints().any(|it| it.names_one_node() || it.excludes_address(address)));
        let absent = absent.map(|address| (address.clone(), format!("node.ip!={address}")));
        let mut all = silent.chain(absent);
        let (mut hosts, constraints): (Vec<_>, Vec<_>) = all.by_ref().take(MAX_NAMED).unzip();
        hosts.extend(all.next().map(|_| "and others".to_owned()));
        if hosts.is_empty() {
            return Ok(());
        }
        let (hosts, constraints) = (hosts.join(", "), constraints.join(", "));
        Err(UncertainData::Forgotten { volume: volume.clone(), hosts, constraints })
    }

    /// A single replica passes over the copy of an unknown service only if the `chosen` one has taken its place.
    pub(super) fn check_rivals(&self, known: Option<&Home>, chosen: NodeId) -> Result<(), UncertainData> {
        if self.replicas != 1 || self.unplaced_volume(known).is_none() || self.is_proven(known) {
            return Ok(());
        }
        let is_rival = |(node, copy): &(&Node, &FoundVolume)| {
            let mut tasks = copy.uses.iter().filter(|it| is_task(&it.user) && self.slot_of(&it.user).is_none());
            let has_data = !copy.is_empty && !copy.is_remote && tasks.any(|it| !self.has_successor(it, chosen));
            let is_known = self.others.iter().any(|other| other.has_been_on(node.id));
            node.id != chosen && has_data && !is_known && self.is_eligible(node)
        };
        let (Some((other, copy)), Some(one)) = (self.copies(known).find(is_rival), self.view.nodes().get(chosen))
        else {
            return Ok(());
        };
        let (one, other) = (one.name().to_owned(), other.name().to_owned());
        Err(UncertainData::Unrelated { volume: copy.name.clone(), one, other })
    }

    /// Whether a later task of its own slot or of this one has used a node's copy. A node that was cut off ends an earlier task last.
    fn has_successor(&self, task: &FoundUse, node: NodeId) -> bool {
        let uses = self.on(node).flat_map(|copy| &copy.uses);
        uses.filter(|it| it.created >= task.created && it.end >= task.end).any(|later| {
            let [its, other] = [task, later].map(|it| TaskId::split_name(&it.user).map(|(slot, _)| slot));
            its == other || self.slot_of(&later.user) == Some(self.slot)
        })
    }

    /// Such a home needs no second check.
    fn is_proven(&self, known: Option<&Home>) -> bool {
        known.is_some_and(|home| is_proven_home(self.view, self.own, home.node))
    }

    /// Without a recovery this is no refusal, because a large swarm always has a node that is down.
    pub(super) fn warning(&self, known: Option<&Home>) -> Option<String> {
        let volume = self.unplaced_volume(known)?;
        let mut silent = self.awaited().map(|node| format!("node {} has not answered", node.name()));
        let mut causes: Vec<_> = silent.by_ref().take(MAX_NAMED).collect();
        causes.extend(silent.next().map(|_| "nor have others".to_owned()));
        let (causes, service) = (causes.join("; "), &self.service.spec.annotations.name);
        (!causes.is_empty()).then(|| {
            format!("WARNING: {causes}: if volume {volume} is there, service {service} may start without that data")
        })
    }
}
