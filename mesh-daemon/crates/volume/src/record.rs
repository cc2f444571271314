//! Keeps the claims up to date with the tasks. Everything here follows from the store, so a new leader records the same.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_model::id::{NodeId, ServiceId};
use mesh_model::reason::Reason;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume::{Claim, ClaimState, Contents, Volume};
use mesh_store::Key;

use super::doubt::Notice;
use super::slot::{Kind, is_live};
use super::{Registry, Slot};

impl Registry {
    /// Records where the tasks of a service were sent, and where they have run.
    pub fn record(&mut self, service: ServiceId) {
        let mut slots = BTreeMap::<u64, Vec<Arc<Task>>>::new();
        let is_placed = |task: &&Arc<Task>| task.status.state >= TaskState::Assigned && task.slot > 0;
        let tasks = self.tasks().by_key(Key::Service(service)).filter(|task| !task.spec.container.mounts.is_empty());
        tasks.filter(is_placed).for_each(|task| slots.entry(task.slot).or_default().push(Arc::clone(task)));
        for tasks in slots.values_mut() {
            tasks.sort_by_key(|task| std::cmp::Reverse((is_live(task), task.meta.version)));
            let (mut last, mut reported) = (None, BTreeSet::new());
            for task in tasks.iter() {
                let (Some(slot), Some(node)) = (Slot::of_task(self, task), task.node_id) else { continue };
                self.record_task(&slot, task, node, tasks);
                self.record_contents(&slot, task, node, &mut reported);
                last = Some(slot);
            }
            if let Some(slot) = last {
                self.withdraw(&slot, tasks);
                self.record_loss(&slot, tasks);
            }
        }
    }

    /// Notes that a task of the slot goes to this node, so that the services which share its volumes follow.
    pub fn assign(&mut self, slot: &Slot, node: NodeId) {
        self.claimed(slot).iter().for_each(|source| self.assign_source(slot, source, node));
    }

    fn assign_source(&mut self, slot: &Slot, source: &str, node: NodeId) {
        let is_here = |(volume, claim): (&Arc<Volume>, &Claim)| {
            volume.node == node && volume.source == source && claim.state != ClaimState::Left
        };
        if !self.claims(&slot.user).any(is_here) {
            let contents = slot.source(source).filter(|own| !own.is_writable()).map(|_| Contents::Untouched);
            let claim = Claim { contents, ..Claim::new(slot.user.clone(), slot.service_id, ClaimState::Assigned) };
            self.change(node, source, |volume| volume.claims.push(claim));
        }
    }

    /// The sources that a slot claims. A job claims none that it only reads, or that a service writes to.
    fn claimed(&self, slot: &Slot) -> Vec<String> {
        let own = slot
            .sources
            .iter()
            .filter(|source| !slot.is_job() || source.is_writable() && !self.has_owner(&source.name));
        own.map(|source| source.name.clone()).collect()
    }

    /// Gives each claim what the slot's last task on its node has found. `reported` has the claims of which a later task has told.
    fn record_contents(&mut self, slot: &Slot, task: &Task, node: NodeId, reported: &mut BTreeSet<(NodeId, String)>) {
        for source in &slot.sources {
            let is_of_task = |claim: &Claim| {
                let is_last = claim.user.stamp == task.stamp && (has_started(task) || !task.stamp.is_empty());
                let is_own = claim.user.is_alike(&slot.user) && claim.state != ClaimState::Assigned;
                is_own && (is_last || serves(task))
            };
            let claim =
                self.on(node, &source.name).and_then(|volume| volume.claims.iter().find(|claim| is_of_task(claim)));
            let Some((known, found)) = claim.map(|claim| claim.contents).zip(source.reported_by(task)) else {
                continue;
            };
            // A volume that is mounted beside the image's own path is meant to keep the data.
            let is_beside =
                found == Contents::Empty && source.kind == Kind::Volume && !self.anonymous_data(task).is_empty();
            let found = if is_beside { Contents::Files } else { found };
            let has_files = known == Some(Contents::Files);
            let is_kept = known == Some(found) || has_files && found == Contents::Untouched;
            if reported.insert((node, source.name.clone())) && !is_kept {
                self.change(node, &source.name, |volume| {
                    for claim in volume.claims.iter_mut().filter(|claim| is_of_task(claim)) {
                        if claim.state == ClaimState::Left && known.is_some() && found == Contents::Files {
                            claim.notice = Some(Notice::LateFiles.to_string());
                        }
                        claim.contents = Some(found);
                    }
                });
            }
        }
    }

