//! `/mesh/volumes`: the volumes of all nodes, for `meshctl volume`. A manager asks each node through the leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{Request, Response};
use axum::response::IntoResponse as _;
use futures_util::{StreamExt as _, stream};
use mesh_control::find;
use mesh_model::id::NodeId;
use mesh_model::node::{Node, NodeState};
use mesh_store::{Key, Tables};
use mesh_volume::{Registry, StandbyStatus, VolumeState};
use tokio::time::{Instant, timeout_at};

use crate::http::error::Error;
use crate::http::query::Params;
use crate::local::{engine, remote_containers, volume_guard, volumes};
use crate::{ApiContext, types};

type Api = State<Arc<ApiContext>>;

/// The time for one node, which measures for up to five seconds, and for all nodes. A node that is late gets an error.
const NODE_TIMEOUT: Duration = Duration::from_secs(15);
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// Nodes that are asked at a time.
const MAX_IN_FLIGHT: usize = 64;

/// Lists the volumes of all nodes, or of the one in the parameter `node`. Only `self` works without a manager. With `recorded`, no node
/// is asked.
pub(crate) async fn list(State(api): Api, params: Params) -> Result<Json<Vec<types::NodeVolumes>>, Error> {
    let fits = volumes::filter(&params)?;
    let mut all = match params.get("node") {
        Some("self") => {
            let node_id = api.node.local().node_id.map(|id| id.to_string()).unwrap_or_default();
            let (node, volumes) = (crate::local::hostname(), own_volumes(&api).await?);
            vec![types::NodeVolumes { node_id, node, volumes, ..types::NodeVolumes::default() }]
        }
        name => {
            let view = api.view().await?;
            let named = name.map(|name| find::<Node>(&view, name)).transpose()?;
            let nodes = named.map_or_else(|| view.nodes().iter().cloned().collect(), |node| vec![node]);
            of_nodes(&api, &view, nodes, !params.flag("recorded")).await
        }
    };
    for node in &mut all {
        node.volumes.retain(|one| fits(one, one.usage_data.as_ref().is_none_or(|usage| usage.ref_count == 0)));
    }
    all.sort_by(|a, b| (&a.node, &a.node_id).cmp(&(&b.node, &b.node_id)));
    Ok(Json(all))
}

/// A node with the volumes that the swarm has recorded there.
fn recorded(registry: &Registry, node: &Node, standbys: &[(StandbyStatus, types::Standby)]) -> types::NodeVolumes {
    let volume = |it: &Arc<mesh_model::volume::Volume>| types::Volume {
        name: it.source.clone(),
        state: registry.state(it).as_str().to_owned(),
        services: registry.services_of(it).into_iter().map(str::to_owned).collect(),
        standby: standbys.iter().find(|(status, _)| status.volume.id == it.id).map(|(_, shown)| shown.clone()),
        ..types::Volume::default()
    };
    let mut recorded = Vec::from_iter(registry.volumes().by_key(Key::Node(node.id)).map(volume));
    let of_each_copy = standbys.chunk_by(|one, next| one.0.volume.id == next.0.volume.id).filter_map(<[_]>::first);
    let kept = of_each_copy.filter(|(status, _)| status.copy.as_ref().is_some_and(|copy| copy.node == node.id));
    recorded.extend(kept.map(|(status, shown)| types::Volume {
        name: status.volume.standby_name(),
        state: types::STANDBY_STATE.to_owned(),
        standby: Some(shown.clone()),
        ..types::Volume::default()
    }));
    for (source, service) in registry.unclaimed_data(node.id) {
        match recorded.iter_mut().find(|known| known.name == source) {
            Some(known) => known.services.push(service.to_owned()),
            None => recorded.push(types::Volume {
                name: source.to_owned(),
                state: VolumeState::Bound.as_str().to_owned(),
                services: vec![service.to_owned()],
                ..types::Volume::default()
            }),
        }
    }
    types::NodeVolumes {
        node_id: node.id.to_string(),
        node: node.name_or_id(),
        recorded,
        ..types::NodeVolumes::default()
    }
}

