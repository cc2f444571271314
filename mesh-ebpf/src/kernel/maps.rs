//! The maps that several modules use, each with a safe lookup.
//!
//! Names and capacities are the contract with `mesh-daemon/crates/datapath/src/maps.rs`; a test compares the two. The loader creates
//! most maps smaller than they are declared.
#![expect(unsafe_code, reason = "map elements are raw pointers; the wrappers below are safe")]

use core::intrinsics::AtomicOrdering::SeqCst;
use core::intrinsics::{atomic_cxchg, atomic_xadd};

use aya_ebpf::Global;
use aya_ebpf::btf_maps::lpm_trie::Key;
use aya_ebpf::btf_maps::{Array, HashMap, LpmTrie, PerCpuArray};
use aya_ebpf::macros::btf_map;
use mesh_common::addr::{Addr, Mac, PackedAddr};
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::endpoint::{Endpoint, EndpointKey, Link, Neighbour, NeighbourKey};
use mesh_common::esp::SenderKey;
use mesh_common::flow::FlowSet;
use mesh_common::node::{Network, Node, NodeConfig, VtepKey, network_flag};
use mesh_common::route::{Prefix, Route, local_flag};
use mesh_common::service::{
    AclAddr, AclKey, Backend, MIN_SLOT_RANGE, SchedulerState, Service, ServiceKey, Slot, SourceKey, TargetKey,
};
use mesh_common::stats::{StatsLabel, TrafficStats};
use mesh_common::{ABI_VERSION, limits};

/// The elements of an array start on a page only if it can be mapped. Otherwise a 64-byte element straddles two cache lines.
pub(crate) const PAGE_ALIGNED: usize = aya_ebpf::bindings::BPF_F_MMAPABLE as usize;

/// Allocates elements on insertion, which keeps an idle node small.
const NO_PREALLOC: usize = aya_ebpf::bindings::BPF_F_NO_PREALLOC as usize;

#[btf_map]
static NODE: Array<NodeConfig, 1> = Array::new();
#[btf_map]
static GENERATION: Array<u64, 1> = Array::new();
#[btf_map]
static NODES: Array<Node, { limits::NODES as usize }> = Array::new();
#[btf_map]
static VTEPS: HashMap<VtepKey, u32, { limits::NODES as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map]
static NETWORKS: HashMap<u32, Network, { limits::NETWORKS as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map]
static ENDPOINTS: HashMap<EndpointKey, Endpoint, { limits::ENDPOINTS as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map]
static ESP_PEERS: HashMap<u32, Addr, { limits::NODES as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map]
static ESP_SENDERS: HashMap<SenderKey, u32, { limits::ESP_SENDERS as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map]
static NEIGHBOURS: HashMap<NeighbourKey, Neighbour, { limits::NEIGHBOURS as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map]
static LINKS: HashMap<u32, Link, { limits::LINKS as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map]
static SERVICES: HashMap<ServiceKey, Service, { limits::SERVICES as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map]
static LOST_PORTS: HashMap<ServiceKey, [u8; 2], { limits::SERVICES as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map]
static TARGET_PORTS: HashMap<TargetKey, u16, { limits::TARGET_PORTS as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map]
static SOURCE_PORTS: HashMap<SourceKey, [u8; 2], { limits::SOURCE_PORTS as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map]
static ACL: LpmTrie<AclAddr, u32, { limits::ACL as usize }> = LpmTrie::new();
#[btf_map]
static SLOTS: Array<Slot, { limits::SLOTS as usize }> = Array::new();
#[btf_map]
static BACKENDS: Array<Backend, { limits::BACKENDS as usize }> = Array::new();
#[btf_map]
static LB_STATE: Array<SchedulerState, { limits::LB_STATES as usize }> = Array::new();
#[btf_map]
static CONNECTIONS: Array<u64, { limits::BACKENDS as usize }> = Array::new();
#[btf_map]
static PORTS: Array<u64, { limits::PORT_WORDS as usize }> = Array::new();
#[btf_map]
static LOCAL_ADDRS: HashMap<Addr, u32, { limits::LOCAL_ADDRS as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map]
static ROUTES: LpmTrie<PackedAddr, Route, { limits::ROUTES as usize }> = LpmTrie::new();
#[btf_map]
static SCOPED_ROUTES: LpmTrie<AclAddr, Route, { limits::SCOPED_ROUTES as usize }> = LpmTrie::new();
#[btf_map]
static GATEWAYS: Array<Addr, { limits::GATEWAYS as usize }> = Array::new();
#[btf_map]
static FLOWS: Array<FlowSet, { limits::FLOW_SETS as usize }, PAGE_ALIGNED> = Array::new();
#[btf_map]
static PATH_MTUS: HashMap<Addr, u32, { limits::NODES as usize }, NO_PREALLOC> = HashMap::new();
/// Rate limiters for "too big", other ICMP errors and lines of the log: the second in the high half, the count in the low half.
#[btf_map]
static ERRORS: PerCpuArray<u64, 3> = PerCpuArray::new();
#[btf_map]
static STATS: PerCpuArray<TrafficStats, { limits::STATS as usize }> = PerCpuArray::new();
/// Names for `STATS`. Only user space reads them.
#[btf_map]
static STATS_LABELS: Array<StatsLabel, { limits::STATS as usize }> = Array::new();
#[btf_map]
static COUNTERS: PerCpuArray<u64, { limits::COUNTED as usize }> = PerCpuArray::new();
#[btf_map]
static DROPS: PerCpuArray<u64, { limits::COUNTED as usize }> = PerCpuArray::new();

