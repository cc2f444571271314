//! Repeats the cached action of a known TCP or UDP flow.
//!
//! It decides nothing. Whatever is unusual goes to the slow path unchanged: SYN, FIN and RST, fragments, IP options, VLAN tags,
//! congestion marks on a tunnel, packets above the path MTU, and those whose TTL runs out.

use core::mem::offset_of;

use mesh_common::addr::Mac;
use mesh_common::drop::DropReason;
use mesh_common::event::hook;
use mesh_common::header::{Ipv4Header, Ipv6Header, TcpHeader, UdpHeader, VxlanHeader, proto, tcp_flag};
use mesh_common::node::NodeConfig;
use mesh_common::{checksum, esp};

use crate::cache::action_table::origin;
use crate::cache::{self, Miss, Table, flow_hash};
use crate::decision::{Action, Operands, op, output};
use crate::kernel::maps;
use crate::output::vxlan::{self, TunnelRoute};
use crate::output::{apply, ecn, hop, routing};
use crate::packet::frame::{End, Frame, IpHeader, frame, outer_len};
use crate::packet::{ChecksumDiff, HEADERS_LEN, Packet, TUNNEL_HEADERS_LEN, TcPacket};
use crate::report::verdict::{Finish, Verdict};
use crate::report::{events, incident};

/// The program's return code, or a [`Miss`] for the slow path, in one register.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(crate) struct Outcome(u64);

impl Outcome {
    const DONE: u64 = 1 << 63;
    const BYPASS: Self = Self::miss(Miss::NONE);

    #[inline(always)]
    const fn miss(entry: Miss) -> Self {
        Self(entry.0)
    }

    #[inline(always)]
    fn done<P: Finish>(packet: P, verdict: Verdict) -> Self {
        Self(Self::DONE | u64::from(packet.finish(verdict)))
    }

    #[inline(never)]
    fn dropped<P: Finish>(packet: P, origin: u32, reason: DropReason) -> Self {
        let uplink = if P::IS_XDP { hook::UNDERLAY } else { hook::UNDERLAY_BULK };
        events::departure(
            &packet,
            if origin == origin::TASK { hook::CONTAINER } else { uplink },
            0,
            Verdict::drop(reason),
        );
        incident::dropped(reason as u32, packet.ifindex());
        Self::done(packet, Verdict::drop(reason))
    }

    /// The program's return code.
    #[inline(always)]
    pub(crate) fn or_else(self, slow_path: impl FnOnce(Miss) -> u32) -> u32 {
        if self.0 & Self::DONE != 0 { self.0 as u32 } else { slow_path(Miss(self.0)) }
    }
}

/// A frame from an uplink.
#[inline(always)]
pub(crate) fn from_underlay<P: Finish>(mut packet: P) -> Outcome {
    pull_headers(&mut packet, TUNNEL_HEADERS_LEN);
    if let Some(frame) = frame::<P, Ipv4Header>(&packet, 0) {
        return if is_vxlan(frame) {
            tunnelled::<P, Ipv4Header>(packet)
        } else {
            native(packet, frame, 0, End::Source)
        };
    }
    let Some(frame) = frame::<P, Ipv6Header>(&packet, 0) else { return Outcome::BYPASS };
    if is_vxlan(frame) { tunnelled::<P, Ipv6Header>(packet) } else { from_underlay6(packet) }
}

#[inline(never)]
fn from_underlay6<P: Finish>(packet: P) -> Outcome {
    let Some(frame) = packet.view_plain::<Frame<Ipv6Header>>(0) else { return Outcome::BYPASS };
    native(packet, frame, 0, End::Source)
}

/// Drops a frame of an uplink for the reason with this number, and returns the program's code.
#[inline(always)]
pub(crate) fn drop_from_underlay(packet: TcPacket, reason: u32) -> u32 {
    let verdict = Verdict::new(mesh_common::event::verdict::DROPPED, reason);
    events::departure(&packet, hook::UNDERLAY_BULK, 0, verdict);
    packet.finish(verdict)
}

