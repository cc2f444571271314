//! A packet dials a service: it goes to a backend, wherever that is.
//!
//! To a backend on another node it travels unchanged, the dialled address still in it, inside VXLAN;
//! the inner destination MAC says which task it is for. Only the backend's node remembers the flow.

use mesh_common::addr::{Addr, Mac};
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::endpoint::{Endpoint, Link};
use mesh_common::flow::{FlowKey, state};
use mesh_common::header::{EthAddrs, EthHeader, proto};
use mesh_common::maglev;
use mesh_common::node::{NodeConfig, node_flag};
use mesh_common::parse::{self, Ip, Transport};
use mesh_common::service::{AclKey, Backend, Service, ServiceKey, Slot, SlotRange, service_flag};

use crate::local::{self, Origin, Task};
use crate::packet::Packet;
use crate::places::Found;
use crate::recent::Recent;
use crate::refuse::{self, Back};
use crate::verdict::{Packed, Verdict};
use crate::{connection, maps, mss, policy, sockets, vxlan, watch};

/// A packet to a service, and all that is known of it.
pub(crate) struct Dial {
    /// The link layer.
    pub(crate) eth: EthHeader,
    /// The network layer; its destination is what was dialled.
    pub(crate) ip: Ip,
    /// The transport.
    pub(crate) transport: Transport,
    /// What the ports of a first piece are kept by; without a protocol if the packet is none.
    pub(crate) piece: FlowKey,
    /// Is `transport` known though the packet does not show it? See [`crate::ports`].
    pub(crate) is_known: u8,
    /// Who sent the ICMP error that is read as an answer.
    pub(crate) teller: Addr,
    /// The task that it comes from, if it comes from one here.
    pub(crate) link: Link,
    /// What was dialled.
    pub(crate) service: Service,
    /// The network that the packet travels on between nodes.
    pub(crate) vni: u32,
    /// Where it comes from, for the flow.
    pub(crate) reply_to: Origin,
    /// Where a refusal goes.
    pub(crate) back: Back,
    /// The flow it answers, if it is an answer.
    pub(crate) flow: Found,
    /// The node it does not fit into a tunnel to.
    pub(crate) far: u32,
    /// The task of this node that was chosen.
    pub(crate) task: Task,
    /// Is its flow found and told of it already? See [`connection`].
    pub(crate) is_tracked: u8,
    /// Where the packet came in, one of [`mesh_common::event::hook`].
    pub(crate) hook: u8,
    /// What this processor looked up lately; that alone is of other packets.
    pub(crate) recent: Recent,
}

impl Dial {
    /// Reads the link and the network layer: `UnknownProtocol` if the latter is neither IPv4 nor IPv6.
    #[inline(always)]
    pub(crate) fn read_headers<P: Packet>(&mut self, packet: &P) -> Packed {
        Packed::new(self.headers(packet).map(|()| Verdict::Pass))
    }

    #[inline(always)]
    fn headers<P: Packet>(&mut self, packet: &P) -> Result<(), DropReason> {
        self.eth = *packet.at(0)?;
        self.ip = parse::ip(packet, &self.eth, 0)?.ok_or(DropReason::UnknownProtocol)?;
        Ok(())
    }

    /// Is there a published port that the packet dials by the address `dst`? Then it is in `service`.
    #[inline(always)]
    pub(crate) fn finds_published(&mut self, dst: Addr) -> bool {
        let proto = self.ip.proto;
        (proto == proto::TCP || proto == proto::UDP)
            && self.finds(&ServiceKey::published(dst, proto, self.transport.ports.dst))
    }

    /// Is anything dialled by this key? Then it is in `service`.
    #[inline(always)]
    pub(crate) fn finds(&mut self, key: &ServiceKey) -> bool {
        let Some(service) = self.recent.service(key) else { return false };
        self.service = *service;
        true
    }

    #[inline(always)]
    fn flow(&self) -> maglev::Tuple {
        let Transport { ports, .. } = self.transport;
        maglev::Tuple { client: self.ip.src, client_port: ports.src, port: ports.dst, proto: self.ip.proto }
    }

    /// The slot that the flow falls into: the same on every node, for every packet of the flow.
    #[inline(always)]
    fn slot(&self, run: SlotRange) -> Result<Slot, DropReason> {
        if run.len == 0 {
            return Err(DropReason::NoBackend);
        }
        maps::slot(run.at + maglev::slot(self.hash(), run.len)).ok_or(DropReason::NoBackend)
    }

    /// Does it come to a published port in the middle of a connection that a process of this node has from there? To
    /// publish a port takes it from no such one.
    #[inline(always)]
    pub(crate) fn is_of_process<P: Packet>(&self, packet: &P) -> bool {
        let is_mid =
            self.ip.proto == proto::TCP && (self.ip.embedded_at != 0 || !local::opens(self.transport.tcp_flags));
        let is_published = self.reply_to.bits & state::PUBLISHED != 0;
        is_published && is_mid && sockets::has_connection(packet.context(), self)
    }