/// The sets of `FLOWS`, minus one.
#[unsafe(no_mangle)]
static FLOW_MASK: Global<u32> = Global::new(0);

/// The node's settings; `NotConfigured` until the daemon has written them.
#[inline(always)]
pub(crate) fn node_config() -> Result<&'static NodeConfig, DropReason> {
    let config = NODE.get(0).ok_or(DropReason::NotConfigured)?;
    if config.version != ABI_VERSION {
        return Err(DropReason::NotConfigured);
    }
    Ok(config)
}

/// A node by number.
#[inline(always)]
pub(crate) fn node(number: u32) -> Option<&'static Node> {
    NODES.get(number)
}

/// The number of the node with this address.
#[inline(always)]
pub(crate) fn vtep(addr: Addr) -> Option<&'static u32> {
    // SAFETY: plain bytes that stay mapped for the program run. A concurrently removed element may be reused for another key; at worst
    // one packet sees that key's value.
    unsafe { VTEPS.get(VtepKey { addr }) }
}

/// The VTEP of the node whose SAs set this mark.
#[inline(always)]
pub(crate) fn esp_peer(mark: u32) -> Option<&'static Addr> {
    // SAFETY: as in `vtep`.
    unsafe { ESP_PEERS.get(mark) }
}

/// Whether the node may send into the network, or to the port.
#[inline(always)]
pub(crate) fn is_esp_sender(key: &SenderKey) -> bool {
    ESP_SENDERS.get_ptr(key).is_some()
}

/// A network that is present on this node.
#[inline(always)]
pub(crate) fn network(vni: u32) -> Option<&'static Network> {
    // SAFETY: as in `vtep`.
    unsafe { NETWORKS.get(vni) }
}

/// The endpoint with this MAC in a network.
#[inline(always)]
pub(crate) fn endpoint(vni: u32, mac: Mac) -> Option<&'static Endpoint> {
    let words = EndpointKey::new(vni, mac).words();
    // SAFETY: the words are the key's own bytes. Else as in `vtep`.
    unsafe {
        let key = &*(&raw const words).cast::<EndpointKey>();
        ENDPOINTS.get(key)
    }
}

/// The MAC of an IP address in a network.
#[inline(always)]
pub(crate) fn neighbour(vni: u32, addr: Addr) -> Option<Mac> {
    // SAFETY: as in `vtep`.
    let neighbour = unsafe { NEIGHBOURS.get(NeighbourKey::new(vni, addr)) };
    neighbour.map(|neighbour| neighbour.mac)
}