/// Whether a frame from an uplink is VXLAN to this node, with UDP in it.
#[inline(never)]
pub(crate) fn is_tunnelled_udp(mut packet: TcPacket) -> bool {
    pull_headers(&mut packet, TUNNEL_HEADERS_LEN);
    carries_udp::<Ipv4Header>(packet) || carries_udp::<Ipv6Header>(packet)
}

#[inline(always)]
fn carries_udp<O: IpHeader>(packet: TcPacket) -> bool {
    frame::<_, O>(&packet, 0).is_some_and(is_vxlan)
        && (frame::<_, Ipv4Header>(&packet, outer_len::<O>()).is_some_and(|inner| inner.ip.proto() == proto::UDP)
            || frame::<_, Ipv6Header>(&packet, outer_len::<O>()).is_some_and(|inner| inner.ip.proto() == proto::UDP))
}

/// A frame from a task.
#[inline(always)]
pub(crate) fn from_container(mut packet: TcPacket) -> Outcome {
    pull_headers(&mut packet, HEADERS_LEN);
    match frame::<_, Ipv4Header>(&packet, 0) {
        Some(frame) => native(packet, frame, origin::TASK, End::Destination),
        None => from_container6(packet),
    }
}

#[inline(never)]
fn from_container6(packet: TcPacket) -> Outcome {
    frame::<_, Ipv6Header>(&packet, 0).map_or(
        Outcome::BYPASS,
        #[inline(always)]
        |frame| native(packet, frame, origin::TASK, End::Destination),
    )
}

/// Whether a packet on `lo` is TCP or UDP between two sockets of the host, which no program needs to see.
#[inline(always)]
pub(crate) fn is_between_host_sockets(mut packet: TcPacket) -> bool {
    let is_unclaimed = |proto, port| matches!(proto, proto::TCP | proto::UDP) && !maps::is_claimed(port);
    let is_own = match frame::<_, Ipv4Header>(&packet, 0) {
        Some(frame) => is_unclaimed(frame.ip.proto(), frame.ports.dst),
        None => frame::<_, Ipv6Header>(&packet, 0).is_some_and(|frame| is_unclaimed(frame.ip.proto(), frame.ports.dst)),
    };
    if is_own && packet.current_mark() == 0 && !events::is_enabled() {
        return true;
    }
    pull_headers(&mut packet, HEADERS_LEN);
    false
}

/// Makes the headers linear, which are at most `len` bytes. TCP and GRO keep the payload in pages: pulling a byte of it copies the head
/// of a cloned skb, and keeps the receiver from joining segments.
#[inline(always)]
pub(crate) fn pull_headers<P: Packet>(packet: &mut P, len: usize) {
    if !P::IS_XDP && !packet.is_linear(len) && !has_tcp_headers(*packet) {
        packet.pull(len);
    }
}

/// Whether the linear part has all headers of a TCP segment, which may be in a tunnel.
#[inline(never)]
fn has_tcp_headers<P: Packet>(packet: P) -> bool {
    if frame::<P, Ipv4Header>(&packet, 0).is_some_and(|outer| outer.ip.proto() == proto::UDP) {
        has_tcp_frame(&packet, outer_len::<Ipv4Header>())
    } else if frame::<P, Ipv6Header>(&packet, 0).is_some_and(|outer| outer.ip.proto() == proto::UDP) {
        has_tcp_frame(&packet, outer_len::<Ipv6Header>())
    } else {
        has_tcp_frame(&packet, 0)
    }
}

#[inline(always)]
fn has_tcp_frame<P: Packet>(packet: &P, at: usize) -> bool {
    has_tcp_header::<P, Ipv4Header>(packet, at) || has_tcp_header::<P, Ipv6Header>(packet, at)
}

