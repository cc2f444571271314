//! Answers ARP (RFC 826) and neighbour solicitations (RFC 4861) of tasks from the endpoint table,
//! so that neither ever crosses the network. Reads `NEIGHBOURS`.

use core::mem::offset_of;

use mesh_common::addr::{Addr, Mac};
use mesh_common::checksum::{self, address, dword, finish, word};
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::endpoint::Link;
use mesh_common::header::{ArpPacket, EthAddrs, EthHeader, IcmpHeader, Ipv6Header, NeighbourBody, ether_type, proto};
use mesh_common::parse::{Bytes as _, ETH_LEN};

use crate::kernel::maps;
use crate::packet::{Packet as _, TcPacket};

const ARP_REQUEST: [u8; 2] = [0, 1];
const ARP_REPLY: [u8; 2] = [0, 2];
/// RFC 4861: router and neighbour solicitation and advertisement, redirect.
const NEIGHBOUR_DISCOVERY: core::ops::RangeInclusive<u8> = 133..=137;
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// RFC 4861 section 4.4: solicited, override.
const SOLICITED_OVERRIDE: [u8; 4] = [0x60, 0, 0, 0];
/// The option's kind, and its length in units of eight bytes.
const TARGET_LINK_LAYER: [u8; 2] = [2, 1];
/// RFC 4861 section 7.1: anything less came from outside the link.
const ND_HOP_LIMIT: u8 = 255;
/// Length of a solicitation with only the source link-layer address option.
const SOLICITATION_LEN: u16 = (size_of::<IcmpHeader>() + size_of::<NeighbourBody>()) as u16;

/// Whether the frame is ARP or neighbour discovery.
#[inline(always)]
pub(crate) fn is_discovery(packet: &TcPacket) -> Result<bool, DropReason> {
    let ether_type = packet.at::<EthHeader>(0)?.ether_type;
    Ok(ether_type == ether_type::ARP
        || ether_type == ether_type::IPV6
            && packet.at::<Ipv6Header>(ETH_LEN)?.proto == proto::ICMPV6
            && NEIGHBOUR_DISCOVERY.contains(&packet.at::<IcmpHeader>(ETH_LEN + size_of::<Ipv6Header>())?.kind))
}

/// Replaces such a frame by its reply.
#[inline(never)]
pub(crate) fn reply(packet: &mut TcPacket, link: &Link) -> Result<(), DropReason> {
    if packet.at::<EthHeader>(0)?.ether_type == ether_type::ARP {
        arp(packet, link)
    } else {
        solicitation(packet, link)
    }
}

#[inline(always)]
fn arp(packet: &mut TcPacket, link: &Link) -> Result<(), DropReason> {
    // Part by part, in both directions: see `mesh_common::header::Part`.
    let sender_mac: Mac = packet.read_or_truncated(ETH_LEN + offset_of!(ArpPacket, sender_mac))?;
    let sender_ip: [u8; 4] = packet.read_or_truncated(ETH_LEN + offset_of!(ArpPacket, sender_ip))?;
    let target_ip: [u8; 4] = packet.read_or_truncated(ETH_LEN + offset_of!(ArpPacket, target_ip))?;
    if sender_mac != link.mac {
        return Err(DropReason::SpoofedMac);
    }
    // RFC 5227: a probe for an address conflict has a zero sender.
    if sender_ip != [0; 4] && Addr::v4(sender_ip) != link.addr4 {
        return Err(DropReason::SpoofedAddress);
    }
    if packet.read_or_truncated::<[u8; 2]>(ETH_LEN + offset_of!(ArpPacket, operation))? != ARP_REQUEST {
        return Err(DropReason::UnknownNeighbour); // gratuitous ARP: the table does not learn
    }
    let mac = lookup(link, Addr::v4(target_ip))?;
    if sender_ip == [0; 4] && mac == Mac::ROUTER {
        return Err(DropReason::UnknownNeighbour); // no address conflict
    }
    packet.write(ETH_LEN + offset_of!(ArpPacket, operation), &ARP_REPLY)?;
    packet.write(ETH_LEN + offset_of!(ArpPacket, sender_mac), &mac)?;
    packet.write(ETH_LEN + offset_of!(ArpPacket, sender_ip), &target_ip)?;
    packet.write(ETH_LEN + offset_of!(ArpPacket, target_mac), &sender_mac)?;
    packet.write(ETH_LEN + offset_of!(ArpPacket, target_ip), &sender_ip)?;
    send_back(packet, link, mac)
}

