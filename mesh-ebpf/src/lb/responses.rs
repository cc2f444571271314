//! Follows each TCP connection to a task from its SYN to the first byte of the answer. All these packets take the slow path.
#![expect(unsafe_code, reason = "global functions, which the verifier checks once, and map elements")]

use aya_ebpf::bindings::BPF_NOEXIST;
use aya_ebpf::btf_maps::{Array, LruHashMap};
use aya_ebpf::helpers::generated::bpf_skb_load_bytes;
use aya_ebpf::macros::btf_map;
use mesh_common::header::{TcpHeader, tcp_flag};
use mesh_common::limits;
use mesh_common::response::{self, Responses, TaskPort, Unanswered, response_flag};
use mesh_common::service::service_flag;

use super::flood;
use crate::context::PacketContext;
use crate::decision::{op, output};
use crate::kernel::bpf::{self, opaque};
use crate::kernel::maps;
use crate::packet::Packet;

#[btf_map]
static RESPONSES: LruHashMap<TaskPort, Responses, { limits::RESPONSES as usize }> = LruHashMap::new();
#[btf_map]
static UNANSWERED: Array<Unanswered, { limits::UNANSWERED as usize }> = Array::new();

static NO_RESPONSES: Responses = Responses::ZERO;

/// The acknowledgements that are kept out of the flow cache, where they would hide the answer. More belong to an upload.
const MAX_ACKS: u16 = 16;
/// The argument of [`record_answer`] for a refusal. Any other is of [`response_flag`], or 0.
const REFUSED: u32 = u32::MAX;

#[inline(always)]
pub(super) fn now() -> u32 {
    response::time_of(bpf::nanoseconds())
}

#[inline(always)]
pub(super) fn of(key: &TaskPort) -> Option<&'static mut Responses> {
    // SAFETY: aligned words of a map element, which tolerate lost updates.
    RESPONSES.get_ptr_mut(key).map(|responses| unsafe { &mut *responses })
}

#[inline(always)]
fn element(client: &TaskPort) -> Option<&'static mut Unanswered> {
    // SAFETY: as in `of`.
    UNANSWERED.get_ptr_mut(client.hash() % limits::UNANSWERED).map(|element| unsafe { &mut *element })
}

/// Looks at a packet whose decision is complete. `is_own` if a local task has sent it.
#[inline(always)]
pub(crate) fn observe<P: Packet>(packet: P, ctx: &mut PacketContext, is_own: bool) {
    if !ctx.headers.is_tcp() {
        return;
    }
    if ctx.headers.is_syn() {
        // Lets the address escape, as in `PacketContext::call`.
        bpf::reload(ctx);
        record_opening();
    // XDP leaves tunnelled TCP to TC.
    } else if !P::IS_XDP && ctx.decision.action.ops & (op::COUNT_SERVICE | op::DNAT) == 0 {
        observe_reply(packet, ctx, is_own);
    }
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn record_opening() -> u32 {
    let Some(ctx) = PacketContext::current() else { return 0 };
    let (action, operands, ports) = (&ctx.decision.action, &ctx.decision.operands, ctx.headers.transport.ports);
    // With direct server return, the answers of a remote task do not pass this node.
    let is_balanced_away = action.output == output::TUNNEL
        && action.ops & op::COUNT_SERVICE != 0
        && ctx.frontend.has(service_flag::ADAPTIVE)
        && !(ctx.frontend.is_published() && ctx.frontend.has(service_flag::DSR));
    let port = match action.output {
        output::TO_TASK if action.ops & op::DNAT != 0 => operands.port,
        output::TO_TASK => ports.dst,
        _ if is_balanced_away => ctx.frontend.service.port_for(ports.dst),
        _ => return 0,
    };
    if !flood::may_follow() {
        return 0;
    }
    let mut key =
        TaskPort { task: if action.ops & op::SET_MAC == 0 { ctx.headers.eth.dst } else { operands.mac }, port };
    let Some(responses) = of(&key).or_else(|| create(&key)) else { return 0 };
    let now = now();
    responses.waits.open(now);
    maps::add(&raw mut responses.opened, 1);
    if ctx.is_proxied {
        responses.proxied_at = bpf::second();
    }
    key.port = ports.src;
    if let Some(element) = element(&key) {
        *element = Unanswered { client: key, opened_at: now, port, acks: 0 };
    }
    0
}

#[inline(always)]
fn create(key: &TaskPort) -> Option<&'static mut Responses> {
    #[expect(clippy::needless_borrows_for_generic_args, reason = "a copy would not fit on the stack")]
    let _exists = RESPONSES.insert(key, &NO_RESPONSES, BPF_NOEXIST.into());
    of(key)
}

#[inline(never)]
fn observe_reply<P: Packet>(packet: P, ctx: &mut PacketContext, is_own: bool) {
    let headers = &ctx.headers;
    let client = TaskPort { task: headers.eth.src, port: headers.transport.ports.dst };
    let Some(element) = element(&client).filter(|it| it.client.word() == client.word()) else { return };
    let tcp = packet.view::<TcpHeader>(opaque(headers.ip.payload_at));
    let Some(tcp) = tcp.filter(|_| !headers.is_icmp_error() && !headers.ip.fragment) else { return };
    let header_len = u16::from(tcp.offset >> 4) * 4;
    // Only the reset of a SYN has the sequence number 0 (RFC 9293 section 3.10.7.1).
    let kind = if tcp.flags & tcp_flag::RST != 0 && tcp.seq == [0; 4] {
        REFUSED
    } else if headers.ip.payload_len > header_len {
        if is_own { protocol_at(packet, headers.ip.payload_at as u32 + u32::from(header_len)) } else { 0 }
    } else if tcp.flags & (tcp_flag::FIN | tcp_flag::RST) != 0 {
        0
    } else {
        if element.acks < MAX_ACKS {
            element.acks += 1;
            ctx.decision.set_transient();
        }
        return;
    };
    record_answer(client.hash(), kind);
}

/// The [`response_flag`] of an answer. TCP keeps it in pages.
#[inline(always)]
fn protocol_at<P: Packet>(packet: P, at: u32) -> u32 {
    let mut first = 0_u32;
    // SAFETY: the context is that of TC, and the helper writes four bytes, which are zero if it fails.
    unsafe { bpf_skb_load_bytes(packet.context(), at, (&raw mut first).cast(), size_of::<u32>() as u32) };
    if first == u32::from_ne_bytes(*b"HTTP") { response_flag::HTTP } else { response_flag::OTHER }
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn record_answer(hash: u32, kind: u32) -> u32 {
    // SAFETY: as in `of`.
    let element = UNANSWERED.get_ptr_mut(hash % limits::UNANSWERED).map(|element| unsafe { &mut *element });
    let Some(element) = element else { return 0 };
    let (key, opened_at) = (TaskPort { port: element.port, ..element.client }, element.opened_at);
    element.client = TaskPort::ZERO;
    let Some(responses) = of(&key) else { return 0 };
    if kind == REFUSED {
        responses.waits.refuse();
        maps::add(&raw mut responses.refused, 1);
        return 0;
    }
    let now = now();
    responses.waits.answer(opened_at, now);
    maps::add(&raw mut responses.answered, 1);
    maps::add(&raw mut responses.waited, response::elapsed(opened_at, now).into());
    if kind != 0 {
        responses.flags = kind;
    }
    0
}
