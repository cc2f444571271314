//! Validates a desired state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use mesh_common::addr::Mac;
use mesh_common::limits;

use super::esp_config::Secret;
use super::{Desired, EgressRules, Endpoint, Group, Port, PortRange, Protocol, Service, balancing};
use crate::maglev;

/// A validation error and its location in the desired state.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{section}{}.{field}: {problem}", index.map(|i| format!("[{i}]")).unwrap_or_default())]
pub struct InvalidDesired {
    /// The list, or `node`.
    pub section: &'static str,
    /// Position in the list.
    pub index: Option<usize>,
    /// The field.
    pub field: &'static str,
    /// What is wrong with it.
    pub problem: String,
}

impl Desired {
    /// Is it consistent and within the limits?
    ///
    /// # Errors
    /// The first thing wrong, with its place.
    pub fn check(&self) -> Result<(), InvalidDesired> {
        self.check_nodes()?;
        self.check_networks()?;
        self.check_services()?;
        self.check_endpoints()
    }

    /// Removes entries with dangling references, so that they do not block the rest. Returns an error for each, with its group.
    pub fn remove_invalid(&mut self) -> Vec<(u128, InvalidDesired)> {
        let mut groups = std::mem::take(&mut self.groups);
        let (known, mut gone) = (DeclaredNames::of(self), Vec::new());
        for (number, group) in &mut groups {
            let mut stays = |section, checked: Result<(), (&'static str, String)>| {
                let wrong =
                    checked.err().map(|(field, problem)| InvalidDesired { section, index: None, field, problem });
                wrong.map(|wrong| gone.push((*number, wrong))).is_none()
            };
            let Group { services, endpoints, .. } = Arc::make_mut(group);
            services.retain(|service| stays("services", known.check_network(&service.network)));
            let services = by_name(services.iter());
            endpoints.retain(|endpoint| stays("endpoints", known.check(endpoint, &services)));
        }
        self.groups = groups;
        gone
    }

    fn check_nodes(&self) -> Result<(), InvalidDesired> {
        let node =
            |field, problem: &str| InvalidDesired { section: "node", index: None, field, problem: problem.to_owned() };
        if self.node.uplinks.is_empty() {
            return Err(node("uplinks", "names no interface"));
        }
        if self.node.vxlan_port == 0 {
            return Err(node("vxlan_port", "must not be 0"));
        }
        self.node.ingress_vni.map_or(Ok(()), check_vni).map_err(|problem| node("ingress_vni", &problem))?;
        if self.node.secrets.iter().any(Secret::is_short) {
            return Err(node("secrets", "has a secret shorter than 32 characters"));
        }
        self.node.esp.check(&self.node).map_err(|problem| node("esp", problem))?;
        if self.node.masquerade_ports.is_some_and(|PortRange { first, last }| first == 0 || first > last) {
            return Err(node("masquerade_ports", "first must not be 0, nor above last"));
        }
        // One number is this node's.
        limit("nodes", self.nodes.len() + 1, limits::NODES)?;
        let mut names = BTreeSet::from([self.node.name.as_str()]);
        let mut vteps = BTreeSet::from([self.node.vtep]);
        for (index, member) in self.nodes.iter().enumerate() {
            let wrong = |field, problem| InvalidDesired { section: "nodes", index: Some(index), field, problem };
            if !names.insert(&member.name) {
                return Err(wrong("name", format!("{:?} is the name of another node too", member.name)));
            }
            if !vteps.insert(member.vtep) {
                return Err(wrong("vtep", format!("{} is the address of another node too", member.vtep)));
            }
            if member.vtep.is_ipv4() != self.node.vtep.is_ipv4() {
                return Err(wrong(
                    "vtep",
                    format!("{} is not of the family of this node's {}", member.vtep, self.node.vtep),
                ));
            }
        }
        Ok(())
    }

