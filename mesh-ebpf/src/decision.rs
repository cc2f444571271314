//! What the slow path decides about a packet, and the part of it that the flow cache stores. Data only.

use mesh_common::addr::{Addr, Mac};
use mesh_common::cache::Dependency;
use mesh_common::counter::Counter;
use mesh_common::endpoint::Endpoint;

/// What happens to every packet of a flow. All zero passes the packet on unchanged.
#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(crate) struct Action {
    /// New address of the translated end.
    pub(crate) addr: Addr,
    /// Argument of the output.
    pub(crate) target: u32,
    /// Bits of [`op`].
    pub(crate) ops: u8,
    /// One of [`output`].
    pub(crate) output: u8,
    /// Counters of how the packet arrived and how it leaves, each plus one; 0 is none.
    pub(crate) counters: [u8; 2],
    /// Statistics of the service.
    pub(crate) service_stats: u16,
    /// Statistics of the task.
    pub(crate) task_stats: u16,
    /// The UDP port of [`output::TUNNEL`], or the MTU of [`output::ROUTE`]; in network byte order.
    pub(crate) port_or_mtu: [u8; 2],
    /// The next hop of [`output::ROUTE`], as [`mesh_common::route::Route::gateway`].
    pub(crate) gateway: u16,
}

/// The arguments of an action that differ from flow to flow. Without them, all remote backends of a service share one action, as do
/// all egress flows of a task.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Operands {
    /// New destination MAC.
    pub(crate) mac: Mac,
    /// The node at the other end of the tunnel that the packet arrived or leaves by.
    pub(crate) node: u16,
    /// New port of the translated end.
    pub(crate) port: [u8; 2],
}

/// Bits of [`Action::ops`].
pub(crate) mod op {
    /// Translate the destination.
    pub(crate) const DNAT: u8 = 1;
    /// Translate the source.
    pub(crate) const SNAT: u8 = 2;
    /// Write the destination MAC.
    pub(crate) const SET_MAC: u8 = 4;
    /// Write the router's MAC as source.
    pub(crate) const FROM_ROUTER: u8 = 8;
    /// Count a request to the service.
    pub(crate) const COUNT_SERVICE: u8 = 16;
    /// Count a request to the task.
    pub(crate) const COUNT_TASK: u8 = 32;
    /// Count a reply of the task.
    pub(crate) const COUNT_REPLY: u8 = 64;
    /// Lower the TTL.
    pub(crate) const HOP: u8 = 128;
}

/// Values of [`Action::output`].
pub(crate) mod output {
    /// To the next program or the host's stack.
    pub(crate) const PASS: u8 = 0;
    /// Out of the interface `target`.
    pub(crate) const REDIRECT: u8 = 1;
    /// In VXLAN to `node`, with the VNI `target`.
    pub(crate) const TUNNEL: u8 = 2;
    /// Out of the interface `target`, to the next hop `gateway`. TC only.
    pub(crate) const ROUTE: u8 = 3;
    /// To a process of this node, with the mark `target`. TC only.
    pub(crate) const TO_HOST: u8 = 4;
    /// An IP packet, to the task behind the interface `target`.
    pub(crate) const TO_TASK: u8 = 5;
}

/// Bits of [`Decision::flags`]. A decision is cached if only the first is set, with or without the last.
pub(crate) mod flag {
    /// [`super::Decision::dependencies`] is complete.
    pub(crate) const CACHEABLE: u8 = 1;
    /// The next packet of the flow may be treated differently.
    pub(crate) const TRANSIENT: u8 = 2;
    /// Translate the address of the other end too.
    pub(crate) const PEER_ADDR: u8 = 4;
    /// Translate the port of the other end too.
    pub(crate) const PEER_PORT: u8 = 8;
    /// The flow must take the slow path in every tick.
    pub(crate) const EVERY_TICK: u8 = 16;
}

