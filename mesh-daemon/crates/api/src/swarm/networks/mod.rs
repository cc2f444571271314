//! `/networks`: the swarm's overlay networks, in dockerd's format.

pub(crate) mod labels;
mod usage;

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Extension, Path, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use mesh_control::Code;
use mesh_control::services::is_host;
use mesh_model::cluster::Cluster;
use mesh_model::id::NetworkId;
use mesh_model::local_network::LocalNetworks;
use mesh_model::network::{HOST, Network, NetworkSpec};
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Key, Store, Tables, Tx, WatchEvent};
use serde_json::json;

use crate::http::body;
use crate::http::error::Error;
use crate::http::filters::PRUNE;
use crate::http::query::Params;
use crate::http::version::{NETWORKS_REPORT_IPV4, NETWORKS_REPORT_USAGE, Version};
use crate::local::{engine, networks as local};
use crate::{ApiContext, LocalNodeState, convert, types};

/// Removed networks that may have stopping tasks. They are stored in the cluster object.
const MAX_RETIRED: usize = 256;

type Api = State<Arc<ApiContext>>;

const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];

/// The request for an engine's networks with the filter `{"dangling":["true"]}`.
const DANGLING_OF_ENGINE: &str = "/networks?filters=%7B%22dangling%22:%5B%22true%22%5D%7D";

/// Docker's predefined networks.
const BUILT_IN: &[&str] = &["bridge", "host", "none"];

/// How long a create request waits for the allocator. Without a leader the network stays pending.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn list(
    State(api): Api,
    Extension(version): Extension<Version>,
    params: Params,
) -> Result<Json<Vec<types::Network>>, Error> {
    let filters = params.filters(FILTERS)?;
    filters.check("type", |kind| ["builtin", "custom"].contains(&kind))?;
    let (dangling, is_named, has_id) = (filters.truth("dangling")?, filters.pattern("name")?, filters.pattern("id")?);
    let here = api.agent.local_networks();
    let view = if api.store().is_ok() { Some(api.view().await?) } else { None };
    let mut networks: Vec<_> = match &view {
        // The node-local `host` network is listed in place of the swarm's.
        Some(view) => view.networks().iter().filter(|it| !it.is_host()).map(|it| local::overlay(&here, it)).collect(),
        None => here.overlays.iter().map(|network| local::overlay(&here, network)).collect(),
    };
    networks.extend(local::node_scoped(&api, &here).await);
    let mut unused = Vec::new();
    if dangling.is_some() {
        let of_engine: Option<Vec<types::Network>> = engine::read(&api, DANGLING_OF_ENGINE).await;
        unused.extend(of_engine.into_iter().flatten().map(|network| network.id));
        if let Some(view) = &view {
            let of_swarm = view.networks().iter().filter(|it| !it.spec.ingress && check_unused(view, it).is_ok());
            unused.extend(of_swarm.map(|network| network.id.to_string()));
        }
    }
    networks.retain(|network| {
        let kind = if BUILT_IN.contains(&network.name.as_str()) { "builtin" } else { "custom" };
        has_id(&network.id)
            && is_named(&network.name)
            && filters.any("driver", |driver| network.driver == driver)
            && filters.any("scope", |scope| network.scope == scope)
            && filters.any("type", |wanted| wanted == kind)
            && filters.labels("label", network.labels.as_ref().unwrap_or(&types::Labels::new()))
            && dangling.is_none_or(|wanted| wanted == unused.contains(&network.id))
    });
    networks.iter_mut().for_each(|network| for_version(network, version));
    Ok(Json(networks))
}

/// Adapts a network to the client's API version.
fn for_version(network: &mut types::Network, version: Version) {
    network.enable_ipv4 &= version >= NETWORKS_REPORT_IPV4;
}