    fn check_networks(&self) -> Result<(), InvalidDesired> {
        limit("networks", self.networks.len(), limits::NETWORKS)?;
        let (mut names, mut vnis) = (BTreeSet::new(), BTreeSet::new());
        for (index, network) in self.networks.iter().enumerate() {
            let wrong = |field, problem| InvalidDesired { section: "networks", index: Some(index), field, problem };
            if !names.insert(&network.name) {
                return Err(wrong("name", format!("{:?} is the name of another network too", network.name)));
            }
            check_vni(network.vni).map_err(|problem| wrong("vni", problem))?;
            if !vnis.insert(network.vni) {
                return Err(wrong("vni", format!("{} is the identifier of another network too", network.vni)));
            }
            // RFC 8200 section 5: every IPv6 link carries 1280 bytes.
            if !(1280..=65_535).contains(&network.mtu) {
                return Err(wrong("mtu", format!("{} is not in 1280..65535", network.mtu)));
            }
        }
        Ok(())
    }

    fn check_services(&self) -> Result<(), InvalidDesired> {
        let known = DeclaredNames::of(self);
        let (mut names, mut vips, mut ports) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (index, service) in self.services().enumerate() {
            let wrong = |field, problem| InvalidDesired { section: "services", index: Some(index), field, problem };
            if !names.insert(&service.name) {
                return Err(wrong("name", format!("{:?} is the name of another service too", service.name)));
            }
            known.check_network(&service.network).map_err(|(field, problem)| wrong(field, problem))?;
            balancing::check_service(service).map_err(|(field, problem)| wrong(field, problem))?;
            for vip in &service.vips {
                if !vips.insert((service.network.as_str(), *vip)) {
                    return Err(wrong("vips", format!("{vip} is a VIP of another service too")));
                }
            }
            Self::check_ports(&service.ports, &mut ports).map_err(|problem| wrong("ports", problem))?;
            if !service.ports.is_empty() && self.node.ingress_vni.is_none() {
                return Err(wrong("ports", "published ports need node.ingress_vni".to_owned()));
            }
        }
        for (index, endpoint) in self.endpoints().enumerate() {
            let wrong = |problem| InvalidDesired { section: "endpoints", index: Some(index), field: "ports", problem };
            if !endpoint.ports.is_empty() && endpoint.node != self.node.name {
                return Err(wrong("only tasks of this node can have host ports".to_owned()));
            }
            Self::check_ports(&endpoint.ports, &mut ports).map_err(wrong)?;
        }
        let all = self.groups.values().flat_map(|group| group.ports());
        // The old and the new ACL coexist during an update.
        let egress: usize = self.node.egress.iter().map(EgressRules::acl_entries).sum();
        let firewall = self.node.ban.len() + self.node.admit.len() + egress;
        limit("services", firewall + all.map(Port::acl_entries).sum::<usize>(), limits::ACL / 2)?;
        let keys = vips.len() + ports.len() * (self.node.published_on().len() + self.node.floating.len() + 2);
        limit("services", keys, limits::SERVICES)
    }

    /// Adds the ports to `taken`; fails on a duplicate.
    fn check_ports(ports: &[Port], taken: &mut BTreeSet<(Protocol, u16)>) -> Result<(), String> {
        for port in ports {
            port.check()?;
            if !taken.insert((port.protocol, port.published)) {
                return Err(format!("{} is published by another service too", port.published));
            }
        }
        Ok(())
    }

