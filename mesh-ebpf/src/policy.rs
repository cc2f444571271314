//! Chooses the backend of a connection, or of a client, and remembers the choice, so that it stays there whatever
//! becomes of the slots. Reads `SLOTS` and `BACKENDS`; writes `PACE`, `LIVE`, and choices into `FLOWS`.
//!
//! Only the node that was dialled remembers. One that takes the flow over knows what all nodes know: the
//! slot.

use mesh_common::addr::Mac;
use mesh_common::flow::{Flow, FlowKey, state};
use mesh_common::header::{proto, tcp_flag};
use mesh_common::maglev::{self, finish};
use mesh_common::service::{backend_flag, service_flag};

use crate::connection::UNSEEN;
use crate::dial::Dial;
use crate::places::Found;
use crate::{conntrack, local, maps, packet};

/// Who has not answered a SYN for so long need not be asked again, in units of [`Flow::last_seen`]. Linux sends the third one after
/// two seconds more, and the fourth after four.
const SILENCE: u32 = 3;

/// The backend of a packet that dials a service here; `slot` is the one that its slot names. `sticky`: that of all its client
/// sends there, not of its connection.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
pub(crate) fn pick(dial: &mut Dial, slot: u32, sticky: bool) -> u32 {
    let Ok(config) = maps::node_config() else { return slot };
    let (ip, ports) = (&dial.ip, &dial.transport.ports);
    let client_port = if sticky { [0; 2] } else { ports.src };
    let key = FlowKey::service_entry(ip.src, client_port, &ip.dst, [ports.dst; 2], ip.proto, dial.vni);
    let is_tcp = ip.proto == proto::TCP;
    let mid = ip.embedded_at != 0 || is_tcp && !local::opens(dial.transport.tcp_flags);
    let Some(places) = maps::flow_set(key.hash(), config.flow_mask) else { return slot };
    let way = places.way_of(&key);
    if way != 0
        && let Some(flow) = places.read(way)
        && flow.orig_dst == ip.dst
    {
        if mid || stays(dial, &flow, sticky) {
            let bits = flow.state | if sticky { state::SEEN_REPLY } else { passed(dial, mid) };
            if bits & !flow.state & state::RESET != 0 {
                uncount(&flow);
            }
            if sticky && flow.last_seen != conntrack::now() {
                places.follow(way, packet::second());
            }
            conntrack::pass(&places, way, &flow, bits);
            return flow.backend;
        }
        if flow.state & state::RESET == 0 {
            uncount(&flow);
        }
    }
    if mid {
        dial.is_tracked = UNSEEN;
        return slot;
    }
    let number = choose(dial, slot);
    let counted = is_tcp && is(dial, service_flag::ROUND_ROBIN | service_flag::LEAST_CONNECTIONS);
    let Ok(flow) = maps::flow_room() else { return number };
    *flow = Flow {
        client: key.client,
        orig_dst: ip.dst,
        ifindex: key.ifindex,
        client_port,
        backend_port: key.backend_port,
        orig_port: ports.dst,
        proto: key.proto,
        state: if counted { state::COUNTED } else { 0 },
        reply_to: packet::second(),
        last_seen: conntrack::now(),
        backend: number,
        sequence: 0,
    };
    conntrack::put(&places, way, flow);
    if counted {
        maps::add_chosen(number, 1);
    }
    number
}

/// The connection of a choice is over.
#[inline(always)]
fn uncount(flow: &Found) {
    if flow.state & state::COUNTED != 0 {
        maps::add_chosen(flow.backend, -1);
    }
}

#[inline(always)]
fn is(dial: &Dial, flag: u16) -> bool {
    dial.service.flags & flag != 0
}

/// Does a packet that may open a flow follow an earlier choice?
#[inline(always)]
pub(crate) fn stays(dial: &Dial, flow: &Found, sticky: bool) -> bool {
    let Some(backend) = maps::backend(flow.backend) else { return false };
    if backend.mac == Mac::ZERO || backend.flags & backend_flag::DRAINING != 0 {
        return false;
    }
    if sticky {
        return packet::second().wrapping_sub(flow.reply_to) < dial.service.affinity;
    }
    // A SYN that is sent again goes where the first one went, unless nobody has answered for long: that task may be out of
    // reach. One from a port that was used is new.
    dial.ip.proto != proto::TCP
        || flow.state & state::SEEN_REPLY == 0 && conntrack::now().wrapping_sub(flow.last_seen) < SILENCE
}

/// What a packet tells of the choice of its connection. The node that was dialled need not see what the task sends: a
/// connection is over with the client's last word, and then its place may be taken.
#[inline(always)]
pub(crate) fn passed(dial: &Dial, mid: bool) -> u8 {
    let over = dial.transport.tcp_flags & (tcp_flag::FIN | tcp_flag::RST) != 0;
    (if mid { state::SEEN_REPLY } else { 0 }) | if over { state::RESET } else { 0 }
}

#[inline(always)]
fn choose(dial: &Dial, slot: u32) -> u32 {
    let run = dial.service.ingress_slots();
    // A run has a power of two of slots.
    let at = |index: u32| maps::slot(run.at + (index & (run.len.wrapping_sub(1)))).map_or(slot, |slot| slot.current);
    if is(dial, service_flag::ROUND_ROBIN) {
        return at(maps::next_round_robin(run.at) as u32);
    }
    if is(dial, service_flag::LEAST_CONNECTIONS) {
        let other = at(maglev::slot(finish(u64::from(dial.hash())), run.len));
        return if maps::chosen(other) < maps::chosen(slot) { other } else { slot };
    }
    slot
}
