//! Leads a proxy's connection to the stale address of a task to another task of that service. See docs/design/sick-replicas.md.
//!
//! The address is balanced as a VIP is. Only a SYN asks whether it is stale, and conntrack decides about all later segments.
#![expect(unsafe_code, reason = "a global function, which the verifier checks once and not at each call")]

use mesh_common::counter::Counter;
use mesh_common::flow::state;
use mesh_common::service::{Service, ServiceKey, backend_flag, service_flag};

use super::{backend_selector, persistence};
use crate::context::{PacketContext, Traffic};
use crate::kernel::{bpf, maps};

/// Whether a task's packet to no VIP is balanced. `ctx.frontend` then has its service.
#[inline(always)]
pub(crate) fn applies(ctx: &mut PacketContext) -> bool {
    // Lets the address escape, as in `PacketContext::call`.
    bpf::reload(ctx).link.proxy != 0 && ctx.headers.is_tcp() && is_substituted() != 0
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn is_substituted() -> u32 {
    let Some(ctx) = PacketContext::current_mut() else { return 0 };
    let key = ServiceKey::stale(ctx.link.vni, ctx.headers.ip.dst, ctx.headers.transport.ports.dst);
    let is_stale = ctx.frontend.look_up(&mut ctx.lookups, &key) && ctx.frontend.service.identity != ctx.link.proxy;
    if !is_stale {
        ctx.frontend.service = Service { flags: service_flag::ENDED, ..Service::ZERO };
    }
    ctx.frontend.ingress = state::LOCAL_INGRESS;
    let (headers, frontend) = (&ctx.headers, &ctx.frontend);
    if !headers.is_syn() {
        return (persistence::recorded_backend(headers, frontend, headers.transport.ports.dst) != 0).into();
    }
    if is_stale {
        // An earlier connection from this port may have gone to the address's own task.
        backend_selector::invalidate_cached(headers, frontend);
        maps::count(Counter::Substituted);
    }
    is_stale.into()
}

/// For a proxy's SYN to a task's own address: ends an earlier connection from its port that was substituted. This is a step of its own,
/// for which [`applies`] has no room on the stack.
#[inline(always)]
pub(crate) fn end_earlier(ctx: &PacketContext) {
    let ctx = bpf::reload(ctx);
    if ctx.link.proxy != 0 && ctx.traffic == Traffic::ToTask && ctx.headers.is_tcp() && ctx.headers.is_syn() {
        persistence::remove_earlier(&ctx.headers, &ctx.frontend, 0);
    }
}

/// Whether `ctx.task` takes a segment that another node has balanced, although its destination is no VIP. Only that node knows the address.
#[inline(never)]
pub(crate) fn is_accepted(ctx: &mut PacketContext) -> bool {
    ctx.frontend.service = Service::ZERO;
    ctx.headers.is_tcp() && maps::backend(ctx.task.backend).is_some_and(|it| it.flags & backend_flag::SUBSTITUTES != 0)
}
