//! Socket lookups in the current network namespace.
#![expect(unsafe_code, reason = "the helpers take a raw context, and return a socket that must be released")]

use core::ffi::c_void;

use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::helpers::generated::{bpf_sk_lookup_tcp, bpf_sk_lookup_udp, bpf_sk_release};
use aya_ebpf::macros::btf_map;
use aya_ebpf::programs::SkLookupContext;
use mesh_common::addr::Addr;
use mesh_common::flow::FlowKey;
use mesh_common::header::{Ports, proto};

use crate::kernel::verdicts;
use crate::packet::headers::Headers;

/// `BPF_F_CURRENT_NETNS`.
const CURRENT_NETNS: u64 = u64::MAX;
/// `AF_INET`.
const FAMILY_V4: u32 = 2;
/// The state of a listening socket.
const TCP_LISTEN: u32 = 10;

/// Not `PACKET_CTX`: the lookups of the other programs run `socket_lookup` in their midst.
#[btf_map]
static LOOKUP_SCRATCH: PerCpuArray<Headers, 1> = PerCpuArray::new();

/// Addresses and ports of a packet.
struct SocketTuple {
    src: Addr,
    dst: Addr,
    ports: Ports,
}

impl SocketTuple {
    /// A `struct bpf_sock_tuple` and its length: 12 or 36 bytes.
    #[inline(always)]
    fn tuple(&self) -> ([u64; 5], u32) {
        let ports = u64::from(u16::from_ne_bytes(self.ports.src)) | u64::from(u16::from_ne_bytes(self.ports.dst)) << 16;
        let ([a, b], [c, d]) = (self.src.halves, self.dst.halves);
        if self.dst.is_v4() { ([b >> 32 | d >> 32 << 32, ports, 0, 0, 0], 12) } else { ([a, b, c, d, ports], 36) }
    }
}

/// Whether the packet belongs to a TCP connection of the host. `packet` is the program's context.
#[inline(never)]
pub(crate) fn has_connection(packet: *mut c_void, headers: &Headers) -> bool {
    // Or a segment with the ports of a denied probe would pass for it.
    verdicts::forget_probe();
    let (mut tuple, size) =
        SocketTuple { src: headers.ip.src, dst: headers.ip.dst, ports: headers.transport.ports }.tuple();
    // SAFETY: the context is valid, the tuple has `size` bytes, and the socket is released.
    unsafe {
        let socket = bpf_sk_lookup_tcp(packet, (&raw mut tuple).cast(), size, CURRENT_NETNS, 0);
        if socket.is_null() {
            return false;
        }
        let state = (&raw const (*socket).state).read_volatile();
        bpf_sk_release(socket.cast());
        state != TCP_LISTEN
    }
}

/// Whether a socket of the host would receive this datagram. `packet` is the program's context.
#[inline(never)]
pub(crate) fn has_udp_socket(packet: *mut c_void, headers: &Headers) -> bool {
    receives(
        packet,
        &SocketTuple { src: headers.ip.src, dst: headers.ip.dst, ports: headers.transport.ports },
        proto::UDP,
    )
}

/// Whether a host socket would receive the replies to a masqueraded flow with this external key.
#[inline(never)]
pub(crate) fn would_receive(packet: *mut c_void, local: &Addr, key: &FlowKey) -> bool {
    let ports = Ports { src: key.client_port, dst: key.backend_port };
    receives(packet, &SocketTuple { src: key.client, dst: *local, ports }, key.proto)
}

#[inline(always)]
fn receives(packet: *mut c_void, tuple: &SocketTuple, protocol: u8) -> bool {
    let (mut tuple, size) = tuple.tuple();
    let tuple = (&raw mut tuple).cast();
    // SAFETY: as in `has_connection`.
    unsafe {
        let socket = match protocol {
            proto::TCP => bpf_sk_lookup_tcp(packet, tuple, size, CURRENT_NETNS, 0),
            proto::UDP => bpf_sk_lookup_udp(packet, tuple, size, CURRENT_NETNS, 0),
            _ => return false,
        };
        if socket.is_null() {
            return false;
        }
        bpf_sk_release(socket.cast());
        true
    }
}

/// Whether a socket on the destination port is bound to the loopback address, not the wildcard. `packet` is the program's context.
#[inline(always)]
pub(crate) fn has_loopback_listener(packet: *mut c_void, headers: &Headers) -> bool {
    let own = if headers.ip.dst.is_v4() { Addr::v4([127, 0, 0, 1]) } else { Addr { halves: [0, 1u64.to_be()] } };
    is_bound(packet, own, headers.transport.ports, headers.ip.proto)
}

/// As [`has_loopback_listener`], for any address of this network namespace.
#[inline(always)]
pub(crate) fn is_bound(packet: *mut c_void, own: Addr, ports: Ports, protocol: u8) -> bool {
    let (mut tuple, size) = SocketTuple { src: own, dst: own, ports }.tuple();
    let tuple = (&raw mut tuple).cast();
    // SAFETY: as in `has_connection`.
    unsafe {
        let socket = if protocol == proto::TCP {
            bpf_sk_lookup_tcp(packet, tuple, size, CURRENT_NETNS, 0)
        } else {
            bpf_sk_lookup_udp(packet, tuple, size, CURRENT_NETNS, 0)
        };
        if socket.is_null() {
            return false;
        }
        // The last word tells the loopback address from the unspecified one. Volatile keeps the compiler
        // from choosing between addresses of fields, which the verifier refuses.
        let bound4 = (&raw const (*socket).src_ip4).read_volatile();
        let bound6 = (&raw const (*socket).src_ip6[3]).read_volatile();
        bpf_sk_release(socket.cast());
        if own.is_v4() { bound4 != 0 } else { bound6 != 0 }
    }
}

/// Addresses and ports of the packet for which the kernel looks for a socket, if it has this protocol; the other fields are zero.
#[inline(always)]
pub(crate) fn lookup_headers(ctx: &SkLookupContext, protocol: u8) -> Option<&'static Headers> {
    // SAFETY: the context is valid, and the element is this CPU's own. Volatile as in `is_bound`.
    unsafe {
        macro_rules! read {
            ($($field:tt)*) => { (&raw const (*ctx.lookup).$($field)*).read_volatile() };
        }
        if read!(protocol) != u32::from(protocol) {
            return None;
        }
        // All are read before the choice, or the compiler would choose between their addresses.
        let v4 = [read!(remote_ip4), read!(local_ip4)];
        let remote = [read!(remote_ip6[0]), read!(remote_ip6[1]), read!(remote_ip6[2]), read!(remote_ip6[3])];
        let local = [read!(local_ip6[0]), read!(local_ip6[1]), read!(local_ip6[2]), read!(local_ip6[3])];
        let is_v4 = read!(family) == FAMILY_V4;
        let headers = &mut *LOOKUP_SCRATCH.get_ptr_mut(0)?;
        headers.ip.proto = protocol;
        (headers.ip.src, headers.ip.dst) = if is_v4 {
            (Addr::v4(v4[0].to_ne_bytes()), Addr::v4(v4[1].to_ne_bytes()))
        } else {
            (of_words(remote), of_words(local))
        };
        // Only the local port is in host order.
        headers.transport.ports =
            Ports { src: read!(remote_port).to_ne_bytes(), dst: (read!(local_port) as u16).to_be_bytes() };
        Some(headers)
    }
}

#[inline(always)]
fn of_words([a, b, c, d]: [u32; 4]) -> Addr {
    Addr { halves: [u64::from(a) | u64::from(b) << 32, u64::from(c) | u64::from(d) << 32] }
}
