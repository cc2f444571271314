//! Checks a new spec against the place of its data, before it is stored.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use mesh_model::home::MAX_HOMES;
use mesh_model::id::ServiceId;
use mesh_model::service::{Service, ServiceMode};
use mesh_model::task::Task;
use mesh_model::volume::Use;
use mesh_store::{Key, Tables};

use super::doubt::{Cause, MAX_NAMED};
use super::slot::is_live;
use super::slot::{Kind, count, slots};
use super::{Doubt, Registry, Slot, Survey, place};

/// The slots among the first `replicas` for which a survey is of any use: they have no live task on a node, or only by a backup.
#[must_use]
pub fn unplaced_slots(view: &Tables, service: ServiceId, replicas: u64) -> Vec<u64> {
    let is_placed = |task: &&Arc<Task>| is_live(task) && task.status.state.is_on_node() && task.restored_at.is_none();
    let placed =
        BTreeSet::from_iter(view.tasks().by_key(Key::Service(service)).filter(is_placed).map(|task| task.slot));
    (1..=replicas.min(MAX_HOMES)).filter(|slot| !placed.contains(slot)).collect()
}

impl Registry {
    /// Takes in a service that has just been created, or been updated from `before`. A new [confirmation](Service::confirmed) acknowledges
    /// its notices. After a restore it also releases its slots, and so does the label `move`. Returns a warning if a node that has not
    /// answered may have a slot's data.
    ///
    /// # Errors
    /// A slot would have to wait, or further replicas would lack the files of the only one.
    pub fn admit(
        &mut self,
        before: Option<&Service>,
        service: &Service,
        survey: &Survey,
        now: Timestamp,
    ) -> Result<Option<String>, Doubt> {
        self.check_scaling(before, service)?;
        let is_confirmed = before.is_some_and(|before| before.confirmed != service.confirmed);
        if is_confirmed {
            self.acknowledge(service);
        }
        let had_kept = before.is_some_and(|before| before.spec.keeps_data());
        let is_release = if service.spec.keeps_data() { is_confirmed } else { had_kept };
        let constraints = |service: &Service| service.spec.task.placement.constraints.clone();
        let has_new_constraints = before.is_some_and(|before| constraints(before) != constraints(service));
        let had = BTreeSet::from_iter(before.into_iter().flat_map(|before| before.spec.data_sources()));
        let has_new_source = service.spec.data_sources().any(|source| !had.contains(source));
        let unplaced = BTreeSet::from_iter(unplaced_slots(self, service.id, count(service)));
        let mut warning = None;
        for slot in slots(service).filter(|slot| has_new_source || unplaced.contains(&slot.user.slot)) {
            match self.doubted(&slot).cloned() {
                Some(_) if is_release && self.is_full() => {
                    warning =
                        Some(format!("WARNING: {slot} and others still wait: force another update to release them"));
                }
                Some(volume) if is_release => self.release(&slot, &volume, survey, has_new_constraints)?,
                None if slot.policy.keeps_data() && !survey.ready.is_empty() && slot.volumes().next().is_some() => {
                    if let Some(mut doubt) =
                        place(self, &slot, survey, now).err().filter(|doubt| !doubt.cause.is_passing())
                    {
                        doubt.choice.take_if(|_| before.is_none());
                        return Err(doubt);
                    }
                    warning = warning.or_else(|| self.warning(&slot, survey));
                }
                Some(_) | None => {}
            }
        }
        Ok(warning)
    }

    /// Refuses further replicas for a lone one that has files under a name which they would all mount. Each node has its own copy.
    fn check_scaling(&self, before: Option<&Service>, service: &Service) -> Result<(), Doubt> {
        let most = |service: &Service| match service.spec.mode {
            ServiceMode::Replicated { replicas } => service.spec.autoscale().map_or(replicas, |policy| policy.max),
            ServiceMode::Global | ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => 0,
        };
        if !service.spec.keeps_data() || most(service) <= 1 || before.is_some_and(|before| most(before) > 1) {
            return Ok(());
        }
        let (Some(first), Some(second)) = (Slot::of_service(service, 1), Slot::of_service(service, 2)) else {
            return Ok(());
        };
        let common = first.sources.iter().filter(|source| source.kind != Kind::Other && second.mounts(&source.name));
        for source in common.filter(|source| source.is_writable()) {
            let claims = self.named(&source.name).flat_map(|volume| &volume.claims);
            let own = claims.filter(|claim| claim.user.service == first.user.service && claim.state.is_held());
            if let [only] = Vec::from_iter(own)[..]
                && source.has_files(only)
            {
                let cause = Cause::Split { source: source.name.clone(), is_volume: source.kind != Kind::Directory };
                return Err(Doubt::new(&first, cause));
            }
        }
        Ok(())
    }

    fn acknowledge(&mut self, service: &Service) {
        for slot in 1..=MAX_HOMES {
            if self.is_full() {
                break;
            }
            let user = Use { service: service.spec.annotations.name.clone(), slot, ..Use::default() };
            self.change_claims(&user, |_, claim| claim.notice = None);
        }
    }

    fn warning(&self, slot: &Slot, survey: &Survey) -> Option<String> {
        let volume = slot.volumes().find(|name| self.named(name).next().is_none())?;
        let mut silent = Vec::from_iter(survey.silent(self).filter(|node| slot.allows(node)).map(|node| node.name()));
        silent.sort_unstable();
        let causes = silent.iter().take(MAX_NAMED).map(|name| format!("node {name} has not answered"));
        let causes = Vec::from_iter(causes).join("; ");
        let service = &slot.user.service;
        (!causes.is_empty()).then(|| {
            format!("WARNING: {causes}: if volume {volume} is there, service {service} may start without that data")
        })
    }

    /// Whether a slot of the service waits after a restore.
    #[must_use]
    pub fn is_held(&self, service: &Service) -> bool {
        service.spec.keeps_data() && slots(service).any(|slot| self.doubted(&slot).is_some())
    }
}
