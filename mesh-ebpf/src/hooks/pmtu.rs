//! Path MTU discovery for tunnels (RFC 1191, RFC 8201). The kernel has no socket for them and ignores their ICMP errors. The daemon
//! copies `PATH_MTUS` into `NODES`.

use mesh_common::header::{IcmpHeader, proto};
use mesh_common::node::NodeConfig;

use crate::kernel::bpf::opaque;
use crate::kernel::maps;
use crate::packet::Packet;
use crate::packet::headers::Headers;
use crate::report::incident;

/// Records the MTU of an ICMP error about one of this node's tunnels.
#[inline(never)]
pub(crate) fn learn<P: Packet>(packet: &P, config: &NodeConfig, headers: &Headers) {
    let (ip, ports) = (&headers.ip, headers.transport.ports);
    if ip.proto != proto::UDP || ports.src != config.vxlan_port || ip.dst != config.vtep {
        return;
    }
    let Some(icmp) = packet.view::<IcmpHeader>(opaque(ip.embedded_at - size_of::<IcmpHeader>())) else { return };
    let is_too_big = if ip.dst.is_v4() { icmp.kind == 3 && icmp.code == 4 } else { icmp.kind == 2 };
    let mtu = u32::from(u16::from_be_bytes([icmp.rest[2], icmp.rest[3]]));
    if is_too_big && maps::vtep(ip.src).is_some() && !maps::report_path_mtu(&ip.src, mtu) {
        incident::path_mtus_are_full();
    }
}
