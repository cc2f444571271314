//! `/mesh/flows`: who talks to whom, summed over all nodes. `/mesh/names`: the names of this node. Mesh extensions.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use mesh_diagnosis::MAX_SECONDS;

use crate::http::error::Error;
use crate::http::query::Params;
use crate::{ApiContext, types};

/// Without `seconds`, all that the nodes remember.
pub(crate) async fn list(State(api): State<Arc<ApiContext>>, params: Params) -> Result<Json<types::Flows>, Error> {
    let seconds = params.get("seconds").map(|text| {
        let seconds = text.parse().ok().filter(|seconds| (1..=MAX_SECONDS).contains(seconds));
        seconds.ok_or_else(|| Error::bad(format!("seconds must be from 1 to {MAX_SECONDS}, not {text:?}")))
    });
    let (seconds, view) = (seconds.transpose()?, api.store()?.view());
    Ok(Json(api.nodes().summed_flows(view.nodes().iter().cloned().collect(), seconds).await))
}

pub(crate) async fn names(State(api): State<Arc<ApiContext>>) -> Json<types::Names> {
    Json(api.agent.names())
}
