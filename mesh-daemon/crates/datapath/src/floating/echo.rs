//! Asks by ping (RFC 792, RFC 4443) whether a cloud leads an address to another machine.
//!
//! The frames bypass the host's routing, which would answer for an address that it has itself, and drop a reply from one.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use mesh_common::checksum;
use mesh_common::header::{ether_type, proto};
use socket2::SockFilter;

use super::Gateway;
use super::neighbour::{exchange, packet_socket, resolve};

const ETHERNET_LEN: usize = 14;
const HOP_LIMIT: u8 = 64;
/// The identifier and the sequence number.
const MARK: [u8; 4] = *b"mesh";

/// Where the headers of a family have what a reply is known by.
struct Family {
    ether_type: [u8; 2],
    protocol: u8,
    protocol_at: u32,
    source_at: usize,
    header_len: usize,
    reply: u8,
}

const V4: Family = Family {
    ether_type: ether_type::IPV4,
    protocol: proto::ICMP,
    protocol_at: 9,
    source_at: 12,
    header_len: 20,
    reply: 0,
};
const V6: Family = Family {
    ether_type: ether_type::IPV6,
    protocol: proto::ICMPV6,
    protocol_at: 6,
    source_at: 8,
    header_len: 40,
    reply: 129,
};

/// Whether another machine answers a ping to `ip` that goes through the default gateway.
///
/// # Errors
/// The kernel refuses.
pub fn answers_ping(ip: IpAddr) -> io::Result<bool> {
    let Some(Gateway { address, link, source }) = Gateway::of_family(ip) else { return Ok(false) };
    let (family, sender, packet) = match (source, ip) {
        (Some(IpAddr::V4(source)), IpAddr::V4(ip)) => (V4, ip.octets().to_vec(), request_v4(source, ip)),
        (Some(IpAddr::V6(source)), IpAddr::V6(ip)) => (V6, ip.octets().to_vec(), request_v6(source, ip)),
        _ => return Ok(false),
    };
    let Some(next_hop) = resolve(address, &link)? else { return Ok(false) };
    let frame = [&next_hop.bytes[..], &link.interface.mac.bytes, &family.ether_type, &packet].concat();
    let socket = packet_socket(&link, family.ether_type)?;
    socket.attach_filter(&only_icmp(&family))?;
    let parse = |frame: &[u8]| {
        let (header, icmp) = frame.get(ETHERNET_LEN..)?.split_at_checked(family.header_len)?;
        let is_reply = *icmp.first()? == family.reply && icmp.get(4..8)? == MARK;
        (is_reply && header.get(family.source_at..)?.starts_with(&sender)).then_some(())
    };
    Ok(exchange(&socket, || socket.send(&frame), parse)?.is_some())
}

/// Keeps the host's other traffic from filling the socket.
fn only_icmp(family: &Family) -> [SockFilter; 4] {
    use nix::libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};
    [
        (BPF_LD | BPF_B | BPF_ABS, 0, ETHERNET_LEN as u32 + family.protocol_at),
        (BPF_JMP | BPF_JEQ, 1, family.protocol.into()),
        (BPF_RET, 0, u32::MAX),
        (BPF_RET, 0, 0),
    ]
    .map(|(code, skip_unless, operand)| SockFilter::new(code as u16, 0, skip_unless, operand))
}

fn request_v4(source: Ipv4Addr, ip: Ipv4Addr) -> Vec<u8> {
    let fixed = [0x45, 0, 0, 28, 0, 0, 0x40, 0, HOP_LIMIT, proto::ICMP, 0, 0];
    let mut header = [&fixed[..], &source.octets(), &ip.octets()].concat();
    let sum = checksum::of(&header).to_be_bytes();
    header[10..12].copy_from_slice(&sum);
    [header, message(8, &[])].concat()
}

fn request_v6(source: Ipv6Addr, ip: Ipv6Addr) -> Vec<u8> {
    let addresses = [source.octets(), ip.octets()].concat();
    let pseudo_header = [&addresses[..], &[0, 0, 0, 8, 0, 0, 0, proto::ICMPV6]].concat();
    [&[0x60, 0, 0, 0, 0, 8, proto::ICMPV6, HOP_LIMIT][..], &addresses, &message(128, &pseudo_header)].concat()
}

fn message(kind: u8, pseudo_header: &[u8]) -> Vec<u8> {
    let sum = checksum::of(&[pseudo_header, &[kind, 0], &MARK].concat());
    [&[kind, 0][..], &sum.to_be_bytes(), &MARK].concat()
}
