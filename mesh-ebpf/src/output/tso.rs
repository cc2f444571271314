//! The sending half of [tunnel TSO](mesh_common::tso), and what both halves share. It runs in place of VXLAN's last step, after all
//! decisions.
#![expect(unsafe_code, reason = "a context is a raw pointer that other processors write through too")]

use core::mem::offset_of;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::btf_maps::{Array, LruHashMap};
use aya_ebpf::macros::btf_map;
use mesh_common::addr::Addr;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::header::{EthAddrs, EthHeader, Ipv4Header, Ipv6Header, TcpHeader, proto, tcp_flag};
use mesh_common::node::{Node, NodeConfig, peer_flag};
use mesh_common::parse::{Bytes as _, ETH_LEN};
use mesh_common::tso::{self, Context, Data, Form, LastTrial, Receiver, Sender, Signal, Template};
use mesh_common::{checksum, limits};

use super::{ecn, ip};
use crate::kernel::{bpf, maps};
use crate::packet::frame::{End, Frame, IpHeader, frame};
use crate::packet::{Packet, TcPacket, load};
use crate::report::events;

#[btf_map]
static TSO_SENDERS: Array<Context, { limits::TSO_SENDERS as usize }> = Array::new();
#[btf_map]
static TSO_RECEIVERS: Array<Context, { limits::TSO_RECEIVERS as usize }> = Array::new();
#[btf_map]
static TSO_TRIALS: LruHashMap<Addr, LastTrial, { limits::TSO_TRIALS as usize }> = LruHashMap::new();

/// Results of [`send_plain`] above those that are a [`Signal`]: the frame is plain and ready to leave, or it is spoilt.
pub(super) const SENT: u32 = 0x100;
pub(super) const FAILED: u32 = 0x200;
/// Or'ed with a signal: the frame is plain for [`send_probe`].
pub(super) const PROBE: u32 = 0x400;

/// An element of either table.
#[derive(Clone, Copy)]
pub(crate) struct Shared(*mut Context);

impl Shared {
    #[inline(always)]
    pub(crate) fn of_sender(slot: u32) -> Option<Self> {
        TSO_SENDERS.get_ptr_mut(slot).map(Self)
    }

    #[inline(always)]
    pub(crate) fn of_receiver(peer: &Addr, slot: u32) -> Option<Self> {
        TSO_RECEIVERS.get_ptr_mut(tso::place(peer, slot)).map(Self)
    }

    /// Read it before the template: a change of the state that then succeeds shows that the template was its own.
    #[inline(always)]
    pub(crate) fn state(self) -> u64 {
        // SAFETY: an aligned word of a map element.
        unsafe { (&raw const (*self.0).state).read_volatile() }
    }

    /// Returns whether the state was still `old`.
    #[inline(always)]
    pub(crate) fn change(self, old: u64, new: u64) -> bool {
        // SAFETY: as in `state`.
        old == new || maps::compare_exchange(unsafe { &raw mut (*self.0).state }, old, new)
    }

    #[inline(always)]
    pub(crate) fn get(self) -> &'static Context {
        // SAFETY: plain bytes that stay mapped. They change only when the context is free.
        unsafe { &*self.0 }
    }

    /// Only after a [`Self::change`] from a free state.
    #[inline(always)]
    pub(crate) fn set_template(self, template: &Template) {
        // SAFETY: a field of a map element.
        unsafe { (*self.0).template = *template };
    }
}

/// Whether a segment may travel plain. Without a connection's start and end, a firewall sees none that could close.
#[inline(always)]
pub(crate) const fn has_plain_flags(tcp: &TcpHeader) -> bool {
    tcp.flags & (tcp_flag::ACK | tcp_flag::SYN | tcp_flag::FIN | tcp_flag::RST | tcp_flag::URG) == tcp_flag::ACK
}

/// Fills the template from the TCP frame at an offset, and returns its TCP header.
#[inline(always)]
pub(crate) fn read<'a, I: IpHeader>(
    packet: &'a TcPacket,
    at: usize,
    vni: u32,
    template: &mut Template,
) -> Option<(&'a Frame<I>, &'a TcpHeader)> {
    let inner = frame::<_, I>(packet, at).filter(|it| it.ip.proto() == proto::TCP)?;
    let head = u32::from_be(load(&inner.ip, 0));
    (template.src, template.dst) = (inner.ip.addr(End::Source), inner.ip.addr(End::Destination));
    template.macs = load(&inner.eth, 0);
    template.macs_ports = u64::from(load::<u32, _>(&inner.eth, 8)) | u64::from(load::<u32, _>(&inner.ports, 0)) << 32;
    template.vni_ttl = vni << 8 | u32::from(inner.ip.ttl());
    template.class_flow = if I::L4 == Ipv4Header::L4 { head << 4 & 0x0fc0_0000 } else { head & 0x0fcf_ffff };
    Some((inner, packet.view(at + I::L4)?))
}