    fn record_task(&mut self, slot: &Slot, task: &Task, node: NodeId, tasks: &[Arc<Task>]) {
        let has_started = has_started(task);
        let is_proof = serves(task) && task.restored_at.is_none();
        for source in self.claimed(slot) {
            let held = self.held(&slot.user, &source).map(|(volume, claim)| (volume.node, claim.clone()));
            let state = match held {
                None => {
                    // A completed run outlives the slot's claims, and so does a task on a node that is down.
                    let mut claims = self.claims(&slot.user);
                    let has_left = claims.any(|(volume, it)| volume.source == source && it.state == ClaimState::Left);
                    let runs = is_live(task) && !task.status.state.is_terminal();
                    (has_started && (runs || !has_left)).then_some(ClaimState::Bound)
                }
                Some((home, claim)) => {
                    // A task of version 0.3 has no stamp, and a choice or a move is later than all of those.
                    let is_new = !claim.user.stamp.includes(&task.stamp)
                        || task.stamp.is_empty() && claim.state == ClaimState::Bound;
                    // Only a task that has served takes the slot elsewhere, so that it returns to its data after a failed start.
                    // Of two tasks in a start-first update, the one at the home has the data.
                    let is_rival = |it: &Arc<Task>| serves(it) && it.node_id == Some(home) && it.id != task.id;
                    match is_proof && is_new {
                        true if home == node || !tasks.iter().any(is_rival) => Some(ClaimState::Bound),
                        false if home == node && has_started && claim.state == ClaimState::Bound => Some(claim.state),
                        true | false => None,
                    }
                }
            };
            match state {
                Some(state) => self.hold(slot, &source, node, state, &task.stamp),
                None if is_live(task) && task.status.state.is_on_node() => self.assign_source(slot, &source, node),
                None => {}
            }
        }
        if is_live(task) && has_started {
            self.record_words(slot, task, node);
        }
    }

    /// Keeps the task's notice for its successors, and the node's name for the time after its removal.
    fn record_words(&mut self, slot: &Slot, task: &Task, node: NodeId) {
        let service = task.service_id.and_then(|id| self.services().get(id));
        // A confirmation has acknowledged the notices of the tasks before it.
        let is_told = service.is_some_and(|service| service.confirmed == task.clearance.confirmed);
        let name = self.nodes().get(node).map(|it| it.name().to_owned()).filter(|it| !it.is_empty());
        let Some((volume, claim)) = self.home(slot).filter(|(it, claim)| it.node == node && claim.state.is_held())
        else {
            return;
        };
        let name = name.filter(|_| task.restored_at.is_none()).unwrap_or_else(|| volume.hostname.clone());
        let notice = task.notice.clone().filter(|_| is_told).or_else(|| claim.notice.clone());
        if (&name, &notice) != (&volume.hostname, &claim.notice) {
            self.change(node, &volume.source.clone(), |volume| {
                volume.hostname = name;
                let own = volume.claims.iter_mut().filter(|it| it.user.is_alike(&slot.user) && it.state.is_held());
                own.for_each(|claim| claim.notice.clone_from(&notice));
            });
        }
    }

    /// Marks the slot's claims on a node from when a task waits there for its files until one has started.
    fn record_loss(&mut self, slot: &Slot, tasks: &[Arc<Task>]) {
        let mut live = tasks.iter().filter(|task| is_live(task));
        let waiting = live.clone().find(|task| matches!(task.status.reason(), Some(Reason::WaitsForData(_))));
        let Some(task) = waiting.or_else(|| live.find(|task| has_started(task))) else { return };
        let is_missing = |volume: &Volume| waiting.is_some() && Some(volume.node) == task.node_id;
        if self.claims(&slot.user).any(|(volume, claim)| claim.is_missing != is_missing(volume)) {
            self.change_claims(&slot.user, |volume, claim| claim.is_missing = is_missing(volume));
        }
    }

    /// Forgets the nodes to which tasks were sent in vain. One whose task may have run unseen counts until the slot serves elsewhere.
    fn withdraw(&mut self, slot: &Slot, tasks: &[Arc<Task>]) {
        let assigned = self.claims(&slot.user).filter(|(_, claim)| claim.state == ClaimState::Assigned);
        for (node, source) in Vec::from_iter(assigned.map(|(volume, _)| (volume.node, volume.source.clone()))) {
            let mut there = tasks.iter().filter(|task| task.node_id == Some(node)).peekable();
            let is_open = there.clone().any(|task| is_live(task) && task.status.state.is_on_node());
            let has_failed = there.peek().is_some()
                && there.all(|task| matches!(task.status.state, TaskState::Rejected | TaskState::Failed));
            if has_failed || !is_open && tasks.iter().any(|task| serves(task)) {
                let is_withdrawn = |it: &Claim| it.state == ClaimState::Assigned && it.user.is_alike(&slot.user);
                self.change(node, &source, |volume| volume.claims.retain(|it| !is_withdrawn(it)));
            }
        }
    }
}

fn serves(task: &Task) -> bool {
    is_live(task) && matches!(task.status.state, TaskState::Running | TaskState::Complete)
}

fn has_started(task: &Task) -> bool {
    let is_cancelled = matches!(task.status.state, TaskState::Rejected | TaskState::Shutdown);
    task.has_written() || task.status.state >= TaskState::Starting && !is_cancelled
}
