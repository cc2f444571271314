//! Asks the nodes which copies of volumes they have: for the leader's controller, for the refusals of a spec, and for `doctor`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures_util::{StreamExt as _, stream};
use mesh_control::services::sought_volumes;
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::volume::FoundCopy;
use mesh_runtime::volume_marks;
use mesh_volume::{Question, Survey};
use tokio::time::{Instant, timeout_at};

use super::node_volumes::{COPIES_PATH, MAX_IN_FLIGHT, ask};
use crate::http::error::Error;
use crate::http::query::Params;
use crate::{ApiContext, runtime_error, types};

/// The time for all nodes.
const TIMEOUT: Duration = Duration::from_secs(6);
/// Above this the nodes are asked for all volumes, to keep the request short.
const MAX_PREFIXES: usize = 64;

/// A node that does not answer in time is missing from the answers.
pub(crate) async fn survey(api: &ApiContext, question: &Question) -> Survey {
    let Ok(view) = api.store().map(|store| store.view()) else { return Survey::default() };
    let prefixes = BTreeSet::from_iter(question.prefixes.iter().map(|it| before_template(it)));
    let prefixes = if prefixes.len() > MAX_PREFIXES { String::new() } else { Vec::from_iter(prefixes).join(",") };
    let (mut survey, prefixes) = (Survey::begun(&view), &prefixes);
    let is_home = |node: &NodeId| question.homes.iter().any(|(home, _)| home == node);
    let (homes, others): (Vec<_>, Vec<_>) = survey.ready.iter().copied().partition(is_home);
    for nodes in [homes, others] {
        let end = Instant::now() + TIMEOUT;
        let asked = stream::iter(nodes)
            .map(|node| async move { Some((node, timeout_at(end, copies_of(api, node, prefixes)).await.ok()?.ok()?)) });
        survey.copies.extend(asked.buffer_unordered(MAX_IN_FLIGHT).collect::<Vec<_>>().await.into_iter().flatten());
        if survey.settles(question) {
            break;
        }
    }
    survey
}

async fn copies_of(api: &ApiContext, node: NodeId, prefixes: &str) -> Result<Vec<FoundCopy>, Error> {
    if api.node.local().node_id == Some(node) {
        return own_copies(api, prefixes).await;
    }
    ask(api, node, &format!("{COPIES_PATH}?prefixes={prefixes}")).await
}

/// The copies of this node whose names begin with one of the comma-separated `prefixes`.
pub(crate) async fn own(State(api): State<Arc<ApiContext>>, params: Params) -> Result<Json<Vec<FoundCopy>>, Error> {
    own_copies(&api, params.get("prefixes").unwrap_or_default()).await.map(Json)
}

pub(super) async fn own_copies(api: &ApiContext, prefixes: &str) -> Result<Vec<FoundCopy>, Error> {
    let is_wanted = |name: &str| prefixes.split(',').any(|prefix| name.starts_with(prefix));
    volume_marks::copies(&api.runtime(), is_wanted).await.map_err(|error| runtime_error(&error))
}

fn before_template(name: &str) -> String {
    name.chars().take_while(|it| it.is_ascii_alphanumeric() || "_.-".contains(*it)).collect()
}

/// The survey that a new spec is admitted by.
pub(crate) async fn search(api: &ApiContext, id: ServiceId, spec: &types::ServiceSpec) -> Survey {
    search_all(api, &[(id, spec)]).await
}

/// One survey for several specs. It has no answers if they need none.
pub(crate) async fn search_all(api: &ApiContext, specs: &[(ServiceId, &types::ServiceSpec)]) -> Survey {
    let Ok(view) = api.store().map(|store| store.view()) else { return Survey::default() };
    let prefixes = BTreeSet::from_iter(specs.iter().flat_map(|(id, spec)| sought_volumes(&view, *id, spec)));
    if prefixes.is_empty() { Survey::default() } else { survey(api, &Question { prefixes, homes: Vec::new() }).await }
}
