//! `/doctor`: runs diagnostics on all reachable nodes. A mesh extension.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use mesh_base::finding::Finding;

use crate::ApiContext;
use crate::http::error::Error;

pub(crate) async fn findings(State(api): State<Arc<ApiContext>>) -> Result<Json<Vec<Finding>>, Error> {
    let (findings, of_volumes) = tokio::join!(api.diagnostics.doctor(), crate::swarm::node_volumes::findings(&api));
    Ok(Json([findings?, of_volumes].concat()))
}
