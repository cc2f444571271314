//! A published port: its bind addresses and its ACL.

use std::net::IpAddr;

use mesh_common::addr::Mac;
use mesh_common::header::proto;
use serde::{Deserialize, Deserializer, de};

use crate::subnet::{Subnet, ToPrefix};

/// A published port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Port {
    /// TCP or UDP.
    #[serde(default)]
    pub protocol: Protocol,
    /// The port on every node.
    pub published: u16,
    /// The port the tasks listen on.
    pub target: u16,
    /// Allowed client addresses and subnets. If omitted, all that are not denied.
    #[serde(default, deserialize_with = "subnets")]
    pub allow: Vec<Subnet>,
    /// Denied client addresses and subnets. The longest matching prefix wins.
    #[serde(default, deserialize_with = "subnets")]
    pub deny: Vec<Subnet>,
    /// Restricts the port to some of the node's addresses for published ports; all if omitted.
    #[serde(default)]
    pub bind: Vec<Bind>,
    /// It answers at no IPv6 address.
    #[serde(skip)]
    pub is_ipv4_only: bool,
    /// Strong host model: packets must arrive on the interface that has their destination address, even if `bind` names
    /// none.
    #[serde(skip)]
    pub is_strong_host: bool,
    /// The host's firewall is not asked about it.
    #[serde(skip)]
    pub is_ungated: bool,
    /// Target ports from before an update: of each local task that keeps one, and, for [`Mac::ZERO`], the latest of the service.
    #[serde(skip)]
    pub former_targets: Vec<(Mac, u16)>,
}

/// A transport protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// RFC 9293.
    #[default]
    Tcp,
    /// RFC 768.
    Udp,
}

/// Some addresses of a node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub enum Bind {
    /// Those of a subnet, or one address.
    Subnet(Subnet),
    /// Those of an interface, for clients that come by it.
    Interface(String),
}

impl From<String> for Bind {
    fn from(text: String) -> Self {
        // As for a socket, 0.0.0.0 is all of IPv4.
        let any = text.parse().ok().filter(IpAddr::is_unspecified).map(|address| Subnet { address, prefix: 0 });
        any.or_else(|| Subnet::or_host(&text)).map_or(Self::Interface(text), Self::Subnet)
    }
}

pub(crate) fn subnets<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Subnet>, D::Error> {
    let texts = Vec::<String>::deserialize(from)?;
    let read = |text: &String| Subnet::or_host(text).ok_or_else(|| de::Error::custom(invalid_hosts(text)));
    texts.iter().map(read).collect()
}

fn invalid_hosts(text: &str) -> String {
    format!("{text:?} is neither an address nor a subnet like 10.0.9.0/24")
}

impl Protocol {
    /// As packets and keys spell it.
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => proto::TCP,
            Self::Udp => proto::UDP,
        }
    }
}

impl Port {
    /// A port without conditions.
    pub fn new(protocol: Protocol, published: u16, target: u16) -> Self {
        Self { protocol, published, target, ..Self::default() }
    }

    /// Validates the port on its own.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.published == 0 || self.target == 0 {
            return Err("a port must not be 0".to_owned());
        }
        let twice =
            self.allow.iter().find(|allowed| self.deny.iter().any(|denied| denied.to_prefix() == allowed.to_prefix()));
        match twice {
            Some(subnet) => Err(format!("{subnet} is both allowed and denied")),
            None => Ok(()),
        }
    }

    /// The number of entries in its ACL.
    pub(crate) fn acl_entries(&self) -> usize {
        let named = self.allow.len() + self.deny.len();
        if named == 0 { 0 } else { named + 1 }
    }
}
