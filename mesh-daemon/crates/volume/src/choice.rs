//! Records where users say that data is: by `meshctl volume choose`, and by the update that releases a slot after a restore.

use std::sync::Arc;

use mesh_model::id::{NodeId, TaskId};
use mesh_model::node::{Node, NodeState};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume::{ClaimState, Stamp, Volume};
use mesh_store::Key;

use super::copy::{Report, VolumeCopy, heads};
use super::doubt::{Cause, Notice};
use super::recovery::name_or_id;
use super::slot::is_live;
use super::slot::{Kind, Source};
use super::{Doubt, Registry, Slot, Survey, absent_hosts};

impl Registry {
    /// Takes the user's word that a slot has its data on this node. Returns its tasks that have to be shut down: those on other nodes, and
    /// those that wait for their files on this one.
    ///
    /// # Errors
    /// A sentence for the user.
    pub fn choose_node(&mut self, slot: &Slot, node: &Node, survey: &Survey) -> Result<Vec<TaskId>, String> {
        if !slot.allows(node) {
            return Err(format!("the constraints of service {} exclude node {}", slot.user.service, node.name()));
        }
        if let Some(volume) = self.moving(slot).and_then(|open| open.volumes.first()) {
            return Err(format!("volume {volume} is being moved: first run `meshctl volume move {volume} --cancel`"));
        }
        let all = slot.service_id.into_iter().flat_map(|id| self.tasks().by_key(Key::Service(id)));
        let placed = all.filter(|task| task.slot == slot.user.slot && is_live(task) && task.status.state.is_on_node());
        let has_started = |task: &Task| task.status.state >= TaskState::Starting;
        let stopped =
            Vec::from_iter(placed.filter(|task| task.node_id != Some(node.id) || !has_started(task)).cloned());
        let runs_on = |task: &Arc<Task>| {
            let node = self.nodes().get(task.node_id?).filter(|node| node.status.state != NodeState::Down)?;
            has_started(task).then(|| node.name())
        };
        if let Some(other) = stopped.iter().find_map(runs_on) {
            let fix = "take its data along with `meshctl volume move`, or first scale the service to 0 to leave it";
            return Err(format!("{slot} runs on node {other}: {fix}"));
        }
        self.choose(slot, node.id, survey, None);
        self.change_claims(&slot.user, |_, claim| claim.is_chosen = claim.state == ClaimState::Chosen);
        Ok(stopped.iter().map(|task| task.id).collect())
    }

    /// Ends the wait after a restore, if the nodes' answers leave one copy. Constraints choose only if they are new: those of the backup
    /// may be older than a move.
    pub(crate) fn release(
        &mut self,
        slot: &Slot,
        former: &Volume,
        survey: &Survey,
        has_new_constraints: bool,
    ) -> Result<(), Doubt> {
        let refused = |cause| Doubt::new(slot, cause);
        self.check_answers(slot, survey, has_new_constraints).map_err(refused)?;
        let (node, notice) = self.only_copy(slot, former, survey, has_new_constraints).map_err(refused)?;
        let copies = survey.copies.get(&node).into_iter().flatten().filter(|copy| slot.mounts(&copy.name));
        if let Some((copy, container)) = copies.filter_map(|copy| Some((copy, copy.container()?))).next() {
            return Err(refused(Cause::InUse { container: container.clone(), volume: copy.name.clone() }));
        }
        self.choose(slot, node, survey, notice.map(|notice| notice.to_string()));
        Ok(())
    }

    /// The one node that has the latest copy of each volume that the slot writes to, and the notice of a copy that it leaves.
    fn only_copy(
        &self,
        slot: &Slot,
        former: &Volume,
        survey: &Survey,
        has_new_constraints: bool,
    ) -> Result<(NodeId, Option<Notice>), Cause> {
        let (home, has_diverged) = match self.home(slot) {
            Some((volume, claim)) => (volume.as_ref(), claim.state == ClaimState::Diverged),
            None => (former, false),
        };
        let host = self.nodes().get(home.node);
        let is_ruled_out = has_new_constraints && host.is_none_or(|node| !slot.allows(node));
        let is_rejoined = |copy: &VolumeCopy<'_>| host.is_none() && copy.hostname() == home.hostname;
        let mut chosen: Option<(&Source, VolumeCopy<'_>)> = None;
        let mut notice = None;
        for source in slot.sources.iter().filter(|source| source.kind == Kind::Volume) {
            let all = self.candidates(slot, source, survey, home.node);
            let rivals = if has_diverged { all } else { heads(&all) };
            let is_open = |copy: &&VolumeCopy<'_>| {
                let fits_others = chosen.as_ref().is_none_or(|(_, other)| other.node == copy.node);
                rivals.len() == 1 || fits_others && (!has_new_constraints || copy.is_allowed())
            };
            let copy = match (&Vec::from_iter(rivals.iter().filter(is_open))[..], &chosen) {
                ([], _) if rivals.is_empty() => continue,
                ([copy], Some((first, other))) if other.node != copy.node => {
                    return Err(Cause::apart((first, &other.hostname()), (source, &copy.hostname())));
                }
                ([copy], None)
                    if copy.node != home.node && copy.is_unmarked() && !is_ruled_out && !is_rejoined(copy) =>
                {
                    let (volume, home) = (source.name.clone(), self.hostname(home).to_owned());
                    return Err(Cause::Replaced { volume, home, other: copy.hostname() });
                }
                ([copy], _) => VolumeCopy::clone(copy),
                _ => return Err(Cause::rivals(source, &rivals)),
            };
            let other = rivals.iter().find(|other| other.node != copy.node);
            notice = notice.or(other.map(|other| Notice::AnotherCopy { node: other.hostname() }));
            chosen = Some((source, copy));
        }
        match chosen {
            Some((_, copy)) => Ok((copy.node, notice)),
            None => self.check_empty(slot, survey, home).map(|()| (home.node, None)),
        }
    }

