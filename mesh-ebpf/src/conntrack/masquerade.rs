//! Source NAT to an address and port of this node: for egress of tasks, and for host processes that reach a service from 127.0.0.1.
//!
//! A flow has two entries in `FLOWS`. The internal one maps the owner's packets to the SNAT port; the external one, with interface 0,
//! maps replies to the owner. A port is allocated once per peer. A third entry gives a UDP socket the same port for all its peers
//! (RFC 4787 REQ-1). `mesh_common::snat` names the candidates for a port, and ranks them. A datagram from the target of a published port
//! gets that port instead.

use core::ffi::c_void;

use aya_ebpf::bindings::__sk_buff;
use mesh_common::addr::Addr;
use mesh_common::cache::Dependency;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::flow::{self, Flow, FlowKey, state};
use mesh_common::flow_view::{Owner, ReplyRoute};
use mesh_common::header::{Ports, TcpHeader, proto, tcp_flag};
use mesh_common::node::{LOOPBACK, UNUSABLE_PORT};
use mesh_common::parse::Bytes as _;
use mesh_common::route::{Route, scope};
use mesh_common::snat::{self, Census, Kinship, Recipient, SourcePortOwner, Stamp, rank};

use super::flow_set::{FlowEntry, FlowSetRef};
use super::sockets;
use crate::conntrack::{self, Direction};
use crate::decision::{Decision, op};
use crate::kernel::{bpf, maps};
use crate::packet::headers::Headers;
use crate::packet::{Packet as _, TcPacket};

/// The search for a new flow's port.
struct PortSearch {
    peer: Addr,
    /// The flow's owner.
    ifindex: u32,
    stamp: Stamp,
    census: Census,
    /// The [`rank`] of the best candidate so far, and that candidate.
    rank: u32,
    port: [u8; 2],
}

/// Finds the source address and interface of a task's egress flow.
#[inline(never)]
pub(crate) fn egress_route(headers: &Headers, flow: &mut FlowEntry) -> Result<(), DropReason> {
    let dst = headers.ip.dst;
    if maps::is_internal(headers.vni) {
        return Err(DropReason::Internal);
    }
    if !dst.is_of_one_host() {
        return Err(DropReason::NoRoute);
    }
    if maps::is_local(dst) {
        // Like a host process, it uses the destination as source.
        (flow.orig_dst, flow.detail) = (dst, ReplyRoute::by_interface(LOOPBACK).into());
        return Ok(());
    }
    if maps::scoped_route(scope::network(headers.vni), &dst).is_some() {
        return Err(DropReason::OtherNetwork);
    }
    let route = maps::route(&dst).ok_or(DropReason::NoRoute)?;
    if route.ifindex == 0 || route.source.addr() == Addr::ZERO {
        return Err(DropReason::NoRoute);
    }
    (flow.orig_dst, flow.detail) = (route.source.addr(), ReplyRoute::by_interface(route.ifindex).into());
    Ok(())
}

/// Allocates a port for a new flow from behind `ifindex` to `peer`, and creates its entries. `flow` has its address and interface,
/// and the port of an earlier flow from the same source port, or port 0.
#[inline(always)]
pub(crate) fn allocate_port(
    packet: &TcPacket,
    headers: &Headers,
    flow: &mut FlowEntry,
    peer: &Addr,
    ifindex: u32,
) -> Result<(), DropReason> {
    if headers.is_midstream() {
        return Err(DropReason::UnknownFlow);
    }
    let published = published_port(headers, flow, ifindex);
    if published == 0 {
        let is_mapped = prefer_port(headers, flow, ifindex);
        if !find_port(packet, headers, flow, peer, ifindex) {
            remove_internal(headers, peer, ifindex);
            return Err(DropReason::PortsExhausted);
        }
        if !is_mapped && headers.ip.proto == proto::UDP {
            insert_mapping(headers, flow, ifindex);
        }
    } else {
        (flow.orig_port, flow.backend) = ((published as u16).to_ne_bytes(), Stamp::REQUEST.0);
    }
    flow.state = state::PUBLISHED | state::EGRESS;
    insert_external(headers, flow, peer, ifindex);
    insert_internal(headers, flow, peer, ifindex);
    maps::count(Counter::Masqueraded);
    Ok(())
}

