//! Decides about VXLAN frames from other nodes: to a local task, to a local backend of a service, or to an external client.

use core::hint::black_box;
use core::mem::offset_of;

use mesh_common::access::AUDIT;
use mesh_common::addr::{Addr, Mac};
use mesh_common::cache::Dependency;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::endpoint::Endpoint;
use mesh_common::flow::state;
use mesh_common::flow_view::ReplyRoute;
use mesh_common::header::{EthHeader, Ports, UdpHeader, VxlanHeader, proto, tcp_flag};
use mesh_common::node::{Node, NodeConfig, echo, network_flag, node_flag, peer_flag};
use mesh_common::parse::Transport;
use mesh_common::service::{ServiceKey, service_flag};
use mesh_common::{esp, parse};

use crate::conntrack::l4_ports;
use crate::context::{PacketContext, Task, Traffic};
use crate::decision::{RejectVia, output};
use crate::kernel::bpf::opaque;
use crate::kernel::maps;
use crate::lb::{self, local_delivery, substitution};
use crate::output::{ecn, mss, routing, vxlan};
use crate::packet::headers::Headers;
use crate::packet::{MARK, Packet};
use crate::report::sightings;
use crate::report::verdict::CONSUMED;

/// Whether the packet is addressed to this node's VTEP.
#[inline(always)]
pub(crate) fn is_vxlan<P: Packet>(packet: &P, config: &NodeConfig, headers: &Headers) -> bool {
    let ip = &headers.ip;
    ip.proto == proto::UDP
        && !ip.fragment
        && ip.dst == config.vtep
        && packet.view::<UdpHeader>(ip.payload_at).is_some_and(|udp| udp.dst == config.vxlan_port)
        && !(P::IS_XDP && config.flags & node_flag::ESP_PAIRS != 0 && is_esp(packet, headers))
}

/// Whether a datagram to the VXLAN port has ESP, which TC hands to the kernel.
#[inline(never)]
fn is_esp<P: Packet>(packet: &P, outer: &Headers) -> bool {
    packet.view(opaque(outer.ip.payload_at + size_of::<UdpHeader>())) != Some(&VxlanHeader::FIRST_WORD)
}

#[inline(always)]
fn vni<P: Packet>(packet: &P, outer: &Headers) -> Result<u32, DropReason> {
    // RFC 7348 section 5: the I flag must be set.
    packet
        .at::<VxlanHeader>(opaque(outer.ip.payload_at + size_of::<UdpHeader>()))?
        .valid_vni()
        .ok_or(DropReason::Malformed)
}

#[inline(always)]
fn outer_len(outer: &Headers) -> usize {
    // The mask changes nothing. It is a bound that the verifier of Linux 6.1 keeps when the value passes through the stack.
    opaque(outer.ip.payload_at + size_of::<UdpHeader>() + size_of::<VxlanHeader>()) & 0x3ff
}

/// Whether the frame is for another VXLAN device on the same port. Docker's Swarm uses the same VNIs, so the inner destination decides.
#[inline(never)]
pub(crate) fn is_foreign<P: Packet>(packet: &P, config: &NodeConfig, outer: &Headers) -> bool {
    let Ok(vni) = vni(packet, outer) else { return false };
    let Some(to) = packet.view::<Mac>(outer_len(outer)) else { return true };
    if vni == config.ingress_vni || vni == esp::encrypted_ingress(config.ingress_vni) {
        return maps::vtep(outer.ip.src).is_none();
    }
    // A probe of `meshctl doctor` has no destination.
    *to != Mac::ZERO && maps::endpoint(vni, *to).is_none()
}

