//! Addresses in CIDR notation, such as `10.0.9.3/24`. The arithmetic is ipnet's. Its parser is not used, because it takes `010`
//! for ten, where the C library reads eight.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// An address with a prefix length. Host bits may be set, so it can be a subnet (`10.0.9.0/24`) or an address in one
/// (`10.0.9.3/24`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cidr {
    /// The address.
    pub address: IpAddr,
    /// The prefix length: at most 32 or 128.
    pub prefix: u8,
}

/// A string that is not valid CIDR notation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{text}\" is not a network: expected CIDR notation, e.g. 10.0.9.0/24 or fd00::/64")]
pub struct InvalidCidr {
    /// The input.
    pub text: String,
}

impl Cidr {
    /// An address in a network of this prefix; None if the prefix is longer than the address.
    #[must_use]
    pub fn new(address: IpAddr, prefix: u8) -> Option<Self> {
        IpNet::new(address, prefix).ok().map(Self::from)
    }

    /// The subnet of one address.
    #[must_use]
    pub fn host(address: IpAddr) -> Self {
        IpNet::from(address).into()
    }

    fn net(self) -> Option<IpNet> {
        IpNet::new(self.address, self.prefix).ok()
    }

    /// Parses a subnet or a single address.
    #[must_use]
    pub fn or_host(text: &str) -> Option<Self> {
        text.parse().ok().or_else(|| text.parse().ok().map(Self::host))
    }

    /// The first address of the network, with the same prefix.
    #[must_use]
    pub fn network(self) -> Self {
        self.net().map_or(self, |net| Self { address: net.network(), ..self })
    }

    /// The network, as IPv4 if it is IPv4-mapped. Two spellings of one subnet are then equal.
    #[must_use]
    pub fn canonical(self) -> Self {
        let Self { address, prefix } = self.network();
        let address = address.to_canonical();
        let mapping = Self::host(self.address).prefix - Self::host(address).prefix;
        Self { address, prefix: prefix.saturating_sub(mapping) }
    }

    /// Whether the subnet contains the address.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        self.net().is_some_and(|net| net.contains(&address))
    }

    /// Whether two networks have an address in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.network().address) || other.contains(self.network().address)
    }
}

impl From<IpNet> for Cidr {
    fn from(net: IpNet) -> Self {
        Self { address: net.addr(), prefix: net.prefix_len() }
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

impl FromStr for Cidr {
    type Err = InvalidCidr;

    fn from_str(text: &str) -> Result<Self, InvalidCidr> {
        let parsed = text.split_once('/').and_then(|(address, prefix)| {
            if prefix.is_empty() || !prefix.bytes().all(|byte| byte.is_ascii_digit()) {
                return None;
            }
            Self::new(address.parse().ok()?, prefix.parse().ok()?)
        });
        parsed.ok_or_else(|| InvalidCidr { text: text.to_owned() })
    }
}

impl Serialize for Cidr {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Cidr {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<'de, str>::deserialize(deserializer)?;
        text.parse().map_err(de::Error::custom)
    }
}