/// The published port from which a task's datagram leaves, in packet order. It is 0 if there is none at the flow's address, or while
/// another task has it towards this peer.
#[inline(never)]
#[unsafe(no_mangle)]
#[expect(unsafe_code, reason = "a global function, which the verifier checks once and not at each call")]
extern "C" fn published_port(headers: *const Headers, flow: *const FlowEntry, ifindex: u32) -> u32 {
    // SAFETY: the caller's references, which the verifier takes for pointers that may be null.
    let (Some(headers), Some(flow)) = (unsafe { (headers.as_ref(), flow.as_ref()) }) else { return 0 };
    if headers.ip.proto != proto::UDP || flow.reply_route().interface() == LOOPBACK {
        return 0;
    }
    let Ports { src, dst } = headers.transport.ports;
    let Some(port) = maps::source_port(ifindex, src).filter(|it| maps::is_udp_published(&flow.orig_dst, *it)) else {
        return 0;
    };
    let key = FlowKey { client: headers.ip.dst, ifindex: 0, client_port: dst, backend_port: port, proto: proto::UDP };
    let Some((set, way)) = conntrack::locate(&key) else { return 0 };
    let owner = Owner::from(set.peek(way).detail).ifindex;
    let is_free = way == 0 || owner == ifindex || holder(set.peek(way)).has_ended() || is_gone(owner);
    if is_free { u16::from_ne_bytes(port).into() } else { 0 }
}

/// The key of the external entry. An ICMP echo has one identifier for both ends.
#[inline(always)]
fn external_key(headers: &Headers, flow: &FlowEntry, peer: &Addr) -> FlowKey {
    let client_port = if headers.has_ports() { headers.transport.ports.dst } else { flow.orig_port };
    FlowKey { client: *peer, ifindex: 0, client_port, backend_port: flow.orig_port, proto: headers.ip.proto }
}

/// Sets the port to try first; true if the socket is already mapped to it.
#[inline(never)]
fn prefer_port(headers: &Headers, flow: &mut FlowEntry, ifindex: u32) -> bool {
    let Ok(config) = maps::node_config() else { return false };
    let own = headers.transport.ports.src;
    if !config.is_in_snat_range(flow.orig_port) {
        flow.orig_port = config.derived_snat_port(own, ifindex);
    }
    if headers.ip.proto != proto::UDP {
        return false;
    }
    let Some(mapping) = conntrack::lookup(&FlowKey::mapping(headers.ip.src, own, ifindex)) else { return false };
    if !config.is_in_snat_range(mapping.orig_port) {
        return false;
    }
    flow.orig_port = mapping.orig_port;
    true
}

/// Sets a port that neither another flow to the peer nor a socket of the host needs, and the flow's stamp; false if none is found.
#[inline(always)]
fn find_port(packet: &TcPacket, headers: &Headers, flow: &mut FlowEntry, peer: &Addr, ifindex: u32) -> bool {
    const OPTIONS_AT: usize = size_of::<TcpHeader>() + 4;
    let options = packet.view(bpf::opaque(headers.ip.payload_at.wrapping_add(OPTIONS_AT))).copied().unwrap_or([0; 8]);
    let stamp = if headers.is_tcp() { Stamp::of_syn(headers.tcp_sequence, options) } else { Stamp::REQUEST };
    let mut search =
        PortSearch { peer: *peer, ifindex, stamp, census: Census::default(), rank: rank::TAKEN, port: [0; 2] };
    let mut tries = 1..bpf::opaque(snat::MAX_TRIES as usize + 1);
    tries.any(|tried| try_port(packet.context().cast(), headers, flow, &mut search, tried as u32) != 0);
    let stamp = if search.rank == rank::RETRY { search.stamp.retry() } else { search.stamp };
    (flow.orig_port, flow.backend) = (search.port, stamp.0);
    if search.rank != rank::TAKEN && search.rank < rank::FREE && !headers.is_tcp() {
        maps::count(Counter::PortReclaimed);
    }
    search.rank != rank::TAKEN
}

