//! `POST /mesh/validate/stack`: the warnings and refusals of a whole deployment, which is applied to a draft of the store.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use mesh_base::access_rule;
use mesh_model::id::{NetworkId, ServiceId};
use mesh_model::network::Network;
use mesh_model::service::Service;
use mesh_model::task::Task;
use mesh_store::{Key, Tables, Tx};

use super::{Api, data, labels, resolve, take_out, warnings_in, without_payloads};
use crate::http::body;
use crate::http::error::Error;
use crate::status::cut_off;
use crate::status::denial::Remedy;
use crate::swarm::volume_survey::search_all;
use crate::swarm::{access_rules, networks};
use crate::{ApiContext, types};

pub(crate) async fn dry_run(State(api): Api, body: Body) -> Result<Json<types::Updated>, Error> {
    let plan: types::StackPlan = body::parse(&body::read(body).await?)?;
    let before = api.view().await?;
    let id_of = |spec: &types::ServiceSpec| {
        before
            .services()
            .named(&spec.name)
            .map_or_else(|| ServiceId::from_u128(api.node.random()), |service| service.id)
    };
    let specs = Vec::from_iter(plan.services.into_iter().map(types::ServiceSpec::with_defaults));
    let specs = Vec::from_iter(specs.iter().map(|spec| (id_of(spec), spec)));
    let found = search_all(&api, &specs).await;
    let mut draft = Tx::draft(Arc::clone(&before));
    plan.removed.iter().try_for_each(|id| take_out(&mut draft, id))?;
    plan.networks.into_iter().try_for_each(|request| put_network(&api, &mut draft, request))?;
    let put = specs.into_iter().map(|(id, spec)| put_service(&mut draft, spec.clone(), id));
    let put = put.collect::<Result<Vec<_>, Error>>()?;

    let services = put.iter().filter_map(|id| draft.services().get(*id));
    let new = Vec::from_iter(services.clone().filter(|it| before.services().get(it.id).is_none()).map(AsRef::as_ref));
    for removed in before.services().iter().filter(|it| draft.services().get(it.id).is_none()) {
        data::check_succession(&before, removed, &new)?;
    }
    let mut warnings = Vec::from_iter(services.clone().flat_map(|service| warnings_in(&draft, service, &[])));
    warnings
        .extend(services.clone().filter_map(|it| labels::loss_warning(&before.services().get(it.id)?.spec, &it.spec)));
    for service in services.filter(|service| service.spec.home_policy().is_some()) {
        let former = before.services().get(service.id).map(AsRef::as_ref);
        let admitted = mesh_volume::Registry::new(&draft).admit(former, service, &found, api.node.now());
        let (name, change) = (&service.spec.annotations.name, if former.is_some() { "updated" } else { "created" });
        warnings.extend(
            admitted.map_err(|doubt| Error::precondition(format!("service {name} cannot be {change}: {doubt}")))?,
        );
    }
    // The rule of another stack may name a service that goes.
    warnings.extend(doubts(&draft).difference(&doubts(&before)).map(|doubt| format!("WARNING: {doubt}")));
    // Without tasks, a service is in the networks of its spec.
    for task in put.iter().flat_map(|id| before.tasks().by_key(Key::Service(*id))) {
        draft.remove::<Task>(task.id)?;
    }
    warnings.extend(cut_off::warnings(&api, &before, &draft, Remedy::File).await);
    let mut said = BTreeSet::new();
    warnings.retain(|warning| said.insert(warning.clone()));
    Ok(Json(types::Updated { warnings: Some(warnings), ..types::Updated::default() }))
}

/// A network that exists takes only the labels of its rule.
fn put_network(api: &ApiContext, draft: &mut Tx, request: types::NetworkCreateRequest) -> Result<(), Error> {
    let Some(before) = draft.networks().named(&request.name).cloned() else {
        let spec = networks::checked_spec(api, request)?;
        return Ok(draft.create(Network::new(NetworkId::from_u128(api.node.random()), spec))?);
    };
    let mut network = Network::clone(&before);
    let rule = request.labels.into_iter().flatten().filter(|(key, _)| access_rule::is_label(key));
    network.spec.annotations.labels.extend(rule);
    access_rules::check_network(&network.spec, Some(&before.spec.annotations.labels))?;
    Ok(draft.update(network)?)
}

/// The spec is not validated: an image that is yet to be built has no digest. `id` is for a new service.
fn put_service(draft: &mut Tx, spec: types::ServiceSpec, id: ServiceId) -> Result<ServiceId, Error> {
    let spec = resolve(draft, &without_payloads(spec))?;
    let Some(id) = draft.services().named(&spec.annotations.name).map(|it| it.id) else {
        return Ok(draft.create(Service::new(id, spec)).map(|()| id)?);
    };
    draft.modify::<Service>(id, |it| it.previous_spec = Some(Box::new(std::mem::replace(&mut it.spec, spec))))?;
    Ok(id)
}

fn doubts(view: &Tables) -> BTreeSet<String> {
    let of_networks = view.networks().iter().flat_map(|it| access_rules::network_doubts(view, &it.spec, &[]));
    view.services().iter().flat_map(|it| access_rules::doubts(view, it, &[])).chain(of_networks).collect()
}
