//! Source NAT to an address and port of this node: for egress of tasks, and for host processes that reach a service from 127.0.0.1.
//!
//! A flow has two entries in `FLOWS`. The internal one maps the owner's packets to the SNAT port; the external one, with interface 0,
//! maps replies to the owner. A port is allocated once per peer. A third entry gives a UDP socket the same port for all its peers
//! (RFC 4787 REQ-1). Each task has reserved ports, so that another cannot use up all ports to a common peer.

use core::ffi::c_void;

use aya_ebpf::bindings::__sk_buff;
use mesh_common::addr::Addr;
use mesh_common::cache::Dependency;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::flow::{self, Flow, FlowKey, state};
use mesh_common::flow_view::{Owner, ReplyRoute};
use mesh_common::header::{proto, tcp_flag};
use mesh_common::node::{LOOPBACK, UNUSABLE_PORT};
use mesh_common::route::{Route, scope};

use super::flow_set::FlowEntry;
use super::sockets;
use crate::conntrack::{self, Direction};
use crate::decision::{Decision, op};
use crate::kernel::{bpf, maps};
use crate::packet::headers::Headers;

/// Common ports tried for one packet.
const COMMON_TRIES: usize = 32;
/// Then the task's reserved ports are tried. If none is free the packet is rejected, and the next one tries others.
const MAX_TRIES: usize = COMMON_TRIES + 24;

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
        return Err(DropReason::ForeignNetwork);
    }
    let route = maps::route(&dst).ok_or(DropReason::NoRoute)?;
    if route.ifindex == 0 || route.source.addr() == Addr::ZERO {
        return Err(DropReason::NoRoute);
    }
    (flow.orig_dst, flow.detail) = (route.source.addr(), ReplyRoute::by_interface(route.ifindex).into());
    Ok(())
}

/// Allocates a port for a new flow from behind `ifindex` to `peer`, and creates its entries. `flow` has its address and interface,
/// and the port of an earlier flow from the same source port, or 0.
#[inline(always)]
pub(crate) fn allocate_port(
    skb: *mut c_void,
    headers: &Headers,
    flow: &mut FlowEntry,
    peer: &Addr,
    ifindex: u32,
) -> Result<(), DropReason> {
    if headers.is_midstream() {
        return Err(DropReason::UnknownFlow);
    }
    let is_mapped = prefer_port(headers, flow, ifindex);
    if !find_port(skb, headers, flow, peer, ifindex) {
        return Err(DropReason::PortsExhausted);
    }
    if !is_mapped && headers.ip.proto == proto::UDP {
        insert_mapping(headers, flow, ifindex);
    }
    flow.state = state::PUBLISHED | state::EGRESS;
    insert_external(headers, flow, peer, ifindex);
    insert_internal(headers, flow, peer, ifindex);
    maps::count(Counter::Masqueraded);
    Ok(())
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
    if headers.ip.proto != proto::UDP {
        // A peer that still has a connection to this port answers a SYN with an ACK. The task resets that connection and sends its SYN
        // again (RFC 9293 section 3.5.1), which succeeds only from the same port.
        if !config.is_snat_port(flow.orig_port) {
            flow.orig_port = config.snat_port(bpf::random());
        }
        return false;
    }
    let key = FlowKey::mapping(headers.ip.src, headers.transport.ports.src, ifindex);
    // Derived from the socket, so that most sockets keep their port when the mapping is evicted.
    flow.orig_port = config.snat_port(key.hash());
    let Some(mapping) = conntrack::lookup(&key) else { return false };
    if !config.is_snat_port(mapping.orig_port) {
        return false;
    }
    flow.orig_port = mapping.orig_port;
    true
}

