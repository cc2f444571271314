//! Which volumes move together, what forbids a move, and what it means for claims and placements.

use std::sync::Arc;

use mesh_model::container::MountKind;
use mesh_model::id::{NodeId, VolumeMoveId};
use mesh_model::meta::Meta;
use mesh_model::node::{Availability, Node, NodeState};
use mesh_model::state::TaskState;
use mesh_model::task::{Task, TaskSpec};
use mesh_model::volume::{Claim, ClaimState, Use};
use mesh_model::volume_move::{MovePhase, MoveProgress, VolumeMove};
use mesh_store::Key;

use super::doubt::Cause;
use super::slot::Kind;
use super::{Doubt, Place, Registry, Slot};

/// The volumes of one move. One transaction gives them their new node.
pub const MAX_VOLUMES: usize = 32;
/// The label `move` ties a slot to no directory.
const STAYS: &str = "if that need not move, give its service the label mesh.volumes=move";

impl Registry {
    /// A move of a volume, and of all others that its slots have.
    ///
    /// # Errors
    /// A sentence for the user.
    pub fn new_move(
        &self,
        id: VolumeMoveId,
        volume: &str,
        from: NodeId,
        to: Option<NodeId>,
    ) -> Result<VolumeMove, String> {
        if volume.starts_with('/') {
            return Err(format!(
                "it is a directory of the host or an anonymous volume, and only named volumes move: {STAYS}"
            ));
        }
        let (volumes, phase, progress) = (vec![volume.to_owned()], MovePhase::Queued, MoveProgress::default());
        let (meta, inodes, error) = (Meta::default(), Vec::new(), String::new());
        let mut new = VolumeMove { id, meta, volumes, from, to, phase, attempt: 0, inodes, progress, error };
        while let Some(other) = self.further_volume(&new)? {
            new.volumes.push(other);
            if new.volumes.len() > MAX_VOLUMES {
                return Err(format!("more than {MAX_VOLUMES} volumes would have to move together"));
            }
        }
        let is_same = |it: &&VolumeMove| it.volumes.iter().any(|name| new.volumes.contains(name));
        let meets = |it: &&VolumeMove| {
            [Some(it.from), it.to].iter().any(|node| *node == Some(from) || node.is_some() && *node == to)
        };
        if let Some(other) = self.open_moves().filter(is_same).find(meets) {
            let cause = if other.error.is_empty() { String::new() } else { format!(": {}", other.error) };
            return Err(format!("an earlier move of volume {} has yet to end{cause}", other.volumes.join(", ")));
        }
        self.check_move(&new).map(|()| new)
    }

    /// Checks what may change while a move is undecided.
    ///
    /// # Errors
    /// A sentence for the user.
    pub fn check_move(&self, it: &VolumeMove) -> Result<(), String> {
        if let Some(slot) = self.slots(it).iter().find(|slot| slot.pin.is_some()) {
            return Err(format!(
                "an undo of the import would not find the data of {slot}: first run `meshctl import swarm --finish`"
            ));
        }
        if let Some(other) = self.further_volume(it)? {
            return Err(format!("a service has got volume {other} meanwhile"));
        }
        for id in [it.from].into_iter().chain(it.to) {
            let node = self.nodes().get(id).ok_or_else(|| format!("node {id} was removed"))?;
            if node.status.state == NodeState::Down {
                return Err(format!("node {} is down", node.name()));
            }
        }
        if let Some(task) = self.users(it).iter().find(|task| Slot::of_task(self, task).is_none()) {
            let name = &task.service_name;
            return Err(match task.service_id {
                None => format!("container {} uses it: stop that first", task.name()),
                Some(_) if task.slot == 0 => format!("service {name} uses it, and is global"),
                Some(_) => {
                    format!("service {name} uses it, and does not follow its volumes: remove its label mesh.volumes")
                }
            });
        }
        if let Some(slot) = self.slots(it).iter().find(|slot| self.doubted(slot).is_some()) {
            return Err(format!(
                "only a restored backup says that {slot} has its data there: first run {}",
                slot.choice()
            ));
        }
        it.to.and_then(|id| self.nodes().get(id)).map_or(Ok(()), |node| self.check_target(it, node))
    }

