//! Checks a new flow of a task against the rule of its destination, and counts flows, refusals and drops for each pair.
//!
//! A connection is judged by its SYN. Datagrams are judged whenever they take the slow path, unless they are replies.
//! See docs/decisions/0038-access-rules.md.
#![expect(unsafe_code, reason = "global functions, which the verifier checks once, and map elements")]

use aya_ebpf::bindings::{BPF_F_NO_PREALLOC, BPF_NOEXIST};
use aya_ebpf::btf_maps::{HashMap, LruHashMap, PerCpuHashMap};
use aya_ebpf::macros::btf_map;
use mesh_common::access::{
    AUDIT, CallKey, DATAGRAM_TIMEOUT, DatagramKey, OUTSIDE, PairKey, PortKey, PortOwner, RuleKey, UNKNOWN, outcome,
};
use mesh_common::addr::{Addr, Mac};
use mesh_common::drop::DropReason;
use mesh_common::endpoint::Endpoint;
use mesh_common::header::{proto, tcp_flag};
use mesh_common::limits;
use mesh_common::service::AclKey;

use crate::context::{PacketContext, Traffic};
use crate::decision::{Decision, op, output};
use crate::kernel::{bpf, maps};
use crate::packet::headers::Headers;
use crate::report::sightings;

#[btf_map]
static RULES: HashMap<RuleKey, u32, { limits::RULES as usize }, { BPF_F_NO_PREALLOC as usize }> = HashMap::new();
#[btf_map]
static PORT_OWNERS: HashMap<PortKey, PortOwner, { limits::PORT_OWNERS as usize }, { BPF_F_NO_PREALLOC as usize }> =
    HashMap::new();
#[btf_map]
static PAIRS: PerCpuHashMap<PairKey, u64, { limits::PAIRS as usize }> = PerCpuHashMap::new();
/// Apart from `PAIRS`, which a task that calls many addresses would fill.
#[btf_map]
static CALLS: HashMap<CallKey, u8, { limits::CALLS as usize }> = HashMap::new();
/// The second of a flow's last packet, times two, and one more once it is counted as audited.
#[btf_map]
static DATAGRAMS: LruHashMap<DatagramKey, u32, { limits::DATAGRAMS as usize }> = LruHashMap::new();

/// Results of [`check_access`].
const ALLOWED: u32 = 0;
const DENIED: u32 = 1;
const UNVERIFIED: u32 = 2;

/// Checks a packet of a task that may open a flow.
#[inline(always)]
pub(crate) fn check(ctx: &mut PacketContext) -> Result<(), DropReason> {
    let headers = &ctx.headers;
    if !ctx.traffic.is_checked() || headers.is_midstream() || headers.ip.fragment {
        return Ok(());
    }
    // Lets the address escape, so that the compiler knows that the global function may use the context.
    bpf::reload(ctx);
    let result = check_access();
    if result == ALLOWED {
        return Ok(());
    }
    // It is counted as neither sent nor received.
    (ctx.decision.action.counters, ctx.decision.action.ops) = ([0; 2], 0);
    Err(if result == DENIED { DropReason::NotAllowed } else { DropReason::UnknownSender })
}

/// Marks a task's reply if it says that nothing listens. Only the reset of a SYN has the sequence number 0 (RFC 9293 section 3.10.7.1).
#[inline(always)]
pub(crate) fn note_refusal(ctx: &mut PacketContext) {
    let headers = &ctx.headers;
    let is_reset = headers.transport.tcp_flags == tcp_flag::RST | tcp_flag::ACK && headers.tcp_sequence == 0;
    if is_reset || headers.is_icmp_error() && headers.ip.proto == proto::UDP {
        (ctx.traffic, ctx.decision.outcome) = (Traffic::Refusal, outcome::REFUSED);
    }
}

/// Counts a packet that is sent on, if its decision has an outcome.
#[inline(always)]
pub(crate) fn count(decision: &Decision) {
    if decision.outcome != 0 {
        count_pair(decision.outcome.into());
    }
}