/// Ranks the port of `flow`, which is candidate number `tried`. Returns 1 if the search is over, and else sets the next one.
#[inline(never)]
#[unsafe(no_mangle)]
#[expect(unsafe_code, reason = "a global function, which the verifier checks once and not for each attempt")]
extern "C" fn try_port(
    skb: *mut __sk_buff,
    headers: *const Headers,
    flow: *mut FlowEntry,
    search: *mut PortSearch,
    tried: u32,
) -> usize {
    // SAFETY: the caller's references, which the verifier takes for pointers that may be null.
    let (Some(headers), Some(flow), Some(search)) = (unsafe { (headers.as_ref(), flow.as_mut(), search.as_mut()) })
    else {
        return 1;
    };
    let rank = rank_port(headers, flow, search, tried);
    if rank > search.rank
        && flow.orig_port != UNUSABLE_PORT.to_be_bytes()
        && !sockets::would_receive(skb.cast(), &flow.orig_dst, &external_key(headers, flow, &search.peer))
    {
        (search.rank, search.port) = (rank, flow.orig_port);
    }
    let Ok(config) = maps::node_config() else { return 1 };
    if search.rank >= if tried < snat::PREFERRED_TRIES { rank::FREE } else { rank::USABLE } {
        return 1;
    }
    flow.orig_port = config.next_snat_port(tried, bpf::random(), search.ifindex);
    0
}

#[inline(never)]
fn rank_port(headers: &Headers, flow: &FlowEntry, search: &mut PortSearch, tried: u32) -> u32 {
    let Some((set, way)) = conntrack::locate(&external_key(headers, flow, &search.peer)) else { return rank::TAKEN };
    if way == 0 {
        return rank::FREE;
    }
    let (last, headers) = (set.peek(way), bpf::reload(headers));
    let owner = Owner::from(last.detail).ifindex;
    let kinship = match search.census.meet(search.ifindex, owner, tried) {
        Kinship::SameTask if last.orig_dst == headers.ip.src && last.orig_port == headers.transport.ports.src => {
            Kinship::SameSocket
        }
        Kinship::SameTask => Kinship::SameTask,
        _ if is_gone(owner) => Kinship::Orphan,
        other => other,
    };
    holder(last).rank(kinship, search.stamp)
}

#[inline(always)]
fn holder(external: &Flow) -> SourcePortOwner {
    let idle = bpf::seconds_since(external.last_seen);
    SourcePortOwner { proto: external.proto, state: external.state, idle, stamp: Stamp(external.backend) }
}

#[inline(always)]
fn is_gone(owner: u32) -> bool {
    owner != LOOPBACK && maps::link(owner).is_none()
}

/// The entry of an earlier flow would let the next packet of this tick use the port that it has lost.
#[inline(never)]
fn remove_internal(headers: &Headers, peer: &Addr, ifindex: u32) {
    if let Some((set, way @ 1..)) = conntrack::locate(&headers.key_towards(*peer, ifindex)) {
        conntrack::remove(&set, way);
    }
}

#[inline(never)]
fn insert_mapping(headers: &Headers, flow: &FlowEntry, ifindex: u32) {
    let key = FlowKey::mapping(headers.ip.src, headers.transport.ports.src, ifindex);
    conntrack::create(
        &key,
        #[inline(always)]
        || Flow { orig_port: flow.orig_port, ..conntrack::new_flow(&key) },
    );
}

#[inline(never)]
fn insert_external(headers: &Headers, flow: &FlowEntry, peer: &Addr, ifindex: u32) {
    let key = external_key(headers, flow, peer);
    let entry = || Flow {
        orig_dst: headers.ip.src,
        orig_port: headers.transport.ports.src,
        state: state::EGRESS,
        detail: Owner { ifindex }.into(),
        backend: flow.backend,
        ..conntrack::new_flow(&key)
    };
    if conntrack::create(&key, entry) {
        maps::count(Counter::FlowNew);
    }
}