    /// What the flow, or the client, has as its number.
    #[inline(always)]
    pub(crate) fn hash(&self) -> u32 {
        let affinity = self.service.flags & service_flag::CLIENT_AFFINITY != 0;
        if affinity { self.flow().client_hash() } else { self.flow().hash() }
    }

    /// Looks up the task that the packet comes from, behind this interface.
    #[inline(always)]
    pub(crate) fn come_from(&mut self, ifindex: u32) -> Result<(), DropReason> {
        self.link = *self.recent.link(ifindex).ok_or(DropReason::UnknownLink)?;
        self.vni = self.link.vni;
        Ok(())
    }

    /// Bytes of the frame, without what pads a short one. XDP would have to ask for them by a call.
    #[inline(always)]
    pub(crate) fn len<P: Packet>(&self, packet: &P) -> u32 {
        if P::LEAVES_BULK_TO_GRO { self.ip.payload_at as u32 + u32::from(self.ip.payload_len) } else { packet.len() }
    }

    /// May who sends dial the published port?
    #[inline(always)]
    pub(crate) fn admit(&self) -> Result<(), DropReason> {
        let list = self.service.acl;
        if list != 0 && !maps::is_admitted(list.into(), self.ip.src) { Err(DropReason::NotAdmitted) } else { Ok(()) }
    }

    /// Does the port answer who comes by this interface? If not, the packet may come again by a bridge or macvlan on top of it.
    #[inline(always)]
    pub(crate) fn answers_by(&self, config: &NodeConfig, ifindex: u32) -> bool {
        self.service.flags & service_flag::STRONG_HOST == 0
            || ifindex == config.uplink && self.ip.dst == config.vtep
            || is_listed(AclKey::INTERFACE | ifindex, &self.ip.dst)
    }

    /// May a client outside come in?
    #[inline(always)]
    pub(crate) fn enter(&self, config: &NodeConfig) -> Result<(), DropReason> {
        if config.flags & node_flag::FIREWALL != 0 && !is_listed(0, &self.ip.src) {
            return Err(DropReason::Banned);
        }
        self.admit()
    }

    /// Sends the packet to the backend that its flow belongs to, or refuses it.
    #[inline(always)]
    pub(crate) fn balance<P: Packet>(&mut self, packet: &mut P) -> Result<Verdict, DropReason> {
        maps::tally_packet(self.service.stats_id, self.len(packet));
        let outcome = self.choose(packet);
        self.or_refuse(packet, outcome)
    }

    #[inline(always)]
    fn choose<P: Packet>(&mut self, packet: &mut P) -> Result<Verdict, DropReason> {
        let slot = match self.slot(self.service.ingress_slots()) {
            Ok(slot) => slot,
            Err(_) if self.is_of_process(packet) => return Ok(Verdict::Pass),
            Err(reason) => return Err(reason),
        };
        let picked = self.pick(slot.current);
        if self.is_tracked == connection::UNSEEN {
            self.is_tracked = 0;
            if self.is_of_process(packet) {
                return Ok(Verdict::Pass);
            }
        }
        let second = if picked == slot.current { slot.previous } else { 0 };
        let outcome = self.send_to(packet, picked).outcome();
        match self.or_beside(packet, outcome) {
            Err(DropReason::UnknownFlow) if second != 0 => self.hand_on(packet, second),
            // The service has others; the task of this connection is gone.
            Err(DropReason::NoBackend) if picked != slot.current => Err(DropReason::UnknownFlow),
            other => other,
        }
    }

    /// The backend of the packet: the one that its connection has, whatever policy was in force when it began; else the one that
    /// the policy of now chooses, from that of its slot on.
    #[inline(always)]
    fn pick(&mut self, slot: u32) -> u32 {
        self.is_tracked = 0;
        let flags = self.service.flags;
        let of_client = flags & service_flag::CLIENT_AFFINITY != 0;
        let chosen = if flags & service_flag::STATEFUL != 0 { policy::pick(self, slot, of_client) } else { slot };
        // Who deals out connections remembers each of them.
        let is_dealt = flags & service_flag::STATEFUL != 0 && !of_client;
        if self.ip.proto != proto::TCP || is_dealt && self.is_tracked != connection::UNSEEN {
            return chosen;
        }
        self.is_tracked = 0;
        let chosen = connection::follow(self, chosen);
        if is_dealt || self.is_tracked != connection::UNSEEN {
            return chosen;
        }
        self.is_tracked = 0;
        policy::pick(self, chosen, false)
    }

    /// Gives a packet that another node chose a task for to that task, or refuses it.
    #[inline(always)]
    pub(crate) fn accept<P: Packet>(&mut self, packet: &mut P) -> Result<Verdict, DropReason> {
        self.is_tracked = 0;
        if self.reply_to.bits & state::DSR == 0 {
            mss::clamp(packet, self, self.reply_to.number)?;
        }
        let outcome = self.hand_over(packet);
        let outcome = match self.or_beside(packet, outcome) {
            Err(DropReason::UnknownFlow) => self.disown(packet),
            other => other,
        };
        self.or_refuse(packet, outcome)
    }

