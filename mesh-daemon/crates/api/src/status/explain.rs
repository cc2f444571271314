//! `/mesh/explain`: whether one service reaches another. A mesh extension.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use mesh_base::finding::Finding;
use mesh_diagnosis::explain::Connection;

use crate::ApiContext;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::swarm::problems;

pub(crate) async fn findings(State(api): State<Arc<ApiContext>>, params: Params) -> Result<Json<Vec<Finding>>, Error> {
    let view = api.view().await?;
    let (from, to) = (params.get("from").unwrap_or_default(), params.get("to").unwrap_or_default());
    let connection = Connection::new(&view, from, to, params.get("port"))?;
    let on_node = api.nodes().inspections(connection.called_nodes()).await;
    let course = connection.follow(&on_node);
    let evidence = api.nodes().gather(course.witnesses()).await;
    Ok(Json(course.findings(&evidence, problems::all(&api, &view), api.node.now())))
}