async fn of_nodes(api: &ApiContext, view: &Tables, nodes: Vec<Arc<Node>>, is_asked: bool) -> Vec<types::NodeVolumes> {
    let mut registry = Registry::new(view);
    // A drain must see what a task has left at its end, although the leader has yet to record that.
    if let [node] = &nodes[..] {
        let services = BTreeSet::from_iter(view.tasks().by_key(Key::Node(node.id)).filter_map(|task| task.service_id));
        services.into_iter().for_each(|service| registry.record(service));
    }
    let (end, registry) = (Instant::now() + LIST_TIMEOUT, &registry);
    let standbys = &Vec::from_iter(registry.standbys(api.node.now()).into_iter().map(|status| {
        let shown = types::Standby {
            replica: status.slot.as_ref().map(ToString::to_string).unwrap_or_default(),
            node: status.copy.as_ref().map(|copy| copy.hostname.clone()).unwrap_or_default(),
            age_seconds: status.copy.as_ref().map(|copy| copy.age(api.node.now()).as_secs()),
            is_late: status.is_late,
            error: status.error.clone(),
            ..types::Standby::default()
        };
        (status, shown)
    }));
    let asked = stream::iter(nodes).map(|node| async move {
        let mut all = recorded(registry, &node, standbys);
        match timeout_at(end.min(Instant::now() + NODE_TIMEOUT), of_node(api, &node, is_asked)).await {
            Ok(Ok(volumes)) => all.volumes = volumes,
            Ok(Err(error)) => all.error = error.to_string(),
            Err(_) => "the node did not respond in time".clone_into(&mut all.error),
        }
        for volume in &mut all.volumes {
            if let Some(known) = all.recorded.iter().find(|it| it.name == volume.name) {
                (volume.state, volume.services) = (known.state.clone(), known.services.clone());
                volume.standby.clone_from(&known.standby);
            }
        }
        all
    });
    asked.buffer_unordered(MAX_IN_FLIGHT).collect().await
}

async fn of_node(api: &ApiContext, node: &Node, is_asked: bool) -> Result<Vec<types::Volume>, Error> {
    match other_node(api, node)? {
        _ if !is_asked => Ok(Vec::new()),
        Some(other) => api.nodes().volumes(other).await.map_err(|error| Error::unavailable(error.text)),
        None => own_volumes(api).await,
    }
}

/// The volumes of this node. The embedded runtime measures nothing if it has none.
pub(crate) async fn own_volumes(api: &ApiContext) -> Result<Vec<types::Volume>, Error> {
    match api.containers.engine() {
        Some(_) => engine_volumes(api).await,
        None if volumes::all(api).await?.is_empty() => Ok(Vec::new()),
        None => volumes::with_usage(api).await,
    }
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
    let other = if node == "self" {
        None
    } else {
        let view = api.view().await?;
        let node = find::<Node>(&view, &node)?;
        // A node of version 0.4 does not ask.
        volume_guard::check(&name, &Registry::new(&view).protections(node.id, std::slice::from_ref(&name)))?;
        other_node(&api, &node)?
    };
    // The name as the client has escaped it.
    let path = format!("/volumes/{}", request.uri().path().rsplit('/').next().unwrap_or_default());
    match (other, api.containers.engine()) {
        (Some(other), _) => remote_containers::forward(&api, other, &path, request).await,
        (None, Some(socket)) => {
            volume_guard::check_removal(&api, &name).await?;
            crate::http::uri::set_path(&mut request, &path)?;
            engine::forward(&api, &socket, request).await
        }
        (None, None) => Ok(volumes::remove(State(api), Path(name), params).await?.into_response()),
    }
}

/// The id of a node that can be asked, or None for this node.
pub(super) fn other_node(api: &ApiContext, node: &Node) -> Result<Option<NodeId>, Error> {
    match node.status.state {
        _ if api.node.local().node_id == Some(node.id) => Ok(None),
        NodeState::Down => Err(Error::unavailable("the node is down")),
        NodeState::Unknown | NodeState::Ready | NodeState::Disconnected => Ok(Some(node.id)),
    }
}