    /// Checks a node by all that does not depend on its load.
    ///
    /// # Errors
    /// A sentence for the user.
    pub fn check_target(&self, it: &VolumeMove, node: &Node) -> Result<(), String> {
        let name = node.name();
        if node.id == it.from || node.availability() != Availability::Active {
            return Err(format!(
                "node {name} {}",
                if node.id == it.from { "has it already" } else { "is drained or paused" }
            ));
        }
        let moving = self.slots(it);
        for volume in it.volumes.iter().filter_map(|source| self.on(node.id, source)) {
            let has_data = |claim: &&Claim| {
                let slot = self.claimant(volume, claim);
                slot.is_some_and(|slot| slot.source(&volume.source).is_some_and(|source| slot.has_data(source, claim)))
            };
            // A successor that was sent there before the first files came has never started. The node itself refuses if it has files.
            let is_unused = |claim: &Claim| {
                claim.state == ClaimState::Assigned && moving.iter().any(|slot| slot.user.is_alike(&claim.user))
            };
            if let Some(claim) = volume.claims.iter().filter(|claim| !is_unused(claim)).find(has_data) {
                let (source, Use { service, slot, .. }) = (&volume.source, &claim.user);
                return Err(format!("node {name} has a volume {source} of its own, which {service}.{slot} uses"));
            }
        }
        match moving.iter().find(|slot| !slot.allows(node)) {
            Some(Slot { user, constraints, .. }) => Err(format!(
                "the constraints of service {} exclude node {name} ({}): let them allow both nodes, which restarts no task",
                user.service,
                constraints.join(", ")
            )),
            None => Ok(()),
        }
    }

    /// The tasks that have one of its volumes at the source, and have not ended.
    #[must_use]
    pub fn users(&self, it: &VolumeMove) -> Vec<Arc<Task>> {
        let mounts = |task: &&Arc<Task>| {
            let user = Use { service: task.service_name.clone(), slot: task.slot, ..Use::default() };
            let volumes = task.spec.container.mounts.iter().filter(|mount| mount.kind == MountKind::Volume);
            task.status.state.is_on_node()
                && volumes.map(|it| user.spell(&it.source)).any(|name| it.volumes.contains(&name))
        };
        self.tasks().by_key(Key::Node(it.from)).filter(mounts).cloned().collect()
    }

    /// The slots that have their data in its volumes, whether they run or not.
    #[must_use]
    pub fn slots(&self, it: &VolumeMove) -> Vec<Slot> {
        let volumes = it.volumes.iter().filter_map(|source| self.on(it.from, source));
        volumes.flat_map(|volume| volume.claims.iter().filter_map(|claim| self.claimant(volume, claim))).collect()
    }

    /// The specs with which its slots may start at the target. A task that an update has yet to replace keeps its own.
    #[must_use]
    pub fn specs(&self, it: &VolumeMove) -> Vec<TaskSpec> {
        let services = self.slots(it).into_iter().filter_map(|slot| self.services().get(slot.service_id?));
        let users = self.users(it).into_iter().filter(|task| task.status.state == TaskState::Running);
        let mut specs = Vec::<TaskSpec>::new();
        for spec in services.map(|it| it.spec.task.clone()).chain(users.map(|task| task.spec.clone())) {
            if specs.iter().all(|known| known.container != spec.container) {
                specs.push(TaskSpec { docker: None, ..spec });
            }
        }
        specs
    }

