//! Creates Docker's overlay networks in mesh, and finds those of mesh that are in the way.

use anyhow::Result;
use mesh_base::cidr::Cidr;

use super::docker::Swarm;
use crate::client::Client;
use crate::columns::line;
use crate::types::{Ipam, Labels, Network, NetworkCreateRequest};

const VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";
/// Both systems share the VXLAN port and count VNIs from 4096, and mesh takes all packets with one of its own.
const VNI_OFFSET: u32 = 1 << 20;
/// mesh's encrypted networks have VNIs from here on.
const ENCRYPTED_VNI_OFFSET: u32 = 1 << 23;

/// The options that one of Docker's networks gets in mesh.
fn options(network: &Network) -> Labels {
    let mut options = network.options.clone().unwrap_or_default();
    let vni = options.remove(VNI_OPTION).and_then(|it| it.split(',').next()?.parse::<u32>().ok());
    let offset = VNI_OFFSET + if options.contains_key("encrypted") { ENCRYPTED_VNI_OFFSET } else { 0 };
    options.extend(vni.map(|it| (VNI_OPTION.to_owned(), (it % VNI_OFFSET + offset).to_string())));
    options
}

fn subnets(network: &Network) -> Vec<Cidr> {
    network.ipam.config.iter().flatten().filter_map(|it| it.subnet.parse().ok()).collect()
}

impl Swarm {
    pub(super) fn overlays(&self) -> impl Iterator<Item = &Network> {
        self.networks.iter().filter(|it| it.driver == "overlay")
    }

    /// Whether one of mesh's networks makes way for Docker's: an ingress network that nothing uses.
    fn replaces(&self, own: &Network) -> bool {
        let is_other = |it: &Network| it.ingress && own.options.as_ref() != Some(&options(it));
        own.ingress && self.own_services.is_empty() && self.overlays().any(is_other)
    }

    /// mesh's overlay networks that stay.
    fn kept(&self) -> impl Iterator<Item = &Network> {
        self.own_networks.iter().filter(|own| own.driver == "overlay" && !self.replaces(own))
    }

    /// The network of mesh that stands for one of Docker's.
    fn counterpart(&self, network: &Network) -> Option<&Network> {
        self.kept().find(|own| if network.ingress { own.ingress } else { own.name == network.name })
    }

    /// The name of a network of mesh that keeps one of Docker's out, and how it does.
    pub(super) fn clash(&self, network: &Network) -> Option<(&str, String)> {
        let traits =
            |it: &Network| (subnets(it), it.internal, it.options.iter().any(|it| it.contains_key("encrypted")));
        if let Some(own) = self.counterpart(network) {
            let differs = !network.ingress && traits(own) != traits(network);
            return differs.then(|| (own.name.as_str(), "its name, and other subnets or settings".to_owned()));
        }
        let vni = options(network).remove(VNI_OPTION);
        self.kept().find_map(|own| {
            let overlaps = |theirs: &Cidr| subnets(network).into_iter().any(|it| it.overlaps(*theirs));
            let subnet = subnets(own).into_iter().find(overlaps).map(|it| format!("the subnet {it}"));
            let same_vni = vni.as_ref().filter(|vni| own.options.iter().any(|it| it.get(VNI_OPTION) == Some(vni)));
            Some((own.name.as_str(), subnet.or_else(|| Some(format!("the VXLAN ID {}", same_vni?)))?))
        })
    }
}

/// Does nothing if an earlier attempt has created it.
pub(super) fn create(mesh: &Client, network: &Network, swarm: &Swarm) -> Result<()> {
    if swarm.counterpart(network).is_some() {
        return Ok(());
    }
    match swarm.own_networks.iter().find(|own| network.ingress && swarm.replaces(own)) {
        Some(own) => mesh.delete(&format!("/networks/{}", own.id))?,
        None => line(format!("Creating network {}", network.name))?,
    }
    let request = NetworkCreateRequest {
        name: network.name.clone(),
        driver: network.driver.clone(),
        enable_ipv6: Some(network.enable_ipv6),
        ipam: Some(Ipam { config: network.ipam.config.clone(), ..Ipam::default() }),
        internal: network.internal,
        attachable: network.attachable,
        ingress: network.ingress,
        options: Some(options(network)),
        labels: network.labels.clone(),
        ..NetworkCreateRequest::default()
    };
    mesh.post_empty("/networks/create", &request)
}