#[inline(never)]
fn insert_internal(headers: &Headers, flow: &FlowEntry, peer: &Addr, ifindex: u32) {
    let key = headers.key_towards(*peer, ifindex);
    let entry = || {
        let FlowEntry { orig_dst, orig_port, state, detail, .. } = *flow;
        Flow { orig_dst, orig_port, state, detail, ..conntrack::new_flow(&key) }
    };
    if conntrack::create(&key, entry) {
        maps::count(Counter::FlowNew);
    }
}

/// Whether the flow's other entry must be updated too. Both age together, so that neither is evicted first.
#[inline(always)]
fn needs_refresh(headers: &Headers, flow: &FlowEntry) -> bool {
    headers.transport.tcp_flags & (tcp_flag::FIN | tcp_flag::RST) != 0 || flow.last_seen != bpf::tick()
}

/// Records the owner's packet in the external entry; false if the flow has lost its port.
#[inline(always)]
pub(crate) fn owns_port(headers: &Headers, flow: &FlowEntry, peer: &Addr, ifindex: u32) -> bool {
    !headers.is_syn() && !needs_refresh(headers, flow)
        || has_due_port(headers, flow, ifindex) && refresh_external(headers, flow, peer)
}

/// Whether the flow would still get a port of the kind that it has.
#[inline(always)]
fn has_due_port(headers: &Headers, flow: &FlowEntry, ifindex: u32) -> bool {
    let Ok(config) = maps::node_config() else { return false };
    match published_port(headers, flow, ifindex) {
        0 => config.is_in_snat_range(flow.orig_port) || headers.is_tcp() && config.is_snat_port(flow.orig_port),
        published => published == u16::from_ne_bytes(flow.orig_port).into(),
    }
}

/// Datagrams follow a changed route. A connection cannot change its address, and ends when that is gone for good.
#[inline(always)]
fn is_route_current(headers: &Headers, flow: &FlowEntry, peer: &Addr) -> bool {
    if flow.reply_route().interface() == LOOPBACK {
        return true;
    }
    if headers.is_tcp() {
        return maps::local_flags(&flow.orig_dst).is_some();
    }
    let is_same =
        |route: &Route| route.ifindex == flow.reply_route().interface() && route.source.addr() == flow.orig_dst;
    maps::route(peer).is_some_and(is_same) && !maps::is_local(*peer)
}

#[inline(never)]
fn refresh_external(headers: &Headers, flow: &FlowEntry, peer: &Addr) -> bool {
    if !is_route_current(headers, flow, peer) {
        return false;
    }
    let Some((set, way)) = conntrack::locate(&external_key(headers, flow, peer)) else { return false };
    let is_own = |it: &FlowEntry| it.orig_dst == headers.ip.src && it.orig_port == headers.transport.ports.src;
    // A late FIN or reset must not close the flow that has the port by now.
    let Some(external) = set.read(way).filter(is_own) else { return false };
    let mut bits = external.state | conntrack::state_bits(Direction::Original, headers.transport.tcp_flags);
    if !headers.is_tcp() {
        set.set_backend(way, holder(set.peek(way)).stamp_after_request().0);
    } else if headers.is_syn() && holder(set.peek(way)).is_refused() {
        bits |= state::RESET;
    }
    record(set, way, &external, bits);
    // A SYN on a closed flow allocates its port anew: the flow would stay closed, and its port free for others.
    !(headers.is_syn() && flow::is_closed(bits))
}

/// Records a packet in an external entry.
#[inline(always)]
fn record(set: FlowSetRef, way: usize, external: &FlowEntry, bits: u8) {
    conntrack::refresh(&set, way, external, bits);
    if let seconds @ 1.. = SourcePortOwner::linger_seconds(set.peek(way).proto, bits) {
        set.linger(way, bpf::ticks(seconds));
    }
}

/// The key of the external entry of a packet to a SNAT port.
#[inline(always)]
fn reply_key(headers: &Headers) -> FlowKey {
    let (ip, ports) = (&headers.ip, headers.transport.ports);
    FlowKey { client: ip.src, ifindex: 0, client_port: ports.src, backend_port: ports.dst, proto: ip.proto }
}

