//! `/nodes`: list, inspect, update and remove nodes; also `/mesh/drain`.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use mesh_control::find;
use mesh_model::cluster::Cluster;
use mesh_model::id::NodeId;
use mesh_model::node::{Availability, Node, NodeState, Reachability, Role};
use mesh_runtime::volume_marks;
use mesh_store::{self as store, Tx};

use super::json_cache::Json;
use crate::backend::DrainRequest;
use crate::http::body;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::{ApiContext, LocalNodeState, convert, types};

type Api = State<Arc<ApiContext>>;

const FILTERS: &[&str] = &["id", "name", "role", "membership", "label", "node.label"];

/// How long a promotion or demotion waits for the Raft membership change.
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Default and maximum timeout of a drain.
const DRAIN_SECONDS: u64 = 60;
const MAX_DRAIN_SECONDS: u64 = 3600;

pub(crate) async fn list(State(api): Api, params: Params) -> Result<Json, Error> {
    let filters = params.filters(FILTERS)?;
    for role in filters.values("role") {
        if !["worker", "manager"].contains(&role.as_str()) {
            return Err(Error::bad(format!("Invalid role filter: '{role}'")));
        }
    }
    for membership in filters.values("membership") {
        if !["accepted", "pending"].contains(&membership.as_str()) {
            return Err(Error::bad(format!("Invalid membership filter: '{membership}'")));
        }
    }
    let view = api.view().await?;
    let fits = |node: &Node| {
        let role = convert::role_name(node.role);
        let engine = node.description.as_ref().map(|description| &description.engine.labels);
        filters.prefix("id", &node.id.to_string())
            && filters.prefix("name", node.name())
            && filters.any("role", |wanted| wanted == role)
            && filters.any("membership", |wanted| wanted == "accepted")
            && (!filters.has("label") || engine.is_some_and(|labels| filters.labels("label", labels)))
            && filters.labels("node.label", &node.spec.annotations.labels)
    };
    Json::list(view.nodes().iter().filter(|node| fits(node)).map(|node| to_json(&api, node)))
}

pub(crate) async fn inspect(State(api): Api, Path(name): Path<String>) -> Result<Json, Error> {
    let view = api.view().await?;
    Ok(Json::of(to_json(&api, &find::<Node>(&view, &name)?)?))
}

/// Drains this node until its daemon restarts. Returns the tasks that remain after `timeout` seconds.
pub(crate) async fn drain(State(api): Api, params: Params) -> Result<axum::Json<types::Drained>, Error> {
    let given = params.get("timeout").map_or(Ok(DRAIN_SECONDS), str::parse);
    let seconds = given.ok().filter(|seconds| *seconds <= MAX_DRAIN_SECONDS);
    let seconds =
        seconds.ok_or_else(|| Error::bad(format!("timeout must be a number of seconds up to {MAX_DRAIN_SECONDS}")))?;
    let local = api.node.local();
    match local.node_state {
        LocalNodeState::Outside => return Err(Error::NotInSwarm),
        LocalNodeState::Error => return Err(local.rpc_error()),
        // A locked manager has no session and no tasks that could move.
        LocalNodeState::Locked | LocalNodeState::Worker | LocalNodeState::Manager => {}
    }
    let request =
        DrainRequest { timeout: Duration::from_secs(seconds), is_forced: params.get("force") == Some("true") };
    let copies = volume_marks::copies(&api.runtime(), |_| true).await.unwrap_or_default();
    let volumes =
        copies.into_iter().filter(|it| it.has_files && it.tasks().next().is_some()).map(|it| it.name).collect();
    let left = api.membership.drain(Some(request)).await?;
    let own = local.node_id.map(|id| id.to_string());
    let is_held = |it: &types::FloatingAddress| it.holders.iter().any(|holder| Some(&holder.node_id) == own.as_ref());
    let addresses = api.ingress.addresses().into_iter().filter(is_held).map(|it| it.address).collect();
    Ok(axum::Json(types::Drained { left, addresses, volumes, ..types::Drained::default() }))
}

/// What would stop if a node's host were switched off.
pub(crate) async fn shutdown(State(api): Api, Path(name): Path<String>) -> Result<axum::Json<types::Shutdown>, Error> {
    let view = api.view().await?;
    if crate::http::stale::is_stale() {
        return Err(Error::no_leader());
    }
    let node = find::<Node>(&view, &name)?;
    Ok(axum::Json(mesh_diagnosis::shutdown::judge(&view, &node, |manager| api.node.has_vote(manager.id))))
}

