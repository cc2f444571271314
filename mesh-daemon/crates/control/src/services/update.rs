//! Updates a service, or rolls it back.

use mesh_deployment::planner::Purpose;
use mesh_model::id::ServiceId;
use mesh_model::meta::Version;
use mesh_model::service::{JobStatus, KeptRun, Service, ServiceSpec};
use mesh_store::{self as store, Tables, Tx};
use mesh_volume::Survey;

use super::auth::AuthChange;
use super::previous_spec::{self, Origin};
use super::resolve::resolve;
use super::{autoscale, conflicts, data, labels, rejection, validate};
use crate::{Code, Error, access_rules, convert, find, https, pushed_images, types};

/// The first cluster format with [`KeptRun`].
const KEPT_RUNS_FORMAT: u32 = 9;

/// What a client wants of an update.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// The service gets the spec. A client that drives a deployment itself says why.
    Replace(Option<Purpose>),
    /// The service returns to its previous spec.
    RollBack,
    /// The service gets the spec, in which only the count of forced updates is new. The user has not vouched for its data by that.
    Restart,
}

/// A client's update of a service, which has passed the checks that need no transaction.
pub struct Update<'a> {
    name: &'a str,
    version: Version,
    spec: types::ServiceSpec,
    intent: Intent,
    origin: Origin,
    auth: AuthChange,
    /// The replicas that the client has asked for.
    sent_replicas: Option<u64>,
    /// The service as the client would have read it.
    stored: Option<(ServiceId, types::Service)>,
}

/// What an update has done.
pub struct Updated {
    /// What the client should know.
    pub notices: Vec<String>,
    /// Present if the access rule of the service has changed, which may cut clients off.
    pub rule_change: Option<RuleChange>,
}

/// The store around a change of an access rule.
pub struct RuleChange {
    /// The store with the former rule.
    pub before: Tables,
    /// The store with the new rule.
    pub after: Tables,
}

impl<'a> Update<'a> {
    /// Checks the spec for the service `name`, which the client has read at `version`.
    pub fn new(
        view: &Tables,
        name: &'a str,
        version: Version,
        sent: types::ServiceSpec,
        intent: Intent,
        auth: AuthChange,
    ) -> Result<Self, Error> {
        let (origin, sent_replicas) = match intent {
            Intent::Replace(purpose) => {
                (Origin::of(&sent, purpose), sent.mode.replicated.as_ref().and_then(|mode| mode.replicas))
            }
            Intent::RollBack => (Origin::of(&sent, None), None),
            Intent::Restart => (Origin::Service, None),
        };
        let mut spec = sent.with_defaults();
        if intent != Intent::RollBack {
            validate::spec(&spec)?;
        }
        let stored = find::<Service>(view, name).ok().map(|service| (service.id, fit_to(view, &service, &mut spec)));
        Ok(Self { name, version, spec, intent, origin, auth, sent_replicas, stored })
    }

    /// The service, and the spec whose volumes the nodes have to be asked for. None if there is no such service.
    pub fn surveyed_spec(&self) -> Option<(ServiceId, &types::ServiceSpec)> {
        let (id, stored) = self.stored.as_ref()?;
        let previous = stored.previous_spec.as_ref().filter(|_| self.intent == Intent::RollBack);
        Some((*id, previous.unwrap_or(&self.spec)))
    }

    /// Stores the update. `found` has the nodes' copies of the volumes.
    pub fn apply(&self, tx: &mut Tx, found: &Survey, now: jiff::Timestamp) -> Result<Updated, Error> {
        let before = to_change(tx, self.name, self.version)?;
        let service = match self.intent {
            Intent::RollBack => roll_back(tx, before.clone(), now)?,
            Intent::Replace(_) | Intent::Restart => self.replaced(tx, &before, now)?,
        };
        let has_same_rule =
            access_rules::has_same_rule(&before.spec.annotations.labels, &service.spec.annotations.labels);
        let former = (!has_same_rule).then(|| Tables::clone(tx));
        let notices = store_update(tx, &before, service, self.sent_replicas, found, now)?;
        Ok(Updated { notices, rule_change: former.map(|before| RuleChange { before, after: Tables::clone(tx) }) })
    }

    fn replaced(&self, tx: &mut Tx, before: &Service, now: jiff::Timestamp) -> Result<Service, Error> {
        let mut service = replace(tx, before.clone(), &self.spec, self.origin, &self.auth, now)?;
        if self.origin == Origin::File {
            labels::check_redeployed(before, &service.spec)?;
        }
        // This is how `service update --force` arrives.
        let is_forced = self.spec.task_template.force_update > convert::service(before).spec.task_template.force_update;
        if is_forced && self.intent != Intent::Restart {
            service.confirmed = Some(tx.version());
        }
        Ok(service)
    }
}

/// Spells a new spec so that it replaces no task needlessly, and returns the service as clients see it.
pub(super) fn fit_to(view: &Tables, service: &Service, spec: &mut types::ServiceSpec) -> types::Service {
    // Scaling a service whose tag is not pinned must not replace its tasks.
    if spec
        .task_template
        .container_spec
        .as_ref()
        .is_some_and(|container| container.image != service.spec.task.container.image)
    {
        pushed_images::pin(view, spec);
    }
    let stored = convert::service(service);
    spec.keep_order_of(&stored.spec);
    stored
}

