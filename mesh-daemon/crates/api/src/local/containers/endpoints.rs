//! A container's networks and published ports. They come from this node's agent, so workers report them too.

use std::collections::BTreeMap;
use std::net::IpAddr;

use axum::body::{Body, to_bytes};
use axum::http::{Response, header};
use mesh_model::id::NetworkId;
use mesh_model::local_network::LocalNetworks;
use mesh_model::network::{HOST, HOST_ID};
use mesh_model::service::Port;
use mesh_model::task::{NetworkAttachment, Task};
use mesh_runtime::docker::to_engine::TASK;
use serde_json::{Map, Value, json};

use super::summary;
use crate::convert::details::port_key;
use crate::http::error::Error;
use crate::local::networks::{endpoint_id, mac_text, predefined_id};
use crate::{ApiContext, types};

/// Size limit of an engine's response that is completed here. A larger one fails the request.
const MAX_ENGINE_BYTES: usize = 64 << 20;

/// `NetworkSettings.Networks`, by name. A stopped container has its networks, but no addresses.
pub(crate) fn networks(
    api: &ApiContext,
    local: &LocalNetworks,
    task: &Task,
) -> BTreeMap<String, types::ContainerNetwork> {
    let predefined = |name: &str, endpoint| {
        (name.to_owned(), types::ContainerNetwork { network_id: predefined_id(name), ..endpoint })
    };
    let attached = |attachment: &NetworkAttachment| {
        let id = attachment.network_id;
        if id == HOST_ID {
            return predefined(HOST, types::ContainerNetwork::default());
        }
        (api.agent.network_name(id).unwrap_or_else(|| id.to_string()), overlay(local, task, attachment))
    };
    let mut all: BTreeMap<_, _> = task.networks.iter().map(attached).collect();
    if task.bridge_link().is_some() {
        let gateways = local.bridge_gateways.iter().map(|gateway| gateway.address);
        all.extend([predefined("bridge", linked(local, task, None, gateways))]);
    }
    all
}

fn overlay(local: &LocalNetworks, task: &Task, attachment: &NetworkAttachment) -> types::ContainerNetwork {
    let NetworkAttachment { network_id: id, aliases, driver_options, .. } = attachment.clone();
    let routed = local.overlays.iter().filter(|network| network.id == id && !network.spec.internal);
    let gateways = routed.flat_map(|network| &network.subnets).map(|subnet| subnet.gateway);
    // Swarm passes a task's addresses to the engine as static ones.
    let fixed: Vec<_> = match task.service_id {
        Some(_) => attachment.addresses.iter().map(|cidr| cidr.address).collect(),
        None => {
            task.spec.networks.iter().filter(|it| it.network_id == id).flat_map(|it| it.addresses.clone()).collect()
        }
    };
    let (ipv4_address, ipv6_address) = by_family(fixed.into_iter());
    types::ContainerNetwork {
        ipam_config: Some(types::EndpointIpam { ipv4_address, ipv6_address, ..types::EndpointIpam::default() }),
        dns_names: Some([task.name()].into_iter().chain(aliases.clone()).collect()),
        aliases: Some(aliases),
        driver_opts: (!driver_options.is_empty()).then_some(driver_options),
        network_id: id.to_string(),
        ..linked(local, task, Some(id), gateways)
    }
}

/// The fields that exist only while the task has a link in the network.
fn linked(
    local: &LocalNetworks,
    task: &Task,
    network: Option<NetworkId>,
    gateways: impl Iterator<Item = IpAddr>,
) -> types::ContainerNetwork {
    let mut endpoint = types::ContainerNetwork::default();
    let Some(link) = local.links.get(&(task.id, network)) else { return endpoint };
    (endpoint.endpoint_id, endpoint.mac_address) = (endpoint_id(task.id, network), mac_text(link));
    (endpoint.gateway, endpoint.ipv6_gateway) =
        by_family(gateways.filter(|gateway| link.addresses.iter().any(|own| own.network().contains(*gateway))));
    for cidr in &link.addresses {
        let address = (cidr.address.to_string(), cidr.prefix);
        match cidr.address {
            IpAddr::V4(_) => (endpoint.ip_address, endpoint.ip_prefix_len) = address,
            IpAddr::V6(_) => (endpoint.global_ipv6_address, endpoint.global_ipv6_prefix_len) = address,
        }
    }
    endpoint
}

/// The first IPv4 and the first IPv6 address; empty if there is none.
fn by_family(addresses: impl Iterator<Item = IpAddr>) -> (String, String) {
    let (v4, v6): (Vec<_>, Vec<_>) = addresses.partition(IpAddr::is_ipv4);
    [v4, v6].map(|family| family.first().map(ToString::to_string).unwrap_or_default()).into()
}

/// A task's host-mode ports. The agent knows them before the task's status has passed through the managers.
pub(super) fn published<'a>(local: &'a LocalNetworks, task: Option<&'a Task>) -> &'a [Port] {
    task.map_or(&[], |task| local.ports.get(&task.id).unwrap_or(&task.status.ports).as_slice())
}

/// `NetworkSettings.Ports` of a running container.
pub(super) fn port_map(exposed: &Map<String, Value>, published: &[Port]) -> Map<String, Value> {
    let mut ports: Map<_, _> = exposed.keys().map(|port| (port.clone(), Value::Null)).collect();
    for port in published {
        let binding = json!({"HostIp": port.host_address(), "HostPort": port.published_port.to_string()});
        match ports.entry(port_key(port)).or_insert(Value::Null) {
            Value::Array(bindings) => bindings.push(binding),
            none => *none = json!([binding]),
        }
    }
    ports
}

/// Adds networks and ports to an engine's list or details of containers. To the engine, tasks have no network.
pub(crate) async fn complete(api: &ApiContext, response: Response<Body>) -> Result<Response<Body>, Error> {
    let failed = |why: String| Error::internal(format!("failed to read the container engine's response: {why}"));
    let (mut head, body) = response.into_parts();
    let bytes = to_bytes(body, MAX_ENGINE_BYTES).await.map_err(|error| failed(error.to_string()))?;
    let Ok(mut answer) = serde_json::from_slice::<Value>(&bytes) else {
        return Ok(Response::from_parts(head, bytes.into()));
    };
    let local = api.agent.local_networks();
    let containers = match &mut answer {
        Value::Array(list) => list.as_mut_slice(),
        container => std::slice::from_mut(container),
    };
    containers.iter_mut().for_each(mesh_runtime::docker::gate::hide);
    for container in
        containers.iter_mut().filter(|container| container["NetworkSettings"]["Networks"].get("none").is_some())
    {
        let id = container.get("Config").unwrap_or(container)["Labels"][TASK].as_str().and_then(|id| id.parse().ok());
        let Some(task) = id.and_then(|id| api.agent.local_task(id)) else { continue };
        container["NetworkSettings"]["Networks"] = json!(networks(api, &local, &task));
        let Some(ports) = local.ports.get(&task.id) else { continue };
        if let Some(config) = container.get("Config") {
            let exposed = config["ExposedPorts"].as_object().cloned().unwrap_or_default();
            container["NetworkSettings"]["Ports"] = port_map(&exposed, ports).into();
        } else {
            container["Ports"] = json!(summary::ports(&Map::new(), ports));
        }
    }
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.remove(header::TRANSFER_ENCODING);
    Ok(Response::from_parts(head, answer.to_string().into()))
}
