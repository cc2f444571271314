//! Converts networks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use mesh_base::cidr::Cidr;
use mesh_model::meta::Annotations;
use mesh_model::network::{IpamConfig, Network, NetworkSpec, VNI_OPTION};

use super::{decode_original, encode_original, time};
use crate::{Error, types};

/// Converts a create request to a network spec.
pub fn network_spec(request: &types::NetworkCreateRequest) -> Result<NetworkSpec, Error> {
    let ipam = request.ipam.clone().unwrap_or_default();
    let has_subnet = ipam.config.as_ref().is_some_and(|all| !all.is_empty());
    if request.enable_ipv4 == Some(false) && request.enable_ipv6 != Some(true) && !has_subnet {
        return Err(Error::bad("IPv4 cannot be disabled in a Swarm scoped network without IPv6"));
    }
    Ok(NetworkSpec {
        annotations: Annotations { name: request.name.clone(), labels: request.labels.clone().unwrap_or_default() },
        driver: "overlay".to_owned(),
        options: request.options.clone().unwrap_or_default(),
        ipv4: request.enable_ipv4.unwrap_or(true),
        ipv6: request.enable_ipv6.unwrap_or(false),
        internal: request.internal,
        attachable: request.attachable,
        ingress: request.ingress,
        ipam_driver: if ipam.driver == "default" { String::new() } else { ipam.driver },
        ipam_options: ipam.options.unwrap_or_default(),
        ipam: ipam.config.unwrap_or_default().iter().map(ipam_config).collect::<Result<_, _>>()?,
        docker: encode_original(request)?,
    })
}

fn ipam_config(config: &types::IpamConfig) -> Result<IpamConfig, Error> {
    let subnet = cidr("subnet", &config.subnet)?;
    if let Some(subnet) = subnet
        && subnet.network() != subnet
    {
        return Err(Error::bad(format!("invalid subnet {subnet}: it should be {}", subnet.network())));
    }
    if subnet.is_none()
        && !(config.ip_range.is_empty() && config.gateway.is_empty() && config.auxiliary_addresses.is_empty())
    {
        return Err(Error::bad("invalid network config: an ip-range, gateway or auxiliary address needs a subnet"));
    }
    let inside = |what: &str, text: &str, address: IpAddr| match subnet {
        Some(subnet) if !subnet.contains(address) => {
            Err(Error::bad(format!("invalid {what} {text}: it is not in the subnet {subnet}")))
        }
        _ => Ok(address),
    };
    let address = |what: &str, text: &str| {
        let address = text.parse().map_err(|_| Error::bad(format!("invalid {what} \"{text}\": not an IP address")))?;
        inside(what, text, address)
    };
    let range = cidr("ip-range", &config.ip_range)?;
    if let Some(range) = range {
        inside("ip-range", &config.ip_range, range.address)?;
    }
    Ok(IpamConfig {
        subnet,
        range,
        gateway: (!config.gateway.is_empty()).then(|| address("gateway", &config.gateway)).transpose()?,
        reserved: config
            .auxiliary_addresses
            .iter()
            .map(|(name, text)| Ok((name.clone(), address("auxiliary address", text)?)))
            .collect::<Result<BTreeMap<_, _>, Error>>()?,
    })
}

fn cidr(what: &str, text: &str) -> Result<Option<Cidr>, Error> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|error| Error::bad(format!("invalid {what}: {error}")))
}

/// Converts a network, without its containers and services.
pub fn network(network: &Network) -> types::Network {
    let spec = &network.spec;
    let sent: types::NetworkCreateRequest = decode_original(spec.docker.as_ref()).unwrap_or_default();
    let mut options =
        if network.driver_options.is_empty() { spec.options.clone() } else { network.driver_options.clone() };
    if let Some(vni) = network.vni {
        options.insert(VNI_OPTION.to_owned(), vni.0.to_string());
    }
    let some = |labels: &types::Labels| (!labels.is_empty()).then(|| labels.clone());
    types::Network {
        name: spec.annotations.name.clone(),
        id: network.id.to_string(),
        created: time(network.meta.created_at),
        scope: "swarm".to_owned(),
        // Ansible and Compose recreate a network whose driver is not the one that they asked for.
        driver: if sent.driver.is_empty() { spec.driver.clone() } else { sent.driver },
        enable_ipv4: spec.ipv4,
        enable_ipv6: spec.ipv6,
        ipam: types::Ipam {
            driver: if spec.ipam_driver.is_empty() { "default".to_owned() } else { spec.ipam_driver.clone() },
            options: some(&spec.ipam_options),
            config: Some(subnets(network)),
            ..types::Ipam::default()
        },
        internal: spec.internal,
        attachable: spec.attachable,
        ingress: spec.ingress,
        options: some(&options),
        labels: some(&spec.annotations.labels),
        rest: sent.rest,
        ..types::Network::default()
    }
}

/// The allocated subnets or, before allocation, the requested ones.
fn subnets(network: &Network) -> Vec<types::IpamConfig> {
    let words = |addresses: &BTreeMap<String, IpAddr>| {
        addresses.iter().map(|(name, address)| (name.clone(), address.to_string())).collect()
    };
    let text = |cidr: Option<Cidr>| cidr.map(|cidr| cidr.to_string()).unwrap_or_default();
    if network.subnets.is_empty() {
        let asked = network.spec.ipam.iter().map(|config| types::IpamConfig {
            subnet: text(config.subnet),
            ip_range: text(config.range),
            gateway: config.gateway.map(|address| address.to_string()).unwrap_or_default(),
            auxiliary_addresses: words(&config.reserved),
            ..types::IpamConfig::default()
        });
        return asked.collect();
    }
    let given = network.subnets.iter().map(|subnet| types::IpamConfig {
        subnet: subnet.subnet.to_string(),
        ip_range: text(subnet.range),
        gateway: subnet.gateway.to_string(),
        auxiliary_addresses: words(&subnet.reserved),
        ..types::IpamConfig::default()
    });
    given.collect()
}
