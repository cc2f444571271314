//! One step of a stored deployment. Its changes and its progress commit together, and only onto the version that it was planned from. So
//! each change is made once, however many managers believe that they lead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_base::access_rule::is_label;
use mesh_deployment::planner::{Applied, Change, Planner, Progress, Timers, World};
use mesh_model::deployment::Deployment;
use mesh_model::id::{RevisionId, ServiceId};
use mesh_model::network::Network;
use mesh_store::{Tables, Tx};
use mesh_volume::Survey;

use crate::services::previous_spec::Origin;
use crate::services::put::{Put, volumes_of};
use crate::types::DeploymentRequest;
use crate::{Code, Error, access_rules, find, revisions, services};

/// The writes of one step, unless the transaction is full before.
const MAX_WRITES: usize = 32;

/// What a leader keeps in memory of a deployment.
#[derive(Default)]
pub struct Driver {
    request: Option<DeploymentRequest>,
    timers: Timers,
    world: World,
    /// What the nodes have said about the last step. The next one stores it.
    pub warnings: Vec<String>,
}

/// The changes that are due, with the progress that they make.
pub struct Step<'a> {
    deployment: Arc<Deployment>,
    request: &'a DeploymentRequest,
    world: &'a World,
    progress: Progress,
    /// What the step does, in order.
    pub changes: Vec<Change>,
    /// The volumes that the nodes have, by the name of the service.
    pub found: BTreeMap<String, Survey>,
}

impl Driver {
    /// Plans the next step. None while there is nothing to write. `elapsed` is monotonic.
    pub fn plan(
        &mut self,
        view: &Tables,
        deployment: &Arc<Deployment>,
        now: Timestamp,
        elapsed: Duration,
    ) -> Result<Option<Step<'_>>, Error> {
        let stack = &deployment.stack;
        let before = super::progress(deployment)?;
        let is_first = super::of_stack(view, stack)
            .iter()
            .find(|other| other.is_open)
            .is_some_and(|open| open.id == deployment.id);
        if !is_first || super::is_paused(view, deployment, &before) {
            return Ok(None);
        }
        let request = self.request.take().map_or_else(|| super::request(view, deployment), Ok)?;
        self.world = super::world(view, stack, &self.world, now);
        let request = &*self.request.insert(request);
        let world = &self.world;
        let mut progress = before.clone();
        self.warnings.iter().for_each(|warning| progress.warn(warning.clone()));
        let mut changes = Planner { stack, request, world, progress: &mut progress }.changes(&mut self.timers, elapsed);
        let mut writes = changes.iter().enumerate().filter(|(_, change)| !matches!(change, Change::Keep(_)));
        let count = writes.nth(MAX_WRITES).map_or(usize::MAX, |(at, _)| at);
        changes.truncate(count);
        let is_due = progress != before || !changes.is_empty();
        let deployment = Arc::clone(deployment);
        Ok(is_due.then(|| Step { deployment, request, world, progress, changes, found: BTreeMap::new() }))
    }
}

impl Step<'_> {
    /// Makes as many of the changes as fit. Fails if another writer has come first.
    pub fn commit(&self, tx: &mut Tx, random: &dyn Fn() -> u128, now: Timestamp) -> Result<(), Error> {
        let empty = tx.clone();
        let mut count = self.changes.len();
        loop {
            match (self.write(tx, &self.changes[..count], random, now), self.changes.first()) {
                (Err(error), Some(first)) if is_full(&error) => {
                    (*tx, count) = (empty.clone(), count / 2);
                    if count == 0 {
                        let mut progress = self.progress.clone();
                        self.planner(&mut progress).record(first, Err(error.to_string()));
                        return super::save(tx, &self.deployment, &progress);
                    }
                }
                (result, _) => return result,
            }
        }
    }

    fn planner<'a>(&'a self, progress: &'a mut Progress) -> Planner<'a> {
        Planner { stack: &self.deployment.stack, request: self.request, world: self.world, progress }
    }

    fn write(&self, tx: &mut Tx, changes: &[Change], random: &dyn Fn() -> u128, now: Timestamp) -> Result<(), Error> {
        let is_seen =
            |name: &String, seen: u64| tx.services().named(name).is_some_and(|service| service.spec_version.0 <= seen);
        if !self.world.services.iter().all(|(name, live)| is_seen(name, live.service.version.index)) {
            return Err(mesh_store::Error::OutOfSequence.into());
        }
        let mut progress = self.progress.clone();
        let mut planner = self.planner(&mut progress);
        let names = planner.names();
        for change in changes {
            let before = tx.clone();
            match self.apply(tx, change, &names, random(), now) {
                Ok(applied) => planner.record(change, Ok(applied)),
                Err(error) if is_full(&error) => return Err(error),
                Err(error) => {
                    *tx = before;
                    planner.record(change, Err(format!("Error response from daemon: {error}")));
                    break;
                }
            }
        }
        super::save(tx, &self.deployment, &progress)
    }

    /// The id of one of the stack's services.
    pub fn id_of(&self, name: &str) -> Option<ServiceId> {
        self.world.services.get(name)?.service.id.parse().ok()
    }

    fn apply(
        &self,
        tx: &mut Tx,
        change: &Change,
        names: &[String],
        id: u128,
        now: Timestamp,
    ) -> Result<Applied, Error> {
        let stack = &self.deployment.stack;
        let mut applied = Applied::default();
        match change {
            Change::Record(revision) => {
                applied.revision = Some(revisions::append(tx, RevisionId::from_u128(id), stack, revision)?.number)
            }
            Change::Conclude(number, outcome) => revisions::conclude(tx, stack, *number, outcome)?,
            Change::Put(spec, purpose, auth) => {
                let id = self.id_of(&spec.name).unwrap_or(ServiceId::from_u128(id));
                let none = Survey::default();
                let origin = Origin::of(spec, Some(*purpose));
                let found = self.found.get(&spec.name).unwrap_or(&none);
                let groups = &Vec::from_iter(self.request.release.services.values().filter_map(volumes_of));
                return Put { id, spec, origin, auth: auth.as_deref(), found, groups }.apply(tx, names, now);
            }
            Change::Keep(_) => {}
            Change::Remove(name) => services::remove(tx, name)?,
            Change::Relabel(name, rule) => {
                let before = find::<Network>(tx, name)?;
                let mut network = Network::clone(&before);
                network.spec.annotations.labels.retain(|label, _| !is_label(label));
                network.spec.annotations.labels.extend(rule.clone());
                access_rules::check_network(&network.spec, Some(&before.spec.annotations.labels))?;
                applied.warnings.extend(
                    access_rules::network_doubts(tx, &network.spec, names)
                        .iter()
                        .map(|doubt| format!("WARNING: {doubt}")),
                );
                tx.update(network)?;
            }
        }
        Ok(applied)
    }

    /// Whether the step may cut clients off.
    pub fn changes_rules(&self) -> bool {
        self.changes.iter().any(|change| match change {
            Change::Put(spec, ..) => self
                .world
                .services
                .get(&spec.name)
                .is_some_and(|live| !access_rules::has_same_rule(&live.service.spec.labels, &spec.labels)),
            Change::Relabel(..) => true,
            Change::Record(_) | Change::Conclude(..) | Change::Keep(_) | Change::Remove(_) => false,
        })
    }
}

fn is_full(error: &Error) -> bool {
    matches!(error, Error::Rpc { code: Code::ResourceExhausted, .. })
}