/// The task behind a host-side interface.
#[inline(always)]
pub(crate) fn link(ifindex: u32) -> Option<&'static Link> {
    // SAFETY: as in `vtep`.
    unsafe { LINKS.get(ifindex) }
}

/// The service of a frontend.
#[inline(always)]
pub(crate) fn service(key: &ServiceKey) -> Option<&'static Service> {
    let words = key.words();
    // SAFETY: the words are the key's own bytes. Else as in `link`.
    unsafe {
        let key = &*(&raw const words).cast::<ServiceKey>();
        SERVICES.get(key)
    }
}

/// Whether the port is published, on any address and by either protocol, or is a SNAT port.
#[inline(always)]
pub(crate) fn is_claimed(port: [u8; 2]) -> bool {
    let port = u32::from(u16::from_be_bytes(port));
    PORTS.get(port / u64::BITS).is_none_or(|word| word >> (port % u64::BITS) & 1 != 0)
}

/// The target port of a TCP frontend whose address the node has just lost.
#[inline(always)]
pub(crate) fn lost_port(key: &ServiceKey) -> Option<[u8; 2]> {
    // SAFETY: as in `vtep`.
    unsafe { LOST_PORTS.get(key) }.copied()
}

/// The target port from before an update, in packet order; 0 if there is none.
#[inline(never)]
pub(crate) fn former_target(mac: &Mac, proto: u8, port: [u8; 2]) -> u16 {
    // SAFETY: as in `vtep`.
    unsafe { TARGET_PORTS.get(TargetKey::new(*mac, proto, port)) }.copied().unwrap_or(0)
}

/// The published UDP port whose target is this port of a task.
#[inline(always)]
pub(crate) fn source_port(ifindex: u32, port: [u8; 2]) -> Option<[u8; 2]> {
    // SAFETY: as in `vtep`.
    unsafe { SOURCE_PORTS.get(SourceKey::new(ifindex, port)) }.copied()
}

/// Whether a UDP port is published on this address.
#[inline(never)]
pub(crate) fn is_udp_published(addr: &Addr, port: [u8; 2]) -> bool {
    SERVICES.get_ptr(ServiceKey::published(*addr, mesh_common::header::proto::UDP, port)).is_some()
}

/// Whether an ACL allows the address.
#[inline(always)]
pub(crate) fn acl_allows(list: u32, addr: &Addr) -> bool {
    acl_value(list, addr) != 0
}

/// The value of an ACL's longest prefix for the address; 0 if it has none.
#[inline(never)]
pub(crate) fn acl_value(list: u32, addr: &Addr) -> u32 {
    ACL.get(&Key::new(AclKey::WHOLE, AclAddr { list, addr: PackedAddr::new(*addr) })).map_or(0, |value| *value)
}

/// A slot of a service.
#[inline(always)]
pub(crate) fn slot(index: u32) -> Option<Slot> {
    SLOTS.get(index).copied()
}

/// Whether the address belongs to this node.
#[inline(always)]
pub(crate) fn is_local(addr: Addr) -> bool {
    local_flags(&addr).is_some_and(|flags| flags & local_flag::LOST == 0)
}

/// The [`local_flag`]s of an address that this node has, or has just lost.
#[inline(always)]
pub(crate) fn local_flags(addr: &Addr) -> Option<u32> {
    // SAFETY: as in `vtep`.
    unsafe { LOCAL_ADDRS.get(addr) }.copied()
}

/// The host's route to a remote address.
#[inline(always)]
pub(crate) fn route(addr: &Addr) -> Option<&'static Route> {
    /// The compiler writes the address by eight bytes at a time, which the verifier wants aligned on the stack.
    #[repr(C, align(8))]
    struct Aligned<T>(u32, T);
    let key = Aligned(0, Key::new(Prefix::WHOLE, PackedAddr::new(*addr)));
    ROUTES.get(&key.1)
}

