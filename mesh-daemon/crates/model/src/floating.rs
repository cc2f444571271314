//! Floating addresses: all eligible nodes serve one, and gossip chooses the holder that answers ARP for it.

use std::net::IpAddr;

use mesh_base::cidr::Cidr;
use serde::{Deserialize, Serialize};

use super::constraint::Constraint;
use super::node::Node;

/// Maximum number of floating addresses in a swarm. A node's state of each must fit into its gossip metadata.
pub const MAX_ADDRESSES: usize = 8;

/// What the managers store of a floating address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingAddress {
    /// The address, with the prefix length that the user gave.
    pub address: Cidr,
    /// Placement constraints; all must hold for an eligible node.
    #[serde(default)]
    pub constraints: Vec<String>,
}

impl FloatingAddress {
    /// Whether the node meets the constraints, and its swarm has not been replaced.
    #[must_use]
    pub fn admits(&self, node: &Node) -> bool {
        node.replaced_by.is_none()
            && self
                .constraints
                .iter()
                .all(|text| Constraint::parse(text).is_ok_and(|constraint| constraint.matches(node)))
    }
}

/// Parses an address with an optional prefix length.
///
/// # Errors
///
/// If it is no address that a host can have on a link.
pub fn parse(text: &str) -> Result<Cidr, String> {
    let given = Cidr::or_host(text.trim()).ok_or_else(|| format!("{text:?} is not an address like 192.0.2.200/24"))?;
    let is_special = match given.address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some(),
    };
    let address = given.address;
    if is_special || address.is_loopback() || address.is_multicast() || address.is_unspecified() {
        return Err(format!("{address} is not a routable unicast address"));
    }
    if !is_host_of(given, address) {
        return Err(format!("{address} is the network or broadcast address of {}", given.network()));
    }
    Ok(given)
}

/// Whether a host of the subnet can have the address.
#[must_use]
pub fn is_host_of(subnet: Cidr, address: IpAddr) -> bool {
    let is_reserved = match address {
        // RFC 3021: a /31 has no broadcast address.
        IpAddr::V4(v4) if subnet.prefix < 31 => {
            let mask = u32::MAX >> subnet.prefix;
            [0, mask].contains(&(v4.to_bits() & mask))
        }
        IpAddr::V6(_) if subnet.prefix < 127 => subnet.network().address == address,
        IpAddr::V4(_) | IpAddr::V6(_) => false,
    };
    subnet.contains(address) && !is_reserved
}

/// The result of the holder's hook. Variants are appended, because gossip carries their numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HookState {
    /// The node has no hook.
    #[default]
    None,
    /// It runs, or is about to.
    Pending,
    /// It may not run, because the node sees no majority.
    NoMajority,
    /// It has succeeded.
    Done,
    /// It has failed with this exit code, as a shell gives it.
    Failed(u8),
    /// It was killed for taking too long.
    TimedOut,
}

impl HookState {
    /// Whether clients are led to the holder.
    #[must_use]
    pub const fn is_settled(self) -> bool {
        matches!(self, Self::None | Self::Done)
    }
}

impl std::fmt::Display for HookState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::None => Ok(()),
            Self::Pending => f.write_str("pending"),
            Self::NoMajority => f.write_str("waits for a majority"),
            Self::Done => f.write_str("succeeded"),
            Self::Failed(code) => write!(f, "failed with exit code {code}"),
            Self::TimedOut => f.write_str("timed out"),
        }
    }
}

/// What a node finds on its links about an address that is to be added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressProbe {
    /// Whether the node could hold it: it lies on one of its links, or the node has a hook.
    pub can_hold: bool,
    /// Whether the node has it already, and not as a floating address.
    pub is_own: bool,
    /// The MAC address of another machine that answers for it.
    pub owner: Option<String>,
}

#[test]
fn only_the_address_of_a_host_can_float() {
    for (text, refusal) in [
        (" 192.0.2.200/24\r", ""),
        ("192.0.2.0/31", ""),
        ("192.0.2.255", ""),
        ("2001:DB8::1/64", ""),
        ("192.0.2.0/24", "network or broadcast"),
        ("192.0.2.255/24", "network or broadcast"),
        ("2001:db8::/64", "network or broadcast"),
        ("127.0.0.2/8", "not a routable"),
        ("224.0.0.1", "not a routable"),
        ("fe80::1/64", "not a routable"),
        ("192.0.2.200/33", "not an address"),
        ("web", "not an address"),
    ] {
        let said = parse(text).err().unwrap_or_default();
        assert!(said.contains(refusal) && said.is_empty() == refusal.is_empty(), "{text}: {said}");
    }
}