#[inline(always)]
fn has_tcp_header<P: Packet, I: IpHeader>(packet: &P, at: usize) -> bool {
    frame::<P, I>(packet, at).is_some_and(|frame| frame.ip.proto() == proto::TCP)
        && packet
            .view::<TcpHeader>(at + I::L4)
            .is_some_and(|tcp| packet.is_linear(at + I::L4 + usize::from(tcp.offset >> 4) * 4))
}

#[inline(always)]
fn is_vxlan<I: IpHeader>(frame: &Frame<I>) -> bool {
    let is_to_vtep =
        |config: &NodeConfig| frame.ports.dst == config.vxlan_port && frame.ip.addr(End::Destination) == config.vtep;
    frame.ip.proto() == proto::UDP && maps::node_config().is_ok_and(is_to_vtep)
}

/// The origin of the frame at the offset `at`, with its protocol and hook; `None` if it bypasses the cache.
#[inline(always)]
fn classify<P: Packet, I: Table>(packet: &P, at: usize, frame: &Frame<I>, origin: u32, remote: End) -> Option<u32> {
    const SYN_ACK: u8 = tcp_flag::SYN | tcp_flag::ACK;
    let origin = origin | if P::IS_XDP { origin::XDP } else { 0 };
    if packet.is_tagged() {
        return None;
    }
    if frame.ip.proto() != proto::TCP {
        return (frame.ip.proto() == proto::UDP).then_some(origin | origin::UDP);
    }
    let flags = packet.view::<TcpHeader>(at + I::L4)?.flags;
    if flags & (tcp_flag::SYN | tcp_flag::FIN | tcp_flag::RST) == 0 {
        return Some(origin);
    }
    // An earlier connection between the same ports may have needed no translation, which conntrack does not know.
    if flags & SYN_ACK == SYN_ACK {
        cache::invalidate(&frame.ip.addr(remote), frame.ports);
    }
    None
}

/// A frame that did not arrive in a tunnel.
#[inline(always)]
fn native<P: Finish, I: Table>(mut packet: P, frame: &Frame<I>, source: u32, remote: End) -> Outcome {
    let ifindex = packet.ifindex();
    if ifindex > origin::NUMBER || source != origin::TASK && packet.is_at_gate() {
        return Outcome::BYPASS;
    }
    let Some(origin) = classify(&packet, 0, frame, source | ifindex & origin::NUMBER, remote) else {
        return Outcome::BYPASS;
    };
    let hash = flow_hash(&frame.ip.addr(remote), &frame.ports);
    let (action, operands) = match cache::lookup(frame, origin, hash) {
        Ok(found) => found,
        Err(miss) => return Outcome::miss(miss),
    };
    // Rare, so a packet that is not routed goes that way too.
    if frame.ip.ttl() <= 1 || routing::is_too_big(&packet, action, frame.ip.frame_len()) {
        return Outcome::BYPASS;
    }
    if action.output != output::TUNNEL {
        return deliver::<P, I>(packet, action, &operands, source);
    }
    let len = packet.len_hinted(frame.ip.frame_len());
    let Ok(route) = TunnelRoute::of(action, operands.node) else { return Outcome::BYPASS };
    if !route.fits(&packet, action, len) {
        return Outcome::BYPASS;
    }
    if let Err(reason) = rewrite::<P, I>(&mut packet, action, &operands) {
        return Outcome::dropped(packet, source, reason);
    }
    match route.encap(&mut packet, action, len, hash) {
        Ok(ifindex) => Outcome::done(packet, Verdict::redirect(ifindex)),
        Err(reason) => Outcome::dropped(packet, source, reason),
    }
}

/// A VXLAN frame to this node, with the outer header `O`.
#[inline(never)]
fn tunnelled<P: Finish, O: IpHeader>(packet: P) -> Outcome {
    let Some(vni) = packet.view(size_of::<Frame<O>>()).and_then(VxlanHeader::valid_vni) else { return Outcome::BYPASS };
    if ecn::is_marked(&packet) || esp::is_encrypted(vni) && !packet.is_decrypted() {
        return Outcome::BYPASS;
    }
    if let Some(inner) = frame::<P, Ipv4Header>(&packet, outer_len::<O>()) {
        return decap::<P, O, _>(packet, inner, vni);
    }
    frame::<P, Ipv6Header>(&packet, outer_len::<O>()).map_or(
        Outcome::BYPASS,
        #[inline(always)]
        |inner| decap::<P, O, _>(packet, inner, vni),
    )
}