#[inline(always)]
pub(crate) fn count_drop(ctx: &PacketContext, reason: DropReason) {
    if ctx.traffic != Traffic::Other {
        count_pair(u32::from(outcome::DROPPED) + reason as u32);
    }
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn check_access() -> u32 {
    let Some(ctx) = PacketContext::current_mut() else { return ALLOWED };
    identify_pair();
    let PairKey { source, destination, .. } = ctx.call.pair;
    if destination <= OUTSIDE {
        return ALLOWED;
    }
    let headers = &ctx.headers;
    let is_datagram = matches!(headers.ip.proto, proto::UDP | proto::ICMP | proto::ICMPV6);
    if is_datagram && matches!(ctx.traffic, Traffic::ToTask | Traffic::FromNode) && is_reply(ctx) {
        return ALLOWED;
    }
    let is_allowed =
        ctx.rule == 0 || source == destination || RULES.get_ptr(RuleKey { rule: ctx.rule, source }).is_some();
    if !is_allowed && ctx.rule & AUDIT == 0 {
        return if source == UNKNOWN && ctx.traffic == Traffic::FromNode { UNVERIFIED } else { DENIED };
    }
    let is_new = if is_datagram { record_datagram(ctx, u32::from(!is_allowed)) } else { ctx.headers.is_tcp() };
    if is_new && source != destination {
        note_dial(ctx);
    }
    // The sender's node counts.
    if is_new && ctx.traffic != Traffic::FromNode {
        ctx.decision.outcome = if is_allowed { outcome::CONNECTED } else { outcome::AUDITED };
    }
    ALLOWED
}

/// Records a connection or UDP flow to the own address of a local task. That of a proxy is recorded with its port.
#[inline(always)]
fn note_dial(ctx: &mut PacketContext) {
    let is_local = ctx.traffic == Traffic::ToTask && ctx.decision.action.output == output::TO_TASK;
    if ctx.headers.has_ports() && (is_local || ctx.traffic == Traffic::FromNode && ctx.headers.ip.dst == ctx.task.addr)
    {
        let sender = ctx.lookups.endpoint(ctx.headers.vni, ctx.headers.eth.src);
        ctx.is_proxied = ctx.headers.is_tcp() && sender.is_some_and(|sender| sender.is_proxy != 0);
        if !ctx.is_proxied {
            sightings::dialled(&destination_mac(ctx));
        }
    }
}

/// Whether the packet's destination has opened its flow.
#[inline(always)]
fn is_reply(ctx: &mut PacketContext) -> bool {
    let (ports, client) = (ctx.headers.transport.ports, destination_mac(ctx));
    let key = &mut ctx.datagram;
    (key.server, key.client, key.proto) = (ctx.call.pair.source, client, ctx.headers.ip.proto.into());
    (key.client_port, key.server_port) = (ports.dst, ports.src);
    let now = bpf::second();
    let Some(state) = live_state(key, now) else { return false };
    *state = now << 1 | *state & 1;
    true
}

/// Returns whether the flow is new, or has just become `audited`.
#[inline(always)]
fn record_datagram(ctx: &mut PacketContext, audited: u32) -> bool {
    let ports = ctx.headers.transport.ports;
    let key = &mut ctx.datagram;
    (key.server, key.client, key.proto) = (ctx.call.pair.destination, ctx.headers.eth.src, ctx.headers.ip.proto.into());
    (key.client_port, key.server_port) = (ports.src, ports.dst);
    let now = bpf::second();
    let Some(state) = live_state(key, now) else {
        #[expect(clippy::needless_borrows_for_generic_args, reason = "a copy would take room on the stack")]
        let _busy = DATAGRAMS.insert(&*key, now << 1 | audited, 0);
        return true;
    };
    core::mem::replace(state, now << 1 | audited) & 1 < audited
}

#[inline(always)]
fn live_state(key: &DatagramKey, now: u32) -> Option<&'static mut u32> {
    // SAFETY: an aligned word of a map element. CPUs that race write about the same time.
    let state = unsafe { &mut *DATAGRAMS.get_ptr_mut(key)? };
    (now.saturating_sub(*state >> 1) < DATAGRAM_TIMEOUT).then_some(state)
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn count_pair(counted: u32) -> u32 {
    let Some(ctx) = PacketContext::current_mut() else { return 0 };
    identify_pair();
    let PairKey { source, destination, .. } = ctx.call.pair;
    // `container` has counted a flow to a published port as one to its service.
    let is_counted = ctx.traffic == Traffic::Masqueraded && destination != OUTSIDE;
    if source <= OUTSIDE && destination <= OUTSIDE || is_counted {
        return 0;
    }
    if ctx.traffic.is_call() && !ctx.headers.is_midstream() {
        record_call(ctx);
    }
    ctx.call.pair.outcome = counted as u8;
    // The firewall's rules name the published port, and not its target.
    if counted == u32::from(outcome::DROPPED) + DropReason::HostFirewall as u32 {
        ctx.call.pair.port = ctx.headers.transport.ports.dst;
    }
    if increment(&ctx.call.pair) {
        return 0;
    }
    // Made first, so that it exists when the table is full.
    let _exists = PAIRS.insert(PairKey::ZERO, 0, BPF_NOEXIST.into());
    if PAIRS.insert(ctx.call.pair, 1, BPF_NOEXIST.into()).is_err() && !increment(&ctx.call.pair) {
        increment(&PairKey::ZERO);
    }
    0
}

#[inline(always)]
fn record_call(ctx: &mut PacketContext) {
    (ctx.call.pair.outcome, ctx.call.address) = (0, ctx.headers.ip.dst);
    let call = &ctx.call;
    // An update takes a lock, and a lookup does not.
    if CALLS.get_ptr(call).is_none() {
        let _full = CALLS.insert(call, 0, BPF_NOEXIST.into());
    }
}

#[inline(always)]
fn increment(key: &PairKey) -> bool {
    // SAFETY: this CPU's own element.
    PAIRS.get_ptr_mut(key).map(|count| unsafe { *count += 1 }).is_some()
}

/// Fills `ctx.call.pair`, without its outcome, and `ctx.rule`.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn identify_pair() -> u32 {
    let Some(ctx) = PacketContext::current_mut() else { return 0 };
    let (ports, traffic) = (ctx.headers.transport.ports, ctx.traffic);
    let (mut source, mut port) = (OUTSIDE, ports.dst);
    if traffic != Traffic::FromClient {
        // Another node speaks only for its own tasks.
        let node = if traffic == Traffic::FromNode { ctx.decision.operands.node.into() } else { 0 };
        let sender = ctx.lookups.endpoint(ctx.headers.vni, ctx.headers.eth.src);
        source = sender.filter(|it| it.node == node).map_or(UNKNOWN, |it| it.identity);
    }
    let service = &ctx.frontend.service;
    let (mut destination, rule) = match traffic {
        Traffic::Other => (UNKNOWN, 0),
        Traffic::ToService | Traffic::FromClient => {
            port = service.port_for(port);
            (service.identity, service.rule)
        }
        Traffic::ToOutside | Traffic::Masqueraded => {
            port_owner(&ctx.headers).map_or((OUTSIDE, 0), |it| (it.identity, it.rule))
        }
        Traffic::ToTask | Traffic::FromNode | Traffic::Refusal => {
            let mac = destination_mac(ctx);
            let absent = if mac == Mac::ROUTER { OUTSIDE } else { UNKNOWN };
            ctx.lookups.endpoint(ctx.headers.vni, mac).map_or((absent, 0), |it| (it.identity, it.rule))
        }
    };
    if traffic == Traffic::Refusal {
        (source, destination, port) = (destination, source, ports.src);
    }
    let pair = &mut ctx.call.pair;
    (pair.source, pair.destination, pair.proto) = (source, destination, ctx.headers.ip.proto);
    (pair.port, ctx.rule) = (if ctx.headers.has_ports() { port } else { [0; 2] }, rule);
    0
}

