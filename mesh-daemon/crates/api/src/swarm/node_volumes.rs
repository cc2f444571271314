//! `/mesh/volumes`: the volumes of all nodes, for `meshctl volume`. A manager asks each node through the leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{Method, Request, Response, StatusCode};
use axum::response::IntoResponse as _;
use futures_util::{StreamExt as _, stream};
use mesh_base::finding::Finding;
use mesh_model::home::{VOLUMES_LABEL, bound_directory, is_disk};
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::node::{Node, NodeState};
use mesh_store::{FoundUse, FoundVolume, FoundVolumes, Tables, stray_copies, unplaced_slots};
use tokio::time::{Instant, timeout_at};

use super::problems;
use crate::http::body;
use crate::http::error::Error;
use crate::http::find_object::find;
use crate::http::query::Params;
use crate::local::{engine, remote_containers, volumes};
use crate::{ApiContext, types};

type Api = State<Arc<ApiContext>>;

/// Where a node serves its own volumes.
const OWN_PATH: &str = "/mesh/node/volumes";
/// The time for one node, which measures for up to five seconds, and for all nodes. A node that is late gets an error.
const NODE_TIMEOUT: Duration = Duration::from_secs(15);
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a change of a service waits for nodes to look for its volumes.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
/// Above this the nodes are asked for all volumes, to keep the request short.
const MAX_PREFIXES: usize = 64;
/// Nodes that are asked at a time.
const MAX_IN_FLIGHT: usize = 64;
/// Size limit of a node's response: about 30,000 volumes.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Whether a manager may send this request to a node.
pub(crate) fn is_relayed(method: &Method, path: &str) -> bool {
    path == OWN_PATH || (method == Method::DELETE && path.starts_with("/volumes/"))
}

/// Lists the volumes of all nodes, or of the one in the parameter `node`. Only `self` works without a manager.
pub(crate) async fn list(State(api): Api, params: Params) -> Result<Json<Vec<types::NodeVolumes>>, Error> {
    let fits = volumes::filter(&params)?;
    let mut all = match params.get("node") {
        Some("self") => {
            let node_id = api.node.local().node_id.map(|id| id.to_string()).unwrap_or_default();
            let (node, volumes) = (crate::local::hostname(), own_volumes(&api, "").await?);
            vec![types::NodeVolumes { node_id, node, volumes, ..types::NodeVolumes::default() }]
        }
        Some(name) => of_nodes(&api, vec![find::<Node>(&*api.view().await?, name)?], "", LIST_TIMEOUT).await,
        None => {
            let nodes = api.view().await?.nodes().iter().map(Arc::clone).collect();
            of_nodes(&api, nodes, "", LIST_TIMEOUT).await
        }
    };
    for node in &mut all {
        node.volumes.retain(|one| fits(one, one.usage_data.as_ref().is_none_or(|usage| usage.ref_count == 0)));
    }
    all.sort_by(|a, b| (&a.node, &a.node_id).cmp(&(&b.node, &b.node_id)));
    Ok(Json(all))
}

/// Asks the ready nodes for the volumes of a service that has or had `mesh.volumes=wait`, if a slot of `spec` needs a node.
pub(crate) async fn search(api: &ApiContext, id: ServiceId, spec: &types::ServiceSpec) -> FoundVolumes {
    let Ok(view) = api.store().map(|store| store.view()) else { return FoundVolumes::new() };
    let waits = spec.labels.get(VOLUMES_LABEL).is_some_and(|policy| policy == "wait")
        || view.services().get(id).is_some_and(|service| service.spec.waits());
    let replicas = spec.mode.replicated.as_ref().map_or(0, |mode| mode.replicas.unwrap_or(1));
    let mounts = spec.task_template.container_spec.iter().flat_map(|container| &container.mounts);
    let named = mounts.filter(|mount| waits && mount.effective_kind() == "volume" && !mount.source.is_empty());
    let prefixes: Vec<String> = named.map(|mount| before_template(&mount.source)).collect();
    if prefixes.is_empty() || unplaced_slots(&view, id, replicas).is_empty() {
        return FoundVolumes::new();
    }
    // Since a backup the service may have got other volumes.
    let is_restored = view.services().get(id).is_some_and(|it| it.homes.values().any(|home| home.restored.is_some()));
    let prefixes = if is_restored { String::new() } else { prefixes.join(",") };
    find_volumes(api, &view, &prefixes, &FoundVolumes::new()).await
}