/// Where a reset or ICMP error goes if the packet is rejected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RejectVia {
    /// The packet is dropped silently.
    Nowhere,
    /// Out of the interface that it arrived on.
    Ingress,
    /// To a process of this node.
    Host,
    /// In VXLAN to [`Decision::reject_node`].
    Tunnel,
}

/// An action, and what only the slow path does besides.
pub(crate) struct Decision {
    pub(crate) action: Action,
    pub(crate) operands: Operands,
    /// Bits of [`flag`].
    pub(crate) flags: u8,
    /// One of [`mesh_common::access::outcome`] to count if the packet is sent on; 0 for none.
    pub(crate) outcome: u8,
    pub(crate) reject_via: RejectVia,
    pub(crate) reject_node: u32,
    /// The source of an ICMP error, and the MTU that it reports. `reject` sets them.
    pub(crate) error_source: Addr,
    pub(crate) error_mtu: u32,
    /// A SYN has its MSS clamped to the tunnel to this node, unless that is the local one.
    pub(crate) mss_node: u32,
    /// The configuration that the action was derived from.
    pub(crate) dependencies: [Dependency; 2],
    /// See [`flag::PEER_ADDR`].
    pub(crate) peer_addr: Addr,
    /// See [`flag::PEER_PORT`].
    pub(crate) peer_port: [u8; 2],
}

impl Decision {
    /// Starts over: pass the packet on unchanged.
    #[inline(always)]
    pub(crate) fn reset(&mut self) {
        (self.action, self.operands.node) = (Action::default(), 0);
        (self.flags, self.reject_via, self.mss_node) = (0, RejectVia::Nowhere, Endpoint::LOCAL);
        (self.dependencies[0], self.outcome) = (Dependency::NODE, 0);
    }

    /// Translates one end: [`op::DNAT`] or [`op::SNAT`].
    #[inline(always)]
    pub(crate) fn translate(&mut self, end: u8, addr: Addr, port: [u8; 2]) {
        self.action.ops |= end;
        (self.action.addr, self.operands.port) = (addr, port);
    }

    #[inline(always)]
    pub(crate) fn translate_peer_addr(&mut self, addr: Addr) {
        self.flags |= flag::PEER_ADDR;
        self.peer_addr = addr;
    }

    #[inline(always)]
    pub(crate) fn translate_peer_port(&mut self, port: [u8; 2]) {
        self.flags |= flag::PEER_PORT;
        self.peer_port = port;
    }

    #[inline(always)]
    pub(crate) fn set_mac(&mut self, mac: Mac) {
        self.action.ops |= op::SET_MAC;
        self.operands.mac = mac;
    }

    /// Chooses one of [`output`].
    #[inline(always)]
    pub(crate) fn send(&mut self, output: u8, target: u32) {
        (self.action.output, self.action.target) = (output, target);
    }

    /// Sends the packet to a local task as its router would.
    #[inline(always)]
    pub(crate) fn route_to_task(&mut self, ifindex: u32, mac: Mac) {
        self.set_mac(mac);
        self.action.ops |= op::FROM_ROUTER;
        self.send(output::TO_TASK, ifindex);
    }

    #[inline(always)]
    pub(crate) fn count_arrival(&mut self, counter: Counter) {
        self.action.counters[0] = counter as u8 + 1;
    }

    #[inline(always)]
    pub(crate) fn count_departure(&mut self, counter: Counter) {
        self.action.counters[1] = counter as u8 + 1;
    }

    /// Allows the flow cache to repeat the action until one of these changes.
    #[inline(always)]
    pub(crate) fn depends_on(&mut self, first: Dependency, second: Dependency) {
        self.flags |= flag::CACHEABLE;
        self.dependencies = [first, second];
    }

    /// Keeps the action out of the flow cache.
    #[inline(always)]
    pub(crate) fn set_transient(&mut self) {
        self.flags |= flag::TRANSIENT;
    }
}
