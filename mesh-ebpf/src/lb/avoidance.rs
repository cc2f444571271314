//! The second backend of a flow, and when a new connection goes there. [`mesh_common::response`] has the rule.
//!
//! The second backend follows from the hash, so a node that has no entry for a connection can find it.
#![expect(unsafe_code, reason = "global functions, which the verifier checks once and not at each call")]

use mesh_common::counter::Counter;
use mesh_common::maglev;
use mesh_common::response::{Responses, TaskPort, Waits};

use super::{flood, responses};
use crate::context::PacketContext;
use crate::kernel::maps;

/// The slots in which another backend is sought. Of two backends, one flow in 65,536 finds none.
const MAX_DRAWS: usize = 16;

static UNKNOWN: Waits = Waits::ZERO;

/// The backend of a SYN whose slot names `first`.
#[inline(never)]
#[unsafe(no_mangle)]
pub(super) extern "C" fn avoid_backend(first: u32) -> u32 {
    // Asked first, so that the SYNs of a flood cost no hash lookup and no clock read.
    if flood::is_over_limit() {
        return first;
    }
    let Some(ctx) = PacketContext::current() else { return first };
    let Some(own) = responses_of(ctx, first).filter(|own| own.waits.since != 0) else { return first };
    let now = responses::now();
    if !own.waits.is_behind(now) {
        return first;
    }
    let second = other_backend(first, 0);
    let third = other_backend(first, second);
    let waits = |backend| responses_of(ctx, backend).map_or(&UNKNOWN, |it| &it.waits);
    if second == 0 || !own.waits.gives_way(waits(second), waits(third), now) {
        return first;
    }
    own.waits.avoided_at = now;
    maps::count(Counter::Avoided);
    second
}

#[inline(never)]
fn responses_of(ctx: &PacketContext, backend: u32) -> Option<&'static mut Responses> {
    let port = ctx.frontend.service.port_for(ctx.headers.transport.ports.dst);
    responses::of(&TaskPort { task: maps::backend(backend)?.mac, port })
}

/// The first backend beside these two that further hashes of the packet's flow name; 0 if there is none.
#[inline(never)]
#[unsafe(no_mangle)]
pub(super) extern "C" fn other_backend(first: u32, second: u32) -> u32 {
    let Some(ctx) = PacketContext::current() else { return 0 };
    let (slots, mut hash) = (ctx.frontend.service.cluster_slots(), ctx.headers.tuple().hash());
    for _ in 0..MAX_DRAWS {
        hash = maglev::finish(maglev::mix(1, hash.into()));
        let backend = maps::slot(slots.at + maglev::slot(hash, slots.len)).map_or(0, |slot| slot.current);
        if backend != first && backend != second {
            return backend;
        }
    }
    0
}
