//! `/mesh/usage`: service traffic by node, for `meshctl top`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;

use crate::http::error::Error;
use crate::{ApiContext, types};

pub(crate) async fn list(State(api): State<Arc<ApiContext>>) -> Result<Json<Vec<types::NodeUsage>>, Error> {
    // Return the usual error if this node is not a manager.
    api.store()?;
    Ok(Json(api.peers.usage().await?))
}