/// Validates the tunnel, decapsulates the frame and decides about it.
#[inline(always)]
pub(crate) fn decide<P: Packet>(
    packet: &mut P,
    config: &NodeConfig,
    ctx: &mut PacketContext,
) -> Result<(), DropReason> {
    ctx.headers.vni = vni(packet, &ctx.headers)?;
    check_network(packet, config, ctx)?;
    ctx.decision.operands.node = ctx.lookups.vtep(ctx.headers.ip.src).ok_or(DropReason::UnknownVtep)? as u16;
    let sender = maps::node(ctx.decision.operands.node.into()).ok_or(DropReason::UnknownVtep)?;
    if !vxlan::is_accepted(packet, sender) {
        return refuse::<P>(sender, &ctx.headers);
    }
    let (vni, outer_len) = (ctx.headers.vni, outer_len(&ctx.headers));
    let is_ingress = vni == config.ingress_vni;
    match ctx.headers.parse(packet, outer_len) {
        Err(DropReason::UnknownProtocol) => {
            lookup_task::<P>(ctx)?;
            if is_closed(&ctx.headers) {
                return Err(DropReason::UnknownProtocol);
            }
            // The skb keeps the protocol of the tunnel, until the veth reads that of the frame.
            ctx.decision.action.output = output::REDIRECT;
            return if is_ingress { Err(DropReason::NotPublished) } else { packet.decap(black_box(outer_len)) };
        }
        parsed => parsed?,
    }
    let is_reply = is_ingress && ctx.headers.eth.dst == Mac::ROUTER;
    if P::IS_XDP && (is_reply || parse::needs_tc(packet, &ctx.headers.ip)) {
        // To GRO and `underlay_bulk`.
        ctx.decision.depends_on(Dependency::network(vni), Dependency::NODE);
        return Ok(());
    }
    ecn::decapsulate(packet, outer_len)?;
    if ctx.headers.eth.dst.is_group() {
        return Err(DropReason::GroupTraffic);
    }
    // Checked anew: the verifier of Linux 6.1 forgets the bound on the way through the stack.
    packet.decap(black_box(outer_len))?;
    ctx.headers.ip.payload_at -= outer_len;
    if is_reply {
        return if ctx.headers.ip.proto == proto::PROBE { probe(packet, ctx) } else { to_client(packet, config, ctx) };
    }
    // A frame for a task that is not here is never balanced anew: two nodes with different views would loop it.
    if lookup_task::<P>(ctx).is_err() {
        (ctx.task.addr, ctx.task.backend) = (Addr::ZERO, 0);
    } else if !is_ingress && (ctx.headers.ip.dst == ctx.task.addr || ctx.headers.ip.dst == ctx.task.mac.link_local()) {
        ctx.decision.depends_on(Dependency::task(ctx.task.mac), Dependency::NODE);
        if !P::IS_XDP && ctx.headers.ip.fragment {
            open_fragment(packet, &mut ctx.headers);
        }
        local_delivery::end_service_flow(packet, &ctx.headers, ctx.task.ifindex);
        from_task(packet, ctx);
        return Ok(());
    }
    to_service(packet, config, ctx)
}

/// Drops a frame that `sender` cannot have sent, or passes it on: the interface that leads there may be above this one, as a bridge is.
#[inline(always)]
fn refuse<P: Packet>(sender: &Node, outer: &Headers) -> Result<(), DropReason> {
    if sender.flags & peer_flag::REQUIRES_ESP != 0 {
        return Err(DropReason::NotEncrypted);
    }
    let is_above = sender.source_mac != Mac::ZERO && outer.eth.dst == sender.source_mac;
    if P::IS_XDP || is_above { Ok(()) } else { Err(DropReason::WrongInterface) }
}

/// Sends another node's tunnel probe back, or records the echo of this node's own. Only an echo has the router's address as source, and
/// its first byte has the [`peer_flag`]s of its sender. That of an encrypted probe is encrypted.
#[inline(never)]
fn probe<P: Packet>(packet: &mut P, ctx: &mut PacketContext) -> Result<(), DropReason> {
    let PacketContext { headers, decision, .. } = ctx;
    let (node, flags_at) = (u32::from(decision.operands.node), opaque(headers.ip.payload_at));
    if headers.eth.src == Mac::ROUTER {
        let [flags] = packet.read_or_truncated::<[u8; 1]>(flags_at)?;
        let peer = if u32::from(flags) & peer_flag::SENDS_ESP == 0 { 0 } else { echo::PEER_ENCRYPTS };
        let encrypted = if packet.is_decrypted() { echo::ENCRYPTED | peer } else { 0 };
        sightings::echoed(&headers.ip.dst, echo::RETURNED | encrypted);
        decision.send(output::TO_HOST, CONSUMED);
        return Ok(());
    }
    packet.write(offset_of!(EthHeader, src), &Mac::ROUTER)?;
    packet.write(flags_at, &[maps::node(node).map_or(0, |node| node.flags as u8)])?;
    let encrypt = if packet.is_decrypted() { vxlan::ENCRYPT } else { 0 };
    vxlan::decide(packet, headers.ip.frame_len(), decision, node | encrypt, headers.vni)
}