/// Warns of the copies of volumes that services with `mesh.volumes=wait` do not know of. Only a manager can ask the nodes.
pub(crate) async fn findings(api: &ApiContext) -> Vec<Finding> {
    let Ok(view) = api.store().map(|store| store.view()) else { return Vec::new() };
    let services = || view.services().iter().filter(|service| service.spec.waits() && !service.homes.is_empty());
    let named = services().flat_map(|service| service.spec.data_sources()).filter(|source| !source.starts_with('/'));
    let prefixes: BTreeSet<_> = named.map(before_template).collect();
    let prefixes = match prefixes.len() {
        0 => return Vec::new(),
        1..=MAX_PREFIXES => Vec::from_iter(prefixes).join(","),
        _ => String::new(),
    };
    let found = find_volumes(api, &view, &prefixes, &FoundVolumes::new()).await;
    let warnings = services().flat_map(|service| {
        stray_copies(&view, service, &found).into_iter().map(|(node, volume)| {
            let (name, node) = (&service.spec.annotations.name, node.name());
            // Only a backup says that its own copy is the later one.
            let fix = if service.homes.values().any(|home| home.restored.is_some()) {
                format!("keep that copy, which may be later than the backup: `docker service update --force {name}` finds the last one used")
            } else {
                format!("see `meshctl volume ls`: remove that copy if it is outdated, or else move {name} there")
            };
            Finding::warning(
                "volumes",
                format!("{name} does not use the data that volume {volume} has on node {node}"),
                fix,
            )
        })
    });
    warnings.chain(absence(&view)).collect()
}

/// Names the hosts that have not joined after a recovery, while that leaves the place of any data in doubt.
fn absence(view: &Tables) -> Option<Finding> {
    let mut homes = view.services().iter().filter(|it| it.spec.waits()).flat_map(|it| it.homes.values());
    let is_in_doubt = homes.any(|home| home.restored.is_some()) || mesh_store::surviving_tasks(view).next().is_some();
    let hosts = mesh_store::absent_hosts(view).filter(|_| is_in_doubt)?;
    let found = format!("{hosts} did not join after the recovery, and may have later data");
    Some(Finding::warning("volumes", found, "let each host that still exists leave and join".to_owned()))
}

fn before_template(name: &str) -> String {
    name.chars().take_while(|it| it.is_ascii_alphanumeric() || "_.-".contains(*it)).collect()
}

/// Asks the ready nodes whose answer is not `known`.
pub(super) async fn find_volumes(
    api: &ApiContext,
    view: &Tables,
    prefixes: &str,
    known: &FoundVolumes,
) -> FoundVolumes {
    let ready = view
        .nodes()
        .iter()
        .filter(|node| node.status.state == NodeState::Ready && !known.contains_key(&node.id))
        .map(Arc::clone)
        .collect();
    // A task that a restore has forgotten is being stopped, and its node lets no successor start before it has ended.
    let is_forgotten = |user: &types::VolumeUser| {
        TaskId::split_name(&user.name).is_some_and(|(_, task)| view.tasks().get(task).is_none())
    };
    let found = |volume: types::Volume| {
        // Options that nothing has used yet may name a share, which every node can mount.
        let is_idle =
            volume.last_user.as_ref().map_or(volume.options.is_empty(), |user| !user.running || is_forgotten(user));
        let end = |user: &types::VolumeUser| user.until.parse().ok().or(user.running.then_some(jiff::Timestamp::MAX));
        let is_empty = volume.usage_data.is_some_and(|usage| usage.size == 0 && !usage.partial);
        let is_remote = bound_directory(&volume.options).is_none()
            && volume.options.get("device").is_some_and(|device| !is_disk(device));
        // A volume that was filled from the host has had no user.
        let user = volume
            .last_user
            .unwrap_or_else(|| types::VolumeUser { until: volume.created_at, ..types::VolumeUser::default() });
        let to_use = |it: &types::VolumeUser| {
            Some(FoundUse { user: it.name.clone(), created: it.created.parse().ok(), end: end(it)? })
        };
        let uses = volume.last_tasks.iter().chain([&user]).filter_map(to_use).collect();
        FoundVolume { name: volume.name, is_idle, is_empty, is_remote, user: user.name, uses }
    };
    let answers = of_nodes(api, ready, prefixes, SEARCH_TIMEOUT).await.into_iter();
    let answered = answers.filter(|answer| answer.error.is_empty());
    answered.filter_map(|it| Some((it.node_id.parse().ok()?, it.volumes.into_iter().map(found).collect()))).collect()
}

async fn of_nodes(api: &ApiContext, nodes: Vec<Arc<Node>>, prefixes: &str, limit: Duration) -> Vec<types::NodeVolumes> {
    let end = Instant::now() + limit;
    let asked = stream::iter(nodes).map(|node| async move {
        let answered = timeout_at(end.min(Instant::now() + NODE_TIMEOUT), of_node(api, &node, prefixes)).await;
        let (volumes, error) = match answered {
            Ok(Ok(volumes)) => (volumes, String::new()),
            Ok(Err(error)) => (Vec::new(), error.to_string()),
            Err(_) => (Vec::new(), "the node did not respond in time".to_owned()),
        };
        let (node_id, node) = (node.id.to_string(), problems::name(&node));
        types::NodeVolumes { node_id, node, error, volumes, ..types::NodeVolumes::default() }
    });
    asked.buffer_unordered(MAX_IN_FLIGHT).collect().await
}

