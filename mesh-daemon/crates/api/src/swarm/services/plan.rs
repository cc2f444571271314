//! `POST /mesh/validate/stack`: the warnings and refusals of a whole deployment, which is applied to a draft of the store.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use mesh_control::services::{self, plan};
use mesh_diagnosis::Remedy;
use mesh_model::id::{NetworkId, ServiceId};
use mesh_model::network::Network;
use mesh_store::Tx;

use super::Api;
use crate::http::body;
use crate::http::error::Error;
use crate::swarm::networks;
use crate::types;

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
    let found = api.nodes().survey_for(&before, &specs).await;
    let mut draft = Tx::draft(Arc::clone(&before));
    plan.removed.iter().try_for_each(|id| services::remove(&mut draft, id))?;
    for request in plan.networks {
        if let Some(network) = draft.networks().named(&request.name).cloned() {
            plan::put_rule(&mut draft, &network, request.labels.unwrap_or_default())?;
        } else {
            let spec = networks::checked_spec(&api, request)?;
            draft.create(Network::new(NetworkId::from_u128(api.node.random()), spec))?;
        }
    }
    let mut warnings = plan::put_services(&before, &mut draft, &specs, &found, api.node.now())?;
    warnings.extend(api.nodes().cut_off_warnings(&before, &draft, Remedy::File).await);
    let mut said = BTreeSet::new();
    warnings.retain(|warning| said.insert(warning.clone()));
    Ok(Json(types::Updated { warnings: Some(warnings), ..types::Updated::default() }))
}
