//! Keeps a TCP connection where its first packet went, whatever becomes of the slots: at the node that was dialled,
//! which finds it by what was dialled. Reads `SLOTS`' answer and `BACKENDS`; writes `FLOWS`.
//!
//! If the task is here, the flow that its answers are translated by says all there is to know. If it is elsewhere, or
//! sees something else than the client's address, a choice is written beside it ([`mesh_common::flow::SERVICE_ENTRY`]).
//! Services that deal connections out, by turns or by load, have `policy` remember them.

use mesh_common::addr::Addr;
use mesh_common::endpoint::Endpoint;
use mesh_common::flow::{Flow, FlowKey, SERVICE_ENTRY, state};
use mesh_common::header::proto;

use crate::conntrack::{self, Side};
use crate::dial::Dial;
use crate::places::FlowPlaces;
use crate::{local, maps, policy};

/// Says in [`Dial::is_tracked`] that this node has not seen the connection open: the task may know it, or a process of
/// this node whose port was published afterwards.
pub(crate) const UNSEEN: u8 = 2;

/// The backend of a packet of a TCP connection; `slot` is the one that its slot names.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
pub(crate) fn follow(dial: &mut Dial, slot: u32) -> u32 {
    let Ok(config) = maps::node_config() else { return slot };
    let (ip, ports) = (&dial.ip, &dial.transport.ports);
    let port = dial.service.port_for(ports.dst);
    let key = FlowKey::service_entry(ip.src, ports.src, &ip.dst, [ports.dst, port], ip.proto, dial.vni);
    let Some(places) = maps::flow_set(key.connection(), config.flow_mask) else { return slot };
    let way = places.way_of_dialled(dial, port);
    let is_mid = ip.embedded_at != 0 || !local::opens(dial.transport.tcp_flags);
    if way != 0
        && let Some(flow) = places.read(way)
    {
        let ifindex = places.ifindex(way);
        let is_choice = ifindex & SERVICE_ENTRY != 0;
        if is_mid || policy::stays(dial, &flow, false) {
            let news = if is_choice {
                policy::passed(dial, is_mid)
            } else {
                conntrack::passed(Side::Client, dial.transport.tcp_flags)
            };
            conntrack::pass(&places, way, &flow, flow.state | news);
            // The task may be gone, or elsewhere by now: then the flow is looked for as any other.
            let is_there = maps::backend(flow.backend).is_some_and(|backend| backend.ifindex == ifindex);
            dial.is_tracked = u8::from(is_mid && is_there);
            return flow.backend;
        }
        // Its client has given it up, or would not use the port again. Of two with the same ends, the old one could be
        // found first.
        if is_choice || flow.backend != slot {
            places.clear(way);
        }
    }
    if is_mid {
        dial.is_tracked = UNSEEN;
        return slot;
    }
    if !is_seen_as_it_is(dial, slot) {
        remember(dial, &key, &places, slot);
    }
    slot
}

/// Remembers the choice of a packet that opens a connection whose task knows the client by another port: its flow is not found
/// by what was dialled.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
pub(crate) fn note(dial: &Dial) {
    let is_dialled_here = dial.reply_to.bits & state::LOCAL_INGRESS != 0;
    if !is_dialled_here || dial.ip.proto != proto::TCP || !local::opens(dial.transport.tcp_flags) {
        return;
    }
    let Ok(config) = maps::node_config() else { return };
    let (ip, ports) = (&dial.ip, &dial.transport.ports);
    let port = dial.service.port_for(ports.dst);
    let key = FlowKey::service_entry(ip.src, ports.src, &ip.dst, [ports.dst, port], ip.proto, dial.vni);
    if let Some(places) = maps::flow_set(key.connection(), config.flow_mask)
        && places.way_of_dialled(dial, port) == 0
    {
        remember(dial, &key, &places, dial.task.backend);
    }
}

#[inline(always)]
fn remember(dial: &Dial, key: &FlowKey, places: &FlowPlaces, backend: u32) {
    let Ok(flow) = maps::flow_room() else { return };
    *flow = Flow {
        client: key.client,
        orig_dst: dial.ip.dst,
        ifindex: key.ifindex,
        client_port: key.client_port,
        backend_port: key.backend_port,
        orig_port: dial.transport.ports.dst,
        proto: key.proto,
        state: dial.reply_to.bits & (state::PUBLISHED | state::LOCAL_INGRESS),
        reply_to: dial.reply_to.number,
        last_seen: conntrack::now(),
        backend,
        sequence: 0,
    };
    conntrack::put(places, 0, flow);
}

/// Is the backend a task of this node that will see the client's own address?
#[inline(always)]
fn is_seen_as_it_is(dial: &Dial, number: u32) -> bool {
    let Some(backend) = maps::backend(number) else { return true }; // nobody: there is nothing to remember
    let addr: Addr = backend.addr_of_family(&dial.ip.dst);
    backend.node == Endpoint::LOCAL && !dial.is_hairpin(&addr)
}