    fn check_answers(&self, slot: &Slot, survey: &Survey, has_new_constraints: bool) -> Result<(), Cause> {
        let nothing = slot.volumes().next().is_none().then(|| Survey::of_nothing(self));
        if let Some(node) = nothing.as_ref().unwrap_or(survey).silent(self).next() {
            return Err(Cause::Silent { node: name_or_id(node) });
        }
        // Absent hosts have no nodes that the user could remove, so a new constraint gives them up.
        if let Some(hosts) = absent_hosts(self).filter(|_| !has_new_constraints) {
            return Err(Cause::Absent { hosts });
        }
        // A restore may have undone a change of the mounts, as for a database's next major version.
        let copies = survey.copies.iter().flat_map(|(node, all)| all.iter().map(move |copy| (*node, copy)));
        let uses = copies.filter_map(|(node, copy)| {
            Some((node, copy, &copy.uses.iter().find(|user| user.is_alike(&slot.user))?.stamp))
        });
        let (own, others): (Vec<_>, Vec<_>) = uses.partition(|(_, copy, _)| slot.mounts(&copy.name));
        let has_replaced = |stamp: &Stamp| {
            slot.volumes().any(|name| {
                let mut its = own.iter().filter(|(_, copy, _)| copy.name == *name).peekable();
                its.peek().is_some() && its.all(|(.., used)| stamp.follows(used))
            })
        };
        let later =
            others.iter().find(|(_, copy, stamp)| slot.policy.keeps_data() && copy.has_files && has_replaced(stamp));
        later.map_or(Ok(()), |(node, copy, _)| {
            let node = self.nodes().get(*node).map(|node| name_or_id(node)).unwrap_or_default();
            Err(Cause::Exchanged { volume: copy.name.clone(), node })
        })
    }

    /// No node has files in the slot's volumes. A new host that has taken the home's place has no ledger, and would start empty. So the
    /// home must have the volume that the slot has used, or one that the user has created.
    fn check_empty(&self, slot: &Slot, survey: &Survey, home: &Volume) -> Result<(), Cause> {
        let volumes = || slot.sources.iter().filter(|source| source.kind == Kind::Volume && source.is_writable());
        let copies = volumes().flat_map(|source| self.copies(slot, source, survey));
        let is_known = |copy: VolumeCopy<'_>| match copy.report {
            Report::Found(found) => found.is_created || found.uses.iter().any(|user| !user.service.is_empty()),
            Report::Absent => false,
            Report::Unknown => true,
        };
        let is_there = copies.filter(|copy| copy.node == home.node).any(is_known);
        match volumes().next().filter(|_| slot.policy.keeps_data() && !is_there) {
            Some(source) => {
                Err(Cause::NotRestored { volume: source.name.clone(), node: self.hostname(home).to_owned() })
            }
            None => Ok(()),
        }
    }

    /// Makes what a node has under the slot's names its data. Its next tasks descend from all copies that are known.
    fn choose(&mut self, slot: &Slot, node: NodeId, survey: &Survey, notice: Option<String>) {
        let mut stamp = self.stamp(Some(slot));
        let uses = survey.copies.values().flatten().flat_map(|copy| &copy.uses);
        uses.filter(|user| user.is_alike(&slot.user)).for_each(|user| stamp.merge(&user.stamp));
        self.change_claims(&slot.user, |volume, claim| {
            if claim.state.is_in_doubt() && !slot.mounts(&volume.source) {
                claim.state = ClaimState::Bound;
            }
        });
        slot.sources.iter().for_each(|source| self.hold(slot, &source.name, node, ClaimState::Chosen, &stamp));
        self.change_claims(&slot.user, |volume, claim| {
            (claim.is_chosen, claim.is_missing) = (false, false);
            claim.notice = notice.clone().filter(|_| volume.node == node && volume.source == slot.sources[0].name);
        });
    }
}
