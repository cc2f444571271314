//! Deployments in the store: their order within a stack, their parts, and their removal. [`step`] advances one.

pub mod step;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use mesh_deployment::condition;
use mesh_deployment::planner::{Live, Progress, World, rule_of};
use mesh_model::deployment::{Deployment, DeploymentPart};
use mesh_model::id::{DeploymentId, DeploymentPartId};
use mesh_model::meta::Meta;
use mesh_model::service::STACK_LABEL;
use mesh_store::retention::MIN_AGE;
use mesh_store::{Tables, Tx};

use crate::types::{self, DeploymentRequest, DeploymentState};
use crate::{Error, convert};

/// The deployments that a stack keeps besides a new one, for clients that have yet to read their end.
const KEPT_DEPLOYMENTS: usize = 3;
/// A part that no deployment has by then is of a request that was cut off.
const STAGING_TIMEOUT: SignedDuration = SignedDuration::from_mins(5);
/// The objects of each kind that one collection removes.
const MAX_COLLECTED: usize = 64;

/// Oldest first.
pub(crate) fn of_stack(view: &Tables, stack: &str) -> Vec<Arc<Deployment>> {
    let mut all = Vec::from_iter(
        view.deployments().iter().filter(|deployment| deployment.stack.eq_ignore_ascii_case(stack)).cloned(),
    );
    all.sort_by_key(|deployment| deployment.number);
    all
}

/// Decodes how far a deployment has come.
pub fn progress(deployment: &Deployment) -> Result<Progress, Error> {
    Ok(serde_json::from_str(&deployment.progress)?)
}

pub(super) fn request(view: &Tables, deployment: &Deployment) -> Result<DeploymentRequest, Error> {
    let parts = deployment.parts.iter().filter_map(|id| view.deployment_parts().get(*id));
    Ok(serde_json::from_slice(&Vec::from_iter(parts.map(|part| &part.data.0[..])).concat())?)
}

pub(crate) fn recovered_at(view: &Tables) -> Option<Timestamp> {
    Some(view.cluster()?.recovery.as_ref()?.at)
}

/// Whether a deployment is paused. After a recovery the store may lack steps that were taken, and a migration must not repeat unasked.
pub(super) fn is_paused(view: &Tables, deployment: &Deployment, progress: &Progress) -> bool {
    deployment.is_open && deployment.recovered_at != recovered_at(view) && !progress.is_stopped()
}

/// The one write after which a deployment no longer needs its client. It begins once the earlier ones have tidied up.
pub fn activate(tx: &mut Tx, id: DeploymentId, stack: &str, parts: &[DeploymentPartId]) -> Result<(), Error> {
    if tx.deployments().get(id).is_some() {
        return Ok(());
    }
    parts.iter().try_for_each(|part| tx.require::<DeploymentPart>(*part))?;
    let earlier = of_stack(tx, stack);
    earlier.iter().rev().skip(KEPT_DEPLOYMENTS).filter(|old| !old.is_open).try_for_each(|old| remove(tx, old))?;
    supersede(tx, stack)?;
    let number = earlier.last().map_or(1, |last| last.number + 1);
    let deployment = Deployment {
        id,
        meta: Meta::default(),
        name: format!("{stack}@{number}"),
        stack: stack.to_owned(),
        number,
        is_open: true,
        recovered_at: recovered_at(tx),
        parts: parts.to_vec(),
        progress: "{}".to_owned(),
    };
    Ok(tx.create(deployment)?)
}

/// Stops the open deployments of a stack, because another one begins.
pub fn supersede(tx: &mut Tx, stack: &str) -> Result<(), Error> {
    let why = "another deployment of the stack has begun";
    of_stack(tx, stack).iter().try_for_each(|deployment| stop(tx, deployment, DeploymentState::Superseded, why))
}

/// Makes an open deployment tidy up, and end as `end`.
pub fn stop(tx: &mut Tx, deployment: &Deployment, end: DeploymentState, why: &str) -> Result<(), Error> {
    let mut progress = progress(deployment)?;
    if !deployment.is_open || progress.is_stopped() {
        return Ok(());
    }
    progress.stop(end, why);
    save(tx, deployment, &progress)
}