pub(crate) async fn inspect(
    State(api): Api,
    Path(name): Path<String>,
    Extension(version): Extension<Version>,
    params: Params,
) -> Result<Json<types::Network>, Error> {
    let here = api.agent.local_networks();
    let mut network = find(&api, &here, name, &params).await?;
    local::add_members(&api, &here, &mut network).await;
    for_version(&mut network, version);
    if let Some(view) = api.store().ok().filter(|_| version >= NETWORKS_REPORT_USAGE).map(|store| store.view())
        && let Some(stored) = network.id.parse().ok().and_then(|id| view.networks().get(id))
    {
        network.rest.insert("Status".to_owned(), usage::status(&view, stored));
    }
    Ok(Json(network))
}

async fn find(api: &ApiContext, here: &LocalNetworks, name: String, params: &Params) -> Result<types::Network, Error> {
    if params.get("scope") != Some("local") && api.store().is_ok() {
        let view = api.view().await?;
        match mesh_control::find::<Network>(&view, &name) {
            Ok(network) if network.is_host() && name == HOST && params.get("scope").is_none() => {}
            Ok(network) if params.flag("verbose") => return Ok(verbose(&view, here, &network)),
            Ok(network) => return Ok(local::overlay(here, &network)),
            Err(error @ mesh_control::Error::Ambiguous { .. }) => return Err(error.into()),
            // The store has no `host` network until the first service uses it.
            Err(_) if params.get("scope") == Some("swarm") && is_host(&name) => {
                return Ok(convert::network(&Network::host()));
            }
            Err(_) => {}
        }
    }
    let mut local = if params.get("scope") == Some("swarm") { Vec::new() } else { local::node_scoped(api, here).await };
    if params.get("scope") != Some("local") && api.store().is_err() {
        local.extend(here.overlays.iter().map(|network| local::overlay(here, network)));
    }
    let named = local.iter().find(|network| network.name == name || network.id == name);
    let found = named.or_else(|| local.iter().find(|network| !name.is_empty() && network.id.starts_with(&name)));
    found.cloned().ok_or_else(|| Error::not_found("network", name))
}

