//! The parsed headers of a packet on the slow path; of the inner packet, once it is decapsulated.

use mesh_common::addr::Addr;
use mesh_common::drop::DropReason;
use mesh_common::flow::FlowKey;
use mesh_common::header::{EthHeader, proto, tcp_flag};
use mesh_common::maglev;
use mesh_common::parse::{self, Ip, Transport};

use crate::packet::Packet;

/// [`Headers::parse`] fills `eth` and `ip`; `l4_ports::resolve` fills the fields from `transport` on.
pub(crate) struct Headers {
    pub(crate) eth: EthHeader,
    pub(crate) ip: Ip,
    /// The network that the packet travels on; 0 for none.
    pub(crate) vni: u32,
    pub(crate) transport: Transport,
    /// Sequence number of a TCP segment; 0 for other packets, and for those without their own TCP header.
    pub(crate) tcp_sequence: u32,
    /// Source address of an ICMP error. `ip` then describes the embedded packet with its ends swapped: an error travels like a reply
    /// (RFC 5508 section 4).
    pub(crate) icmp_error_src: Addr,
    /// Key under which the ports of a first fragment are recorded; protocol 0 for other packets.
    pub(crate) first_fragment: FlowKey,
}

impl Headers {
    /// Parses the Ethernet and IP headers at an offset: `UnknownProtocol` for anything but IPv4 and IPv6.
    #[inline(always)]
    pub(crate) fn parse<P: Packet>(&mut self, packet: &P, at: usize) -> Result<(), DropReason> {
        self.eth = *packet.at(at)?;
        self.ip = parse::ip(packet, &self.eth, at)?.ok_or(DropReason::UnknownProtocol)?;
        Ok(())
    }

    #[inline(always)]
    pub(crate) fn is_tcp(&self) -> bool {
        self.ip.proto == proto::TCP
    }

    /// TCP or UDP. An ICMP echo has one identifier for both ends instead.
    #[inline(always)]
    pub(crate) fn has_ports(&self) -> bool {
        self.is_tcp() || self.ip.proto == proto::UDP
    }

    #[inline(always)]
    pub(crate) fn is_icmp_error(&self) -> bool {
        self.ip.embedded_at != 0
    }

    /// An ICMP error from another address than the embedded packet's destination.
    #[inline(always)]
    pub(crate) fn is_third_party_error(&self) -> bool {
        self.is_icmp_error() && self.icmp_error_src != self.ip.src
    }

    /// The first segment of a TCP connection.
    #[inline(always)]
    pub(crate) fn is_syn(&self) -> bool {
        self.transport.tcp_flags & (tcp_flag::SYN | tcp_flag::ACK | tcp_flag::RST) == tcp_flag::SYN
    }

    /// A packet that cannot open a flow.
    #[inline(always)]
    pub(crate) fn is_midstream(&self) -> bool {
        self.is_icmp_error() || self.is_tcp() && !self.is_syn()
    }

    /// The Maglev tuple with the source as client.
    #[inline(always)]
    pub(crate) fn tuple(&self) -> maglev::Tuple {
        let ports = self.transport.ports;
        maglev::Tuple { client: self.ip.src, client_port: ports.src, port: ports.dst, proto: self.ip.proto }
    }

    /// Conntrack key of a packet that is sent to `peer` from behind `ifindex`.
    #[inline(always)]
    pub(crate) fn key_towards(&self, peer: Addr, ifindex: u32) -> FlowKey {
        let ports = self.transport.ports;
        FlowKey { client: peer, ifindex, client_port: ports.dst, backend_port: ports.src, proto: self.ip.proto }
    }
}
