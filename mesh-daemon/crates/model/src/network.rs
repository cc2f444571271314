//! Networks, which connect their tasks and isolate them from all others.

use std::collections::BTreeMap;
use std::net::IpAddr;

use mesh_base::cidr::Cidr;
use serde::{Deserialize, Serialize};

use super::id::NetworkId;
use super::meta::{Annotations, Meta};

/// Docker's driver option for the MTU of the underlay.
pub const MTU_OPTION: &str = "com.docker.network.driver.mtu";
/// Docker's driver option that requests and reports the VNI.
pub const VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";
/// Docker's driver option for encryption.
pub const ENCRYPTED_OPTION: &str = "encrypted";

/// The user's settings for a network.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkSpec {
    /// Name and labels.
    pub annotations: Annotations,
    /// The driver: `overlay`, or the node-local `bridge` and `host`.
    pub driver: String,
    /// Options to the driver.
    pub options: BTreeMap<String, String>,
    /// Whether it has IPv4.
    pub ipv4: bool,
    /// Whether it has IPv6.
    pub ipv6: bool,
    /// Whether external access is blocked.
    pub internal: bool,
    /// Whether standalone containers may attach.
    pub attachable: bool,
    /// Whether this is the cluster's one ingress network.
    pub ingress: bool,
    /// The IPAM driver. Empty: `default`.
    pub ipam_driver: String,
    /// Driver options.
    pub ipam_options: BTreeMap<String, String>,
    /// Subnets asked for; empty: from the cluster's pools.
    pub ipam: Vec<IpamConfig>,
    /// The spec as the Docker API client sent it, so that unknown fields round-trip.
    /// Only `api` reads it.
    pub docker: Option<serde_json::Value>,
}

impl NetworkSpec {
    /// Whether traffic between nodes is encrypted. As in Docker, the option's value is ignored.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.options.contains_key(ENCRYPTED_OPTION)
    }

    /// The value of [`MTU_OPTION`], if it is a number. As in Swarm, 0 is the default.
    #[must_use]
    pub fn underlay_mtu(&self) -> Option<u32> {
        self.options.get(MTU_OPTION)?.trim().parse().ok()
    }
}

impl Default for NetworkSpec {
    fn default() -> Self {
        Self {
            annotations: Annotations::default(),
            driver: "overlay".to_owned(),
            options: BTreeMap::new(),
            ipv4: true,
            ipv6: false,
            internal: false,
            attachable: false,
            ingress: false,
            ipam_driver: String::new(),
            ipam_options: BTreeMap::new(),
            ipam: Vec::new(),
            docker: None,
        }
    }
}

/// Name and driver of the network whose tasks share the host's network namespace.
pub const HOST: &str = "host";
/// Its id, the same in every cluster.
pub const HOST_ID: NetworkId = NetworkId::from_u128(1);

/// A requested or allocated subnet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IpamConfig {
    /// The subnet. None: from the cluster's pools.
    pub subnet: Option<Cidr>,
    /// Restricts allocation to this range.
    pub range: Option<Cidr>,
    /// The gateway. None: the first address.
    pub gateway: Option<IpAddr>,
    /// Reserved (auxiliary) addresses, by name.
    pub reserved: BTreeMap<String, IpAddr>,
}

/// An allocated subnet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet {
    /// The subnet.
    pub subnet: Cidr,
    /// Restricts allocation to this range.
    #[serde(default)]
    pub range: Option<Cidr>,
    /// The gateway.
    pub gateway: IpAddr,
    /// Reserved (auxiliary) addresses, by name.
    #[serde(default)]
    pub reserved: BTreeMap<String, IpAddr>,
}

/// A VXLAN network identifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Vni(pub u32);

impl Vni {
    /// The first automatically allocated VNI.
    pub const FIRST: Self = Self(4096);
    /// VNIs from here on mark encrypted networks.
    pub const FIRST_ENCRYPTED: Self = Self(1 << 23);
    /// The VNI of encrypted traffic to published ports, which no network gets.
    pub const ENCRYPTED_INGRESS: Self = Self(Self::FIRST_ENCRYPTED.0 + 4095);
    /// The highest VNI (24 bits).
    pub const LAST: Self = Self((1 << 24) - 1);
}

/// A network.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Network {
    /// Its id.
    pub id: NetworkId,
    /// Version and timestamps.
    #[serde(default)]
    pub meta: Meta,
    /// The user's spec.
    pub spec: NetworkSpec,
    /// The VNI. None until allocated, and for node-local networks.
    #[serde(default)]
    pub vni: Option<Vni>,
    /// The allocated subnets.
    #[serde(default)]
    pub subnets: Vec<Subnet>,
    /// The effective driver options, including defaults.
    #[serde(default)]
    pub driver_options: BTreeMap<String, String>,
    /// The allocation error; empty if there is none.
    #[serde(default)]
    pub allocation_error: String,
}

impl Network {
    /// The predefined `host` network. It is stored on first use, and nodes know it without an assignment.
    #[must_use]
    pub fn host() -> Self {
        let annotations = Annotations { name: HOST.to_owned(), ..Annotations::default() };
        let spec = NetworkSpec { annotations, driver: HOST.to_owned(), ..NetworkSpec::default() };
        Self::new(HOST_ID, spec)
    }

    /// Whether it is [`Network::host`].
    #[must_use]
    pub fn is_host(&self) -> bool {
        self.spec.driver == HOST
    }

    /// A new, unallocated network.
    #[must_use]
    pub fn new(id: NetworkId, spec: NetworkSpec) -> Self {
        Self {
            id,
            meta: Meta::default(),
            spec,
            vni: None,
            subnets: Vec::new(),
            driver_options: BTreeMap::new(),
            allocation_error: String::new(),
        }
    }
}
