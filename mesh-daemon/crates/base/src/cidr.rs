//! Addresses in CIDR notation, such as `10.0.9.3/24`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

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
        (prefix <= bits(address)).then_some(Self { address, prefix })
    }

    /// Parses a subnet or a single address.
    #[must_use]
    pub fn or_host(text: &str) -> Option<Self> {
        let host = |address: IpAddr| Self { address, prefix: bits(address) };
        text.parse().ok().or_else(|| text.parse().ok().map(host))
    }

    /// The first address of the network, with the same prefix.
    #[must_use]
    pub fn network(self) -> Self {
        let host = u32::from(bits(self.address).saturating_sub(self.prefix));
        let address = match self.address {
            IpAddr::V4(v4) => IpAddr::V4((u32::from(v4) & u32::MAX.checked_shl(host).unwrap_or(0)).into()),
            IpAddr::V6(v6) => IpAddr::V6((u128::from(v6) & u128::MAX.checked_shl(host).unwrap_or(0)).into()),
        };
        Self { address, prefix: self.prefix }
    }

    /// The network, as IPv4 if it is IPv4-mapped. Two spellings of one subnet are then equal.
    #[must_use]
    pub fn canonical(self) -> Self {
        let Self { address, prefix } = self.network();
        let unmapped = address.to_canonical();
        Self { address: unmapped, prefix: prefix.saturating_sub(bits(address) - bits(unmapped)) }
    }

    /// Whether the subnet contains the address.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        let same_family = self.address.is_ipv4() == address.is_ipv4();
        same_family && self.network().address == Self { address, prefix: self.prefix }.network().address
    }

    /// Whether two networks have an address in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.network().address) || other.contains(self.network().address)
    }
}

fn bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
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
