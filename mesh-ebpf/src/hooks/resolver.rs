//! Translates between port 53 of the embedded DNS server and the port that it listens on.

use mesh_common::addr::Addr;
use mesh_common::drop::DropReason;
use mesh_common::header::{Ports, proto};
use mesh_common::parse::{self, Bytes as _, ETH_LEN};
use mesh_common::resolver::{ADDRESS, DNS_PORT, LISTEN_PORT};

use crate::conntrack::sockets::is_bound;
use crate::output::nat;
use crate::packet::frame::End;
use crate::packet::{Packet as _, TcPacket};

/// Headers up to the ports.
const PULL: usize = ETH_LEN + 20 + 20;

/// Translates a query or a response. Other packets are unchanged.
#[inline(always)]
pub(crate) fn translate_port(packet: &mut TcPacket) -> Result<(), DropReason> {
    packet.pull(PULL);
    let eth = *packet.at(0)?;
    let Some(ip) = parse::ip(packet, &eth, 0)? else { return Ok(()) };
    if ip.fragment || ip.proto != proto::TCP && ip.proto != proto::UDP {
        return Ok(());
    }
    let (resolver, ports): (_, Ports) = (Addr::v4(ADDRESS), packet.read_or_truncated(ip.payload_at)?);
    let (end, port) = if ip.dst == resolver && ports.dst == DNS_PORT.to_be_bytes() {
        // Without a listener there, the query stays as it is, so that the client can match the kernel's refusal to it.
        let ports = Ports { dst: LISTEN_PORT.to_be_bytes(), ..ports };
        if !is_bound(packet.context(), resolver, ports, ip.proto) {
            return Ok(());
        }
        (End::Destination, LISTEN_PORT)
    } else if ip.src == resolver && ports.src == LISTEN_PORT.to_be_bytes() {
        (End::Source, DNS_PORT)
    } else {
        return Ok(());
    };
    nat::translate_port(packet, &ip, end, port)
}