/// Cancels a drain.
pub(crate) async fn undrain(State(api): Api) -> Result<StatusCode, Error> {
    api.membership.drain(None).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Serialises a node. Without a leader its status is unknown.
fn to_json(api: &ApiContext, node: &Arc<Node>) -> Result<Bytes, Error> {
    if crate::http::stale::is_stale() {
        api.json_cache.node(&Arc::new(last_known(node)))
    } else {
        api.json_cache.node(node)
    }
}

/// Marks the status as unknown, because only a leader keeps it up to date.
fn last_known(node: &Node) -> Node {
    let mut node = node.clone();
    if node.status.state == NodeState::Ready {
        node.status.state = NodeState::Unknown;
    }
    "status unknown: the swarm has no leader".clone_into(&mut node.status.message);
    if let Some(manager) = &mut node.manager {
        (manager.leader, manager.reachability) = (false, Reachability::Unknown);
    }
    node
}

pub(crate) async fn update(
    State(api): Api,
    Path(name): Path<String>,
    params: Params,
    body: Body,
) -> Result<StatusCode, Error> {
    let spec: types::NodeSpec = body::parse(&body::read(body).await?)?;
    let version = params.version("node")?;
    let spec = convert::node_spec(&spec)?;
    let is_manager = spec.role == Role::Manager;
    let view = api.view().await?;
    let known = find::<Node>(&view, &name)?;
    if known.spec.role == Role::Manager && spec.role == Role::Worker {
        api.membership.check_demotion(known.id).await?;
    }
    api.update(|tx| {
        let mut node = Node::clone(&*find::<Node>(tx, &name)?);
        // Status updates raise the version all the time, so any version that had the current spec is accepted.
        if version <= node.former_spec || version > node.meta.version {
            return Err(store::Error::OutOfSequence.into());
        }
        if node.spec.role == Role::Manager && spec.role == Role::Worker {
            check_demotion(tx, node.id)?;
        }
        if node.spec.role == Role::Worker && spec.role == Role::Manager && node.description.is_some() {
            let read = tx.cluster().map_or(Ok(()), |cluster| cluster.is_read_by(node.format()));
            read.map_err(Error::precondition)?;
        }
        (node.former_spec, node.spec) = (node.meta.version, spec.clone());
        node.replaced_by.take_if(|_| spec.availability != Availability::Drain);
        Ok(tx.update(node)?)
    })
    .await?;
    let was_manager = known.spec.role == Role::Manager;
    if was_manager != is_manager && (was_manager || known.status.state == NodeState::Ready) {
        // Wait, because the user may at once rely on a new manager or stop a former one. After a timeout, `docker node ls`
        // shows the pending change.
        let follows = async {
            while api.node.has_vote(known.id) != is_manager {
                tokio::time::sleep(ROLE_POLL_INTERVAL).await;
            }
        };
        let _late = tokio::time::timeout(ROLE_CHANGE_TIMEOUT, follows).await;
    }
    Ok(StatusCode::OK)
}

fn check_demotion(tx: &mut Tx, id: NodeId) -> Result<(), Error> {
    let managers: Vec<_> = tx.nodes().iter().filter(|node| node.spec.role == Role::Manager).cloned().collect();
    if managers.len() == 1 && managers[0].id == id {
        return Err(Error::precondition("attempting to demote the last manager of the swarm"));
    }
    // Make concurrent demotions conflict, so that they cannot remove the last two managers.
    for manager in managers {
        tx.require::<Node>(manager.id)?;
    }
    Ok(())
}

pub(crate) async fn remove(State(api): Api, Path(name): Path<String>, params: Params) -> Result<StatusCode, Error> {
    let force = params.flag("force");
    let now = api.node.now();
    api.update(|tx| {
        let node = find::<Node>(tx, &name)?;
        let id = node.id;
        // A manager that never became a voter needs no demotion.
        if (node.spec.role == Role::Manager || node.role == Role::Manager) && api.node.has_vote(id) {
            return Err(Error::precondition(format!(
                "node {id} is a cluster manager and is a member of the raft cluster. It must be demoted to worker before removal"
            )));
        }
        if !force && node.status.state != NodeState::Down {
            return Err(Error::precondition(format!("node {id} is not down and can't be removed")));
        }
        if let Some(cluster) = tx.cluster().map(|cluster| cluster.id) {
            tx.modify::<Cluster>(cluster, |cluster| cluster.remember_removed_by_user(&node, now))?;
        }
        Ok(tx.remove::<Node>(id)?)
    })
    .await?;
    Ok(StatusCode::OK)
}
