//! Creates a service.

use mesh_model::id::ServiceId;
use mesh_model::meta::Version;
use mesh_model::payload::Payload;
use mesh_model::service::{JobStatus, Service};
use mesh_store::{Tables, Tx};
use mesh_volume::Survey;

use super::resolve::resolve;
use super::{autoscale, conflicts, data, rejection, validate};
use crate::convert::name_generator;
use crate::{Error, https, pushed_images, types};

/// Gives the spec of a new service its defaults, its name and its image, and checks what needs no other object.
pub fn complete(view: &Tables, spec: types::ServiceSpec, random: u128) -> Result<types::ServiceSpec, Error> {
    let mut spec = spec.with_defaults();
    let is_named = !spec.name.is_empty();
    if !is_named {
        spec.name = name_generator::from(random);
    }
    validate::spec(&spec)?;
    pushed_images::pin(view, &mut spec);
    autoscale::keep_count(&mut spec, None);
    Ok(spec)
}

/// Creates a service from a [`complete`] spec. Returns the warning of the survey.
pub fn create(
    tx: &mut Tx,
    id: ServiceId,
    spec: &types::ServiceSpec,
    auth: Option<Payload>,
    found: &Survey,
    now: jiff::Timestamp,
) -> Result<Option<String>, Error> {
    let mut spec = resolve(tx, spec)?;
    spec.task.registry_auth = auth;
    validate::health_test(&spec, None)?;
    https::proxy::check_ports(tx, &spec, None)?;
    conflicts::check(tx, None, &spec)?;
    conflicts::check_ingress(tx, &spec)?;
    rejection::check(tx, &spec, None)?;
    https::check(tx, &spec, None, now)?;
    let mut service = Service::new(id, spec);
    if service.spec.mode.is_job() {
        service.job_status = Some(JobStatus { iteration: Version::default(), last_execution: Some(now) });
    }
    service.follow_schedule(None, now);
    conflicts::check_size(&service)?;
    tx.create(service)?;
    data::admit(tx, None, id, found, now)
}