/// Prepares the check of a packet to a task's own address. ICMP errors and later fragments open nothing.
#[inline(always)]
fn from_task<P: Packet>(packet: &P, ctx: &mut PacketContext) {
    ctx.headers.transport = match parse::transport(packet, &ctx.headers.ip) {
        Ok(Some(transport)) => transport,
        Ok(None) if parse::needs_tc(packet, &ctx.headers.ip) => return,
        // RFC 1858 section 3: the flags may be in the next fragment.
        Ok(None) | Err(_) => Transport { ports: Ports::ZERO, tcp_flags: tcp_flag::SYN },
    };
    ctx.traffic = Traffic::FromNode;
    (ctx.decision.reject_via, ctx.decision.reject_node) = (RejectVia::Tunnel, ctx.decision.operands.node.into());
}

/// Whether a rule protects the inner destination. Its kernel would unwrap an IP packet from a frame with a priority tag.
#[inline(never)]
fn is_closed(headers: &Headers) -> bool {
    maps::endpoint(headers.vni, headers.eth.dst).is_some_and(|task| task.rule != 0 && task.rule & AUDIT == 0)
}

/// Lets the headers of a first fragment describe its packet. Any other stays a fragment.
#[inline(never)]
fn open_fragment<P: Packet>(packet: &P, headers: &mut Headers) {
    headers.ip.fragment = !parse::fragment(packet, parse::ETH_LEN, &mut headers.ip).is_ok_and(|it| it.first);
}

/// Checks that the network of `ctx.headers.vni` is here, and that the sender may send into an encrypted one. The encrypted VNI of the
/// ingress network becomes the plain one.
#[inline(never)]
fn check_network<P: Packet>(packet: &P, config: &NodeConfig, ctx: &mut PacketContext) -> Result<(), DropReason> {
    let vni = ctx.headers.vni;
    if ctx.lookups.network_flags(vni).is_none_or(|flags| flags & network_flag::LOCAL != 0) {
        if vni != esp::encrypted_ingress(config.ingress_vni) {
            return Err(DropReason::UnknownVni);
        }
        ctx.headers.vni = config.ingress_vni;
    }
    if !esp::is_encrypted(vni) {
        return Ok(());
    }
    if !packet.is_decrypted() {
        return Err(DropReason::NotEncrypted);
    }
    if maps::is_esp_sender(&esp::SenderKey::of_network(ctx.headers.ip.src, vni)) {
        Ok(())
    } else {
        Err(DropReason::UnknownVtep)
    }
}

/// Looks up the inner destination into `ctx.task`, and decides to deliver the frame as it is.
#[inline(always)]
fn lookup_task<P: Packet>(ctx: &mut PacketContext) -> Result<(), DropReason> {
    let mac = ctx.headers.eth.dst;
    if mac.is_group() {
        return Err(DropReason::GroupTraffic);
    }
    let endpoint = ctx.lookups.endpoint(ctx.headers.vni, mac);
    let endpoint = endpoint.filter(|endpoint| endpoint.node == Endpoint::LOCAL).ok_or(DropReason::UnknownEndpoint)?;
    let addr = endpoint.addr_of_family(&ctx.headers.ip.dst);
    ctx.task = Task { ifindex: endpoint.ifindex, mac, addr, backend: endpoint.backend, stats_id: 0, port: [0; 2] };
    ctx.decision.count_arrival(if P::IS_XDP { Counter::DecapXdp } else { Counter::DecapTc });
    ctx.decision.send(output::TO_TASK, endpoint.ifindex);
    Ok(())
}

