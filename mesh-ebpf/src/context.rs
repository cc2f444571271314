//! Per-CPU scratch space of the slow path, whose values exceed the 512 bytes of stack. Data only.
//!
//! Only `hooks`, `access`, `gate` and `lb` see the whole context. Everything below them takes the parts that it needs.
//!
//! | part | written by | read by |
//! |---|---|---|
//! | `headers` | `headers`, `l4_ports` | all |
//! | `link` | `hooks::container` | the same |
//! | `frontend` | `hooks` | `lb` and below |
//! | `task` | `lb`, `hooks::overlay` | `local_delivery` |
//! | `flow` | `hooks`, `masquerade` | the same |
//! | `traffic` | `hooks` | `access` |
//! | `is_proxied` | `access` | `lb` |
//! | `call`, `rule`, `datagram` | `access` | the same |
//! | `verdict_key`, `verdict` | `gate` | the same |
//! | `decision` | `hooks`, `gate`, `lb`, `local_delivery`, `masquerade` | `apply`, `reject`, `cache` |

use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::macros::btf_map;
use mesh_common::access::{CallKey, DatagramKey};
use mesh_common::addr::{Addr, Mac};
use mesh_common::cache::Dependency;
use mesh_common::drop::DropReason;
use mesh_common::endpoint::Link;
use mesh_common::flow::state;
use mesh_common::flow_view::ReplyRoute;
use mesh_common::gate::{FirewallVerdict, VerdictKey};
use mesh_common::service::{Service, ServiceKey, service_flag};

use crate::cache::Miss;
use crate::conntrack::flow_set::FlowEntry;
use crate::decision::Decision;
use crate::kernel::lookup_cache::LookupCache;
use crate::kernel::{bpf, maps};
use crate::output::vxlan;
use crate::packet::headers::Headers;

#[btf_map]
static PACKET_CTX: PerCpuArray<PacketContext, 1> = PerCpuArray::new();

/// The state of one packet on the slow path.
#[repr(C)]
pub(crate) struct PacketContext {
    pub(crate) headers: Headers,
    pub(crate) decision: Decision,
    pub(crate) frontend: Frontend,
    pub(crate) task: Task,
    /// The task that sent the packet.
    pub(crate) link: Link,
    /// The flow that translates a reply or an egress packet.
    pub(crate) flow: FlowEntry,
    pub(crate) next: Next,
    pub(crate) traffic: Traffic,
    /// Whether it opens the connection of a proxy to a local task's own address.
    pub(crate) is_proxied: bool,
    pub(crate) call: CallKey,
    /// The rule of the pair's destination.
    pub(crate) rule: u64,
    pub(crate) datagram: DatagramKey,
    pub(crate) verdict_key: VerdictKey,
    pub(crate) verdict: FirewallVerdict,
    /// The result of the last global function.
    result: Result<(), DropReason>,
    /// Where the decision is cached.
    pub(crate) miss: Miss,
    /// The only part that outlives a packet.
    pub(crate) lookups: LookupCache,
}

impl PacketContext {
    /// This CPU's context, for a global function, which cannot take it as an argument.
    #[inline(always)]
    pub(crate) fn current() -> Option<&'static Self> {
        PACKET_CTX.get(0)
    }

    /// The same for one that writes it.
    #[inline(always)]
    pub(crate) fn current_mut() -> Option<&'static mut Self> {
        maps::scratch(&PACKET_CTX, 0)
    }

    /// Calls a global function whose body is [`Self::run`].
    #[inline(always)]
    pub(crate) fn call(&mut self, function: extern "C" fn() -> u32) -> Result<(), DropReason> {
        // Lets the address escape, so that the compiler knows that the function may use the context.
        bpf::reload(self);
        if function() == 0 { Ok(()) } else { self.result }
    }

    /// Runs a step as the body of a global function, which can return only a number.
    #[inline(always)]
    pub(crate) fn run(step: impl FnOnce(&mut Self) -> Result<(), DropReason>) -> u32 {
        let Some(ctx) = Self::current_mut() else { return 0 };
        ctx.result = step(ctx);
        ctx.result.is_err().into()
    }

    /// This CPU's context, for a new packet.
    #[inline(always)]
    pub(crate) fn get() -> Option<&'static mut Self> {
        let ctx = maps::scratch(&PACKET_CTX, 0)?;
        (ctx.headers.vni, ctx.next, ctx.traffic, ctx.is_proxied) = (0, Next::Apply, Traffic::Other, false);
        ctx.decision.reset();
        ctx.lookups.refresh();
        Some(ctx)
    }
}

