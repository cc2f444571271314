//! Applies a whole deployment to a draft of the store, for its warnings and refusals.

use std::collections::BTreeSet;

use jiff::Timestamp;
use mesh_base::access_rule;
use mesh_model::id::ServiceId;
use mesh_model::meta::Labels;
use mesh_model::network::Network;
use mesh_model::service::{Port, Service};
use mesh_model::task::Task;
use mesh_store::{Key, Tables, Tx};
use mesh_volume::Survey;

use super::resolve::{resolve, without_payloads};
use super::{data, labels};
use crate::{Error, access_rules, https, types};

/// Gives a network that exists the labels of its rule. A deployment changes no others.
pub fn put_rule(draft: &mut Tx, before: &Network, labels: Labels) -> Result<(), Error> {
    let mut network = before.clone();
    network.spec.annotations.labels.extend(labels.into_iter().filter(|(key, _)| access_rule::is_label(key)));
    access_rules::check_network(&network.spec, Some(&before.spec.annotations.labels))?;
    Ok(draft.update(network)?)
}

/// Gives the services their specs in a draft of `before`, and returns the warnings. `found` has the nodes' copies of their volumes.
pub fn put_services(
    before: &Tables,
    draft: &mut Tx,
    specs: &[(ServiceId, &types::ServiceSpec)],
    found: &Survey,
    now: Timestamp,
) -> Result<Vec<String>, Error> {
    let put = specs.iter().map(|&(id, spec)| put_service(draft, spec.clone(), id));
    let put = put.collect::<Result<Vec<_>, Error>>()?;

    let services = put.iter().filter_map(|id| draft.services().get(*id));
    let new = Vec::from_iter(
        services.clone().filter(|service| before.services().get(service.id).is_none()).map(AsRef::as_ref),
    );
    for removed in before.services().iter().filter(|service| draft.services().get(service.id).is_none()) {
        data::check_succession(before, removed, &new)?;
    }
    for service in services.clone() {
        https::proxy::check_ports(draft, &service.spec, Some(service))?;
        https::check_place(draft, &service.spec, Some(service))?;
    }
    let mut warnings = Vec::from_iter(services.clone().flat_map(|service| super::warnings(draft, service, &[])));
    warnings.extend(
        services
            .clone()
            .filter_map(|service| labels::loss_warning(&before.services().get(service.id)?.spec, &service.spec)),
    );
    for service in services.filter(|service| service.spec.home_policy().is_some()) {
        let former = before.services().get(service.id).map(AsRef::as_ref);
        let admitted = mesh_volume::Registry::new(draft).admit(former, service, found, now);
        let name = &service.spec.annotations.name;
        let change = if former.is_some() { "updated" } else { "created" };
        warnings.extend(
            admitted.map_err(|doubt| Error::precondition(format!("service {name} cannot be {change}: {doubt}")))?,
        );
    }
    // The rule of another stack may name a service that goes.
    warnings.extend(doubts(draft).difference(&doubts(before)).map(|doubt| format!("WARNING: {doubt}")));
    // Without tasks, a service is in the networks of its spec.
    for task in put.iter().flat_map(|id| before.tasks().by_key(Key::Service(*id))) {
        draft.remove::<Task>(task.id)?;
    }
    Ok(warnings)
}

/// The spec is not validated: an image that is yet to be built has no digest. `id` is for a new service.
fn put_service(draft: &mut Tx, spec: types::ServiceSpec, id: ServiceId) -> Result<ServiceId, Error> {
    let spec = resolve(draft, &without_payloads(spec))?;
    let Some(id) = draft.services().named(&spec.annotations.name).map(|service| service.id) else {
        return Ok(draft.create(Service::new(id, spec)).map(|()| id)?);
    };
    draft.modify::<Service>(id, |service| {
        // The draft has no allocator, which would release the ports that the service gives up.
        let stays =
            |port: &Port| spec.endpoint.ports.iter().any(|it| [0, port.published_port].contains(&it.published_port));
        service.endpoint.iter_mut().for_each(|endpoint| endpoint.ports.retain(stays));
        service.previous_spec = Some(Box::new(std::mem::replace(&mut service.spec, spec)))
    })?;
    Ok(id)
}

fn doubts(view: &Tables) -> BTreeSet<String> {
    let of_networks = view.networks().iter().flat_map(|network| access_rules::network_doubts(view, &network.spec, &[]));
    view.services().iter().flat_map(|service| access_rules::doubts(view, service, &[])).chain(of_networks).collect()
}
