//! Subnets as keys of the maps.

pub use mesh_base::cidr::{Cidr as Subnet, InvalidCidr as NoSubnet};
use std::net::IpAddr;

use mesh_common::addr::Addr;
use mesh_common::route::Prefix;

/// Converts a subnet for the maps.
pub trait ToPrefix {
    /// As `ROUTES` has it.
    fn to_prefix(self) -> Prefix;
}

impl ToPrefix for Subnet {
    fn to_prefix(self) -> Prefix {
        let (address, bits) = (addr(self.address), u32::from(self.prefix));
        // The length of `::ffff:10.0.0.0/104` already counts the bits before the IPv4 address.
        if self.address.is_ipv4() { Prefix::new(address, bits) } else { Prefix::of_bits(address, bits) }
    }
}

#[cfg(test)]
mod tests;

/// An address as keys hold it.
pub fn addr(ip: IpAddr) -> Addr {
    match ip {
        IpAddr::V4(v4) => Addr::v4(v4.octets()),
        IpAddr::V6(v6) => Addr::v6(v6.octets()),
    }
}