#[inline(always)]
fn decap<P: Finish, O: IpHeader, I: Table>(mut packet: P, inner: &Frame<I>, vni: u32) -> Outcome {
    // Frames to the router are replies to external clients.
    let remote = if inner.eth.dst == Mac::ROUTER { End::Destination } else { End::Source };
    let Some(origin) = classify(&packet, outer_len::<O>(), inner, origin::TUNNEL | vni, remote) else {
        return Outcome::BYPASS;
    };
    let hash = flow_hash(&inner.ip.addr(remote), &inner.ports);
    let (action, operands) = match cache::lookup(inner, origin, hash) {
        Ok(found) => found,
        Err(miss) => return Outcome::miss(miss),
    };
    // The outer source completes the key.
    let Some(node) = maps::node(operands.node.into()) else { return Outcome::BYPASS };
    if packet.view_plain::<Frame<O>>(0).is_none_or(|outer| outer.ip.addr(End::Source) != node.vtep) {
        return Outcome::BYPASS;
    }
    if !vxlan::is_accepted(&packet, node) {
        return Outcome::BYPASS;
    }
    if action.output == output::PASS {
        return Outcome::done(packet, Verdict::PASS);
    }
    if routing::is_too_big(&packet, action, inner.ip.frame_len()) {
        return Outcome::BYPASS;
    }
    match packet.decap(outer_len::<O>()) {
        Ok(()) => deliver::<P, I>(packet, action, &operands, origin::TUNNEL),
        Err(reason) => Outcome::dropped(packet, origin::TUNNEL, reason),
    }
}

/// Applies an action whose output is not a tunnel.
#[inline(always)]
fn deliver<P: Finish, I: Table>(mut packet: P, action: &Action, operands: &Operands, source: u32) -> Outcome {
    match rewrite::<P, I>(&mut packet, action, operands) {
        Ok(()) => Outcome::done(packet, apply::verdict::<P>(action)),
        Err(reason) => Outcome::dropped(packet, source, reason),
    }
}

/// Counts the frame and rewrites its headers: `apply::rewrite` for fixed offsets.
#[inline(always)]
fn rewrite<P: Packet, I: Table>(packet: &mut P, action: &Action, operands: &Operands) -> Result<(), DropReason> {
    if action.ops & op::HOP != 0 {
        hop::lower(packet, I::WORDS == 1)?;
    }
    let whole = *packet;
    let frame: &mut Frame<I> = packet.view_mut(0).ok_or(DropReason::Truncated)?;
    apply::count(action, whole.counted_len(frame.ip.frame_len()));
    apply::set_macs(&mut frame.eth, action, operands);
    let (pseudo, old_port) = if action.ops & op::DNAT != 0 {
        (frame.ip.set_addr(End::Destination, &action.addr), core::mem::replace(&mut frame.ports.dst, operands.port))
    } else if !P::IS_XDP && action.ops & op::SNAT != 0 {
        (frame.ip.set_addr(End::Source, &action.addr), core::mem::replace(&mut frame.ports.src, operands.port))
    } else {
        return Ok(());
    };
    // At TC each difference costs a helper call.
    let segment =
        if !P::IS_XDP && old_port == operands.port { 0 } else { checksum::port_difference(old_port, operands.port) };
    if frame.ip.proto() == proto::TCP {
        packet.fix_checksum(
            I::L4 + offset_of!(TcpHeader, checksum),
            &ChecksumDiff { pseudo, segment, zero_is_none: false },
        )
    } else {
        packet.fix_checksum(
            I::L4 + offset_of!(UdpHeader, checksum),
            &ChecksumDiff { pseudo, segment, zero_is_none: true },
        )
    }
}
