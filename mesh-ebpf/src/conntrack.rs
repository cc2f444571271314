//! Remembers flows, finds them, and lets the least missed one go. Owns `FLOWS`.
//!
//! Several CPUs may look at a set while one writes into it. A writer claims a place by making its
//! sequence odd, writes, and makes it even again; a reader that saw the sequence move did not find
//! the flow. State and time of an established flow are written without a claim: the worst a lost
//! write does is that a flow looks a little older or less answered than it is.

use mesh_common::counter::Counter;
use mesh_common::flow::{self, CLOSED, Flow, FlowKey, TICK_SHIFT, state};
use mesh_common::header::tcp_flag;

use crate::dial::Dial;
use crate::places::{FlowPlaces, Found};
use crate::{maps, packet};

/// Which end of a flow a packet comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// The one that dialled.
    Client,
    /// The task.
    Task,
}

/// Now, in units of [`Flow::last_seen`].
#[inline(always)]
pub(crate) fn now() -> u32 {
    (packet::jiffies() >> TICK_SHIFT) as u32
}

/// The flow of this key, told that a packet of that side with these TCP flags passed.
#[inline(always)]
pub(crate) fn find(key: &FlowKey, mask: u32, side: Side, tcp_flags: u8) -> Option<Found> {
    let (places, way, flow) = look(key, mask)?;
    pass(&places, way, &flow, flow.state | passed(side, tcp_flags));
    Some(flow)
}

/// What a client's packet is to the flow that has its key's place, if there is one (else 0). One that belongs to the
/// flow is noted there.
///
/// A task sees a client by address and port alone, whatever it dialled. A flow to another address is not that of the packet.
#[inline(always)]
pub(crate) fn of_client(places: &FlowPlaces, way: usize, dial: &Dial, opens: bool) -> Client {
    if way == 0 {
        return Client::Unknown;
    }
    let Some(flow) = places.read(way) else { return Client::Unknown };
    if !flow.is_dialled_as(dial) || flow.state & state::PORT_TRANSLATED == state::PORT_TRANSLATED {
        let is_taken = if dial.reply_to.bits & state::PUBLISHED != 0 {
            flow::is_live(flow.state, flow.last_seen, now())
        } else {
            opens && flow::blocks_port_reuse(flow.state, flow.last_seen, now())
        };
        return if is_taken { Client::Another } else { Client::Unknown };
    }
    if opens {
        return Client::Unknown;
    }
    go_on(places, way, &flow, dial);
    Client::Known
}

/// Notes a client's packet of a flow.
#[inline(always)]
pub(crate) fn go_on(places: &FlowPlaces, way: usize, flow: &Found, dial: &Dial) {
    // Another node may have the address by now that was dialled. Replies go there within a tick.
    let bits = flow.state & !state::EGRESS | dial.reply_to.bits | passed(Side::Client, dial.transport.tcp_flags);
    let time = now();
    if bits != flow.state || time != flow.last_seen {
        places.follow(way, dial.reply_to.number);
        places.touch(way, bits, time);
    }
}

/// See [`of_client`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Client {
    /// Of a flow.
    Known,
    /// Of none.
    Unknown,
    /// Its port has a live flow to the task, by another address.
    Another,
}

/// The flow of a key, and its place.
#[inline(always)]
pub(crate) fn look(key: &FlowKey, mask: u32) -> Option<(FlowPlaces, usize, Found)> {
    let places = maps::flow_set(key.hash(), mask)?;
    let way = places.way_of(key);
    if way == 0 {
        return None;
    }
    let flow = places.read(way)?;
    Some((places, way, flow))
}

/// Notes a packet of a flow, whose state becomes `bits`.
#[inline(always)]
pub(crate) fn pass(places: &FlowPlaces, way: usize, flow: &Found, bits: u8) {
    let time = now();
    if bits != flow.state || time != flow.last_seen {
        places.touch(way, bits, time);
    }
}

/// Remembers a flow of this key.
#[inline(always)]
pub(crate) fn remember(key: &FlowKey, mask: u32, flow: &Flow) {
    let Some(places) = maps::flow_set(key.hash(), mask) else { return };
    if put(&places, places.way_of(key), flow) {
        maps::count(Counter::FlowNew);
    }
}

/// Writes a flow into the place that its key has, or else (0) into that of the flow that is missed least. Was it
/// written?
///
/// If another CPU is writing there it is not remembered: this packet still reaches the task, and the client's next one
/// tries again.
#[inline(always)]
pub(crate) fn put(places: &FlowPlaces, mut way: usize, flow: &Flow) -> bool {
    // The place of the same key is that of an old connection from the client's port.
    let (tags, mut score) = (places.tags(), CLOSED);
    if way == 0 {
        way = places.free_way(tags);
    }
    if way == 0 {
        (way, score) = places.least_missed(flow.last_seen);
    }
    let written = places.replace(way, tags, flow);
    if written && score < CLOSED {
        maps::count(Counter::FlowEvicted);
    }
    written
}

/// What a packet of that side with these TCP flags tells of its flow.
#[inline(always)]
pub(crate) fn passed(side: Side, tcp_flags: u8) -> u8 {
    let done = match side {
        Side::Client => state::CLIENT_FIN,
        Side::Task => state::BACKEND_FIN,
    };
    let mut bits = if side == Side::Task { state::SEEN_REPLY } else { 0 };
    if tcp_flags & tcp_flag::FIN != 0 {
        bits |= done;
    }
    if tcp_flags & tcp_flag::RST != 0 {
        bits |= state::RESET;
    }
    bits
}