    /// Looks at the packet again if its client's port has, or had, another flow to the task: see [`local::beside`]. Here and not
    /// where that is found, for want of stack.
    #[inline(always)]
    fn or_beside<P: Packet>(
        &mut self,
        packet: &mut P,
        outcome: Result<Verdict, DropReason>,
    ) -> Result<Verdict, DropReason> {
        let Err(DropReason::PortTaken | DropReason::UnknownFlow) = outcome else { return outcome };
        local::beside(self).outcome()?;
        connection::note(self);
        local::hand_over_beside(packet, self).outcome()
    }

    /// The task chosen does not know the flow. Only the present backend hands on, and only to the
    /// one before: never a loop.
    #[inline(always)]
    fn disown<P: Packet>(&mut self, packet: &mut P) -> Result<Verdict, DropReason> {
        let slot = self.slot(self.service.cluster_slots())?;
        if slot.current != self.task.backend || slot.previous == 0 {
            return Err(DropReason::UnknownFlow);
        }
        self.hand_on(packet, slot.previous)
    }

    /// The present backend does not know the flow: the one before may.
    #[inline(always)]
    fn hand_on<P: Packet>(&mut self, packet: &mut P, previous: u32) -> Result<Verdict, DropReason> {
        maps::count(Counter::HandedOn);
        self.send_to(packet, previous).outcome()
    }

    /// Tells the sender what it can do about an error, if anything.
    #[inline(always)]
    pub(crate) fn or_refuse<P: Packet>(
        &self,
        packet: &mut P,
        outcome: Result<Verdict, DropReason>,
    ) -> Result<Verdict, DropReason> {
        match outcome {
            Err(
                reason @ (DropReason::NoBackend
                | DropReason::UnknownFlow
                | DropReason::PortTaken
                | DropReason::TooBig
                | DropReason::NoRoute
                | DropReason::Internal
                | DropReason::OtherNetwork
                | DropReason::PortsExhausted),
            ) => {
                let answer = match refuse::answer(packet, self, reason) {
                    // A short frame has no room behind it to become an error. Behind TC's hook it has.
                    Err(DropReason::NoRoom) if P::LEAVES_BULK_TO_GRO && self.is_whole() => return Ok(Verdict::Pass),
                    other => other?,
                };
                maps::count_drop(reason);
                watch::refusal(packet, self, reason);
                Ok(answer)
            }
            other => other,
        }
    }

    /// Is the packet still as it came in, without a tunnel taken off?
    #[inline(always)]
    fn is_whole(&self) -> bool {
        matches!(self.back, Back::Interface(_) | Back::Home)
    }

    #[inline(never)]
    fn send_to<P: Packet>(&mut self, packet: &mut P, number: u32) -> Packed {
        let Some(backend) = maps::backend(number) else { return Packed::new(Err(DropReason::NoBackend)) };
        if backend.node != Endpoint::LOCAL {
            return self.forward(packet, backend);
        }
        let addr = backend.addr_of_family(&self.ip.dst);
        self.task = Task {
            ifindex: backend.ifindex,
            mac: backend.mac,
            addr,
            backend: number,
            stats_id: backend.stats_id,
            port: self.service.target_port,
            client_port: [0; 2],
        };
        Packed::new(self.hand_over(packet))
    }

    #[inline(always)]
    fn forward<P: Packet>(&mut self, packet: &mut P, backend: &Backend) -> Packed {
        let len = packet.len();
        if let Err(reason) = vxlan::check_fit(packet, len, backend.node, self.vni) {
            self.far = backend.node;
            return Packed::new(Err(reason));
        }
        // A task that dials a VIP stays the sender, so that a refusal finds back to it.
        let published = self.reply_to.bits & state::PUBLISHED != 0;
        let src = if published { Mac::ROUTER } else { self.eth.src };
        let inner = EthAddrs { dst: backend.mac, src };
        if let Err(reason) = packet.write(0, &inner) {
            return Packed::new(Err(reason));
        }
        maps::count(Counter::Forwarded);
        Packed::new(vxlan::put_outer(packet, len, backend.node, self.vni, self.flow().hash()))
    }

    /// Does the task at `addr` dial itself?
    #[inline(always)]
    pub(crate) fn is_hairpin(&self, addr: &Addr) -> bool {
        // A client outside may have, by chance, an address that a task has in some network.
        self.reply_to.bits & state::PUBLISHED == 0 && self.ip.src == *addr
    }

    /// Gives the packet to the task of this node that was chosen.
    #[inline(always)]
    fn hand_over<P: Packet>(&self, packet: &mut P) -> Result<Verdict, DropReason> {
        if self.task.addr == Addr::ZERO {
            return Err(DropReason::NoBackend);
        }
        if self.is_tracked == 0 {
            local::track(self)?;
        }
        if !P::LEAVES_BULK_TO_GRO && self.ip.embedded_at != 0 {
            return local::tell(packet, self).outcome();
        }
        local::hand_over(packet, self).outcome()
    }
}

/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
fn is_listed(list: u32, addr: &Addr) -> bool {
    maps::is_admitted(list, *addr)
}
