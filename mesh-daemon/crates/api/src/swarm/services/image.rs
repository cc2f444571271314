//! `POST /mesh/validate/image`: whether a service's image can be had, from the managers, its registry or a node.
//!
//! Only certain absence is an error. A registry or a node that gives no answer may have the image.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Request, StatusCode, header};
use futures_util::{StreamExt as _, stream};
use mesh_images::Credentials;
use mesh_model::id::NodeId;
use mesh_store::node_matches;

use super::{Api, credentials};
use crate::http::error::Error;
use crate::http::{body, proxy};
use crate::{ApiContext, types};
use mesh_control::pushed_images;

/// Timeout for the answer of one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of nodes that are asked at a time.
const MAX_IN_FLIGHT: usize = 32;

/// Takes a service spec, of which the name, the image and the constraints count.
pub(crate) async fn dry_run(State(api): Api, headers: HeaderMap, body: Body) -> Result<StatusCode, Error> {
    let spec: types::ServiceSpec = body::parse(&body::read(body).await?)?;
    let view = api.view().await?;
    let image = spec.task_template.container_spec.unwrap_or_default().image;
    let pushed = pushed_images::find(&view, &image);
    let error = if let Some(pushed) = pushed {
        let blobs = pushed.parts.blobs.keys().cloned().collect();
        let lost = |error| format!("the pushed image {image} is gone: {error}");
        api.pushed_images.replicate(blobs).await.err().map(lost)
    } else {
        let deployed = view.services().by_name(&spec.name).next();
        // Those that the nodes would get.
        let auth = credentials(&headers)?.or_else(|| deployed?.spec.task.registry_auth.clone());
        let credentials = auth.and_then(|auth| Credentials::of_docker(&auth.0).ok()).unwrap_or_default();
        // Docker Hub denies access to a repository that does not exist. A new service may wait for its login or its image.
        let is_certain = |error: &Error| {
            error.status() == StatusCode::NOT_FOUND || (error.status() == StatusCode::FORBIDDEN && deployed.is_some())
        };
        api.containers.image(image.clone(), credentials).await.err().filter(is_certain).map(|error| error.to_string())
    };
    let Some(error) = error else { return Ok(StatusCode::NO_CONTENT) };
    let constraints = spec.task_template.placement.unwrap_or_default().constraints;
    let eligible = view.nodes().iter().filter(|node| node.takes_tasks() && node_matches(node, &constraints));
    let ask = |node: NodeId| tokio::time::timeout(NODE_TIMEOUT, lacks(&api, node, &image));
    let mut answers = stream::iter(Vec::from_iter(eligible.map(|node| node.id)))
        .map(ask)
        .buffer_unordered(MAX_IN_FLIGHT)
        .map(|answer| answer == Ok(Some(true)))
        .peekable();
    // Users load images into single nodes on purpose, but nobody can give a node a pushed image that is gone.
    if pushed.is_some() && answers.by_ref().any(std::future::ready).await {
        return Err(Error::bad(format!("{error}, and a node that can run the service lacks the image: push it again")));
    }
    if std::pin::Pin::new(&mut answers).peek().await.is_some() && answers.all(std::future::ready).await {
        return Err(Error::bad(format!("{error}, and no node that can run the service has the image")));
    }
    Ok(StatusCode::NO_CONTENT)
}

/// None if the node does not say.
async fn lacks(api: &ApiContext, node: NodeId, image: &str) -> Option<bool> {
    let request = Request::get(format!("/images/{image}/json")).header(header::HOST, "docker").body(Body::empty());
    let connection = api.peers.reach(node).await.ok()?;
    let answer = proxy::send_request(&api.tasks, connection, request.ok()?).await.ok()?;
    let is_absent = answer.status() == StatusCode::NOT_FOUND;
    (is_absent || answer.status().is_success()).then_some(is_absent)
}
