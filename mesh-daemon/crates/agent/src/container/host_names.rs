//! Collects what a new container takes from its host: its name, the resolver settings and the address of `host-gateway`.

use std::net::IpAddr;

use mesh_dns::{RESOLV_CONF, ResolvConf};
use mesh_model::container::{ContainerSpec, DnsConfig, HOST_GATEWAY};
use mesh_runtime::HostNames;

use crate::NodeAddresses;

/// Reads the current settings. Fails if the spec uses `host-gateway` and the node has no address for it.
pub(crate) async fn read(hostname: String, node: &NodeAddresses, spec: &ContainerSpec) -> Result<HostNames, String> {
    let gateway = gateway(node.vtep, &node.host.borrow().addresses);
    if gateway.is_none() && spec.hosts.iter().any(|line| line.split_whitespace().next() == Some(HOST_GATEWAY)) {
        return Err(format!("resolve {HOST_GATEWAY}: the node has only loopback addresses"));
    }
    let ResolvConf { nameservers, search, options } = ResolvConf::read(RESOLV_CONF.as_ref()).await;
    Ok(HostNames { dns: DnsConfig { nameservers, search, options }, gateway, hostname })
}

/// A network's gateway exists only in the data path, so tasks reach the host at one of its own addresses. IPv4 comes
/// first, because most networks have no IPv6.
pub(crate) fn gateway(vtep: IpAddr, addresses: &[IpAddr]) -> Option<IpAddr> {
    let usable = [&vtep].into_iter().chain(addresses).filter(|address| !address.is_loopback());
    usable.copied().min_by_key(IpAddr::is_ipv6)
}

#[cfg(test)]
mod tests {
    use super::gateway;

    #[test]
    fn the_gateway_is_an_address_that_tasks_reach() {
        for (vtep, other, expected) in [
            ("192.0.2.1", "198.51.100.1", Some("192.0.2.1")),
            ("127.0.0.1", "198.51.100.1", Some("198.51.100.1")),
            ("fd00::1", "198.51.100.1", Some("198.51.100.1")),
            ("fd00::1", "fd00::2", Some("fd00::1")),
            ("127.0.0.1", "::1", None),
        ] {
            let found = gateway(vtep.parse().unwrap(), &[other.parse().unwrap()]);
            assert_eq!(found.map(|address| address.to_string()).as_deref(), expected);
        }
    }
}
