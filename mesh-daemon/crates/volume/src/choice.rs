//! What users say about the place of data: `meshctl volume choose`, and the updates of a service that mean the same.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use mesh_model::home::MAX_HOMES;
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::node::{Node, NodeState};
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume::{ClaimState, Use, Volume};
use mesh_store::{Key, Tables};

use super::doubt::MAX_NAMED;
use super::locate::another_copy;
use super::record::is_live;
use super::recovery::name_or_id;
use super::site::{Site, latest};
use super::slot::count;
use super::{Doubt, Registry, Slot, Survey, absent_hosts};

/// The slots among the first `replicas` for which a survey is of any use: they have no live task on a node, or only by a backup.
#[must_use]
pub fn unplaced_slots(view: &Tables, service: ServiceId, replicas: u64) -> Vec<u64> {
    let is_placed = |task: &&Arc<Task>| is_live(task) && task.status.state.is_on_node() && task.restored_at.is_none();
    let placed =
        BTreeSet::from_iter(view.tasks().by_key(Key::Service(service)).filter(is_placed).map(|task| task.slot));
    (1..=replicas.min(MAX_HOMES)).filter(|slot| !placed.contains(slot)).collect()
}

impl Registry {
    /// Takes in a service that has just been created, or been updated from `before`. A forced update acknowledges its notices. After a
    /// restore it also releases its slots, and so does one that takes `mesh.volumes=wait` away. Returns a warning if a node that has not
    /// answered may have a slot's data.
    ///
    /// # Errors
    /// A slot with `wait` would be in doubt.
    pub fn admit(
        &mut self,
        before: Option<&Service>,
        service: &Service,
        survey: &Survey,
        now: Timestamp,
    ) -> Result<Option<String>, Doubt> {
        let (task, had_waited) = (&service.spec.task, before.is_some_and(|it| it.spec.waits()));
        let is_forced = before.is_some_and(|it| it.spec.task.force_update < task.force_update);
        let is_release = is_forced && service.spec.waits() || had_waited && !service.spec.waits();
        let has_new_constraints =
            before.is_some_and(|it| it.spec.task.placement.constraints != task.placement.constraints);
        if is_forced && service.spec.home_policy().is_some() {
            for slot in 1..=MAX_HOMES {
                if self.is_full() {
                    break;
                }
                let user = Use { service: service.spec.annotations.name.clone(), slot, ..Use::default() };
                self.change_claims(&user, |_, claim| claim.notice = None);
            }
        }
        let (slots, mut warning) = (unplaced_slots(self, service.id, count(service)), None);
        for slot in slots.into_iter().filter_map(|number| Slot::of_service(service, number)) {
            let nothing = slot.volumes().next().is_none().then(|| Survey::of_nothing(self));
            let survey = nothing.as_ref().unwrap_or(survey);
            match self.doubted(&slot).cloned() {
                Some(_) if is_release && self.is_full() => {
                    warning =
                        Some(format!("WARNING: {slot} and others still wait: force another update to release them"));
                }
                Some(volume) if is_release => self.release(&slot, &volume, survey, has_new_constraints)?,
                None if slot.waits() && !survey.ready.is_empty() => {
                    // The tasks of a slot that is being moved wait by themselves.
                    if self.moving(&slot).is_none() && !slot.is_job() {
                        // Nothing can be chosen for a service that is refused its creation.
                        self.locate(&slot, survey, now).map_err(|mut it| {
                            it.choice.take_if(|_| before.is_none());
                            it
                        })?;
                    }
                    warning = warning.or_else(|| self.warning(&slot, survey));
                }
                Some(_) | None => {}
            }
        }
        Ok(warning)
    }

    fn warning(&self, slot: &Slot, survey: &Survey) -> Option<String> {
        let is_placed =
            self.home(slot).is_some() || self.sites(slot, survey).iter().any(|it| it.claims().next().is_some());
        let volume = slot.volumes().next().filter(|_| !is_placed)?;
        let silent = survey.silent(self).filter(|node| slot.allows(node)).take(MAX_NAMED);
        let causes = Vec::from_iter(silent.map(|node| format!("node {} has not answered", node.name()))).join("; ");
        let service = &slot.user.service;
        (!causes.is_empty()).then(|| {
            format!("WARNING: {causes}: if volume {volume} is there, service {service} may start without that data")
        })
    }

