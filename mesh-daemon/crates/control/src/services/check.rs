//! Checks a spec without storing it.

use mesh_model::id::ServiceId;
use mesh_model::network::Network;
use mesh_model::service::Service;
use mesh_store::Tables;

use super::resolve::{check_host, is_host, without_payloads};
use super::{conflicts, data, labels, rejection, validate};
use crate::{Error, convert, find, https, ignored, types};

/// Checks a spec without storing it. The objects that it refers to need not exist, and other services may still hold its
/// ports, because a client changes both before it submits the spec.
pub fn check(view: &Tables, spec: types::ServiceSpec) -> Result<(), Error> {
    let mut spec = spec.with_defaults();
    validate::spec(&spec)?;
    check_host(&spec)?;
    // A network that does not exist yet may have egress.
    let networks = spec.task_template.networks.iter().chain(&spec.networks);
    let mut networks = networks.map(|attachment| find::<Network>(view, &attachment.target));
    let needs_ingress = networks.all(|network| network.is_ok_and(|network| network.spec.internal));
    for networks in [&mut spec.networks, &mut spec.task_template.networks] {
        networks.retain(|attachment| is_host(&attachment.target));
        networks.iter_mut().for_each(|attachment| attachment.target = Network::host().id.to_string());
    }
    let spec = convert::service_spec(&without_payloads(spec))?;
    validate::health_test(&spec, None)?;
    let current = view.services().by_name(&spec.annotations.name).next().cloned();
    rejection::check(view, &spec, current.as_deref())?;
    if needs_ingress {
        conflicts::check_ingress(view, &spec)?;
    }
    let ports = spec.endpoint.ports.iter().map(|port| ((port.protocol, port.published_port), port));
    conflicts::check_reserved_ports(&ports.collect(), view)?;
    conflicts::check_size(&Service::new(ServiceId::from_u128(1), spec))
}

/// Checks a spec for the embedded runtime as far as that needs no swarm, and returns the warnings.
///
/// # Errors
/// Every swarm would refuse it.
pub fn check_alone(spec: &types::ServiceSpec) -> Result<Vec<String>, Error> {
    let mut spec = spec.clone().with_defaults();
    validate::spec(&spec)?;
    check_host(&spec)?;
    let warnings = ignored::warnings(&spec, true);
    spec.networks.clear();
    spec.task_template.networks.clear();
    let spec = convert::service_spec(&without_payloads(spec))?;
    validate::health_test(&spec, None)?;
    data::check(&spec, None)?;
    labels::check(&spec, None)?;
    https::check_alone(&spec, None)?;
    rejection::check_embedded(&spec).map(|()| warnings)
}
