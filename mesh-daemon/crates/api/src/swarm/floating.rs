//! `/mesh/addresses`: floating addresses, for `meshctl address`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use futures_util::future::join_all;
use mesh_model::cluster::Cluster;
use mesh_model::constraint::Constraint;
use mesh_model::floating::{self, FloatingAddress, MAX_ADDRESSES};
use mesh_model::node::{Node, NodeState};
use mesh_store::Tables;

use crate::http::body;
use crate::http::error::Error;
use crate::{ApiContext, LocalNodeState, types};

/// The eligible nodes that are asked about a new address.
const MAX_PROBED: usize = 64;
/// How long `add` waits for a holder.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(10);

/// Works on any node, and without a quorum.
pub(crate) async fn list(State(api): State<Arc<ApiContext>>) -> Result<Json<Vec<types::FloatingAddress>>, Error> {
    let stored = match api.view().await {
        Ok(view) => view.cluster().map(|cluster| cluster.floating_addresses.clone()).unwrap_or_default(),
        Err(_) if matches!(api.node.local().node_state, LocalNodeState::Worker | LocalNodeState::Manager) => {
            return Ok(Json(api.ingress.addresses()));
        }
        Err(error) => return Err(error),
    };
    let seen = api.ingress.addresses();
    let listed = stored.into_iter().map(|FloatingAddress { address, constraints }| {
        let address = address.to_string();
        let seen = seen.iter().find(|seen| seen.address == address).cloned().unwrap_or_default();
        types::FloatingAddress { address, constraints, ..seen }
    });
    Ok(Json(listed.collect()))
}

/// Adds an address, or replaces the constraints of one that exists.
pub(crate) async fn add(
    State(api): State<Arc<ApiContext>>,
    body: Body,
) -> Result<Json<types::FloatingAddressAdded>, Error> {
    let spec: types::FloatingAddressSpec = body::parse(&body::read(body).await?)?;
    for text in &spec.constraints {
        Constraint::parse(text).map_err(|error| Error::bad(format!("constraint {text:?}: {error}")))?;
    }
    let wanted =
        FloatingAddress { address: floating::parse(&spec.address).map_err(Error::bad)?, constraints: spec.constraints };
    let view = api.view().await?;
    let cluster = view.cluster().ok_or(Error::NotInSwarm)?;
    with_address(cluster, &wanted)?;
    let is_new = cluster.floating_addresses.iter().all(|it| it.address.address != wanted.address.address);
    let mut warnings = check(&api, &view, &wanted, is_new).await?;
    api.update(|tx| {
        let cluster = tx.cluster().ok_or(Error::NotInSwarm)?;
        let (id, all) = (cluster.id, with_address(cluster, &wanted)?);
        Ok(tx.modify::<Cluster>(id, |cluster| cluster.floating_addresses = all)?)
    })
    .await?;
    let address = wanted.address.to_string();
    if tokio::time::timeout(HOLDER_TIMEOUT, until_held(&api, &address)).await.is_err() {
        warnings.push(format!("no node holds {address} yet: see `meshctl doctor`"));
    }
    Ok(Json(types::FloatingAddressAdded { address, warnings, ..Default::default() }))
}

pub(crate) async fn remove(State(api): State<Arc<ApiContext>>, Path(text): Path<String>) -> Result<StatusCode, Error> {
    let address: IpAddr =
        text.parse().map_err(|_| Error::bad(format!("{text:?} is not an address like 192.0.2.200")))?;
    api.update(|tx| {
        let cluster = tx.cluster().ok_or(Error::NotInSwarm)?;
        let at = cluster.floating_addresses.iter().position(|it| it.address.address == address);
        let (id, at) = (cluster.id, at.ok_or_else(|| Error::not_found("address", &text))?);
        Ok(tx.modify::<Cluster>(id, |cluster| drop(cluster.floating_addresses.remove(at)))?)
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

fn with_address(cluster: &Cluster, wanted: &FloatingAddress) -> Result<Vec<FloatingAddress>, Error> {
    let mut all = cluster.floating_addresses.clone();
    match all.iter_mut().find(|it| it.address.address == wanted.address.address) {
        Some(known) => known.clone_from(wanted),
        None => all.push(wanted.clone()),
    }
    if all.len() > MAX_ADDRESSES {
        return Err(Error::bad(format!("the swarm has {MAX_ADDRESSES} floating addresses, which is the limit")));
    }
    Ok(all)
}

/// Refuses an address that is taken or that no node can hold, and returns warnings.
async fn check(api: &ApiContext, view: &Tables, wanted: &FloatingAddress, is_new: bool) -> Result<Vec<String>, Error> {
    let address = wanted.address.address;
    let of_node = |node: &Node| Error::bad(format!("{address} is an address of node {}", node.name()));
    let has_it = |node: &&Arc<Node>| {
        node.addresses.contains(&address) || node.vteps.contains(&address) || node.status.addr == address.to_string()
    };
    if let Some(node) = view.nodes().iter().find(has_it).filter(|_| is_new) {
        return Err(of_node(node));
    }
    let eligible: Vec<_> = view.nodes().iter().filter(|node| wanted.admits(node)).collect();
    if eligible.is_empty() {
        return Err(Error::bad(format!("no node meets the constraints {}", wanted.constraints.join(", "))));
    }
    let ready: Vec<_> = eligible.iter().filter(|node| node.status.state == NodeState::Ready).take(MAX_PROBED).collect();
    let nodes = api.nodes();
    let probes = join_all(ready.iter().map(|node| nodes.probe_address(node.id, address))).await;
    let (mut able, mut unable, mut silence) = (Vec::new(), Vec::new(), None);
    for (node, probe) in ready.into_iter().zip(probes) {
        let unanswered =
            |why| Error::unavailable(format!("node {} has not said whether it can hold {address}: {why}", node.id));
        let Ok(probe) = probe.map_err(|error| silence = Some(unanswered(error.text))) else { continue };
        if probe.is_own {
            return Err(of_node(node));
        }
        if let Some(mac) = probe.owner.filter(|_| is_new) {
            return Err(Error::bad(format!(
                "{address} is in use: {mac} answers for it on the link of node {}",
                node.name()
            )));
        }
        if probe.can_hold { &mut able } else { &mut unable }.push(node.name());
    }
    let mut warnings = Vec::new();
    match (able.as_slice(), unable.join(", ")) {
        ([], nodes) if nodes.is_empty() => {
            return Err(silence.unwrap_or_else(|| Error::unavailable("no eligible node is ready")));
        }
        ([], nodes) => {
            let advice = "choose one in their subnet, or give them an --address-hook";
            return Err(Error::bad(format!("{address} is no host address on a link of {nodes}: {advice}")));
        }
        (_, nodes) if nodes.is_empty() => {}
        (_, nodes) => {
            warnings.push(format!("{address} is no host address on a link of {nodes}, which will not hold it"))
        }
    }
    if let ([only], true) = (able.as_slice(), eligible.len() == unable.len() + 1) {
        warnings.push(format!("only node {only} can hold {address}, so the address fails with it"));
    }
    Ok(warnings)
}

async fn until_held(api: &ApiContext, address: &str) {
    loop {
        let changed = api.agent.changed();
        if api.ingress.addresses().iter().any(|it| it.address == address && !it.holders.is_empty()) {
            return;
        }
        changed.await;
    }
}