/// Notes how a trial with a node has ended.
#[inline(always)]
pub(crate) fn note_trial(peer: &Addr, is_lost: bool) {
    let now = bpf::second();
    let trial =
        if is_lost { last_trial(peer).copied().unwrap_or(LastTrial::ZERO).lost(now) } else { LastTrial::arrived(now) };
    let _busy = TSO_TRIALS.insert(peer, trial, 0);
}

#[inline(always)]
fn last_trial(peer: &Addr) -> Option<&'static LastTrial> {
    // SAFETY: plain bytes of a map element.
    TSO_TRIALS.get_ptr(peer).map(|trial| unsafe { &*trial })
}

/// Makes a frame for a node plain if the two have agreed on that, and else returns the [`Signal`] for its VXLAN header.
#[inline(never)]
#[unsafe(no_mangle)]
pub(super) extern "C" fn send_plain(skb: *mut __sk_buff, node: *const Node, vni: u32) -> u32 {
    // SAFETY: the caller's reference, which the verifier takes for a pointer that may be null.
    let (Some(node), Ok(config)) = (unsafe { node.as_ref() }, maps::node_config()) else { return 0 };
    let (packet, mut template) = (TcPacket::of(skb), Template { peer: node.vtep, ..Template::ZERO });
    let data = segment::<Ipv4Header>(&packet, vni, &mut template);
    let Some((seq, len)) = data.or_else(|| segment::<Ipv6Header>(&packet, vni, &mut template)) else { return 0 };
    let answer = answer(&template).0;
    if len == 0 || node.flags & peer_flag::SENDS_PLAIN == 0 {
        return answer.into();
    }
    let needs_vxlan = answer != 0 || events::is_enabled();
    let data = Data {
        seq,
        end: seq.wrapping_add(len),
        is_gso: packet.is_segmented(),
        needs_vxlan,
        is_barred: false,
        is_vouched_for: false,
    };
    let decided = decide(&template, data) | u32::from(answer);
    if decided & (SENT | PROBE) != 0 && rewrite(packet, node, config, &template).is_err() {
        return FAILED;
    }
    decided
}

/// The sequence number of a TCP frame, and the length of its data if that may travel plain.
#[inline(always)]
fn segment<I: IpHeader>(packet: &TcPacket, vni: u32, template: &mut Template) -> Option<(u32, u32)> {
    let (inner, tcp) = read::<I>(packet, 0, vni, template)?;
    let headers = I::L4 as u32 + u32::from(tcp.offset >> 4) * 4;
    // The receiver restores "don't fragment", and a length that the header has told.
    let is_whole = I::L4 != Ipv4Header::L4 || load::<u8, _>(&inner.ip, offset_of!(Ipv4Header, fragment)) == ip::DF[0];
    let is_plain = is_whole && has_plain_flags(tcp) && tcp.urgent == [0; 2] && inner.ip.frame_len() == packet.len();
    let is_short = packet.len() <= u32::from(u16::MAX) - size_of::<Ipv6Header>() as u32;
    Some((u32::from_be_bytes(tcp.seq), if is_plain && is_short { packet.len().saturating_sub(headers) } else { 0 }))
}

/// What this node owes the sender of the opposite direction.
#[inline(always)]
fn answer(template: &Template) -> Signal {
    let Some(context) = Shared::of_receiver(&template.peer, tso::slot(template.ports())) else { return Signal::NONE };
    let before = context.state();
    let (after, signal) = Receiver(before).answer();
    let is_due = signal != Signal::NONE && context.get().template.is_reverse_of(template);
    if is_due && context.change(before, after.0) { signal } else { Signal::NONE }
}

/// [`SENT`], or the epoch of an offer with or without [`PROBE`], or 0. After a lost race the frame is ordinary VXLAN.
#[inline(always)]
fn decide(template: &Template, mut data: Data) -> u32 {
    let slot = tso::slot(template.ports());
    let Some(context) = Shared::of_sender(slot) else { return 0 };
    let before = context.state();
    let is_own = context.get().template.is(template);
    if !is_own && !data.is_gso {
        return 0;
    }
    let now = bpf::second();
    let is_free = Sender(before).is_free(now);
    if if is_free { !data.is_gso } else { !is_own } {
        return 0;
    }
    let state = if is_free { Sender(before).taken(data.seq, now) } else { Sender(before) };
    if !state.is_plain()
        && let Some(trial) = last_trial(&template.peer)
    {
        (data.is_barred, data.is_vouched_for) = (trial.bars(now), trial.vouches(now));
    }
    // The replies of a published port would look like plain frames.
    data.is_barred |= maps::is_claimed((tso::FIRST_PORT + slot as u16).to_be_bytes());
    let (after, form) = state.send(&data, now);
    if matches!(form, Form::Probe | Form::Trial) {
        // SAFETY: a field of a map element.
        unsafe { (*context.0).trial_end = data.end };
    }
    if !context.change(before, after.0) {
        return 0;
    }
    if is_free {
        context.set_template(template);
    }
    match form {
        Form::Vxlan => 0,
        Form::Offer => after.epoch().into(),
        Form::Probe => PROBE | u32::from(after.epoch()),
        Form::Trial | Form::Plain => SENT,
    }
}

