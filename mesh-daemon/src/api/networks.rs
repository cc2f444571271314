//! `/networks`: the swarm's overlay networks, in dockerd's format.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Extension, Path, State};
use axum::http::StatusCode;
use jiff::Timestamp;
use serde_json::json;

use super::containers::unsupported;
use super::error::{Code, Error};
use super::filters::PRUNE;
use super::query::Params;
use super::version::{NETWORKS_REPORT_IPV4, Version};
use super::{LocalNodeState, Shared, body, convert, engine, find_object, types};
use crate::model::id::NetworkId;
use crate::model::network::{HOST, HOST_ID, Network, NetworkSpec};
use crate::model::node::{Node, NodeState};
use crate::model::service::Service;
use crate::model::task::Task;
use crate::runtime::images::Digest;
use crate::store::{Key, Store, Tables, Tx, WatchEvent};

type Api = State<Arc<Shared>>;

const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];

/// Docker's predefined networks.
const BUILT_IN: &[&str] = &["bridge", "host", "none"];

/// How long a create request waits for the allocator. Without a leader the network stays pending.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn list(
    State(api): Api,
    Extension(version): Extension<Version>,
    params: Params,
) -> Result<Json<Vec<types::Network>>, Error> {
    let filters = params.filters(FILTERS)?;
    let dangling = filters.truth("dangling")?;
    let swarms = match api.store() {
        Ok(_) => {
            let view = api.view().await?;
            // The node-local `host` network is listed in place of the swarm's.
            view.networks().iter().filter(|network| !network.is_host()).map(|one| convert::network(one)).collect()
        }
        // Without a store only local networks are listed.
        Err(_) => Vec::new(),
    };
    let mut networks: Vec<types::Network> = swarms;
    networks.extend(of_this_node(&api).await);
    networks.retain(|network| {
        let kind = if BUILT_IN.contains(&network.name.as_str()) { "builtin" } else { "custom" };
        filters.prefix("id", &network.id)
            && filters.any("name", |wanted| network.name.contains(wanted))
            && filters.any("driver", |driver| network.driver == driver)
            && filters.any("scope", |scope| network.scope == scope)
            && filters.any("type", |wanted| wanted == kind)
            && filters.labels("label", network.labels.as_ref().unwrap_or(&types::Labels::new()))
            && dangling.is_none_or(|wanted| wanted == network.containers.as_ref().is_none_or(serde_json::Map::is_empty))
    });
    networks.iter_mut().for_each(|network| for_version(network, version));
    Ok(Json(networks))
}

/// Adapts a network to the client's API version.
fn for_version(network: &mut types::Network, version: Version) {
    network.enable_ipv4 &= version >= NETWORKS_REPORT_IPV4;
}

pub(super) async fn inspect(
    State(api): Api,
    Path(name): Path<String>,
    Extension(version): Extension<Version>,
    params: Params,
) -> Result<Json<types::Network>, Error> {
    let mut network = find(&api, name, &params).await?;
    for_version(&mut network, version);
    Ok(Json(network))
}

/// Local networks: the engine's or, without an engine, the predefined ones.
async fn of_this_node(api: &Shared) -> Vec<types::Network> {
    if api.cluster.engine().is_some() {
        return engine::networks(api).await;
    }
    let network = |(name, driver): (&str, &str)| types::Network {
        name: name.to_owned(),
        id: Digest::of(name.as_bytes()).to_string().trim_start_matches("sha256:").to_owned(),
        created: convert::time(Timestamp::UNIX_EPOCH),
        scope: "local".to_owned(),
        driver: driver.to_owned(),
        enable_ipv4: true,
        ipam: types::Ipam { driver: "default".to_owned(), config: Some(Vec::new()), ..types::Ipam::default() },
        containers: Some(serde_json::Map::new()),
        options: Some(types::Labels::new()),
        labels: Some(types::Labels::new()),
        ..types::Network::default()
    };
    [("bridge", "bridge"), (HOST, HOST), ("none", "null")].map(network).to_vec()
}

