//! `/mesh/nodes/{id}/volumes/{name}/archive`: exports and imports the volumes of any node. The archive passes through the manager.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{Request, Response, header};
use axum::response::IntoResponse as _;
use mesh_control::find;
use mesh_model::id::NodeId;
use mesh_model::node::Node;
use mesh_model::problem::DISK_FULL;
use mesh_runtime::{ExportRequest, Exported, ImportRequest};

use super::node_volumes::other_node;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::http::upload;
use crate::local::remote_containers;
use crate::{ApiContext, runtime_error, types};

type Api = State<Arc<ApiContext>>;

/// The path by which a manager asks a node for its own volumes.
const OWN_PATH: &str = "/mesh/nodes/self/volumes/";
const MAX_VOLUMES: usize = 32;

/// Whether a manager may relay this path to a node.
pub(crate) fn is_of_own_archive(path: &str) -> bool {
    path.strip_prefix(OWN_PATH).and_then(|rest| rest.split_once('/')).is_some_and(|(_, last)| last == "archive")
}

/// `GET`: one instant of the volumes, whose names commas divide. With `stop`, the client ends their writers once it has the headers.
pub(crate) async fn export(
    State(api): Api,
    Path((node, names)): Path<(String, String)>,
    params: Params,
    request: Request<Body>,
) -> Result<Response<Body>, Error> {
    if params.flag("stop") && node != "self" {
        check_restart(&*find::<Node>(&*api.view().await?, &node)?)?;
    }
    if let Some(other) = elsewhere(&api, &node).await? {
        return relay(&api, other, request).await;
    }
    let volumes = Vec::from_iter(BTreeSet::from_iter(names.split(',').map(str::to_owned)));
    if volumes.len() > MAX_VOLUMES {
        return Err(Error::bad(format!("one export has at most {MAX_VOLUMES} volumes")));
    }
    let exported = api.runtime().export_volumes(ExportRequest { volumes, stops_writers: params.flag("stop") }).await;
    let Exported { left_out, archive } = exported.map_err(|error| runtime_error(&error))?;
    let headers = [(header::CONTENT_TYPE.as_str(), "application/x-tar"), (types::LEFT_OUT_HEADER, &left_out.join(" "))];
    Ok((headers, Body::from_stream(archive)).into_response())
}

/// `PUT`: fills a volume.
pub(crate) async fn import(
    State(api): Api,
    Path((node, volume)): Path<(String, String)>,
    params: Params,
    request: Request<Body>,
) -> Result<Response<Body>, Error> {
    if let Some(other) = elsewhere(&api, &node).await? {
        return relay(&api, other, request).await;
    }
    let directory = params.get("path").filter(|path| !path.is_empty()).map(str::to_owned);
    let wanted = ImportRequest { volume, directory, replaces: params.flag("replace") };
    // The room on the disk is the limit.
    let imported = api.runtime().import_volume(wanted, upload::stream(&api.tasks, request.into_body(), u64::MAX)).await;
    let replaced = imported.map_err(|error| runtime_error(&error))?.unwrap_or_default();
    Ok(Json(types::ImportedVolume { replaced, ..types::ImportedVolume::default() }).into_response())
}

/// The orchestrator stops no task with data on a full disk, so the export would wait in vain.
fn check_restart(node: &Node) -> Result<(), Error> {
    if node.reported_problems().any(|problem| problem.kind == DISK_FULL) {
        return Err(Error::precondition(format!(
            "the disk of node {} is full, so a service might not start again: free some, or scale it to 0 and export without --stop",
            node.name()
        )));
    }
    Ok(())
}

async fn elsewhere(api: &ApiContext, node: &str) -> Result<Option<NodeId>, Error> {
    if node == "self" {
        return Ok(None);
    }
    other_node(api, &*find::<Node>(&*api.view().await?, node)?)
}

async fn relay(api: &ApiContext, node: NodeId, request: Request<Body>) -> Result<Response<Body>, Error> {
    // The names as the client has escaped them.
    let path = format!("{OWN_PATH}{}/archive", request.uri().path().rsplit('/').nth(1).unwrap_or_default());
    remote_containers::forward(api, node, &path, request).await
}
