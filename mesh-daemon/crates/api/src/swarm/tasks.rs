//! `/tasks`: list and inspect.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Path, State};
use mesh_control::find;
use mesh_model::node::Node;
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{self as store, Key, Tables};

use super::json_cache::Json;
use crate::ApiContext;
use crate::http::error::Error;
use crate::http::filters::Filters;
use crate::http::query::Params;

type Api = State<Arc<ApiContext>>;

const FILTERS: &[&str] = &["id", "name", "label", "service", "node", "desired-state", "runtime", "_up-to-date"];

pub(crate) async fn list(State(api): Api, params: Params) -> Result<Json, Error> {
    let filters = params.filters(FILTERS)?;
    let states = ["running", "shutdown", "accepted", "ready", "complete", "remove"];
    for state in filters.values("desired-state") {
        if !states.contains(&state.as_str()) && !TaskState::ALL.iter().any(|known| known.as_str() == state) {
            return Err(Error::bad(format!("Invalid desired-state filter: '{state}'")));
        }
    }
    let up_to_date = filters.truth("_up-to-date")?;
    let view = api.view().await?;
    // Resolve services and nodes by name or id; an unknown value matches nothing.
    let services = filters.values("service").iter().filter_map(|name| find::<Service>(&view, name).ok());
    let services: BTreeSet<_> = services.map(|service| service.id).collect();
    let nodes: Vec<_> = filters.values("node").iter().map(|name| find::<Node>(&view, name).ok()).collect();
    let fits = |task: &Task| {
        // "attachment" is Docker's runtime name for standalone containers. They are listed only on request.
        let runtime = if task.service_id.is_some() { "container" } else { "attachment" };
        let is_asked_for =
            if filters.has("runtime") { filters.any("runtime", |it| it == runtime) } else { runtime == "container" };
        is_asked_for
            && filters.prefix("id", &task.id.to_string())
            && filters.prefix("name", &task.name())
            && (filters.labels("label", &task.annotations.labels) || has_labels(&view, &filters, task))
            && (!filters.has("node") || nodes.iter().flatten().any(|node| task.node_id == Some(node.id)))
            && filters.any("desired-state", |state| task.desired_state.as_str() == state)
            && (up_to_date != Some(true) || is_up_to_date(&view, task))
    };
    let found: Vec<_> = if filters.has("service") {
        services.iter().flat_map(|id| view.tasks().by_key(Key::Service(*id))).filter(|task| fits(task)).collect()
    } else {
        view.tasks().iter().filter(|task| fits(task)).collect()
    };
    Json::list(found.into_iter().map(|task| api.json_cache.task(&view, task)))
}

pub(crate) async fn inspect(State(api): Api, Path(name): Path<String>) -> Result<Json, Error> {
    let view = api.view().await?;
    Ok(Json::of(api.json_cache.task(&view, &find::<Task>(&view, &name)?)?))
}

/// Label filters also match the service's labels or, once the service is removed, the task's copy of them.
fn has_labels(tables: &Tables, filters: &Filters, task: &Task) -> bool {
    let service = task.service_id.and_then(|id| tables.services().get(id));
    filters.labels("label", service.map_or(&task.service_labels, |service| &service.spec.annotations.labels))
}

/// Whether a task matches its service's current spec.
fn is_up_to_date(tables: &Tables, task: &Task) -> bool {
    let service = task.service_id.and_then(|id| tables.services().get(id));
    service.is_some_and(|service| store::is_current(tables, service, task))
}