#[inline(always)]
fn solicitation(packet: &mut TcPacket, link: &Link) -> Result<(), DropReason> {
    let ip: &Ipv6Header = packet.at(ETH_LEN)?;
    let icmp_at = ETH_LEN + size_of::<Ipv6Header>();
    let icmp: IcmpHeader = packet.read_or_truncated(icmp_at)?;
    // Tasks are never solicited, so an advertisement could only claim another task's address.
    if icmp.kind != NEIGHBOUR_SOLICITATION || ip.hop_limit != ND_HOP_LIMIT {
        return Err(DropReason::UnknownNeighbour);
    }
    let body_at = icmp_at + size_of::<IcmpHeader>();
    // Without the option this is duplicate address detection (RFC 4862), which succeeds if it gets no reply.
    if ip.payload_len != SOLICITATION_LEN.to_be_bytes() {
        return Err(DropReason::UnknownNeighbour);
    }
    let target = read_addr(packet, body_at + offset_of!(NeighbourBody, target))?;
    let mac = lookup(link, target)?;
    let solicitor = read_addr(packet, ETH_LEN + offset_of!(Ipv6Header, src))?;
    let checksum = advertisement_checksum(&solicitor, &target, &mac);
    packet.write(ETH_LEN + offset_of!(Ipv6Header, src), &target.bytes())?;
    packet.write(ETH_LEN + offset_of!(Ipv6Header, dst), &solicitor.bytes())?;
    packet
        .write(icmp_at, &IcmpHeader { kind: NEIGHBOUR_ADVERTISEMENT, code: 0, checksum, rest: SOLICITED_OVERRIDE })?;
    packet.write(body_at + offset_of!(NeighbourBody, option), &TARGET_LINK_LAYER)?;
    packet.write(body_at + offset_of!(NeighbourBody, mac), &mac)?;
    send_back(packet, link, mac)
}

#[inline(always)]
fn read_addr(packet: &TcPacket, at: usize) -> Result<Addr, DropReason> {
    Ok(Addr { halves: [u64::from_ne_bytes(*packet.at(at)?), u64::from_ne_bytes(*packet.at(at + 8)?)] })
}

#[inline(always)]
fn lookup(link: &Link, addr: Addr) -> Result<Mac, DropReason> {
    if addr == link.addr4 || addr == link.addr6 || addr == link.mac.link_local() {
        return Err(DropReason::UnknownNeighbour); // a probe for the task's own address
    }
    let mac = match Mac::of_link_local(&addr) {
        Some(mac) => maps::endpoint(link.vni, mac).map(|_| mac),
        // Proxy ARP (RFC 1027): an external client may have an address in the task's subnet.
        None => maps::neighbour(link.vni, addr).or_else(|| is_backend(link).then_some(Mac::ROUTER)),
    };
    mac.ok_or(DropReason::UnknownNeighbour)
}

/// Whether the task is a backend of a service.
#[inline(always)]
fn is_backend(link: &Link) -> bool {
    maps::endpoint(link.vni, link.mac).is_some_and(|endpoint| endpoint.backend != 0)
}

/// Addresses the reply to the task.
#[inline(always)]
fn send_back(packet: &mut TcPacket, link: &Link, mac: Mac) -> Result<(), DropReason> {
    packet.write(0, &EthAddrs { dst: link.mac, src: mac })?;
    maps::count(Counter::NeighbourAnswered);
    Ok(())
}

/// RFC 4443 section 2.3: over the pseudo-header and the message.
#[inline(always)]
fn advertisement_checksum(solicitor: &Addr, target: &Addr, mac: &Mac) -> [u8; 2] {
    let sum = address(solicitor)
        + 2 * address(target) // source address and target
        + word(SOLICITATION_LEN.to_be_bytes())
        + word([0, proto::ICMPV6])
        + word([NEIGHBOUR_ADVERTISEMENT, 0])
        + dword(SOLICITED_OVERRIDE)
        + word(TARGET_LINK_LAYER)
        + checksum::mac(mac);
    finish(sum)
}