/// The route in one of [`mesh_common::route::scope`].
#[inline(always)]
pub(crate) fn scoped_route(list: u32, addr: &Addr) -> Option<&'static Route> {
    #[repr(C, align(8))]
    struct Aligned<T>(T);
    let key = Aligned(Key::new(AclKey::WHOLE, AclAddr { list, addr: PackedAddr::new(*addr) }));
    SCOPED_ROUTES.get(&key.0)
}

/// A gateway by number.
#[inline(always)]
pub(crate) fn gateway(number: u32) -> Option<&'static Addr> {
    GATEWAYS.get(number)
}

/// Whether the network has no egress.
#[inline(always)]
pub(crate) fn is_internal(vni: u32) -> bool {
    network(vni).is_none_or(|network| network.flags & network_flag::INTERNAL != 0)
}

/// A backend by number.
#[inline(always)]
pub(crate) fn backend(number: u32) -> Option<&'static Backend> {
    if number == 0 {
        return None;
    }
    BACKENDS.get(number)
}

/// Advances the round-robin position of the slot range at `slots_at`; returns the previous one.
#[inline(always)]
pub(crate) fn next_round_robin(slots_at: u32) -> u64 {
    let Some(pace) = LB_STATE.get_ptr_mut(slots_at / MIN_SLOT_RANGE) else { return 0 };
    // SAFETY: an aligned word of a map element.
    let (word, rr_next) = unsafe { (&raw mut (*pace).rr_next, (&raw const (*pace).rr_next).read_volatile()) };
    // Two racing CPUs select the same backend, which is harmless.
    compare_exchange(word, rr_next, rr_next.wrapping_add(1));
    rr_next
}

/// Counts a new flow; true if it exceeds `new_flow_limit` for this second.
///
/// The limit is approximate: CPUs that start a second at once may lose a few counts.
#[inline(always)]
pub(crate) fn is_rate_limited(slots_at: u32, new_flow_limit: u32, second: u32) -> bool {
    let Some(pace) = LB_STATE.get_ptr_mut(slots_at / MIN_SLOT_RANGE) else { return false };
    // SAFETY: an aligned word of a map element, which all CPUs increment atomically.
    unsafe {
        let word = &raw mut (*pace).new_flow_limit;
        if (word.read_volatile() >> 32) as u32 != second {
            word.write_volatile(u64::from(second) << 32 | 1);
            return false;
        }
        // The count stops at the limit, so it cannot overflow into the high half.
        if word.read_volatile() as u32 >= new_flow_limit {
            return true;
        }
        atomic_xadd::<u64, u64, { SeqCst }>(word, 1);
        false
    }
}

/// Counts an event; returns this CPU's count of that kind in this second.
#[inline(always)]
pub(crate) fn count_error(kind: u32, second: u32) -> u32 {
    let Some(word) = ERRORS.get_ptr_mut(kind) else { return 0 };
    // SAFETY: as in `count_by_index`.
    unsafe {
        *word = (*word).max(u64::from(second) << 32) + 1;
        *word as u32
    }
}

/// Reports the path MTU to a node to the daemon; false if the map is full.
#[inline(always)]
pub(crate) fn report_path_mtu(vtep: &Addr, mtu: u32) -> bool {
    PATH_MTUS.insert(vtep, mtu, 0).is_ok()
}

/// Open connections from this ingress node to a backend.
#[inline(always)]
pub(crate) fn connections(number: u32) -> i64 {
    CONNECTIONS.get(number).map_or(0, |count| count.cast_signed().max(0))
}

/// Adjusts [`connections`]. The daemon's recount may have left out a connection that ends now.
#[inline(always)]
pub(crate) fn add_connections(number: u32, more: i64) {
    if let Some(count) = CONNECTIONS.get_ptr_mut(number).filter(|_| connections(number) + more >= 0) {
        add(count, more.cast_unsigned());
    }
}

/// Adds to a word of a map element that all CPUs write.
#[inline(always)]
pub(crate) fn add(word: *mut u64, more: u64) {
    // SAFETY: as in `compare_exchange`.
    unsafe { atomic_xadd::<u64, u64, { SeqCst }>(word, more) };
}