async fn find(api: &Shared, name: String, params: &Params) -> Result<types::Network, Error> {
    if params.get("scope") != Some("local") && api.store().is_ok() {
        let view = api.view().await?;
        match find_object::find::<Network>(&view, &name) {
            Ok(network) if params.flag("verbose") => return Ok(verbose(&view, &network)),
            Ok(network) => return Ok(convert::network(&network)),
            Err(error @ Error::Ambiguous { .. }) => return Err(error),
            // The store has no `host` network until the first service uses it.
            Err(_) if params.get("scope") == Some("swarm") && is_host(&name) => {
                return Ok(convert::network(&Network::host()));
            }
            Err(_) => {}
        }
    }
    let local = if params.get("scope") == Some("swarm") { Vec::new() } else { of_this_node(api).await };
    let named = local.iter().find(|network| network.name == name || network.id == name);
    let found = named.or_else(|| local.iter().find(|network| !name.is_empty() && network.id.starts_with(&name)));
    found.cloned().ok_or_else(|| Error::not_found("network", name))
}

/// Whether `name` refers to the `host` network.
pub(super) fn is_host(name: &str) -> bool {
    name == HOST || name == HOST_ID.to_string()
}

/// Converts a network, including its services and their tasks.
fn verbose(tables: &Tables, network: &Network) -> types::Network {
    let mut converted = convert::network(network);
    for service in tables.services().by_key(Key::Network(network.id)) {
        let vips = service.endpoint.iter().flat_map(|endpoint| &endpoint.vips);
        let vip = vips.filter(|vip| vip.network_id == network.id).map(|vip| vip.address.address.to_string()).next();
        let tasks = tables.tasks().by_key(Key::Service(service.id)).filter_map(|task| {
            let attachment = task.networks.iter().find(|attachment| attachment.network_id == network.id)?;
            let node = task.node_id.and_then(|id| tables.nodes().get(id));
            Some(json!({
                "Name": task.name(),
                "EndpointID": task.id.to_string(),
                "EndpointIP": attachment.addresses.first().map(|cidr| cidr.address.to_string()).unwrap_or_default(),
                "Info": {"Host IP": node.map(|node| node.status.addr.clone()).unwrap_or_default()},
            }))
        });
        let of_service = json!({
            "VIP": vip.unwrap_or_default(),
            "Ports": [],
            "LocalLBIndex": 0,
            "Tasks": tasks.collect::<Vec<_>>(),
        });
        converted.services.insert(service.spec.annotations.name.clone(), of_service);
    }
    converted
}

pub(super) async fn create(State(api): Api, body: Body) -> Result<(StatusCode, Json<types::NetworkCreated>), Error> {
    let mut request: types::NetworkCreateRequest = body::parse(&body::read(body).await?)?;
    if request.name.is_empty() {
        return Err(Error::bad("network name cannot be empty"));
    }
    if BUILT_IN.contains(&request.name.as_str()) {
        let message = format!("operation is not permitted on predefined {} network ", request.name);
        return Err(Error::Refused { status: StatusCode::FORBIDDEN, message });
    }
    if request.driver != "overlay" && !request.driver.is_empty() {
        return Err(Error::bad(format!(
            "could not find plugin {} in v1 plugin registry: only the overlay driver is supported",
            request.driver
        )));
    }
    request.driver = "overlay".to_owned();
    if request.config_only || request.config_from.as_ref().is_some_and(|from| !from.network.is_empty()) {
        return Err(Error::bad(
            "configuration-only networks are not supported: set subnets and options on each network (no --config-only, no --config-from)",
        ));
    }
    // dockerd responds with 500 here, and clients print only the message.
    if api.store().is_err() && api.cluster.local().node_state == LocalNodeState::Outside {
        return Err(Error::internal(Error::NotInSwarm.to_string()));
    }
    let spec = convert::network_spec(&request)?;
    let id = NetworkId::from_u128(api.cluster.random());
    api.update(|tx| {
        if spec.is_encrypted() {
            check_encrypted(&spec, tx)?;
        }
        if spec.ingress && tx.networks().iter().any(|network| network.spec.ingress) {
            return Err(Error::Rpc {
                code: Code::AlreadyExists,
                desc: "ingress network is already present".to_owned(),
            });
        }
        Ok(tx.create(Network::new(id, spec.clone()))?)
    })
    .await?;
    if let Some(message) = wait_for_allocation(api.store()?, id).await {
        api.update(|tx| Ok(tx.remove::<Network>(id)?)).await?;
        return Err(Error::Refused { status: StatusCode::FORBIDDEN, message });
    }
    let created = types::NetworkCreated { id: id.to_string(), ..types::NetworkCreated::default() };
    Ok((StatusCode::CREATED, Json(created)))
}