    fn check_endpoints(&self) -> Result<(), InvalidDesired> {
        limit("endpoints", self.endpoints().count(), limits::ENDPOINTS)?;
        let (known, services) = (DeclaredNames::of(self), by_name(self.services()));
        let (mut published, mut of_service) = (BTreeSet::new(), BTreeMap::new());
        let (mut macs, mut addresses, mut links) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (index, endpoint) in self.endpoints().enumerate() {
            let wrong = |field, problem| InvalidDesired { section: "endpoints", index: Some(index), field, problem };
            known.check(endpoint, &services).map_err(|(field, problem)| wrong(field, problem))?;
            let (network, is_here) = (endpoint.network.as_str(), endpoint.node == self.node.name);
            match (&endpoint.link, is_here) {
                (None, true) => return Err(wrong("link", "a task of this node needs its interface".to_owned())),
                (Some(_), false) => return Err(wrong("link", "only tasks of this node have one".to_owned())),
                (Some(link), true) if !links.insert(link) => {
                    return Err(wrong("link", format!("{link:?} is the link of another task too")));
                }
                _ => {}
            }
            if endpoint.mac.is_group() || endpoint.mac == Mac::ZERO || endpoint.mac == Mac::ROUTER {
                return Err(wrong("mac", "must be a unicast address, and not the router's".to_owned()));
            }
            if let Some((name, service)) = endpoint.service.as_ref().and_then(|name| services.get_key_value(&**name)) {
                let tasks = of_service.entry(*name).or_insert(0);
                *tasks += 1;
                limit("endpoints of a service", *tasks, service.slots.unwrap_or(maglev::MAX_TABLE_SIZE))?;
                if service.is_published() && !published.insert(endpoint.mac) {
                    return Err(wrong("mac", "is that of another task with published ports too".to_owned()));
                }
            }
            if !macs.insert((network, endpoint.mac)) {
                return Err(wrong("mac", "is the address of another task of the network too".to_owned()));
            }
            balancing::check_endpoint(endpoint).map_err(|(field, problem)| wrong(field, problem))?;
            check_addresses(endpoint, &mut addresses).map_err(|problem| wrong("addresses", problem))?;
        }
        // A task with a published port has a second endpoint, in the ingress network.
        limit("endpoints", self.endpoints().count() + published.len(), limits::ENDPOINTS)?;
        limit("endpoints with a link", links.len(), limits::LINKS)
    }
}

/// The nodes and networks that services and endpoints may refer to.
struct DeclaredNames<'a> {
    nodes: BTreeSet<&'a str>,
    networks: BTreeSet<&'a str>,
}

impl<'a> DeclaredNames<'a> {
    fn of(Desired { node, nodes, networks, .. }: &'a Desired) -> Self {
        Self {
            nodes: nodes.iter().map(|member| member.name.as_str()).chain([node.name.as_str()]).collect(),
            networks: networks.iter().map(|network| network.name.as_str()).collect(),
        }
    }

    fn check_network(&self, name: &str) -> Result<(), (&'static str, String)> {
        if self.networks.contains(name) { Ok(()) } else { Err(("network", format!("there is no network {name:?}"))) }
    }

    /// Checks the references; the error is the field and its problem.
    fn check(&self, endpoint: &Endpoint, services: &BTreeMap<&str, &Service>) -> Result<(), (&'static str, String)> {
        self.check_network(&endpoint.network)?;
        if !self.nodes.contains(endpoint.node.as_str()) {
            return Err(("node", format!("there is no node {:?}", endpoint.node)));
        }
        let Some(name) = &endpoint.service else { return Ok(()) };
        match services.get(name.as_str()) {
            None => Err(("service", format!("there is no service {name:?}"))),
            Some(service) if service.network != endpoint.network => {
                Err(("service", format!("{name:?} is in network {:?}", service.network)))
            }
            Some(_) => Ok(()),
        }
    }
}

fn by_name<'a>(services: impl Iterator<Item = &'a Service>) -> BTreeMap<&'a str, &'a Service> {
    services.map(|service| (service.name.as_str(), service)).collect()
}

fn check_vni(vni: u32) -> Result<(), String> {
    if (1..1 << 24).contains(&vni) { Ok(()) } else { Err(format!("{vni} is not in 1..16777215")) }
}

fn check_addresses<'a>(endpoint: &'a Endpoint, seen: &mut BTreeSet<(&'a str, IpAddr)>) -> Result<(), String> {
    for family in [IpAddr::is_ipv4, IpAddr::is_ipv6] {
        if endpoint.addresses.iter().filter(|addr| family(addr)).count() > 1 {
            return Err("more than one address of a family".to_owned());
        }
    }
    if endpoint.addresses.is_empty() {
        return Err("a task needs one".to_owned());
    }
    for addr in &endpoint.addresses {
        if addr.is_multicast() || addr.is_unspecified() || addr.is_loopback() {
            return Err(format!("{addr} is not a host address"));
        }
        if !seen.insert((endpoint.network.as_str(), *addr)) {
            return Err(format!("{addr} is the address of another task of the network too"));
        }
    }
    Ok(())
}

fn limit(section: &'static str, count: usize, limit: u32) -> Result<(), InvalidDesired> {
    if count <= limit as usize {
        return Ok(());
    }
    Err(InvalidDesired {
        section,
        index: None,
        field: "length",
        problem: format!("{count} are more than the limit of {limit}"),
    })
}
