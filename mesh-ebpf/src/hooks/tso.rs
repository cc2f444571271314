//! The receiving half of [tunnel TSO](mesh_common::tso). It notes the signals of VXLAN frames, and turns plain frames back into VXLAN.
//! It decides nothing: the flow cache and `overlay` then check those like any other.

use aya_ebpf::bindings::__sk_buff;
use mesh_common::addr::{Addr, Mac};
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::header::{
    EthHeader, Ipv4Header, Ipv6Header, OuterV4, OuterV6, TcpHeader, UdpHeader, VxlanHeader, ether_type, proto,
};
use mesh_common::limits;
use mesh_common::node::NodeConfig;
use mesh_common::parse::Bytes as _;
use mesh_common::tso::{self, Receiver, Sender, Signal, Template};

use crate::kernel::{bpf, maps};
use crate::output::ip::Head;
use crate::output::tso::{Shared, has_plain_flags, note_trial, read, restore_headers};
use crate::packet::frame::{End, Frame, IpHeader, frame, outer_len};
use crate::packet::{Packet as _, TcPacket};

/// The result of [`receive_plain`] for a frame that goes on. Any other is a [`DropReason`].
pub(crate) const GOES_ON: u32 = u32::MAX;
/// Compare-and-swap of a receiver's state is tried so often. It races only with the offers and the answers of its own flow.
const ATTEMPTS: usize = 3;

/// Runs on every frame of an uplink, once its headers are linear.
#[inline(never)]
#[unsafe(no_mangle)]
#[expect(unsafe_code, reason = "a global function, which the verifier checks once")]
pub(crate) extern "C" fn receive_plain(skb: *mut __sk_buff) -> u32 {
    let (packet, Ok(config)) = (TcPacket::of(skb), maps::node_config()) else { return GOES_ON };
    let received =
        if config.vtep.is_v4() { receive::<Ipv4Header>(packet, config) } else { receive::<Ipv6Header>(packet, config) };
    received.map_or_else(|reason| reason as u32, |()| GOES_ON)
}

#[inline(always)]
fn receive<O: IpHeader>(packet: TcPacket, config: &NodeConfig) -> Result<(), DropReason> {
    let is_for_vtep = |it: &&Frame<O>| it.ports.dst == config.vxlan_port && it.ip.addr(End::Destination) == config.vtep;
    let Some(outer) = frame::<_, O>(&packet, 0).filter(is_for_vtep).filter(|_| !packet.is_tagged()) else {
        return Ok(());
    };
    if outer.ip.proto() == proto::UDP {
        if packet.view::<VxlanHeader>(size_of::<Frame<O>>()).is_some_and(|it| it.reserved2 != 0) {
            note_signal::<O>(packet);
        }
        return Ok(());
    }
    let slot = u32::from(u16::from_be_bytes(outer.ports.src).wrapping_sub(tso::FIRST_PORT));
    // The urgent pointer repeats the port. A NAT that changes the port would otherwise lead the frame to another flow's context.
    let is_own = |tcp: &TcpHeader| has_plain_flags(tcp) && tcp.urgent == tcp.src;
    let is_plain = outer.ip.proto() == proto::TCP && packet.view(O::L4).is_some_and(is_own);
    if is_plain && slot < limits::TSO_SENDERS { restore::<O>(packet, config, slot) } else { Ok(()) }
}

#[inline(never)]
fn note_signal<O: IpHeader>(packet: TcPacket) -> Option<()> {
    let header = packet.view::<VxlanHeader>(size_of::<Frame<O>>())?;
    let (signal, vni) = (Signal(header.reserved2), header.valid_vni()?);
    let mut template = Template { peer: frame::<_, O>(&packet, 0)?.ip.addr(End::Source), ..Template::ZERO };
    let ack = match read::<Ipv4Header>(&packet, outer_len::<O>(), vni, &mut template) {
        Some((_, tcp)) => tcp.ack,
        None => read::<Ipv6Header>(&packet, outer_len::<O>(), vni, &mut template)?.1.ack,
    };
    let slot = tso::slot(template.ports());
    maps::vtep(template.peer)?;
    if signal.answer() != 0 {
        note_answer(Shared::of_sender(slot)?, &template, signal, u32::from_be_bytes(ack));
    }
    if signal.offer() != 0 {
        note_offer(Shared::of_receiver(&template.peer, slot)?, &template, signal.offer());
    }
    Some(())
}

/// After a lost race the sender's next offer gets another answer.
#[inline(always)]
fn note_answer(context: Shared, template: &Template, signal: Signal, ack: u32) {
    let before = Sender(context.state());
    let (after, is_lost) = before.answered(signal, ack, context.get().trial_end);
    if context.get().template.is_reverse_of(template)
        && context.change(before.0, after.0)
        && (is_lost || after.is_plain() && !before.is_plain())
    {
        note_trial(&template.peer, is_lost);
    }
}

#[inline(always)]
fn note_offer(context: Shared, template: &Template, epoch: u8) {
    let (before, now) = (Receiver(context.state()), bpf::second());
    let is_own = context.get().template.is(template);
    let is_noted = (is_own || before.is_free(now)) && context.change(before.0, before.offered(epoch, now).0);
    if is_noted && !is_own {
        context.set_template(template);
    }
}

#[inline(never)]
fn restore<O: IpHeader>(mut packet: TcPacket, config: &NodeConfig, slot: u32) -> Result<(), DropReason> {
    let outer = frame::<_, O>(&packet, 0).ok_or(DropReason::Truncated)?;
    let (peer, payload_len) = (outer.ip.addr(End::Source), (outer.ip.frame_len() - O::L4 as u32) as u16);
    let context = Shared::of_receiver(&peer, slot).ok_or(DropReason::UnknownContext)?;
    let template = &context.get().template;
    if template.peer != peer || tso::slot(template.ports()) != slot {
        return if maps::vtep(peer).is_some() { Err(DropReason::UnknownContext) } else { Ok(()) };
    }
    let now = bpf::second();
    // A lost update would count the trial as lost.
    let _is_noted = (0..ATTEMPTS).any(|_| {
        let before = context.state();
        context.change(before, Receiver(before).arrived(now).0)
    });
    restore_headers(&mut packet, template, [&peer, &config.vtep], payload_len)?;
    wrap(packet, config, &template.peer, template.vni_ttl >> 8)?;
    maps::count(Counter::TsoReceived);
    Ok(())
}

#[inline(always)]
fn wrap(mut packet: TcPacket, config: &NodeConfig, peer: &Addr, vni: u32) -> Result<(), DropReason> {
    // GRO may have joined more than a tunnel holds. Nothing reads these lengths.
    let len = (packet.len() as usize + size_of::<UdpHeader>() + size_of::<VxlanHeader>()).min(0xff00) as u16;
    let head = Head::tunnel(proto::UDP, len, 0);
    let eth = |ether_type| EthHeader { dst: config.uplink_mac, src: Mac::ZERO, ether_type };
    let udp = || UdpHeader { src: config.vxlan_port, dst: config.vxlan_port, len: len.to_be_bytes(), checksum: [0; 2] };
    let vxlan = || VxlanHeader::new(vni);
    if peer.is_v4() {
        packet.wrap(
            #[inline(always)]
            || OuterV4 { eth: eth(ether_type::IPV4), ip: head.v4(peer, &config.vtep), udp: udp(), vxlan: vxlan() },
        )
    } else {
        packet.wrap(
            #[inline(always)]
            || OuterV6 { eth: eth(ether_type::IPV6), ip: head.v6(peer, &config.vtep), udp: udp(), vxlan: vxlan() },
        )
    }
}
