//! `/doctor`: runs diagnostics on all reachable nodes. A mesh extension.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use mesh_base::finding::Finding;

use crate::ApiContext;
use crate::http::error::Error;

pub(crate) async fn findings(State(api): State<Arc<ApiContext>>) -> Result<Json<Vec<Finding>>, Error> {
    let (findings, of_volumes, of_images, of_services) = tokio::join!(
        api.diagnostics.doctor(),
        crate::swarm::node_volumes::findings(&api),
        crate::swarm::pushed_images::findings(&api),
        super::service_findings::of_all(&api)
    );
    Ok(Json([findings?, of_volumes, Vec::from_iter(of_images), of_services].concat()))
}