/// The step that a packet needs next.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// Let the host's firewall judge it, before it is balanced.
    Gate,
    /// Select a backend of `frontend`.
    Balance,
    /// Track its flow to the local `task`.
    Track,
    /// The decision is complete.
    Apply,
}

/// Between whom a packet travels.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Traffic {
    /// It belongs to no pair.
    Other,
    /// From the outside to the published port in `frontend`.
    FromClient,
    /// From a local task whose port has no listener, to the client.
    Refusal,
    /// From a local task to the outside, with a new SNAT port.
    Masqueraded,
    /// From a local task to the VIP in `frontend`.
    ToService,
    /// From a local task to the address of a task.
    ToTask,
    /// From a local task out of its network.
    ToOutside,
    /// From a task of another node to a local one.
    FromNode,
}

impl Traffic {
    /// Whether a rule may deny it.
    #[inline(always)]
    pub(crate) fn is_checked(self) -> bool {
        self >= Self::ToService
    }

    /// Whether a local task has chosen its destination.
    #[inline(always)]
    pub(crate) fn is_call(self) -> bool {
        (Self::Masqueraded..=Self::ToOutside).contains(&self)
    }
}

/// The service that a packet is addressed to, and where the packet entered the cluster.
pub(crate) struct Frontend {
    pub(crate) service: Service,
    pub(crate) dependency: Dependency,
    /// [`state::PUBLISHED`], [`state::LOCAL_INGRESS`] and [`state::DSR`] of the flow.
    pub(crate) ingress: u8,
    pub(crate) reply_route: ReplyRoute,
    /// The node through which a segment is handed on. Only `lb` uses it.
    pub(crate) relay: u32,
}

impl Frontend {
    /// Takes the service of a key, if there is one.
    #[inline(always)]
    pub(crate) fn look_up(&mut self, lookups: &mut LookupCache, key: &ServiceKey) -> bool {
        self.dependency = Dependency::service(key);
        let Some(service) = lookups.service(key) else { return false };
        self.service = *service;
        true
    }

    #[inline(always)]
    pub(crate) fn is_published(&self) -> bool {
        self.ingress & state::PUBLISHED != 0
    }

    /// Whether the service has one of these flags.
    #[inline(always)]
    pub(crate) fn has(&self, flags: u16) -> bool {
        self.service.flags & flags != 0
    }

    /// The node number for a tunnel that carries this frontend's packets.
    #[inline(always)]
    pub(crate) fn tunnel_to(&self, node: u32) -> u32 {
        const FLAG: u32 = service_flag::ENCRYPTED as u32;
        node | ((u32::from(self.service.flags) & FLAG) * (vxlan::ENCRYPT / FLAG))
    }

    /// The target port that a task keeps from before an update, in packet order; 0 if it has that of the service.
    #[inline(always)]
    pub(crate) fn former_target(&self, headers: &Headers, task: &Mac) -> u16 {
        if !self.has(service_flag::FORMER_TARGET) {
            return 0;
        }
        maps::former_target(task, headers.ip.proto, headers.transport.ports.dst)
    }

    /// Whether `backend` is its own client (RFC 4787 section 6). An external client may have a task's address by chance.
    #[inline(always)]
    pub(crate) fn is_hairpin(&self, headers: &Headers, backend: &Addr) -> bool {
        !self.is_published() && headers.ip.src == *backend
    }
}

/// The selected backend, if it runs on this node.
pub(crate) struct Task {
    /// Host side of its veth.
    pub(crate) ifindex: u32,
    pub(crate) mac: Mac,
    /// In the family of the packet; zero if the task is gone.
    pub(crate) addr: Addr,
    /// Index into `BACKENDS`.
    pub(crate) backend: u32,
    pub(crate) stats_id: u16,
    /// The port that the packet gets; set by `lb`.
    pub(crate) port: [u8; 2],
}
