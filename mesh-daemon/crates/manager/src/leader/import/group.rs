//! The work of each phase of a group. It derives what is left to do from what exists, so it can be repeated after any crash.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use mesh_api_types::{self as types, HostStep, ImportService};
use mesh_control::import::{plan_of, undo};
use mesh_control::services::previous_spec::Origin;
use mesh_control::services::put::Put;
use mesh_control::{Error, convert, revisions, services};
use mesh_deployment::condition;
use mesh_deployment::planner::{Live, SUCCEEDED, Trial};
use mesh_deployment::spec::is_job;
use mesh_model::id::{RevisionId, ServiceId};
use mesh_model::import::Phase;
use mesh_model::service::{STACK_LABEL, Service};
use mesh_requests::Refusal;
use mesh_store::{Tables, Tx};
use mesh_volume::Survey;
use tokio::time::Instant;

use super::docker::{Docker, MAX_IN_FLIGHT};
use super::parking::{is_parked, is_unplaced, may_be_stuck, may_run, parked};
use crate::leader::term::Term;

/// A group is given back if one of its services makes no progress for so long.
const START_TIMEOUT: Duration = Duration::from_mins(5);
/// An undo ends with a failure if Docker's tasks do not run by then.
const RETURN_TIMEOUT: Duration = Duration::from_mins(5);
/// The errors of Docker's tasks are shown after this. Until then Swarm may be trying nodes that have markers.
const QUIET_TIMEOUT: Duration = Duration::from_secs(30);
/// While its tasks end, Docker's services are stopped again this often: a pipeline may deploy meanwhile.
const PARK_INTERVAL: Duration = Duration::from_secs(5);
/// The services that one transaction creates or removes.
const MAX_WRITES: usize = 16;
const SERVICE_LABEL: &str = "com.docker.swarm.service.name";
/// The description of a stack's first revision.
const IMPORTED: &str = "import";

/// What becomes of a group after one look at it.
pub(super) enum Outcome {
    Stay,
    Enter(Phase),
    Fail(Phase, String),
}

