//! Path MTU discovery for tunnels (RFC 1191, RFC 8201). The kernel has no socket for what the programs send, so it learns nothing from
//! errors about it. Writes `PATH_MTUS`, from where the daemon takes it into `NODES`.

use mesh_common::header::{IcmpHeader, proto};
use mesh_common::node::NodeConfig;

use crate::dial::Dial;
use crate::maps;
use crate::packet::{Packet, opaque};

/// Notes the size that the ICMP error in `dial` names, if it is about a tunnel of this node.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
pub(crate) fn learn<P: Packet>(packet: &P, config: &NodeConfig, dial: &Dial) {
    let (ip, ports) = (&dial.ip, dial.transport.ports);
    if ip.proto != proto::UDP || ports.src != config.vxlan_port || ip.dst != config.vtep {
        return;
    }
    let Some(icmp) = packet.view::<IcmpHeader>(opaque(ip.embedded_at - size_of::<IcmpHeader>())) else { return };
    let is_too_big = if ip.dst.is_v4() { icmp.kind == 3 && icmp.code == 4 } else { icmp.kind == 2 };
    let mtu = u32::from(u16::from_be_bytes([icmp.rest[2], icmp.rest[3]]));
    if is_too_big && maps::vtep(ip.src).is_some() {
        maps::note_path_mtu(&ip.src, mtu);
    }
}