async fn of_node(api: &ApiContext, node: &Node, prefixes: &str) -> Result<Vec<types::Volume>, Error> {
    let Some(other) = other_node(api, node)? else { return own_volumes(api, prefixes).await };
    ask(api, other, &format!("{OWN_PATH}?prefixes={prefixes}")).await
}

/// Gets a document from another node.
pub(crate) async fn ask<T: serde::de::DeserializeOwned>(
    api: &ApiContext,
    node: NodeId,
    path: &str,
) -> Result<T, Error> {
    let answer = relay(api, node, path, Request::new(Body::empty())).await?;
    let status = answer.status();
    let bytes = body::read_up_to(answer.into_body(), MAX_RESPONSE_BYTES).await?;
    if status.is_success() { body::parse(&bytes) } else { Err(refusal(status, &bytes)) }
}

/// The volumes of this node.
pub(crate) async fn own(State(api): Api, params: Params) -> Result<Json<Vec<types::Volume>>, Error> {
    own_volumes(&api, params.get("prefixes").unwrap_or_default()).await.map(Json)
}

/// The volumes whose names begin with one of the comma-separated `prefixes`. The embedded runtime measures nothing if it has none.
async fn own_volumes(api: &ApiContext, prefixes: &str) -> Result<Vec<types::Volume>, Error> {
    let is_wanted = |name: &str| prefixes.split(',').any(|prefix| name.starts_with(prefix));
    let mut all = match api.containers.engine() {
        Some(_) => engine_volumes(api).await?,
        None if volumes::all(api).await?.iter().any(|volume| is_wanted(&volume.name)) => {
            volumes::with_usage(api).await?
        }
        None => Vec::new(),
    };
    all.retain(|volume| is_wanted(&volume.name));
    Ok(all)
}

async fn engine_volumes(api: &ApiContext) -> Result<Vec<types::Volume>, Error> {
    let usage = engine::read::<types::DiskUsage>(api, "/system/df?type=volume");
    let containers = engine::read::<Vec<types::ContainerSummary>>(api, "/containers/json?all=1");
    let (Some(mut usage), Some(containers)) = tokio::join!(usage, containers) else {
        return Err(Error::internal("failed to query the container engine"));
    };
    // An engine knows only the containers that it still has.
    for volume in &mut usage.volumes {
        let users = containers.iter().filter(|one| one.mounts.iter().any(|mount| mount.name == volume.name));
        let last = users.filter(|one| one.state != "created").max_by_key(|one| (one.state == "running", one.created));
        volume.last_user = last.map(|one| types::VolumeUser {
            container_id: one.id.clone(),
            name: one.names.first().map_or("", |name| name.trim_start_matches('/')).to_owned(),
            running: one.state == "running",
            ..types::VolumeUser::default()
        });
    }
    Ok(usage.volumes)
}

/// Removes a volume of one node.
pub(crate) async fn remove(
    State(api): Api,
    Path((node, name)): Path<(String, String)>,
    params: Params,
    mut request: Request<Body>,
) -> Result<Response<Body>, Error> {
    let other = if node == "self" { None } else { other_node(&api, &*find::<Node>(&*api.view().await?, &node)?)? };
    // The name as the client has escaped it.
    let path = format!("/volumes/{}", request.uri().path().rsplit('/').next().unwrap_or_default());
    match (other, api.containers.engine()) {
        (Some(other), _) => relay(&api, other, &path, request).await,
        (None, Some(socket)) => {
            crate::http::uri::set_path(&mut request, &path)?;
            engine::forward(&api, &socket, request).await
        }
        (None, None) => Ok(volumes::remove(State(api), Path(name), params).await?.into_response()),
    }
}

/// The id of a node that can be asked, or None for this node.
fn other_node(api: &ApiContext, node: &Node) -> Result<Option<NodeId>, Error> {
    match node.status.state {
        _ if api.node.local().node_id == Some(node.id) => Ok(None),
        NodeState::Down => Err(Error::unavailable("the node is down")),
        NodeState::Unknown | NodeState::Ready | NodeState::Disconnected => Ok(Some(node.id)),
    }
}

async fn relay(api: &ApiContext, node: NodeId, path: &str, request: Request<Body>) -> Result<Response<Body>, Error> {
    let answer = remote_containers::forward(api, node, path, request).await?;
    if answer.status() != StatusCode::NOT_FOUND {
        return Ok(answer);
    }
    Err(refusal(StatusCode::NOT_FOUND, &body::read(answer.into_body()).await?))
}

/// The error in a node's response.
fn refusal(status: StatusCode, body: &[u8]) -> Error {
    let message = body::parse::<types::ErrorBody>(body).map_or_else(|_| status.to_string(), |error| error.message);
    if message == Error::NoPage.to_string() {
        let message = "the node runs an older meshd: upgrade it, or use `docker volume` there".to_owned();
        return Error::Refused { status: StatusCode::NOT_IMPLEMENTED, message };
    }
    Error::Refused { status, message }
}
