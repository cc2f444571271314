//! The device on which the packets of tasks reach their host, so that its firewall does not take them for those of `lo`.
//!
//! It is one end of a veth pair. The host answers over `lo`, except for programs that reply by the interface of the request, whose packets
//! the other end receives.

use std::net::Ipv4Addr;
use std::path::Path;

use mesh_common::addr::Mac;
use rtnetlink::{Handle, LinkUnspec, LinkVeth};

use super::HostFirewall;
use crate::facts::Facts;
use crate::netlink::{NetlinkError, removed, request};

/// Its name, which rules of the firewall may use.
pub(crate) const NAME: &str = "mesh-tasks";
/// The other end.
pub(crate) const PEER: &str = "mesh-return";

/// A device without an address drops all that a reverse path filter of any mode looks at. No other program has a use for this one.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 255, 255, 254);
/// That of `lo`, rounded down to what a veth takes.
const MTU: u32 = 65_535;

/// The packets have an address of the host as their source, so the reverse path filter must be loose. No link-local address is made.
const SYSCTLS: [(&str, &str, &str); 4] = [
    ("ipv4", "accept_local", "1"),
    ("ipv4", "rp_filter", "2"),
    ("ipv6", "addr_gen_mode", "1"),
    ("ipv6", "disable_ipv6", "0"),
];

/// Creates, repairs or removes the device.
///
/// # Errors
/// The kernel refuses.
pub(crate) async fn follow(handle: &Handle, facts: &Facts, setting: HostFirewall) -> Result<(), NetlinkError> {
    if setting == HostFirewall::Ignore {
        return remove(handle, facts).await;
    }
    if !facts.interfaces.contains_key(NAME) {
        let pair = LinkVeth::new(NAME, PEER).address(Mac::ROUTER.bytes.to_vec()).build();
        handle.link().add(pair).execute().await.map_err(request("create the device of tasks"))?;
    }
    // udev gives a new device the host's defaults a moment later.
    for ((family, name, value), device) in SYSCTLS.into_iter().flat_map(|it| [(it, NAME), (it, PEER)]) {
        let path = Path::new("/proc/sys/net").join(family).join("conf").join(device).join(name);
        if std::fs::read_to_string(&path).is_ok_and(|now| now.trim() != value) {
            let _next_pass = std::fs::write(path, value);
        }
    }
    if facts.holders.iter().any(|(ip, _)| *ip == ADDRESS) {
        return Ok(());
    }
    for name in [NAME, PEER] {
        let up = LinkUnspec::new_with_name(name).arp(false).mtu(MTU).up().build();
        handle.link().set(up).execute().await.map_err(request("bring the device of tasks up"))?;
    }
    let ifindex = nix::net::if_::if_nametoindex(NAME).unwrap_or(0);
    let mut address = handle.address().add(ifindex, ADDRESS.into(), 32).replace();
    address.message_mut().header.scope = netlink_packet_route::address::AddressScope::Host;
    address.execute().await.map_err(request("give the device of tasks its address"))
}

/// Removes the device.
///
/// # Errors
/// The kernel refuses.
pub(crate) async fn remove(handle: &Handle, facts: &Facts) -> Result<(), NetlinkError> {
    let Some(device) = facts.interfaces.get(NAME) else { return Ok(()) };
    removed(handle.link().del(device.ifindex).execute().await).map_err(request("remove the device of tasks"))
}
