//! An idle kernel VXLAN device on our port. It carries no packets, but enables GRO for segments inside VXLAN before
//! `underlay_bulk` sees them, some thirty frames in one.
//!
//! Devices share a port only if their sockets have the same flags. So this is an ordinary device, and it is removed
//! while another VXLAN device uses the port.

use std::net::{IpAddr, Ipv6Addr};

use rtnetlink::{Handle, LinkVxlan};
use tracing::{info, warn};

use super::desired::LocalNode;
use super::facts::{Facts, GRO_DEVICE};
use super::netlink::{NetlinkError, removed, request};

/// The highest VNI, the least likely to conflict.
const VNI: u32 = 0xff_ffff;

/// Reconciles the device.
#[derive(Default)]
pub(super) struct GroDevice {
    /// Creation failed, and is not retried on every pass.
    is_refused: bool,
}

impl GroDevice {
    /// A failure is only logged: without the device, bulk TCP is slower but works.
    pub(super) async fn follow(&mut self, handle: &Handle, facts: &Facts, node: &LocalNode) {
        let port = node.vxlan_port;
        if facts.vxlan_ports.contains(&port) {
            self.is_refused = false;
            let _next_pass = remove(handle, facts).await;
            return;
        }
        if facts.interfaces.contains_key(GRO_DEVICE) || self.is_refused {
            return;
        }
        let device = LinkVxlan::new(GRO_DEVICE, VNI).learning(false).port(port).up();
        let device = match node.vtep {
            IpAddr::V4(_) => device,
            IpAddr::V6(_) => device.local6(Ipv6Addr::UNSPECIFIED),
        };
        match handle.link().add(device.build()).execute().await {
            Ok(()) => info!(device = GRO_DEVICE, port, "created the GRO device for VXLAN"),
            Err(error) => {
                self.is_refused = true;
                warn!("failed to create {GRO_DEVICE}: {error}; bulk TCP between nodes will be slower");
            }
        }
    }
}

/// Removes the device.
///
/// # Errors
/// The kernel refuses.
pub(super) async fn remove(handle: &Handle, facts: &Facts) -> Result<(), NetlinkError> {
    let Some(device) = facts.interfaces.get(GRO_DEVICE) else { return Ok(()) };
    removed(handle.link().del(device.ifindex).execute().await).map_err(request("remove the GRO device"))
}
