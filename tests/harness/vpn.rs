//! A VPN between two machines, as WireGuard makes one: its devices carry IP packets without link-layer headers.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::Result;
use nix::libc;

use crate::Netns;
use crate::tun::{self, Relay};

/// The name of its devices.
pub const DEVICE: &str = "vpn0";
/// WireGuard's over Ethernet.
const MTU: u16 = 1420;

/// Carries packets as long as it lives.
pub struct Vpn {
    _relay: Relay,
}

impl Vpn {
    /// Gives both machines a device with an address of a /24.
    ///
    /// # Errors
    /// The kernel has no such devices.
    pub fn between(ends: [(&Netns, Ipv4Addr); 2]) -> Result<Self> {
        let [first, second] = ends.map(|(ns, address)| {
            let device = ns.enter(|| tun::open(DEVICE, libc::IFF_TUN))??;
            let lines = [format!("addr add {address}/24 dev {DEVICE}"), format!("link set {DEVICE} mtu {MTU} up")];
            ns.ip(&lines).map(|()| device)
        });
        Ok(Self { _relay: Relay::between([first?, second?], Duration::ZERO) })
    }
}
