//! `/mesh/import`: takes a Docker swarm over, and gives it back. meshctl plans and prepares, and the leader moves the groups.
//! docs/design/import.md has the phases and invariants.

pub(crate) mod firewall;
#[cfg(test)]
mod fuzz;
mod handover;
pub(crate) mod host;

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use mesh_control::import::{self, is_paused, of, plan_of};
use mesh_model::import::{Import, ImportGroup, Phase};

use crate::http::body;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::{ApiContext, types};

type Api = State<Arc<ApiContext>>;

const MAX_REQUEST_BYTES: usize = 32 << 20;

pub(crate) async fn inspect(State(api): Api, params: Params) -> Result<Json<types::Import>, Error> {
    let view = api.view().await?;
    if crate::http::stale::is_stale() {
        return Err(Error::no_leader());
    }
    let import = of(&view).ok_or_else(|| Error::not_found("import", "of a swarm"))?;
    let mut groups = Vec::new();
    for it in view.import_groups().iter() {
        let mut plan = if params.flag("services") { plan_of(it)? } else { types::ImportGroup::default() };
        plan.services.iter_mut().for_each(|service| service.auth = None);
        let ImportGroup { name, is_last, phase, failure, waits, .. } = ImportGroup::clone(it);
        groups.push(types::ImportGroup { name, is_last, phase, failure, waits, ..plan });
    }
    groups.sort_by(|a, b| (a.is_last, &a.name).cmp(&(b.is_last, &b.name)));
    let (Import { goal, hosts, waits, .. }, is_paused) = (import.clone(), is_paused(&view, import));
    Ok(Json(types::Import { goal, hosts, groups, is_paused, waits, ..types::Import::default() }))
}

/// Sets the goal, which also ends a pause. Every refusal comes before anything is stopped.
pub(crate) async fn submit(State(api): Api, body: Body) -> Result<StatusCode, Error> {
    let request: types::Import = body::parse(&body::read_up_to(body, MAX_REQUEST_BYTES).await?)?;
    if !request.groups.is_empty() {
        return begin(&api, request).await.map(|()| StatusCode::CREATED);
    }
    api.apply(|tx| import::set_goal(tx, request.goal, api.node.now())).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Stores groups in place of those that Docker runs. The last group is written last, and none begins without it.
async fn begin(api: &ApiContext, request: types::Import) -> Result<(), Error> {
    let view = api.view().await?;
    let groups = import::new_groups(&view, request.goal, request.groups, || api.node.random())?;
    api.apply(|tx| import::open(tx, &request.hosts)).await?;
    for former in view.import_groups().iter().filter(|it| !it.is_last && it.phase != Phase::Moved) {
        api.update(|tx| match tx.find::<ImportGroup>(former.id)?.phase {
            Phase::Waiting | Phase::Returned => Ok(tx.remove::<ImportGroup>(former.id)?),
            _ => Err(Error::precondition("another import is under way")),
        })
        .await?;
    }
    // The names are unique, so a second client cannot add its groups to these.
    for group in groups {
        api.update(|tx| Ok(tx.create(group.clone())?)).await?;
    }
    Ok(())
}