pub(super) fn save(tx: &mut Tx, deployment: &Deployment, progress: &Progress) -> Result<(), Error> {
    let mut deployment = Deployment { is_open: !progress.state().is_final(), ..deployment.clone() };
    deployment.progress = serde_json::to_string(progress)?;
    if !deployment.is_open {
        deployment.parts.drain(..).try_for_each(|part| tx.remove::<DeploymentPart>(part))?;
    }
    Ok(tx.update(deployment)?)
}

pub(crate) fn remove(tx: &mut Tx, deployment: &Deployment) -> Result<(), Error> {
    deployment.parts.iter().try_for_each(|part| tx.remove::<DeploymentPart>(*part))?;
    Ok(tx.remove::<Deployment>(deployment.id)?)
}

/// Removes abandoned parts, and the deployments of stacks that have no services, as after `docker stack rm`.
pub fn collect(tx: &mut Tx, now: Timestamp) -> Result<(), Error> {
    let view = Tables::clone(tx);
    let used = BTreeSet::from_iter(view.deployments().iter().flat_map(|deployment| &deployment.parts));
    let parts = view
        .deployment_parts()
        .iter()
        .filter(|part| !used.contains(&part.id) && now.duration_since(part.meta.created_at) > STAGING_TIMEOUT);
    parts.take(MAX_COLLECTED).try_for_each(|part| tx.remove::<DeploymentPart>(part.id))?;
    let stacks = stacks(&view);
    let ended = view
        .deployments()
        .iter()
        .filter(|deployment| !deployment.is_open && now.duration_since(deployment.meta.updated_at) > MIN_AGE);
    ended
        .filter(|deployment| !stacks.contains(&deployment.stack))
        .take(MAX_COLLECTED)
        .try_for_each(|deployment| remove(tx, deployment))
}

fn stacks(view: &Tables) -> BTreeSet<&String> {
    view.services().iter().filter_map(|service| service.spec.annotations.labels.get(STACK_LABEL)).collect()
}

/// What the planner sees of a stack. The services that are unchanged since an `earlier` look are not converted again.
pub fn world(view: &Tables, stack: &str, earlier: &World, now: Timestamp) -> World {
    let mut services = BTreeMap::new();
    for stored in view
        .services()
        .iter()
        .filter(|service| service.spec.annotations.labels.get(STACK_LABEL).is_some_and(|label| label == stack))
    {
        let name = &stored.spec.annotations.name;
        let known = earlier.services.get(name).filter(|known| known.service.version.index == stored.meta.version.0);
        let service = known.map_or_else(|| Arc::new(convert::service(stored)), |known| Arc::clone(&known.service));
        services.insert(name.clone(), Live { service, condition: condition::of(view, stored, now) });
    }
    let rules = view
        .networks()
        .iter()
        .map(|network| (network.spec.annotations.name.clone(), rule_of(&network.spec.annotations.labels)));
    World {
        services,
        rules: rules.collect(),
        names: view.services().iter().map(|service| service.spec.annotations.name.clone()).collect(),
    }
}

/// Completes the `report` of its progress with what the store has of a deployment.
pub fn describe(
    view: &Tables,
    stored: &Deployment,
    progress: &Progress,
    report: types::Deployment,
) -> types::Deployment {
    let state = if is_paused(view, stored, progress) { DeploymentState::Paused } else { report.state };
    types::Deployment {
        id: stored.id.to_string(),
        stack: stored.stack.clone(),
        created_at: stored.meta.created_at.to_string(),
        state,
        ..report
    }
}

/// The last deployment of each stack, without its log.
pub fn latest(view: &Tables) -> impl Iterator<Item = types::Deployment> {
    let mut all = Vec::from_iter(view.deployments().iter());
    all.sort_by_key(|deployment| deployment.number);
    BTreeMap::from_iter(all.into_iter().map(|deployment| (&deployment.stack, deployment))).into_values().filter_map(
        |deployment| {
            let progress = progress(deployment).ok()?;
            Some(describe(view, deployment, &progress, progress.summary()))
        },
    )
}