    /// Ends the wait after a restore, if the nodes' answers leave one copy. Constraints choose only if they are new: those of the backup
    /// may be older than a move.
    fn release(
        &mut self,
        slot: &Slot,
        former: &Volume,
        survey: &Survey,
        has_new_constraints: bool,
    ) -> Result<(), Doubt> {
        self.check_answers(slot, survey, has_new_constraints)?;
        let (home, is_diverged) = match self.home(slot) {
            Some((volume, claim)) => (volume.as_ref(), claim.state == ClaimState::Diverged),
            None => (former, false),
        };
        let all = self.candidates(slot, survey, home);
        let mut sites = if is_diverged { all.clone() } else { latest(&all) };
        let (rivals, name) = (sites.clone(), self.hostname(home));
        sites.retain(|it| rivals.len() == 1 || !has_new_constraints || slot.allows(it.node));
        let is_ruled_out = has_new_constraints && self.nodes().get(home.node).is_none_or(|it| !slot.allows(it));
        let is_rejoined = |it: &Site<'_>| self.nodes().get(home.node).is_none() && it.node.name() == home.hostname;
        let node = match &sites[..] {
            [site] if site.node.id == home.node || !site.is_unmarked() || is_ruled_out || is_rejoined(site) => {
                site.node.id
            }
            [site] => return Err(Doubt::copied(slot, name, site)),
            [] if rivals.is_empty() => self.check_empty(slot, survey, home).map(|()| home.node)?,
            _ => return Err(Doubt::rivals(slot, &rivals)),
        };
        let copies = survey.copies.get(&node).into_iter().flatten().filter(|it| slot.source(&it.name).is_some());
        if let Some((copy, container)) = copies.filter_map(|it| Some((it, it.container()?))).next() {
            let found = format!("container {container} uses volume {}", copy.name);
            return Err(Doubt::of_others(found, "stop it first, or both could write".to_owned()));
        }
        let notice = rivals.iter().find(|it| it.node.id != node).map(|it| another_copy(it.node.name()));
        self.choose(slot, node, survey, notice);
        Ok(())
    }

    fn check_answers(&self, slot: &Slot, survey: &Survey, has_new_constraints: bool) -> Result<(), Doubt> {
        let later = "may have data that is later than the restored backup";
        if let Some(node) = survey.silent(self).next() {
            let found = format!("node {} has not answered, and {later}", name_or_id(node));
            return Err(Doubt::new(
                slot,
                found,
                "try again when it is ready, or remove it with `docker node rm` if it is lost",
            ));
        }
        // Absent hosts have no nodes that the user could remove, so a new constraint gives them up.
        if let Some(hosts) = absent_hosts(self).filter(|_| !has_new_constraints) {
            let found = format!("these hosts have not joined again, and {later}: {hosts}. Let each leave and join");
            let fix =
                "only when all that remain are lost, repeat this with a new constraint, such as `node.hostname!=LOST`";
            return Err(Doubt::new(slot, found, fix));
        }
        // A restore may have undone a change of the mounts, as for a database's next major version.
        let copies = survey.copies.iter().flat_map(|(node, all)| all.iter().map(move |copy| (*node, copy)));
        let uses = copies
            .filter_map(|(node, copy)| Some((node, copy, &copy.uses.iter().find(|it| it.is_alike(&slot.user))?.stamp)));
        let (own, others): (Vec<_>, Vec<_>) = uses.partition(|(_, copy, _)| slot.source(&copy.name).is_some());
        let has_replaced = |stamp| {
            slot.volumes().any(|name| {
                let mut its = own.iter().filter(|(_, copy, _)| copy.name == *name).peekable();
                its.peek().is_some() && its.all(|(.., used)| mesh_model::volume::Stamp::follows(stamp, used))
            })
        };
        let Some((node, copy, _)) =
            others.iter().find(|(_, copy, stamp)| slot.waits() && copy.has_files && has_replaced(stamp))
        else {
            return Ok(());
        };
        let node = self.nodes().get(*node).map(|it| name_or_id(it)).unwrap_or_default();
        let found = format!("the service has changed to volume {} on node {node} since the restored backup", copy.name);
        Err(Doubt::new(slot, found, "deploy that mount again and repeat this"))
    }