/// A packet to a service, for which the ingress node selected `ctx.task`. If the task is gone, the client is rejected.
#[inline(always)]
fn to_service<P: Packet>(packet: &mut P, config: &NodeConfig, ctx: &mut PacketContext) -> Result<(), DropReason> {
    let is_published = ctx.headers.vni == config.ingress_vni;
    let found = l4_ports::resolve(packet, &mut ctx.headers).and_then(
        #[inline(always)]
        |()| {
            let Headers { ip, vni, transport, .. } = &ctx.headers;
            let key = if is_published {
                ServiceKey::forwarded(*vni, &ip.dst, ip.proto, transport.ports.dst)
            } else {
                ServiceKey::vip(*vni, ip.dst)
            };
            let is_known =
                lb::lookup_service(ctx, &key) || !P::IS_XDP && !is_published && substitution::is_accepted(ctx);
            if is_known { Ok(()) } else { Err(DropReason::UnknownService) }
        },
    );
    if let Err(reason) = found {
        let is_gone = ctx.task.addr == Addr::ZERO && reason != DropReason::Truncated;
        return Err(if is_gone { DropReason::UnknownEndpoint } else { reason });
    }
    if ctx.frontend.has(service_flag::ENCRYPTED) && !packet.is_decrypted() {
        return Err(DropReason::NotEncrypted);
    }
    ctx.traffic = if is_published { Traffic::FromClient } else { Traffic::FromNode };
    let (mut ingress, mut node) = (0, ctx.decision.operands.node.into());
    let backend = maps::backend(ctx.task.backend);
    ctx.task.stats_id = backend.map_or(0, |backend| backend.stats_id);
    if is_published {
        // The ingress network is not authenticated, so the ingress node's checks are repeated.
        if backend.is_some_and(|backend| backend.service != 0 && backend.service != ctx.frontend.service.stats_id) {
            return Err(DropReason::NotPublished);
        }
        lb::check_acl(ctx)?;
        if !P::IS_XDP
            && ctx.task.addr == Addr::ZERO
            && let Some(relayed) = lb::relay(packet, ctx)
        {
            return relayed;
        }
        let is_dsr = ctx.frontend.has(service_flag::DSR) && !is_from_node(ctx);
        ingress = state::PUBLISHED | if is_dsr { state::DSR } else { 0 };
        // A packet for the previous backend comes from a third node. Its destination names the ingress node.
        node = ctx.lookups.vtep(ctx.headers.ip.dst).unwrap_or(node);
    }
    (ctx.frontend.ingress, ctx.frontend.reply_route) = (ingress, ReplyRoute::to_node(node));
    (ctx.decision.reject_via, ctx.decision.reject_node) = (RejectVia::Tunnel, ctx.frontend.tunnel_to(node));
    lb::accept(ctx)
}

/// Whether the client is a process of a node. Its kernel would drop a direct reply from one of its own addresses.
#[inline(never)]
fn is_from_node(ctx: &mut PacketContext) -> bool {
    let client = ctx.headers.ip.src;
    client == ctx.headers.ip.dst || maps::is_local(client) || ctx.lookups.vtep(client).is_some()
}

/// A remote backend's reply to a client of this node. Its source must be a port that is published here.
#[inline(always)]
fn to_client<P: Packet>(packet: &mut P, config: &NodeConfig, ctx: &mut PacketContext) -> Result<(), DropReason> {
    let resolved = l4_ports::resolve(packet, &mut ctx.headers);
    let PacketContext { headers, decision, lookups, .. } = ctx;
    let ip = &headers.ip;
    // A later fragment has no port to check, and is useless without the first.
    if !ip.fragment {
        if let Err(DropReason::Truncated) = resolved {
            return resolved;
        }
        let key = ServiceKey::published(ip.src, ip.proto, headers.transport.ports.src);
        if resolved.is_err() || headers.is_third_party_error() {
            return Err(DropReason::SpoofedReply);
        }
        let service = lookups.service(&key).ok_or(DropReason::SpoofedReply)?;
        if service.flags & service_flag::ENCRYPTED != 0 && !packet.is_decrypted() {
            return Err(DropReason::NotEncrypted);
        }
        if config.is_vxlan_port(ip.proto, headers.transport.ports.dst) {
            return Err(DropReason::Nested);
        }
        decision.depends_on(Dependency::service(&key), Dependency::ROUTES);
        let encrypt = if service.flags & service_flag::ENCRYPTED == 0 { 0 } else { vxlan::ENCRYPT };
        (decision.reject_via, decision.reject_node) = (RejectVia::Tunnel, u32::from(decision.operands.node) | encrypt);
    }
    decision.count_departure(Counter::ReplyForwarded);
    // Local clients use the frontend's address as their own.
    if ip.dst == ip.src {
        // Linux never lowers the path MTU of an open IPv4 socket to the address of one of its cards. A masqueraded client has another route.
        if ip.dst.is_v4() && !config.is_snat_port(headers.transport.ports.dst) {
            decision.mss_node = mss::NARROWEST;
        }
        decision.send(output::TO_HOST, MARK);
        return Ok(());
    }
    routing::to_peer(decision, &ip.src, &ip.dst, 0, false)
}