/// Converts a network, including its services and their running tasks.
fn verbose(tables: &Tables, here: &LocalNetworks, network: &Network) -> types::Network {
    let mut converted = local::overlay(here, network);
    for service in tables.services().by_key(Key::Network(network.id)) {
        let vips = service.endpoint.iter().flat_map(|endpoint| &endpoint.vips);
        let vip = vips.filter(|vip| vip.network_id == network.id).map(|vip| vip.address.address.to_string()).next();
        let running =
            tables.tasks().by_key(Key::Service(service.id)).filter(|task| task.status.state == TaskState::Running);
        let tasks = running.filter_map(|task| {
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

/// Validates and converts a create request.
pub(super) fn checked_spec(api: &ApiContext, mut request: types::NetworkCreateRequest) -> Result<NetworkSpec, Error> {
    if request.name.is_empty() {
        return Err(Error::bad("network name cannot be empty"));
    }
    if BUILT_IN.contains(&request.name.as_str()) {
        let message = format!("operation is not permitted on predefined {} network ", request.name);
        return Err(Error::Refused { status: StatusCode::FORBIDDEN, message });
    }
    choose_driver(&mut request)?;
    if request.config_only || request.config_from.as_ref().is_some_and(|from| !from.network.is_empty()) {
        return Err(Error::bad(
            "configuration-only networks are not supported: set subnets and options on each network (no --config-only, no --config-from)",
        ));
    }
    // dockerd responds with 500 here, and clients print only the message.
    if api.store().is_err() && api.node.local().node_state == LocalNodeState::Outside {
        return Err(Error::internal(Error::NotInSwarm.to_string()));
    }
    Ok(convert::network_spec(&request)?)
}

/// Checks a create request without storing it or allocating its subnets.
pub(crate) async fn dry_run(State(api): Api, body: Body) -> Result<StatusCode, Error> {
    let spec = checked_spec(&api, body::parse(&body::read(body).await?)?)?;
    mesh_control::access_rules::check_network(&spec, None)?;
    let view = api.store()?.view();
    if spec.is_encrypted() {
        check_encrypted(&view)?;
    }
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn create(State(api): Api, sent: Request) -> Result<Response, Error> {
    let (head, bytes) = sent.into_parts();
    let bytes = body::read(bytes).await?;
    let request: types::NetworkCreateRequest = body::parse(&bytes)?;
    if let Some(socket) = api.containers.engine().filter(|_| !["", "overlay"].contains(&request.driver.as_str())) {
        return engine::forward(&api, &socket, Request::from_parts(head, Body::from(bytes))).await;
    }
    let spec = checked_spec(&api, request)?;
    let id = NetworkId::from_u128(api.node.random());
    api.update(|tx| {
        mesh_control::access_rules::check_network(&spec, None)?;
        if spec.is_encrypted() {
            check_encrypted(tx)?;
        }
        if spec.ingress && tx.networks().iter().any(|network| network.spec.ingress) {
            return Err(mesh_control::Error::Rpc {
                code: Code::AlreadyExists,
                desc: "ingress network is already present".to_owned(),
            }
            .into());
        }
        Ok(tx.create(Network::new(id, spec.clone()))?)
    })
    .await?;
    if let Some(message) = wait_for_allocation(api.store()?, id).await {
        api.update(|tx| Ok(tx.remove::<Network>(id)?)).await?;
        return Err(Error::Refused { status: StatusCode::FORBIDDEN, message });
    }
    let unknown = mesh_control::access_rules::network_doubts(&api.store()?.view(), &spec, &[]).into_iter();
    let unknown = unknown.map(|warning| format!("WARNING: {warning}"));
    let warning = Vec::from_iter(mesh_control::ignored::of_network(&spec).into_iter().chain(unknown)).join("\n");
    let created = types::NetworkCreated { id: id.to_string(), warning, ..types::NetworkCreated::default() };
    Ok((StatusCode::CREATED, Json(created)).into_response())
}

/// Turns a request for Docker's default driver into one for an attachable overlay network.
/// The response has no warning about that, because Ansible prints one letter by letter.
fn choose_driver(request: &mut types::NetworkCreateRequest) -> Result<(), Error> {
    let needs_engine = "needs a node with `--runtime docker`";
    match request.driver.as_str() {
        "overlay" => Ok(()),
        "" if request.ingress || request.scope == "swarm" => Ok(()),
        "" | "bridge" => {
            let mut options = request.options.iter().flat_map(types::Labels::keys);
            if let Some(option) = options.find(|name| name.starts_with("com.docker.network.bridge.")) {
                return Err(Error::bad(format!("the option {option} {needs_engine}")));
            }
            if request.ingress {
                return Err(Error::bad("the ingress network must use the overlay driver"));
            }
            request.attachable = true;
            Ok(())
        }
        other => Err(Error::bad(format!(
            "could not find plugin {other} in v1 plugin registry: a driver other than overlay or bridge {needs_engine}"
        ))),
    }
}

/// Rejects an encrypted network unless every node supports ESP, so that its traffic is never sent in plaintext.
fn check_encrypted(tables: &Tables) -> Result<(), Error> {
    let causes = mesh_model::encryption::unable(tables.nodes().iter().map(AsRef::as_ref));
    causes.map_or(Ok(()), |causes| Err(Error::bad(format!("the network cannot be encrypted: {causes}"))))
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

pub(crate) async fn remove(State(api): Api, Path(name): Path<String>, sent: Request) -> Result<Response, Error> {
    if BUILT_IN.contains(&name.as_str()) {
        let message = format!("{name} is a pre-defined network and cannot be removed");
        return Err(Error::Refused { status: StatusCode::FORBIDDEN, message });
    }
    let found = find(&api, &api.agent.local_networks(), name.clone(), &Params(Default::default())).await;
    match (found, api.containers.engine()) {
        (Ok(network), Some(socket)) if network.scope == "local" => return engine::forward(&api, &socket, sent).await,
        (Err(error), _) if api.store().is_err() => return Err(error),
        _ => {}
    }
    api.update(|tx| {
        let network = mesh_control::find::<Network>(tx, &name)?;
        remove_unused(tx, &network)
    })
    .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

fn remove_unused(tx: &mut Tx, network: &Network) -> Result<(), Error> {
    check_unused(tx, network)?;
    if tx.tasks().by_key(Key::Network(network.id)).any(|task| task.status.state.is_on_node()) {
        retire(tx, network)?;
    }
    Ok(tx.remove::<Network>(network.id)?)
}

/// Leaves a removed network to the tasks that are still stopping in it. Its name and its subnets are free at once.
fn retire(tx: &mut Tx, network: &Network) -> Result<(), Error> {
    let Some(cluster) = tx.cluster().cloned() else { return Ok(()) };
    if cluster.retired_networks.len() >= MAX_RETIRED {
        let why = format!("tasks are still stopping in {MAX_RETIRED} removed networks, which is the limit");
        return Err(Error::precondition(format!("network {} is in use: {why}", network.id)));
    }
    let mut retired = network.clone();
    retired.spec.annotations.labels.clear();
    // A new ingress network may be created meanwhile.
    (retired.spec.docker, retired.spec.ingress) = (None, false);
    Ok(tx.modify::<Cluster>(cluster.id, |cluster| cluster.retired_networks.push(retired))?)
}

/// As in SwarmKit, services block the removal but their terminating tasks do not.
fn check_unused(tables: &Tables, network: &Network) -> Result<(), Error> {
    let id = network.id;
    if id == mesh_model::https::PROXY_NETWORK_ID {
        let name = &network.spec.annotations.name;
        return Err(Error::precondition(format!(
            "network {name} belongs to the proxy, and goes by itself after the last site"
        )));
    }
    if let Some(service) = tables.services().by_key(Key::Network(id)).next() {
        return Err(Error::precondition(format!("network {id} is in use by service {}", service.id)));
    }
    mesh_control::services::previous_spec::check_unneeded(tables, "network", &network.spec.annotations.name, |spec| {
        spec.networks().iter().any(|attachment| attachment.network_id == id)
    })?;
    let is_attached = |task: &&Arc<Task>| task.service_id.is_none() && !task.status.state.is_terminal();
    if let Some(task) = tables.tasks().by_key(Key::Network(id)).find(is_attached) {
        return Err(Error::precondition(format!("network {id} is in use by container {}", task.name())));
    }
    let publishes = |service: &Service| {
        service.spec.endpoint.ports.iter().any(|port| port.publish_mode == mesh_model::service::PublishMode::Ingress)
    };
    if network.spec.ingress
        && let Some(service) = tables.services().iter().find(|service| publishes(service))
    {
        return Err(Error::precondition(format!(
            "ingress network cannot be removed because service {} depends on it",
            service.id
        )));
    }
    // Tasks stay in it when their service unpublishes its ports, and may have no other way out.
    let is_in = |task: &&Arc<Task>| {
        task.desired_state <= TaskState::Complete
            && !task.status.state.is_terminal()
            && task.service_id.is_some_and(|service| tables.services().get(service).is_some())
            && task.networks.iter().any(|attachment| attachment.network_id == id)
    };
    if network.spec.ingress
        && let Some(task) = tables.tasks().iter().find(is_in)
    {
        return Err(Error::precondition(format!(
            "ingress network cannot be removed because task {} is in it: run `docker service update --force {}`",
            task.name(),
            task.service_name
        )));
    }
    Ok(())
}

/// Removes unused networks, except the ingress network, which must be removed by name.
pub(crate) async fn prune(State(api): Api, params: Params) -> Result<Json<serde_json::Value>, Error> {
    let filters = params.filters(PRUNE)?;
    let until = filters.until(api.node.now())?;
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