/// Rejects an encrypted network unless every node supports ESP, so that its traffic is never sent in plaintext.
fn check_encrypted(spec: &NetworkSpec, tx: &Tx) -> Result<(), Error> {
    if spec.ingress {
        return Err(Error::bad(
            "the ingress network cannot be encrypted: clients of published ports send unencrypted traffic",
        ));
    }
    let is_known = |node: &&Arc<Node>| node.description.is_some() && node.status.state != NodeState::Down;
    let mut unable: Vec<_> = tx
        .nodes()
        .iter()
        .filter(is_known)
        .filter(|node| node.salt.is_none())
        .map(|node| node.name().to_owned())
        .collect();
    if unable.is_empty() {
        return Ok(());
    }
    unable.sort_unstable();
    Err(Error::bad(format!(
        "the network cannot be encrypted: the kernels of these nodes have no ESP (CONFIG_INET_ESP, CONFIG_INET6_ESP, \
         CONFIG_XFRM_INTERFACE), or their tunnels cross a NAT: {}",
        unable.join(", ")
    )))
}

/// Waits for the allocator and returns its error. None on success or timeout.
async fn wait_for_allocation(store: Store, id: NetworkId) -> Option<String> {
    let (mut view, mut watch) = store.watch();
    let decided = async {
        loop {
            let network = view.networks().get(id)?;
            if !network.allocation_error.is_empty() {
                return Some(network.allocation_error.clone());
            }
            if network.vni.is_some() {
                return None;
            }
            match watch.next().await? {
                WatchEvent::Transaction(transaction) => view = Arc::clone(&transaction.view),
                WatchEvent::Resync => (view, watch) = store.watch(),
            }
        }
    };
    tokio::time::timeout(ALLOCATION_TIMEOUT, decided).await.ok().flatten()
}

pub(super) async fn remove(State(api): Api, Path(name): Path<String>) -> Result<StatusCode, Error> {
    if BUILT_IN.contains(&name.as_str()) {
        let message = format!("{name} is a pre-defined network and cannot be removed");
        return Err(Error::Refused { status: StatusCode::FORBIDDEN, message });
    }
    if api.store().is_err() {
        return Err(Error::not_found("network", name));
    }
    api.update(|tx| {
        let network = find_object::find::<Network>(tx, &name)?;
        remove_unused(tx, &network)
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// As in SwarmKit, services block the removal but their terminating tasks do not.
fn remove_unused(tx: &mut Tx, network: &Network) -> Result<(), Error> {
    let id = network.id;
    if let Some(service) = tx.services().by_key(Key::Network(id)).next() {
        return Err(Error::precondition(format!("network {id} is in use by service {}", service.id)));
    }
    let is_attached = |task: &&Arc<Task>| task.service_id.is_none() && !task.status.state.is_terminal();
    if let Some(task) = tx.tasks().by_key(Key::Network(id)).find(is_attached) {
        return Err(Error::precondition(format!("network {id} is in use by container {}", task.name())));
    }
    let publishes = |service: &Service| {
        service.spec.endpoint.ports.iter().any(|port| port.publish_mode == crate::model::service::PublishMode::Ingress)
    };
    if network.spec.ingress
        && let Some(service) = tx.services().iter().find(|service| publishes(service))
    {
        return Err(Error::precondition(format!(
            "ingress network cannot be removed because service {} depends on it",
            service.id
        )));
    }
    Ok(tx.remove::<Network>(id)?)
}

/// Removes unused networks, except the ingress network, which must be removed by name.
pub(super) async fn prune(State(api): Api, params: Params) -> Result<Json<serde_json::Value>, Error> {
    let filters = params.filters(PRUNE)?;
    let until = filters.until(api.cluster.now())?;
    let mut removed = Vec::new();
    if api.store().is_ok() {
        let view = api.view().await?;
        let is_meant = |network: &&Arc<Network>| {
            !network.spec.ingress
                && !network.is_host()
                && network.meta.created_at <= until
                && filters.prunes(&network.spec.annotations.labels)
        };
        for network in view.networks().iter().filter(is_meant) {
            // The removal fails for a network in use.
            if api.update(|tx| remove_unused(tx, network)).await.is_ok() {
                removed.push(network.spec.annotations.name.clone());
            }
        }
    }
    Ok(Json(json!({"NetworksDeleted": Some(removed).filter(|removed| !removed.is_empty())})))
}

/// `/networks/ID/connect` and `/disconnect`.
pub(super) async fn unsupported_action() -> Error {
    unsupported("connect or disconnect existing containers: use `--network` when creating the container")
}
