//! Asks the kernel whose a packet is among the processes of this node.
#![expect(unsafe_code, reason = "the helpers take a raw context, and lend a socket that must be let go of")]

use core::ffi::c_void;

use aya_ebpf::helpers::generated::{bpf_sk_lookup_tcp, bpf_sk_lookup_udp, bpf_sk_release};
use mesh_common::addr::Addr;
use mesh_common::flow::FlowKey;
use mesh_common::header::{Ports, proto};

use crate::headers::Headers;

/// `BPF_F_CURRENT_NETNS`.
const CURRENT_NETNS: u64 = u64::MAX;
/// `TCP_LISTEN`: a socket that waits for connections, and has none itself.
const TCP_LISTEN: u32 = 10;

/// Who sends a packet to whom.
struct Ends {
    src: Addr,
    dst: Addr,
    ports: Ports,
}

impl Ends {
    /// As `struct bpf_sock_tuple` has them, and how many bytes of it count: 12 or 36.
    #[inline(always)]
    fn tuple(&self) -> ([u64; 5], u32) {
        let ports = u64::from(u16::from_ne_bytes(self.ports.src)) | u64::from(u16::from_ne_bytes(self.ports.dst)) << 16;
        let ([a, b], [c, d]) = (self.src.halves, self.dst.halves);
        if self.dst.is_v4() { ([b >> 32 | d >> 32 << 32, ports, 0, 0, 0], 12) } else { ([a, b, c, d, ports], 36) }
    }
}

/// Has a process of this node a TCP connection that the packet of `headers` belongs to? `packet` is the program's context.
#[inline(never)]
pub(crate) fn has_connection(packet: *mut c_void, headers: &Headers) -> bool {
    let (mut tuple, size) = Ends { src: headers.ip.src, dst: headers.ip.dst, ports: headers.transport.ports }.tuple();
    // SAFETY: the context and the tuple are valid, and the tuple is as long as `size` says. A socket that is found is
    // let go of.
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

/// Would a socket of this node take what answers the flow in `headers`, if that had this key outside?
#[inline(never)]
pub(crate) fn would_receive(packet: *mut c_void, local: &Addr, key: &FlowKey) -> bool {
    let ports = Ports { src: key.client_port, dst: key.backend_port };
    let (mut tuple, size) = Ends { src: key.client, dst: *local, ports }.tuple();
    let tuple = (&raw mut tuple).cast();
    // SAFETY: as in `has_connection`.
    unsafe {
        let socket = match key.proto {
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

/// Has a process of this node a socket for a packet between these ports of the loopback address, bound
/// to that address and not to all? `packet` is the program's context.
#[inline(always)]
pub(crate) fn has_loopback_listener(packet: *mut c_void, headers: &Headers) -> bool {
    let own = if headers.ip.dst.is_v4() { Addr::v4([127, 0, 0, 1]) } else { Addr { halves: [0, 1u64.to_be()] } };
    is_bound(packet, own, headers.transport.ports, headers.ip.proto)
}

/// As [`has_loopback_listener`], for any address of this network namespace.
#[inline(always)]
pub(crate) fn is_bound(packet: *mut c_void, own: Addr, ports: Ports, protocol: u8) -> bool {
    let (mut tuple, size) = Ends { src: own, dst: own, ports }.tuple();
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