/// Why a group has to wait. Its user reads this.
#[derive(Debug, thiserror::Error)]
pub(super) enum Delay {
    #[error(transparent)]
    Host(#[from] Refusal),
    #[error(transparent)]
    Store(#[from] Error),
}

/// The state of one phase of one group. If a leader loses this state, the next only repeats work.
pub(super) struct Work {
    pub(super) phase: Phase,
    plan: types::ImportGroup,
    begun: Instant,
    /// When Docker's services got their specs, and their ids by name. A service that the user has removed is absent.
    updated: Option<(Instant, BTreeMap<String, String>)>,
    trials: BTreeMap<ServiceId, Trial>,
}

impl Work {
    pub(super) fn new(phase: Phase, plan: types::ImportGroup) -> Self {
        Self { phase, plan, begun: Instant::now(), updated: None, trials: BTreeMap::new() }
    }

    /// An error means that the attempt has to be repeated.
    pub(super) async fn advance(&mut self, docker: &Docker<'_>, view: &Tables) -> Result<Outcome, Delay> {
        match self.phase {
            Phase::Checking => self.check(docker, view).await,
            Phase::Taking => self.take(docker).await,
            Phase::Stopping => self.stop(docker).await,
            Phase::Starting => self.start(docker.term, view).await,
            Phase::Removing => self.remove(docker, view).await,
            Phase::Returning => self.give_back(docker).await,
            Phase::Waiting | Phase::Moved | Phase::Returned => Ok(Outcome::Stay),
        }
    }

    fn names(&self) -> BTreeSet<String> {
        self.plan.services.iter().map(|planned| planned.spec.name.clone()).collect()
    }

    fn has_volume_in(&self, container: &types::ContainerSummary) -> bool {
        container.mounts.iter().filter_map(types::MountPoint::volume).any(|volume| self.plan.volumes.contains(volume))
    }

    async fn check(&self, docker: &Docker<'_>, view: &Tables) -> Result<Outcome, Delay> {
        let all = docker.services().await?;
        let fail = |why| Ok(Outcome::Fail(Phase::Returned, why));
        for ImportService { id, version, spec, .. } in &self.plan.services {
            let is_same = all.iter().any(|service| service.id == *id && service.version.index == *version);
            if !is_same || view.services().named(&spec.name).is_some() {
                return fail(format!("service {} has changed since the plan was made", spec.name));
            }
        }
        if self.plan.is_last {
            let mut planned = BTreeSet::new();
            for group in view.import_groups().iter() {
                planned.extend(plan_of(group)?.services.into_iter().map(|service| service.spec.name));
            }
            let mut others = all.iter().filter(|service| !service.spec.labels.contains_key(types::IMPORT_HELPER_LABEL));
            if let Some(new) = others.find(|service| !planned.contains(&service.spec.name)) {
                return fail(format!("Docker has got service {} since the plan was made", new.spec.name));
            }
        }
        // No volume is taken while an engine is silent.
        docker.containers().await?;
        Ok(Outcome::Enter(Phase::Taking))
    }

    /// From here on Docker starts no container with these volumes, so what uses them now is all that will.
    async fn take(&self, docker: &Docker<'_>) -> Result<Outcome, Delay> {
        let fail = |why| Ok(Outcome::Fail(Phase::Removing, why));
        match docker.on_all(&HostStep::Take(self.plan.volumes.clone())).await {
            Err(error) if error.is_conflict() => return fail(error.message),
            taken => taken?,
        }
        let names = self.names();
        let containers = docker.containers().await?;
        let mut others = containers
            .iter()
            .filter(|container| container.labels.get(SERVICE_LABEL).is_none_or(|name| !names.contains(name)));
        if let Some(other) = others.find(|container| self.has_volume_in(container)) {
            return fail(format!("container {} has begun to use one of its volumes", other.names.concat()));
        }
        let tasks = docker.tasks(&Vec::from_iter(self.plan.services.iter().map(|planned| planned.id.clone()))).await;
        let tasks = match tasks {
            Err(error) if error.is_not_found() => return fail(error.message),
            tasks => tasks?,
        };
        for service in self.plan.services.iter().filter(|planned| !planned.imported.homes.is_empty()) {
            let homes =
                docker.hosts.iter().filter(|host| service.imported.homes.values().any(|home| *home == host.node));
            let mut running =
                tasks.iter().filter(|task| task.service_id == service.id && task.status.state == "running");
            if running.any(|task| homes.clone().all(|host| host.docker_node != task.node_id)) {
                return fail(format!("service {} has changed its node since the plan was made", service.spec.name));
            }
        }
        Ok(Outcome::Enter(Phase::Stopping))
    }

    /// Gives Docker's services other specs. Each update would run a job again.
    async fn update(
        &mut self,
        docker: &Docker<'_>,
        wanted: impl Fn(&ImportService, &types::Service) -> types::ServiceSpec + Sync,
    ) -> Result<(), Refusal> {
        let wanted = &wanted;
        let updates = Vec::from_iter(self.plan.services.iter().map(|planned| async move {
            let Some(service) = docker.service(&planned.spec.name).await? else { return Ok::<_, Refusal>(None) };
            let spec = wanted(planned, &service);
            if !planned.imported.has_completed && !is_job(&service.spec) && spec != service.spec {
                docker.update(&service, &spec).await?;
            }
            Ok(Some((service.spec.name, service.id)))
        }));
        let ids: Vec<_> = stream::iter(updates).buffer_unordered(MAX_IN_FLIGHT).try_collect().await?;
        self.updated = Some((Instant::now(), ids.into_iter().flatten().collect()));
        Ok(())
    }

    async fn tasks(&mut self, docker: &Docker<'_>) -> Result<Vec<types::Task>, Refusal> {
        let ids = Vec::from_iter(self.updated.iter().flat_map(|(_, ids)| ids.values().cloned()));
        let tasks = docker.tasks(&ids).await;
        // A service may have been replaced.
        self.updated.take_if(|_| tasks.is_err());
        tasks
    }

    /// A silent node holds this up for ever: it may have a writer.
    async fn stop(&mut self, docker: &Docker<'_>) -> Result<Outcome, Delay> {
        if self.updated.as_ref().is_none_or(|(at, _)| at.elapsed() > PARK_INTERVAL) {
            self.park_stuck(docker).await?;
            self.update(docker, |_, service| parked(service.spec.clone())).await?;
            if self.plan.is_last {
                docker.set_availability(|_| "drain").await.inspect_err(|_| self.updated = None)?;
            }
        }
        if self.tasks(docker).await?.iter().any(may_run) {
            return Ok(Outcome::Stay);
        }
        let names = self.names();
        let is_own = |container: &types::ContainerSummary| {
            container.labels.get(SERVICE_LABEL).is_some_and(|name| names.contains(name))
                || self.has_volume_in(container)
        };
        Ok(if docker.containers().await?.iter().any(is_own) { Outcome::Stay } else { Outcome::Enter(Phase::Starting) })
    }

    /// Creates the services, those with data first, and judges them as a deployment does.
    async fn start(&mut self, term: &Term, view: &Tables) -> Result<Outcome, Delay> {
        let mut missing = Vec::from_iter(
            self.plan.services.iter().filter(|planned| view.services().named(&planned.spec.name).is_none()),
        );
        missing.sort_by_key(|planned| planned.imported.homes.is_empty());
        for some in missing.chunks(MAX_WRITES) {
            match term.write(|tx| some.iter().try_for_each(|planned| self.create(tx, planned, term.clock.now()))).await
            {
                Err(Error::Conflict(why)) => return Ok(Outcome::Fail(Phase::Removing, why)),
                created => created?,
            }
        }
        let mut is_proven = missing.is_empty();
        for service in self.plan.services.iter().filter_map(|planned| view.services().named(&planned.spec.name)) {
            let condition = condition::of(view, service, term.clock.now());
            let live = Live { service: Arc::new(convert::service(service)), condition };
            let trial = self.trials.entry(service.id).or_insert_with(|| Trial::new(None, &live));
            match trial.verdict(&live, START_TIMEOUT, self.begun.elapsed()) {
                Some(Ok(())) => {}
                Some(Err(why)) => {
                    return Ok(Outcome::Fail(
                        Phase::Removing,
                        format!("service {} failed: {why}", live.service.spec.name),
                    ));
                }
                None => is_proven = false,
            }
        }
        Ok(if is_proven { Outcome::Enter(Phase::Moved) } else { Outcome::Stay })
    }

    fn create(&self, tx: &mut Tx, service: &ImportService, now: Timestamp) -> Result<(), Error> {
        let is_starting = tx.import_groups().named(&self.plan.name).is_some_and(|group| group.phase == Phase::Starting);
        if !is_starting || tx.services().named(&service.spec.name).is_some() {
            return Ok(());
        }
        let id = ServiceId::from_u128(rand::random());
        let spec = &service.spec;
        let found = &Survey::default();
        let put = Put { id, spec, origin: Origin::of(spec, None), auth: service.auth.as_deref(), found, groups: &[] };
        let refused = |error| Error::Conflict(format!("service {}: {error}", spec.name));
        put.apply(tx, &[], now).map_err(refused)?;
        Ok(tx.modify::<Service>(id, |stored| stored.imported = Some(service.imported.clone()))?)
    }

    /// Commits with the phase `moved`. A stack is whole within its group.
    pub(super) fn conclude(&self, tx: &mut Tx) -> Result<(), Error> {
        let mut stacks = BTreeMap::<_, Vec<_>>::new();
        for planned in &self.plan.services {
            let Some(service) = tx.services().named(&planned.spec.name).cloned() else { continue };
            if planned.imported.has_completed {
                tx.modify::<Service>(service.id, |stored| {
                    stored.imported.iter_mut().for_each(|imported| imported.has_completed = false)
                })?;
            }
            if let Some(stack) = planned.spec.labels.get(STACK_LABEL) {
                stacks.entry(stack).or_default().push(convert::service(&service).spec);
            }
        }
        for (stack, services) in stacks {
            let description = IMPORTED.to_owned();
            let outcome = SUCCEEDED.to_owned();
            let revision = types::Revision { description, outcome, services, ..types::Revision::default() };
            // A stack that is too large for a revision has moved all the same.
            if let Err(error) = revisions::append(tx, RevisionId::from_u128(rand::random()), stack, &revision) {
                tracing::warn!(stack, %error, "failed to record the revision of an import");
            }
        }
        Ok(())
    }

    /// The images that Docker may have pruned, each with its name in mesh. Docker pulls one that is named by its digest.
    fn images(&self) -> BTreeMap<String, String> {
        let image = |spec: &types::ServiceSpec| Some(spec.task_template.container_spec.as_ref()?.image.clone());
        let names = self.plan.services.iter().filter_map(|planned| image(&planned.original).zip(image(&planned.spec)));
        names.filter(|(name, _)| !name.contains('@') && !name.starts_with("sha256:")).collect()
    }

    async fn remove(&self, docker: &Docker<'_>, view: &Tables) -> Result<Outcome, Delay> {
        let names = self.names();
        let stacks =
            BTreeSet::from_iter(self.plan.services.iter().filter_map(|planned| planned.spec.labels.get(STACK_LABEL)));
        let left = Vec::from_iter(names.iter().filter(|name| view.services().named(name).is_some()));
        let runs = view.tasks().iter().any(|task| task.status.state.is_on_node() && names.contains(&task.service_name));
        if !left.is_empty() || !runs {
            docker.on_all(&HostStep::ImagesBack(self.images())).await?;
        }
        for some in left.chunks(MAX_WRITES) {
            docker.term.write(|tx| some.iter().try_for_each(|service| services::remove(tx, service))).await?;
        }
        if runs || !left.is_empty() {
            return Ok(Outcome::Stay);
        }
        for stack in stacks {
            docker.term.write(|tx| revisions::forget(tx, stack)).await?;
        }
        Ok(Outcome::Enter(Phase::Returning))
    }

    /// Whether Docker has yet to stop a task of a [parked] service. Swarm would start a successor beside it.
    async fn is_stopping(&self, docker: &Docker<'_>) -> Result<bool, Refusal> {
        let names = self.names();
        let mut services = docker.services().await?;
        services.retain(|service| names.contains(&service.spec.name) && is_parked(&service.spec));
        let tasks = docker.tasks(&Vec::from_iter(services.iter().map(|service| service.id.clone()))).await?;
        let is_own = |container: &types::ContainerSummary| {
            services.iter().any(|service| container.labels.get(SERVICE_LABEL) == Some(&service.spec.name))
        };
        Ok(tasks.iter().any(may_run) || docker.containers().await?.iter().any(is_own))
    }

    /// Writes the [parked] spec of each service that [`may_be_stuck`].
    async fn park_stuck(&self, docker: &Docker<'_>) -> Result<(), Refusal> {
        let names = self.names();
        let mut services = docker.services().await?;
        services.retain(|service| names.contains(&service.spec.name));
        let tasks = docker.tasks(&Vec::from_iter(services.iter().map(|service| service.id.clone()))).await?;
        for planned in &self.plan.services {
            let service = services.iter().find(|service| service.spec.name == planned.spec.name);
            if let Some(service) = service.filter(|service| may_be_stuck(planned, service, &tasks)) {
                docker.update(service, &parked(service.spec.clone())).await?;
            }
        }
        Ok(())
    }

    /// Writes each restored spec once more, unless that costs an [unplaced](is_unplaced) task. Otherwise `docker service rollback` would
    /// return to the [parked] one, which has no tasks.
    async fn forget_parking(&self, docker: &Docker<'_>, tasks: &[types::Task]) -> Result<(), Refusal> {
        for planned in
            self.plan.services.iter().filter(|planned| !planned.imported.has_completed && !is_job(&planned.spec))
        {
            let Some(service) = docker.service(&planned.spec.name).await? else { continue };
            let waits_for_node = tasks.iter().any(|task| task.service_id == service.id && is_unplaced(task));
            if service.previous_spec.as_ref().is_some_and(is_parked) && !waits_for_node {
                docker.update(&service, &service.spec).await?;
            }
        }
        Ok(())
    }

    /// Docker gets the directories only once its containers hold them, because until then a prune would delete them.
    async fn give_back(&mut self, docker: &Docker<'_>) -> Result<Outcome, Delay> {
        let volumes = self.plan.volumes.clone();
        if self.updated.is_none() {
            self.park_stuck(docker).await?;
            if self.is_stopping(docker).await? {
                return Ok(Outcome::Stay);
            }
            docker.on_all(&HostStep::Lend { volumes: volumes.clone(), services: self.names() }).await?;
            let restored = |planned: &ImportService, now: &types::Service| match now.id == planned.id {
                true if now.version.index == planned.version => now.spec.clone(),
                true => undo::at_homes(planned.original.clone(), planned, &docker.hosts),
                // It was created anew, and the networks and secrets of the original may be gone.
                false => undo::at_homes(now.spec.clone(), planned, &docker.hosts),
            };
            self.update(docker, restored).await?;
            if self.plan.is_last {
                docker.set_availability(|host| &host.availability).await.inspect_err(|_| self.updated = None)?;
            }
        }
        let tasks = self.tasks(docker).await?;
        let containers = docker.containers().await?;
        let is_running = |task: &&types::Task| task.status.state == "running" && task.desired_state == "running";
        let running = BTreeSet::from_iter(tasks.iter().filter(is_running).map(|task| &task.id));
        let count = |name: &String| {
            let own = containers.iter().filter(|container| container.labels.get(SERVICE_LABEL) == Some(name));
            own.filter(|container| {
                container.labels.get("com.docker.swarm.task.id").is_some_and(|id| running.contains(id))
            })
            .count()
        };
        let exists =
            |planned: &&ImportService| self.updated.iter().any(|(_, ids)| ids.contains_key(&planned.spec.name));
        let lacking =
            self.plan.services.iter().filter(exists).find(|planned| count(&planned.spec.name) < planned.running);
        if let Some(planned) = lacking
            && self.updated.as_ref().is_none_or(|(at, _)| at.elapsed() < RETURN_TIMEOUT)
        {
            let is_new = |task: &&types::Task| task.service_id == planned.id && task.version.index > planned.version;
            let is_late = self.begun.elapsed() > QUIET_TIMEOUT;
            let failed = tasks.iter().filter(is_new).filter(|task| is_late && !task.status.err.is_empty());
            return failed.max_by_key(|task| task.version.index).map_or(Ok(Outcome::Stay), |task| {
                Err(Refusal::unavailable(format!("service {}: {}", planned.spec.name, task.status.err)).into())
            });
        }
        self.forget_parking(docker, &tasks).await?;
        let lacking = lacking.map(|planned| &planned.spec.name);
        let kept = if lacking.is_some() { volumes.clone() } else { self.plan.guarded.clone() };
        docker.on_all(&HostStep::Return { volumes, kept }).await?;
        Ok(lacking.map_or(Outcome::Enter(Phase::Returned), |name| {
            Outcome::Fail(
                Phase::Returned,
                format!("Docker does not run all tasks of {name}: see `docker service ps {name}`"),
            )
        }))
    }
}