/// Returns what the client should know, which has asked for `sent` replicas.
pub(super) fn store_update(
    tx: &mut Tx,
    before: &Service,
    mut service: Service,
    sent: Option<u64>,
    found: &Survey,
    now: jiff::Timestamp,
) -> Result<Vec<String>, Error> {
    autoscale::carry_count(before, &mut service, now);
    let scaled = autoscale::notice(before, &service, sent);
    let opened = labels::loss_warning(&before.spec, &service.spec);
    tx.update(service)?;
    let notices = [data::admit(tx, Some(before), before.id, found, now)?, scaled, opened];
    Ok(notices.into_iter().flatten().collect())
}

/// Returns the service for modification, unless its spec has changed since `version`.
///
/// Progress of a rolling update also raises the version, but is no reason to reject the request.
fn to_change(tx: &Tx, name: &str, version: Version) -> Result<Service, Error> {
    let service = find::<Service>(tx, name)?;
    if version < service.spec_version || version > service.meta.version {
        return Err(store::Error::OutOfSequence.into());
    }
    Ok(Service::clone(&service))
}

pub(super) fn replace(
    tx: &mut Tx,
    mut service: Service,
    spec: &types::ServiceSpec,
    origin: Origin,
    auth: &AuthChange,
    now: jiff::Timestamp,
) -> Result<Service, Error> {
    let sent_force = spec.task_template.force_update;
    let mut spec = spec.clone();
    autoscale::keep_count(&mut spec, Some(&service));
    let mut spec = resolve(tx, &spec)?;
    spec.task.registry_auth = auth.of(&service);
    let refuse = |desc: &str| Err(Error::Rpc { code: Code::Unimplemented, desc: desc.to_owned() });
    if service.spec.annotations.name != spec.annotations.name {
        return refuse("renaming services is not supported");
    }
    if std::mem::discriminant(&service.spec.mode) != std::mem::discriminant(&spec.mode) {
        return refuse("service mode change is not allowed");
    }
    validate::health_test(&spec, Some(&service))?;
    https::proxy::check_ports(tx, &spec, Some(&service))?;
    conflicts::check(tx, Some(service.id), &spec)?;
    conflicts::check_ingress(tx, &spec)?;
    rejection::check(tx, &spec, Some(&service))?;
    https::check(tx, &spec, Some(&service), now)?;
    let before = service.clone();
    // The stored count is also raised by each repetition of a job without a schedule.
    let forced = |stored: &Service| convert::service(stored).spec.task_template.force_update;
    if service.spec.mode.is_job() && sent_force == forced(&before) && can_keep_run(tx, &service.spec, &spec) {
        spec.task.force_update = service.spec.task.force_update;
        keep_run(&mut service);
    } else {
        restart_job(&mut service, now);
    }
    if service.spec.mode.is_job() && service.schedule_status.is_none() && is_repeated(&service.spec, &spec) {
        // Only a new spec is a new iteration. This one is not worth a rollback.
        service.spec.task.force_update = service.spec.task.force_update.wrapping_add(1);
    } else {
        previous_spec::set_spec(tx, &mut service, spec, origin, now);
    }
    service.follow_schedule(Some(&before), now);
    if service.schedule_status.is_some() && sent_force > forced(&before) {
        service.begin_run(now);
    }
    conflicts::check_size(&service)?;
    Ok(service)
}

/// Whether a client has sent the stored spec once more. Its own `ForceUpdate` is compared in the original text.
fn is_repeated(stored: &ServiceSpec, sent: &ServiceSpec) -> bool {
    let mut sent = sent.clone();
    sent.task.force_update = stored.task.force_update;
    sent == *stored
}

/// Whether a job's new spec is no reason to run it. A manager that does not know [`KeptRun`] would never end one.
fn can_keep_run(view: &Tables, stored: &ServiceSpec, sent: &ServiceSpec) -> bool {
    view.cluster().is_some_and(|cluster| cluster.format >= KEPT_RUNS_FORMAT)
        && previous_spec::differs_in_own_labels_only(stored, sent)
}

fn keep_run(service: &mut Service) {
    let iteration = service.iteration();
    let is_over = service.is_between_runs();
    service.kept_run = Some(KeptRun { iteration, is_over });
    service.job_status.iter_mut().for_each(|status| status.iteration = iteration);
}

/// Every other update of a job without a schedule runs it again, also one that changes nothing.
fn restart_job(service: &mut Service, now: jiff::Timestamp) {
    service.kept_run = None;
    if let Some(job) = &mut service.job_status {
        *job = JobStatus { iteration: service.meta.version, last_execution: Some(now) };
    }
}

fn roll_back(tx: &Tx, mut service: Service, now: jiff::Timestamp) -> Result<Service, Error> {
    let stored = service.clone();
    let Some(previous) = service.previous_spec.take() else {
        return Err(Error::precondition(format!("service {} does not have a previous spec", service.id)));
    };
    https::proxy::check_ports(tx, &previous, Some(&service))?;
    conflicts::check(tx, Some(service.id), &previous)?;
    conflicts::check_ingress(tx, &previous)?;
    rejection::check(tx, &previous, Some(&service))?;
    https::check(tx, &previous, Some(&service), now)?;
    let before = std::mem::replace(&mut service.spec, *previous);
    restart_job(&mut service, now);
    service.follow_schedule(Some(&stored), now);
    service.previous_spec_version = Some(service.spec_version);
    service.previous_spec = Some(Box::new(before));
    service.update_status = Some(previous_spec::requested_rollback(now));
    Ok(service)
}