    /// A volume that one of its slots has too, or a job that mounts one of its volumes. A slot with data that cannot be moved forbids it.
    fn further_volume(&self, it: &VolumeMove) -> Result<Option<String>, String> {
        for task in self.users(it) {
            if let Some(target) = self.anonymous_data(&task).first() {
                let service = &task.service_name;
                return Err(format!(
                    "service {service} has its data in an anonymous volume at {target}, which cannot move: {STAYS}"
                ));
            }
        }
        let running = self.users(it).into_iter().filter_map(|task| Slot::of_task(self, &task));
        let jobs = self.services().iter().filter(|service| service.spec.mode.is_job());
        let jobs = jobs.filter_map(|job| Slot::of_service(job, 1));
        let jobs = jobs.filter(|job| job.volumes().any(|name| it.volumes.contains(name)));
        for slot in self.slots(it).into_iter().chain(running).chain(jobs) {
            for source in &slot.sources {
                let is_here = self.on(it.from, &source.name).is_some();
                let held = self.held(&slot.user, &source.name).map(|(_, claim)| claim);
                match source.kind {
                    Kind::Volume if is_here && !it.volumes.contains(&source.name) => {
                        return Ok(Some(source.name.clone()));
                    }
                    Kind::Device | Kind::Directory if held.is_some_and(|claim| slot.has_data(source, claim)) => {
                        let (service, name) = (&slot.user.service, &source.name);
                        return Err(format!(
                            "service {service} has data in {name}, which is no plain named volume: {STAYS}"
                        ));
                    }
                    Kind::Volume | Kind::Device | Kind::Directory | Kind::Other => {}
                }
            }
        }
        Ok(None)
    }

    /// Lets the slots of a move wait for their volumes from now on, wherever those end up.
    pub fn stop_slots(&mut self, it: &VolumeMove) {
        for source in &it.volumes {
            let current = self.on(it.from, source).map(|volume| Vec::from_iter(self.current_claims(volume).cloned()));
            self.change(it.from, source, |volume| {
                let stopped = volume.claims.iter_mut().filter(|claim| current.iter().flatten().any(|it| it == *claim));
                stopped.for_each(|claim| claim.state = ClaimState::Moved);
            });
        }
    }

    /// Gives the volumes of a move their new node. The target had at most an empty volume of the name, whose record goes.
    pub fn carry(&mut self, it: &VolumeMove, to: &Node) {
        self.stop_slots(it);
        for source in &it.volumes {
            self.on(to.id, source).map(|replaced| replaced.id).into_iter().for_each(|id| self.remove(id));
            self.change(it.from, source, |volume| (volume.node, volume.hostname) = (to.id, to.name().to_owned()));
        }
    }

    /// The moves that have not ended.
    pub fn open_moves(&self) -> impl Iterator<Item = &VolumeMove> {
        self.volume_moves().iter().map(AsRef::as_ref).filter(|it: &&VolumeMove| !it.phase.is_final())
    }

    /// The undecided move of a slot's data.
    pub(crate) fn moving(&self, slot: &Slot) -> Option<&VolumeMove> {
        let home = self.home(slot)?.0.node;
        self.moves_of(slot).into_iter().find(|it| it.phase.is_undecided() && it.from == home)
    }

    fn moves_of(&self, slot: &Slot) -> Vec<&VolumeMove> {
        self.open_moves().filter(|it| slot.volumes().any(|name| it.volumes.contains(name))).collect()
    }

    /// The nodes on which a move may have files under one of the slot's names that are not the volume.
    #[must_use]
    pub fn barred(&self, slot: &Slot) -> Vec<NodeId> {
        let other = |it: &VolumeMove| if it.phase == MovePhase::Retiring { Some(it.from) } else { it.to };
        self.moves_of(slot).into_iter().filter_map(other).collect()
    }

    /// No task leaves a volume that is being moved, and none starts with it between the stop and the decision.
    pub(crate) fn during_moves(&self, slot: &Slot, mut place: Place) -> Result<Place, Doubt> {
        for it in self.moves_of(slot).into_iter().filter(|it| it.phase.is_undecided()) {
            let is_home = place.homes.iter().any(|(node, _)| *node == it.from);
            if is_home && it.phase.holds_tasks() {
                return Err(Doubt::new(
                    slot,
                    Cause::Moving { volume: it.volumes.first().cloned().unwrap_or_default() },
                ));
            }
            place.waits |= is_home;
        }
        Ok(place)
    }

    /// The nodes to which a slot without a home must not go: those that are [barred](Self::barred), and the source of a move.
    #[must_use]
    pub fn avoided(&self, slot: &Slot) -> Vec<NodeId> {
        let sources = self.moves_of(slot).into_iter().filter(|it| it.phase.is_undecided()).map(|it| it.from);
        sources.chain(self.barred(slot)).collect()
    }
}
