//! `/mesh/import`: takes a Docker swarm over, and gives it back. meshctl plans and prepares, and the [`leader`] moves the groups.
//! docs/design/import.md has the phases and invariants.

mod docker;
mod firewall;
#[cfg(test)]
mod fuzz;
mod group;
mod handover;
pub(crate) mod host;
pub(crate) mod leader;
mod turns;
mod undo;

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use mesh_base::finding::Finding;
use mesh_deployment::condition;
use mesh_model::cluster::Cluster;
use mesh_model::id::ImportGroupId;
use mesh_model::import::{Goal, Import, ImportGroup, Phase};
use mesh_model::meta::Meta;
use mesh_model::payload::Payload;
use mesh_store::{Tables, Tx};

use crate::http::body;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::swarm::deployments::stored::recovered_at;
use crate::swarm::pushed_images;
use crate::{ApiContext, types};

type Api = State<Arc<ApiContext>>;

const MAX_REQUEST_BYTES: usize = 32 << 20;
/// A group is rewritten in one transaction, in base64. This is enough for about 300 services.
const MAX_GROUP_BYTES: usize = 900 << 10;

fn of(view: &Tables) -> Option<&Import> {
    view.cluster()?.import.as_ref()
}

fn is_paused(view: &Tables, import: &Import) -> bool {
    import.recovered_at != recovered_at(view)
}

fn plan_of(group: &ImportGroup) -> Result<types::ImportGroup, Error> {
    body::parse(&group.plan.0)
}

fn change(tx: &mut Tx, change: impl FnOnce(&mut Option<Import>)) -> Result<(), Error> {
    let id = tx.cluster().ok_or(Error::NotInSwarm)?.id;
    Ok(tx.modify::<Cluster>(id, |cluster| change(&mut cluster.import))?)
}

pub(crate) async fn inspect(State(api): Api, params: Params) -> Result<Json<types::Import>, Error> {
    let view = api.view().await?;
    if crate::http::stale::is_stale() {
        return Err(Error::NoLeader { missing: Vec::new() });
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
    api.update(|tx| {
        let import = of(tx).ok_or_else(|| Error::not_found("import", "of a swarm"))?.clone();
        match (import.goal, request.goal) {
            (before, goal) if before == goal => {}
            (Goal::Finish, _) => return Err(Error::precondition("the import is being finished: there is no way back")),
            (_, Goal::Import) => return Err(Error::precondition("the import is being undone")),
            (_, Goal::Undo) => undo::check(tx, &import)?,
            (before, Goal::Finish) => check_finish(tx, before, api.node.now())?,
        }
        let recovered_at = recovered_at(tx);
        change(tx, |it| *it = Some(Import { goal: request.goal, recovered_at, ..import }))
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

fn has_moved(view: &Tables) -> bool {
    let groups = view.import_groups();
    groups.iter().any(|it| it.is_last) && groups.iter().all(|it| it.phase == Phase::Moved)
}

fn check_finish(view: &Tables, goal: Goal, now: jiff::Timestamp) -> Result<(), Error> {
    if goal == Goal::Undo || !has_moved(view) {
        return Err(Error::precondition("not all services have moved to mesh: run `meshctl import swarm` first"));
    }
    let imported = view.services().iter().filter(|it| it.imported.is_some());
    let mut unwell = imported.filter(|it| !condition::of(view, it, now).state.has_converged());
    unwell.next().map_or(Ok(()), |it| {
        let name = &it.spec.annotations.name;
        Err(Error::precondition(format!("service {name} has not converged: see `meshctl service ps {name}`")))
    })
}

/// Stores groups in place of those that Docker runs. The last group is written last, and none begins without it.
async fn begin(api: &ApiContext, mut request: types::Import) -> Result<(), Error> {
    request.groups.sort_by_key(|it| it.is_last);
    if request.goal != Goal::Import || request.groups.iter().filter(|it| it.is_last).count() != 1 {
        return Err(Error::bad("groups need the goal import, and exactly one of them must be the last"));
    }
    let (view, mut groups) = (api.view().await?, Vec::new());
    for plan in request.groups {
        for service in &plan.services {
            let mut pinned = service.spec.clone();
            pushed_images::pin(&view, &mut pinned);
            if let Some(it) = service.spec.task_template.container_spec.as_ref().filter(|_| pinned != service.spec) {
                return Err(Error::precondition(format!(
                    "an image {0} was pushed to mesh, and would replace Docker's: run `meshctl image rm --pushed {0}`",
                    it.image
                )));
            }
        }
        if let Some(it) = plan.services.iter().find(|it| view.services().named(&it.spec.name).is_some()) {
            return Err(Error::precondition(format!("mesh has a service {} already: remove it", it.spec.name)));
        }
        let bytes = serde_json::to_vec(&plan).map_err(|error| Error::internal(error.to_string()))?;
        if bytes.len() > MAX_GROUP_BYTES {
            return Err(Error::bad(format!("the specs of {} have more than {MAX_GROUP_BYTES} bytes", plan.name)));
        }
        let (id, meta, phase) = (ImportGroupId::from_u128(api.node.random()), Meta::default(), Phase::Waiting);
        let (types::ImportGroup { name, is_last, .. }, none) = (plan, String::new());
        groups.push(ImportGroup {
            id,
            meta,
            name,
            is_last,
            phase,
            failure: none.clone(),
            waits: none,
            plan: Payload(bytes),
        });
    }
    api.update(|tx| {
        let all = Vec::from_iter(tx.import_groups().iter().cloned());
        if of(tx).is_some_and(|it| !turns::is_replaceable(it.goal, &all)) {
            return Err(Error::precondition("another import is under way: repeat the command to watch it"));
        }
        // Without a last group, none of the others begins.
        all.iter().filter(|it| it.is_last).try_for_each(|it| tx.remove::<ImportGroup>(it.id))?;
        let (hosts, recovered_at) = (request.hosts.clone(), recovered_at(tx));
        change(tx, |it| *it = Some(Import { goal: Goal::Import, hosts, recovered_at, waits: String::new() }))
    })
    .await?;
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

/// An import that is neither finished nor undone.
pub(crate) fn finding(view: &Tables) -> Option<Finding> {
    let import = of(view)?;
    if view.import_groups().iter().all(|it| matches!(it.phase, Phase::Waiting | Phase::Returned)) {
        return None;
    }
    if import.goal == Goal::Import && has_moved(view) {
        return Some(Finding::ok("import", "Docker's swarm is kept until `meshctl import swarm --finish` or `--undo`"));
    }
    let option = match import.goal {
        Goal::Import => "",
        Goal::Undo => " --undo",
        Goal::Finish => " --finish",
    };
    let found =
        if is_paused(view, import) { "it is paused, because the swarm was restored" } else { "it is incomplete" };
    Some(Finding::warning("import", found, format!("run `meshctl import swarm{option}`")))
}