#[inline(always)]
fn rewrite(mut packet: TcPacket, node: &Node, config: &NodeConfig, template: &Template) -> Result<(), DropReason> {
    let inner = if template.dst.is_v4() { size_of::<Ipv4Header>() } else { size_of::<Ipv6Header>() };
    let head = ip::Head::tunnel(proto::TCP, (packet.len() - (ETH_LEN + inner) as u32) as u16, ecn::class(&packet)?);
    let port = (tso::FIRST_PORT + tso::slot(template.ports()) as u16).to_be();
    let ports = u32::from(port) | u32::from(u16::from_ne_bytes(config.vxlan_port)) << 16;
    readdress(
        &mut packet,
        head,
        [&template.src, &template.dst],
        [&node.source, &node.vtep],
        (ports, port.to_ne_bytes()),
    )?;
    packet.write(0, &EthAddrs { dst: node.next_hop, src: node.source_mac })?;
    maps::count(Counter::TsoSent);
    Ok(())
}

/// Sends a copy of a plain frame, and gives the frame its own headers back. Returns 0, or [`FAILED`]. It is a function of its own,
/// because [`send_plain`] has no stack to spare.
#[inline(never)]
#[unsafe(no_mangle)]
pub(super) extern "C" fn send_probe(skb: *mut __sk_buff, node: *const Node) -> u32 {
    // SAFETY: as in `send_plain`.
    let (Some(node), mut packet) = (unsafe { node.as_ref() }, TcPacket::of(skb)) else { return FAILED };
    packet.send_copy(node.ifindex);
    let (port, tcp_at) = if node.vtep.is_v4() {
        (packet.read::<[u8; 2]>(Ipv4Header::L4), Ipv4Header::L4)
    } else {
        (packet.read::<[u8; 2]>(Ipv6Header::L4), Ipv6Header::L4)
    };
    let slot = port.map_or(u32::MAX, |port| u16::from_be_bytes(port).wrapping_sub(tso::FIRST_PORT).into());
    // The flow has just used its context, so no other can take that.
    let Some(context) = Shared::of_sender(slot) else { return FAILED };
    let payload_len = (packet.len() - tcp_at as u32) as u16;
    restore_headers(&mut packet, &context.get().template, [&node.source, &node.vtep], payload_len)
        .map_or(FAILED, |()| 0)
}

/// Gives a plain frame between these nodes the headers of its flow.
#[inline(always)]
pub(crate) fn restore_headers(
    packet: &mut TcPacket,
    template: &Template,
    nodes: [&Addr; 2],
    payload_len: u16,
) -> Result<(), DropReason> {
    // Routers mark congestion in the frame itself.
    let class_flow = template.class_flow | u32::from(ecn::class(packet)? & ecn::FIELD) << 20;
    let head = ip::Head { class_flow, payload_len, proto: proto::TCP, ttl: template.vni_ttl as u8 };
    readdress(packet, head, nodes, [&template.src, &template.dst], (template.ports(), [0; 2]))?;
    packet.write(0, &template.macs.to_ne_bytes())?;
    packet.write(offset_of!(EthHeader, src) + 2, &(template.macs_ports as u32).to_ne_bytes())
}

/// Gives a TCP frame another IP header, other ports and another urgent pointer. The prefix of a mapped address adds nothing to a checksum.
#[inline(always)]
fn readdress(
    packet: &mut TcPacket,
    head: ip::Head,
    old: [&Addr; 2],
    [src, dst]: [&Addr; 2],
    tcp: (u32, [u8; 2]),
) -> Result<(), DropReason> {
    let sum = |[src, dst]: [&Addr; 2]| checksum::fold(checksum::address(src) + checksum::address(dst));
    let pseudo = u64::from(!sum(old)) + u64::from(sum([src, dst]));
    if dst.is_v4() {
        packet.readdress(
            #[inline(always)]
            || head.v4(src, dst),
            pseudo,
            tcp,
        )
    } else {
        packet.readdress(
            #[inline(always)]
            || head.v6(src, dst),
            pseudo,
            tcp,
        )
    }
}