    /// A new host that has taken the home's place has no record of the data, and would start empty. A look with `docker run` creates a
    /// volume too, but only `docker volume create` is a decision.
    fn check_empty(&self, slot: &Slot, survey: &Survey, home: &Volume) -> Result<(), Doubt> {
        let Some((volume, copies)) = slot.volumes().next().zip(survey.copies.get(&home.node)) else { return Ok(()) };
        let is_looked_at = |uses: &[Use]| !uses.is_empty() && uses.iter().all(|it| it.service.is_empty());
        if !slot.waits() || copies.iter().any(|it| slot.source(&it.name).is_some() && !is_looked_at(&it.uses)) {
            return Ok(());
        }
        let found =
            format!("volume {volume} is not on node {}, where the restored backup expects it", self.hostname(home));
        Err(Doubt::new(slot, found, "copy its files there"))
    }

    /// Takes the user's word that a slot has its data on this node. Returns its tasks on other nodes, which have to be shut down.
    ///
    /// # Errors
    /// A sentence for the user.
    pub fn choose_node(&mut self, slot: &Slot, node: &Node, survey: &Survey) -> Result<Vec<TaskId>, String> {
        if !slot.allows(node) {
            return Err(format!("the constraints of service {} exclude node {}", slot.user.service, node.name()));
        }
        if let Some(volume) = self.moving(slot).and_then(|it| it.volumes.first()) {
            return Err(format!("volume {volume} is being moved: first run `meshctl volume move {volume} --cancel`"));
        }
        let all = slot.service_id.into_iter().flat_map(|id| self.tasks().by_key(Key::Service(id)));
        let placed = all.filter(|task| task.slot == slot.user.slot && is_live(task) && task.status.state.is_on_node());
        let elsewhere = Vec::from_iter(placed.filter(|task| task.node_id != Some(node.id)).cloned());
        let runs_on = |task: &Arc<Task>| {
            let node = self.nodes().get(task.node_id?).filter(|it| it.status.state != NodeState::Down)?;
            (task.status.state >= TaskState::Starting).then(|| node.name())
        };
        if let Some(other) = elsewhere.iter().find_map(runs_on) {
            let fix = "take its data along with `meshctl volume move`, or first scale the service to 0 to leave it";
            return Err(format!("{slot} runs on node {other}: {fix}"));
        }
        self.choose(slot, node.id, survey, None);
        Ok(elsewhere.iter().map(|task| task.id).collect())
    }

    /// Makes what a node has under the slot's names its data. Its next tasks descend from all copies that are known.
    fn choose(&mut self, slot: &Slot, node: NodeId, survey: &Survey, notice: Option<String>) {
        let mut stamp = self.stamp(Some(slot));
        let uses = survey.copies.values().flatten().flat_map(|it| &it.uses);
        uses.filter(|it| it.is_alike(&slot.user)).for_each(|it| stamp.merge(&it.stamp));
        self.change_claims(&slot.user, |volume, claim| {
            let is_dropped = claim.state.is_in_doubt() && slot.source(&volume.source).is_none();
            claim.state = if is_dropped { ClaimState::Bound } else { claim.state };
        });
        slot.sources.iter().for_each(|source| self.hold(slot, &source.name, node, ClaimState::Chosen, &stamp));
        self.change_claims(&slot.user, |volume, claim| {
            claim.notice = notice.clone().filter(|_| volume.node == node && volume.source == slot.sources[0].name);
        });
    }

    /// Whether a slot of the service waits after a restore.
    #[must_use]
    pub fn is_held(&self, service: &Service) -> bool {
        let mut slots = (1..=count(service)).filter_map(|number| Slot::of_service(service, number));
        service.spec.waits() && slots.any(|slot| self.doubted(&slot).is_some())
    }
}
