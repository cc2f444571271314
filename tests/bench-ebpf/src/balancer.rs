//! The reference balancer. It has Katran's steps and map types: VIP by a hash map, connection by an LRU map, a Maglev ring and backends
//! in arrays, per-CPU statistics, a limit on recorded connections, and IP in IP. IPv4 only, with keys wide enough for IPv6.

use aya_ebpf::bindings::xdp_action;
use aya_ebpf::btf_maps::{Array, HashMap, LruHashMap, PerCpuArray};
use aya_ebpf::helpers::generated::{bpf_ktime_get_ns, bpf_xdp_adjust_head};
use aya_ebpf::macros::{btf_map, xdp};
use aya_ebpf::programs::XdpContext;

use crate::packet::at;

const SERVICES: usize = 128;
const RING: u32 = 65_537;
/// New connections per second and CPU that are recorded.
const MAX_NEW: u64 = 125_000;

#[btf_map]
static REF_SERVICES: HashMap<[u32; 5], u32, 512> = HashMap::new();
#[btf_map]
static REF_RINGS: Array<[u32; RING as usize], SERVICES> = Array::new();
#[btf_map]
static REF_BACKENDS: Array<[u32; 5], 4096> = Array::new();
/// As many as mesh tracks.
#[btf_map]
static REF_CONNECTIONS: LruHashMap<[u64; 5], [u64; 2], 229_376> = LruHashMap::new();
/// Packets and bytes: of each service, in total, and of each backend.
#[btf_map]
static REF_STATS: PerCpuArray<[u64; 2], 8192> = PerCpuArray::new();
/// New connections, and the end of the second that they are counted for.
#[btf_map]
static REF_RATE: PerCpuArray<[u64; 2], 1> = PerCpuArray::new();

const ETH: usize = 14;
const IP: usize = 20;
const TCP: u8 = 6;
const UDP: u8 = 17;
const SYN: u8 = 2;

#[repr(C, packed)]
struct Headers {
    macs: [u32; 3],
    ether_type: u16,
    version_tos: u16,
    len: u16,
    id: u16,
    fragment: u16,
    ttl: u8,
    proto: u8,
    checksum: u16,
    src: u32,
    dst: u32,
    ports: u32,
    sequences: [u8; 9],
    tcp_flags: u8,
}

#[xdp(frags)]
#[inline(always)]
fn reference_balancer(ctx: XdpContext) -> u32 {
    balance(&ctx).map_or(xdp_action::XDP_PASS, |()| xdp_action::XDP_TX)
}

#[inline(always)]
fn headers<'a>(ctx: &XdpContext) -> Option<&'a mut Headers> {
    let headers = at::<Headers>(ctx.data(), ctx.data_end(), 0)?;
    // SAFETY: `at` checked the bounds; no packet lies at address 0.
    unsafe {
        core::hint::assert_unchecked(!headers.is_null());
        Some(&mut *headers)
    }
}

#[inline(always)]
fn balance(ctx: &XdpContext) -> Option<()> {
    let packet = headers(ctx)?;
    let is_plain = packet.ether_type == 0x0800_u16.to_be() && packet.version_tos as u8 == 0x45;
    if !is_plain || packet.fragment & 0x3fff_u16.to_be() != 0 || packet.proto != TCP && packet.proto != UDP {
        return None;
    }
    let key = [packet.dst.into(), 0, u64::from(packet.ports >> 16) | u64::from(packet.proto) << 16];
    // SAFETY: the key is the first 20 bytes of these words, and the value is copied at once.
    let service = *unsafe { REF_SERVICES.get(&*key.as_ptr().cast::<[u32; 5]>()) }?;
    let (number, len) = (select(packet, service)?, u16::from_be(packet.len));
    for index in [service, SERVICES as u32, SERVICES as u32 + number] {
        // SAFETY: this CPU's own element.
        let stats = unsafe { &mut *REF_STATS.get_ptr_mut(index)? };
        *stats = [stats[0] + 1, stats[1] + u64::from(len)];
    }
    encap(ctx, REF_BACKENDS.get(number)?[0], packet.src ^ packet.ports, len)
}

#[inline(always)]
fn select(packet: &Headers, service: u32) -> Option<u32> {
    let key = [packet.src.into(), 0, packet.dst.into(), 0, u64::from(packet.ports) | u64::from(packet.proto) << 32];
    // SAFETY: the value is copied at once.
    if (packet.proto != TCP || packet.tcp_flags & SYN == 0)
        && let Some(known) = unsafe { REF_CONNECTIONS.get(&key) }
    {
        return Some(known[0] as u32);
    }
    let hash = ((key[0] << 32 ^ key[4]).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32;
    let backend = *REF_RINGS.get(service)?.get(core::hint::black_box(hash as usize % RING as usize))?;
    // SAFETY: this CPU's own element; the helper has no precondition.
    let (rate, now) = unsafe { (&mut *REF_RATE.get_ptr_mut(0)?, bpf_ktime_get_ns()) };
    *rate = if now > rate[1] { [1, now + 1_000_000_000] } else { [rate[0] + 1, rate[1]] };
    if rate[0] <= MAX_NEW {
        REF_CONNECTIONS.insert(&key, [backend.into(), now], 0).ok()?;
    }
    Some(backend)
}

#[inline(always)]
fn encap(ctx: &XdpContext, backend: u32, entropy: u32, len: u16) -> Option<()> {
    const { assert!(core::mem::offset_of!(Headers, ports) == ETH + IP) };
    // SAFETY: the helper takes the valid context and checks the length itself.
    if unsafe { bpf_xdp_adjust_head(ctx.ctx, -(IP as i32)) } != 0 {
        return None;
    }
    let outer = headers(ctx)?;
    (outer.macs, outer.ether_type) = ([2, 0x0002_0100, 0x0200_0000], 0x0800_u16.to_be());
    (outer.version_tos, outer.len, outer.id, outer.fragment) = (0x45, (len + IP as u16).to_be(), 0, 0);
    (outer.ttl, outer.proto, outer.src, outer.dst) = (64, 4, entropy << 16 | 0x10ac, backend);
    let sum = 0x45 + 0x0440 + u64::from(outer.len) + u64::from(outer.src) + u64::from(outer.dst);
    outer.checksum = !((0..3).fold(sum, |sum, _| (sum & 0xffff) + (sum >> 16)) as u16);
    Some(())
}