/// Whether a flow holds the SNAT port of this packet. [`find_port`] does not look for a socket on such a port.
#[inline(always)]
pub(crate) fn expects_reply(headers: &Headers) -> bool {
    let Some((set, way @ 1..)) = conntrack::locate(&reply_key(headers)) else { return false };
    !holder(set.peek(way)).has_ended() && !is_gone(Owner::from(set.peek(way).detail).ifindex)
}

/// Looks up the external entry of a packet to a SNAT port into `flow`. `packet` is the program's context.
#[inline(never)]
pub(crate) fn lookup_reply(
    packet: *mut c_void,
    headers: &Headers,
    flow: &mut FlowEntry,
    decision: &mut Decision,
) -> bool {
    let Some((set, way)) = conntrack::locate(&reply_key(headers)) else { return false };
    let Some(found) = set.read(way) else { return false };
    *flow = found;
    let (headers, flow) = (bpf::reload(headers), bpf::reload(flow));
    match holder(set.peek(way)).recipient(headers.transport.tcp_flags) {
        Recipient::Host => {
            conntrack::remove(&set, way);
            return false;
        }
        // The service's other tasks get the peers of one that has spoken first and is gone.
        Recipient::BoundSocket | Recipient::Owner if is_of_replaced_task(headers, flow) => {
            conntrack::remove(&set, way);
            return false;
        }
        // The socket on a published port only reserves it.
        Recipient::BoundSocket
            if !maps::is_udp_published(&headers.ip.dst, headers.transport.ports.dst)
                && sockets::has_udp_socket(packet, headers) =>
        {
            // The next datagram may be for the owner again.
            decision.set_transient();
            return false;
        }
        Recipient::BoundSocket | Recipient::Owner => {}
    }
    // An ICMP error does not count as a reply.
    let direction = if headers.is_icmp_error() { Direction::Original } else { Direction::Reply };
    if !headers.is_tcp() && direction == Direction::Reply {
        set.set_backend(way, Stamp(flow.backend).answered().0);
    }
    record(set, way, flow, flow.state | conntrack::state_bits(direction, headers.transport.tcp_flags));
    true
}

#[inline(always)]
fn is_of_replaced_task(headers: &Headers, external: &FlowEntry) -> bool {
    headers.ip.proto == proto::UDP
        && is_gone(Owner::from(external.detail).ifindex)
        && maps::is_udp_published(&headers.ip.dst, headers.transport.ports.dst)
}

/// Decides to return a reply or ICMP error to the owner of the external entry `flow`.
#[inline(never)]
pub(crate) fn reverse_snat(headers: &Headers, flow: &FlowEntry, decision: &mut Decision) -> Result<(), DropReason> {
    if !headers.is_icmp_error() {
        decision.count_arrival(Counter::Unmasqueraded);
        if needs_refresh(headers, flow) {
            refresh_internal(headers, flow);
        }
    }
    // The next datagram may be for a socket of the host.
    if !headers.is_tcp() && !Stamp(flow.backend).is_stream() {
        decision.set_transient();
    }
    decision.translate(op::DNAT, flow.orig_dst, flow.orig_port);
    let owner = Owner::from(flow.detail).ifindex;
    if owner != LOOPBACK {
        let link = maps::link(owner).ok_or(DropReason::UnknownLink)?;
        decision.route_to_task(owner, link.mac);
        decision.depends_on(Dependency::link(owner), Dependency::NODE);
    } else if flow.orig_dst.is_loopback() {
        // The client connected to the same loopback address.
        decision.translate_peer_addr(flow.orig_dst);
    }
    Ok(())
}

#[inline(always)]
fn refresh_internal(headers: &Headers, flow: &FlowEntry) {
    let key = FlowKey {
        client: headers.ip.src,
        ifindex: Owner::from(flow.detail).ifindex,
        client_port: if headers.has_ports() { headers.transport.ports.src } else { flow.orig_port },
        backend_port: flow.orig_port,
        proto: headers.ip.proto,
    };
    conntrack::update(&key, Direction::Original, headers.transport.tcp_flags);
}
