//! `/swarm/backup` and `/swarm/restore`: the replicated cluster state as a file. Both are mesh extensions.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use mesh_base::report::chain;
use mesh_cluster::backup;

use super::membership::{already_member, check_address, listen_addr};
use crate::http::body;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::{ApiContext, LocalNodeState, Restore};

/// Maximum size of a backup. Five thousand nodes with fifty thousand tasks take about 110 MB.
const MAX_BYTES: usize = 1 << 30;
/// Request header that carries the key of an encrypted backup.
const UNLOCK_KEY: &str = "mesh-unlock-key";

type Api = State<Arc<ApiContext>>;

/// Exports every acknowledged write or, without a quorum, this manager's replica.
pub(crate) async fn save(State(api): Api) -> Result<Response, Error> {
    let view = api.view().await?;
    let written = tokio::task::spawn_blocking(move || backup::write(&view)).await;
    let written = written.map_err(|_| Error::internal("this node is shutting down"))?;
    let file = written.map_err(|error| Error::internal(chain(&error)))?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], file).into_response())
}

pub(crate) async fn restore(
    State(api): Api,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<String>, Error> {
    // Read the body first: a client that is rejected while it still sends sees a broken connection instead of the error.
    let backup = body::read_up_to(body, MAX_BYTES).await?;
    if !matches!(api.node.local().node_state, LocalNodeState::Outside | LocalNodeState::Error) {
        return Err(already_member());
    }
    let given = |name: &str| params.get(name).unwrap_or_default().to_owned();
    check_address("advertise", &given("advertiseAddr"))?;
    check_address("data path", &given("dataPathAddr"))?;
    let unlock_key = headers.get(UNLOCK_KEY).and_then(|key| key.to_str().ok()).map(str::to_owned);
    let node = api.membership.restore(Restore {
        backup,
        is_rehearsal: params.flag("rehearsal"),
        unlock_key,
        listen_addr: listen_addr(given("listenAddr")),
        advertise_addr: given("advertiseAddr"),
        data_path_addr: given("dataPathAddr"),
    });
    Ok(Json(node.await?.to_string()))
}
