//! Networks as they exist on this node: the predefined ones, and the containers and peers of each.

use jiff::Timestamp;
use mesh_base::cidr::Cidr;
use mesh_base::report::chain;
use mesh_images::Digest;
use mesh_model::assignment::PeerNode;
use mesh_model::id::{NetworkId, TaskId};
use mesh_model::local_network::{LocalLink, LocalNetworks};
use mesh_model::network::{HOST, HOST_ID, Network};
use mesh_runtime::{State, Status};
use serde_json::{Map, Value, json};

use super::engine;
use crate::{ApiContext, convert, types};

/// The id of `bridge`, `host` or `none`.
pub(crate) fn predefined_id(name: &str) -> String {
    Digest::of(name.as_bytes()).hex().to_owned()
}

/// The id of a task's link in a network; None is the bridge network.
pub(crate) fn endpoint_id(task: TaskId, network: Option<NetworkId>) -> String {
    let network = network.map(|id| id.to_string()).unwrap_or_default();
    Digest::of(format!("{task} {network}").as_bytes()).hex().to_owned()
}

/// `02:42:0a:00:05:03`.
pub(crate) fn mac_text(link: &LocalLink) -> String {
    link.mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Converts a swarm network. As in Docker, its empty maps are null unless it exists on this node.
pub(crate) fn overlay(here: &LocalNetworks, network: &Network) -> types::Network {
    let mut converted = convert::network(network);
    if here.overlays.iter().any(|local| local.id == network.id) {
        converted.labels.get_or_insert_default();
        converted.containers.get_or_insert_default();
    }
    converted
}

/// The networks of scope `local`: the engine's or, without an engine, the predefined ones.
pub(crate) async fn node_scoped(api: &ApiContext, here: &LocalNetworks) -> Vec<types::Network> {
    if api.containers.engine().is_some() {
        return engine::networks(api).await;
    }
    let subnet = |gateway: &Cidr| types::IpamConfig {
        subnet: gateway.network().to_string(),
        gateway: gateway.address.to_string(),
        ..types::IpamConfig::default()
    };
    let network = |name: &str, driver: &str, gateways: &[Cidr]| types::Network {
        name: name.to_owned(),
        id: predefined_id(name),
        created: convert::time(Timestamp::UNIX_EPOCH),
        scope: "local".to_owned(),
        driver: driver.to_owned(),
        enable_ipv4: true,
        enable_ipv6: gateways.iter().any(|gateway| gateway.address.is_ipv6()),
        ipam: types::Ipam {
            driver: "default".to_owned(),
            config: Some(gateways.iter().map(subnet).collect()),
            ..types::Ipam::default()
        },
        containers: Some(Map::new()),
        options: Some(types::Labels::new()),
        labels: Some(types::Labels::new()),
        ..types::Network::default()
    };
    vec![network("bridge", "bridge", &here.bridge_gateways), network(HOST, HOST, &[]), network("none", "null", &[])]
}

/// Fills in `Containers` and `Peers` if the network exists on this node.
pub(crate) async fn add_members(api: &ApiContext, here: &LocalNetworks, network: &mut types::Network) {
    let id = match here.overlays.iter().find(|local| local.id.to_string() == network.id) {
        Some(local) => Some(local.id),
        None if network.id == predefined_id("bridge") => None,
        None if network.id == predefined_id(HOST) => Some(HOST_ID),
        None => {
            // An engine's list omits the containers.
            if network.scope == "local"
                && let Some(whole) = engine::read(api, &format!("/networks/{}", network.id)).await
            {
                *network = whole;
            }
            return;
        }
    };
    let peer = |node: PeerNode| types::NetworkPeer {
        ip: node.vteps.first().map(ToString::to_string).unwrap_or_default(),
        name: node.hostname,
        ..types::NetworkPeer::default()
    };
    let overlay = id.filter(|id| *id != HOST_ID);
    network.peers = overlay.into_iter().flat_map(|id| api.agent.network_peers(id)).map(peer).collect();
    // `service create` inspects its networks, and must work while this node's runtime does not.
    let all = api
        .runtime()
        .list()
        .await
        .inspect_err(|error| tracing::warn!(error = chain(error), "failed to list containers"));
    let running = all.iter().flatten().filter(|one| matches!(one.state, State::Running { .. }));
    network.containers =
        Some(running.filter_map(|one| Some((one.id.0.clone(), member(api, here, id, one)?))).collect());
}

/// A container's entry in `Containers`; None if it is not in the network.
fn member(api: &ApiContext, here: &LocalNetworks, network: Option<NetworkId>, one: &Status) -> Option<Value> {
    let task = one.task?;
    let link = here.links.get(&(task, network));
    let is_on_host = |task: mesh_model::task::Task| task.networks.iter().any(|it| it.network_id == HOST_ID);
    if link.is_none() && !(network == Some(HOST_ID) && api.agent.local_task(task).is_some_and(is_on_host)) {
        return None;
    }
    let addresses = || link.into_iter().flat_map(|link| &link.addresses);
    let text = |cidr: Option<&Cidr>| cidr.map(ToString::to_string).unwrap_or_default();
    Some(json!({
        "Name": one.name,
        "EndpointID": endpoint_id(task, network),
        "MacAddress": link.map(mac_text).unwrap_or_default(),
        "IPv4Address": text(addresses().find(|cidr| cidr.address.is_ipv4())),
        "IPv6Address": text(addresses().find(|cidr| cidr.address.is_ipv6())),
    }))
}