/// Sets a port that neither another flow to the peer nor a socket of the host uses; false if none is found.
#[inline(always)]
fn find_port(skb: *mut c_void, headers: &Headers, flow: &mut FlowEntry, peer: &Addr, ifindex: u32) -> bool {
    let attempt = |tried: usize| (tried as u64) << 32 | u64::from(ifindex);
    (1..bpf::opaque(MAX_TRIES + 1)).any(|tried| try_port(skb.cast(), headers, flow, peer, attempt(tried)) != 0)
}

/// 1 if the port of `flow` is free; else sets the next one to try. `attempt` has its number above the owner's interface.
#[inline(never)]
#[unsafe(no_mangle)]
#[expect(unsafe_code, reason = "a global function, which the verifier checks once and not for each attempt")]
extern "C" fn try_port(
    skb: *mut __sk_buff,
    headers: *const Headers,
    flow: *mut FlowEntry,
    peer: *const Addr,
    attempt: u64,
) -> usize {
    // SAFETY: the caller's references, which the verifier takes for pointers that may be null.
    let (Some(headers), Some(flow), Some(peer)) = (unsafe { (headers.as_ref(), flow.as_mut(), peer.as_ref()) }) else {
        return 0;
    };
    let key = external_key(headers, flow, peer);
    let [high, low, rest] = key.words();
    if is_port_free(high, low, rest, key.proto.into()) != 0 && !sockets::would_receive(skb.cast(), &flow.orig_dst, &key)
    {
        return 1;
    }
    let Ok(config) = maps::node_config() else { return 0 };
    let (random, tried, ifindex) = (bpf::random(), (attempt >> 32) as usize, attempt as u32);
    flow.orig_port =
        if tried < COMMON_TRIES { config.snat_port(random) } else { config.reserved_snat_port(random, ifindex) };
    0
}

/// 1 if the external entry with these [`FlowKey::words`] is absent, has ended or has lost its task, else 0.
#[inline(never)]
#[unsafe(no_mangle)]
#[expect(unsafe_code, reason = "a global function, which the verifier checks once and not at each call")]
extern "C" fn is_port_free(high: u64, low: u64, rest: u64, proto: u32) -> usize {
    let key = FlowKey::from_words([high, low, rest], proto as u8);
    if key.backend_port == UNUSABLE_PORT.to_be_bytes() {
        return 0;
    }
    let Some((set, way)) = conntrack::locate(&key) else { return 0 };
    let Flow { state, last_seen, detail, .. } = *set.peek(way);
    let owner = Owner::from(detail).ifindex;
    let has_ended = way == 0 || flow::is_port_reusable(key.proto, state, last_seen, bpf::tick());
    usize::from(has_ended || owner != LOOPBACK && maps::link(owner).is_none())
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
///
/// A SYN on a closed flow allocates its port anew: the flow would stay closed, and its port free for others.
#[inline(always)]
pub(crate) fn owns_port(headers: &Headers, flow: &FlowEntry, peer: &Addr) -> bool {
    let is_reopened = headers.is_syn() && flow::is_closed(flow.state);
    !is_reopened && (!needs_refresh(headers, flow) || refresh_external(headers, flow, peer))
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
    let other = conntrack::update(&external_key(headers, flow, peer), Direction::Original, headers.transport.tcp_flags);
    other.is_some_and(|other| other.orig_dst == headers.ip.src && other.orig_port == headers.transport.ports.src)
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
    let key = reply_key(headers);
    let [high, low, rest] = key.words();
    key.backend_port != UNUSABLE_PORT.to_be_bytes() && is_port_free(high, low, rest, key.proto.into()) == 0
}

/// Looks up the external entry of a packet to a SNAT port into `flow`.
#[inline(never)]
pub(crate) fn lookup_reply(headers: &Headers, flow: &mut FlowEntry) -> bool {
    let key = reply_key(headers);
    // An ICMP error does not count as a reply.
    let direction = if headers.is_icmp_error() { Direction::Original } else { Direction::Reply };
    let Some(found) = conntrack::update(&key, direction, headers.transport.tcp_flags) else { return false };
    *flow = found;
    true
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