/// The conntrack set of a hash.
#[inline(always)]
pub(crate) fn flow_set(hash: u32) -> Option<*mut FlowSet> {
    FLOWS.get_ptr_mut(hash & FLOW_MASK.load())
}

/// The generation of the tables; odd while the daemon writes to them, 0 before it did.
#[inline(always)]
pub(crate) fn generation() -> u64 {
    GENERATION.get(0).copied().unwrap_or(0)
}

/// This CPU's element of an array.
#[inline(always)]
#[expect(clippy::mut_from_ref, reason = "the static only names the map")]
pub(crate) fn scratch<T, const LEN: usize>(array: &'static PerCpuArray<T, LEN>, index: u32) -> Option<&'static mut T> {
    // SAFETY: programs run one at a time on a CPU, with soft interrupts off, and none holds an element twice.
    array.get_ptr_mut(index).map(|element| unsafe { &mut *element })
}

/// Writes `new` if the word of a map element still is `old`. Fully ordered, as every BPF atomic that
/// fetches.
#[inline(always)]
pub(crate) fn compare_exchange(word: *mut u64, old: u64, new: u64) -> bool {
    // SAFETY: callers pass an aligned word of a map element. The intrinsic stands in for
    // `AtomicU64::compare_exchange`, which core leaves out on a target that had no such instruction
    // before kernel 5.12.
    unsafe { atomic_cxchg::<u64, { SeqCst }, { SeqCst }>(word, old, new).1 }
}

/// Writes a word of a map element after all earlier stores and before all later ones.
#[expect(unexpected_cfgs, reason = "aya-build names the architecture of the host; x86 keeps stores in order by itself")]
#[inline(always)]
pub(crate) fn store_ordered(word: *mut u64, value: u64) {
    // SAFETY: as in `compare_exchange`. The empty assembly keeps the compiler from moving stores.
    unsafe {
        if cfg!(bpf_target_arch = "x86_64") {
            core::arch::asm!("", options(nostack, preserves_flags));
            word.write_volatile(value);
            core::arch::asm!("", options(nostack, preserves_flags));
        } else {
            compare_exchange(word, word.read_volatile(), value);
        }
    }
}

/// Counts a frame towards a service or a task.
#[inline(always)]
pub(crate) fn count_request(number: u16, bytes: u32) {
    if let Some(stats) = STATS.get_ptr_mut(u32::from(number)) {
        // SAFETY: as in `count_by_index`.
        unsafe {
            (*stats).packets += 1;
            (*stats).bytes += u64::from(bytes);
        }
    }
}

/// Counts a frame of a task to a client of its service.
#[inline(always)]
pub(crate) fn count_reply(number: u16, bytes: u32) {
    if let Some(stats) = STATS.get_ptr_mut(u32::from(number)) {
        // SAFETY: as in `count_by_index`.
        unsafe {
            (*stats).replies += 1;
            (*stats).reply_bytes += u64::from(bytes);
        }
    }
}

/// Counts a new flow towards a service or a task.
#[inline(always)]
pub(crate) fn count_new_flow(number: u16) {
    if let Some(stats) = STATS.get_ptr_mut(u32::from(number)) {
        // SAFETY: as in `count_by_index`.
        unsafe { (*stats).flows += 1 }
    }
}

#[inline(always)]
pub(crate) fn count(counter: Counter) {
    count_by_index(counter as u32);
}

/// Increments a [`Counter`]. A failed lookup is no reason to lose a packet.
#[inline(always)]
pub(crate) fn count_by_index(index: u32) {
    if let Some(value) = COUNTERS.get_ptr_mut(index) {
        // SAFETY: this CPU's own element; programs are not preempted by one another here.
        unsafe { *value += 1 }
    }
}

/// Counts a dropped packet.
#[inline(always)]
pub(crate) fn count_drop(reason: u32) {
    if let Some(value) = DROPS.get_ptr_mut(reason) {
        // SAFETY: as in `count_by_index`.
        unsafe { *value += 1 }
    }
}