/// The task that gets a packet to a task's own address. The sender's neighbour cache may have its former owner.
#[inline(always)]
fn destination_mac(ctx: &PacketContext) -> Mac {
    let is_corrected = ctx.traffic == Traffic::ToTask && ctx.decision.action.ops & op::SET_MAC != 0;
    if is_corrected { ctx.decision.operands.mac } else { ctx.headers.eth.dst }
}

/// The service that a packet reaches by leaving its network for a published port.
#[inline(always)]
fn port_owner(headers: &Headers) -> Option<&'static PortOwner> {
    // SAFETY: as in `maps::vtep`.
    let at = |node| unsafe { PORT_OWNERS.get(PortKey::new(headers.ip.proto, headers.transport.ports.dst, node)) };
    let everywhere = at(PortKey::ALL_NODES)?;
    Some(at(node_of(&headers.ip.dst)?).unwrap_or(everywhere))
}

/// None for an address outside the swarm.
#[inline(always)]
fn node_of(addr: &Addr) -> Option<u32> {
    if maps::acl_allows(AclKey::SHARED_ADDRS, addr) {
        return Some(PortKey::SOME_NODE);
    }
    if maps::is_local(*addr) { Some(Endpoint::LOCAL) } else { maps::vtep(*addr).copied() }
}
