//! Keeps the packets that clients send to sleeping services, and sends them again once there is a task or no hope of one.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use aya::Ebpf;
use aya::maps::{MapData, RingBuf};
use mesh_base::report::chain;
use mesh_common::checksum::{finish, word};
use mesh_common::header::proto;
use mesh_common::node::LOOPBACK;
use mesh_common::parse::ETH_LEN;
use mesh_common::sleep::{HeldPacket, REPLAY_MARK};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::Socket;

use tokio::io::unix::AsyncFd;
use tokio::time::Instant;
use tracing::warn;

use super::desired::Desired;
use super::desired::access::identity;
use super::maps::{self, HELD, Maps, MapsError};
use super::tables::Tables;
use super::{sockets, sys};

/// After so long without a task, the clients of a service are refused until it has one.
pub const WAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// The packets kept for one service, and for all. Clients repeat further ones.
const MAX_PACKETS: [usize; 2] = [256, 4096];

/// The services that clients wait for, by identity.
pub struct Sleepers {
    ring: AsyncFd<RingBuf<MapData>>,
    awaited: BTreeMap<u64, Awaited>,
    /// Opened for the first packet, and kept: closing a packet socket takes tens of milliseconds.
    socket: Option<Socket>,
}

struct Awaited {
    since: Instant,
    packets: Vec<(HeldPacket, Vec<u8>)>,
}

impl Sleepers {
    pub(super) fn new(ring: AsyncFd<RingBuf<MapData>>) -> Self {
        Self { ring, awaited: BTreeMap::new(), socket: None }
    }

    /// Goes on with the ring buffer of the programs that have taken over.
    pub(super) fn replace_ring(&mut self, ring: AsyncFd<RingBuf<MapData>>) {
        self.read();
        self.ring = ring;
    }

    /// Reads packets until one is for a service that nobody has waited for. Cancel-safe.
    pub(super) async fn until_awaited(&mut self) {
        let before = self.awaited.len();
        while self.awaited.len() == before {
            // It fails only while the runtime shuts down.
            let Ok(mut ready) = self.ring.readable().await else { return std::future::pending().await };
            ready.clear_ready();
            self.read();
        }
    }

    /// Empties the ring buffer, whose writers are rate-limited.
    fn read(&mut self) {
        let mut kept: usize = self.awaited.values().map(|awaited| awaited.packets.len()).sum();
        while let Some(element) = self.ring.get_mut().next() {
            let Some(head) = sys::read::<HeldPacket>(&element) else { continue };
            let new = || Awaited { since: Instant::now(), packets: Vec::new() };
            let packets = &mut self.awaited.entry(head.identity).or_insert_with(new).packets;
            // A second SYN would reach a connection that the first has opened.
            let is_repeated = head.proto == proto::TCP && packets.iter().any(|(before, _)| *before == head);
            let frame = element.get(size_of::<HeldPacket>()..).and_then(|rest| rest.get(..head.len.into()));
            let has_room = packets.len() < MAX_PACKETS[0] && kept < MAX_PACKETS[1];
            if let Some(frame) = frame.filter(|frame| !frame.is_empty() && has_room && !is_repeated) {
                packets.push((head, frame.to_vec()));
                kept += 1;
            }
        }
    }

    /// The names of the services that clients wait for, or have waited for in vain.
    pub fn awaited(&self, desired: &Desired) -> BTreeSet<String> {
        let sleepers = desired.sleepers().filter(|it| it.holds && !self.awaited.is_empty());
        sleepers.filter(|it| self.awaited.contains_key(&identity(&it.name))).map(|it| it.name.clone()).collect()
    }

    /// The state to apply: a service that has not woken in time holds no packets.
    pub(super) fn in_force<'a>(&self, desired: &'a Desired) -> Cow<'a, Desired> {
        let is_late = |awaited: &Awaited| awaited.since.elapsed() >= WAKE_TIMEOUT;
        let mut desired = Cow::Borrowed(desired);
        if self.awaited.values().any(is_late) {
            let groups = desired.to_mut().groups.values_mut().filter(|group| !group.access.sleepers.is_empty());
            for sleeper in groups.flat_map(|group| &mut Arc::make_mut(group).access.sleepers) {
                sleeper.holds &= !self.awaited.get(&identity(&sleeper.name)).is_some_and(is_late);
            }
        }
        desired
    }

    /// Sends the packets of the services that hold none in the state that is `applied`, and forgets those that `desired` has no
    /// reason to hold any for.
    pub(super) fn release(&mut self, desired: &Desired, applied: &Desired) {
        self.read();
        if self.awaited.is_empty() {
            return;
        }
        let [awaited, held] = [desired, applied]
            .map(|state| BTreeSet::from_iter(state.sleepers().filter(|it| it.holds).map(|it| identity(&it.name))));
        let released = self.awaited.iter_mut().filter(|(service, _)| !held.contains(service));
        let packets = Vec::from_iter(released.flat_map(|(_, awaited)| std::mem::take(&mut awaited.packets)));
        self.awaited.retain(|service, _| awaited.contains(service));
        if let Some(error) = packets.into_iter().filter_map(|(head, frame)| self.replay(&head, frame).err()).last() {
            warn!(error = chain(&error), "failed to send a held packet again; its client has to");
        }
    }

    fn replay(&mut self, head: &HeldPacket, mut frame: Vec<u8>) -> io::Result<()> {
        let socket = match &mut self.socket {
            Some(socket) => socket,
            none => none.insert(sockets::packet_socket(LOOPBACK, [0; 2])?),
        };
        setsockopt(socket, sockopt::Mark, &REPLAY_MARK)?;
        setsockopt(socket, sockopt::Priority, &head.ifindex.cast_signed())?;
        complete_checksum(head, &mut frame);
        socket.send(&frame).map(drop)
    }
}

/// Takes the ring buffer out of freshly loaded programs.
pub(super) fn take_ring(ebpf: &mut Ebpf) -> Result<AsyncFd<RingBuf<MapData>>, MapsError> {
    let ring = maps::typed(ebpf.take_map(HELD).ok_or(MapsError::Missing(HELD))?, HELD)?;
    sys::register(ring).map_err(|error| MapsError::Read { name: HELD, source: error.into() })
}

/// Does what the sender has left to its card: such a frame has only the sum of the pseudo-header (RFC 9293 section 3.1).
fn complete_checksum(head: &HeldPacket, frame: &mut [u8]) -> Option<()> {
    let sum = |bytes: &[u8]| bytes.chunks(2).map(|it| word([it[0], it.get(1).copied().unwrap_or(0)])).sum::<u64>();
    let ip = frame.get(ETH_LEN..)?;
    let addresses = ip.get(if ip.first()? >> 4 == 4 { 12..20 } else { 8..40 })?;
    let pseudo = finish(sum(addresses) + word([0, head.proto]) + word(head.payload_len.to_be_bytes()));
    let segment = frame.get_mut(head.payload_at.into()..)?.get_mut(..head.payload_len.into())?;
    // RFC 768: zero is sent as all ones.
    let whole = Some(finish(sum(segment))).filter(|it| *it != [0; 2]).unwrap_or([0xff; 2]);
    let field = segment.get_mut(if head.proto == proto::TCP { 16..18 } else { 6..8 })?;
    (*field == pseudo.map(|byte| !byte)).then(|| field.copy_from_slice(&whole))
}

/// The packets that this node has balanced to each service that may sleep, or delivered to its tasks.
pub(super) fn packets<'a>(desired: &'a Desired, tables: &Tables, maps: &Maps) -> BTreeMap<&'a str, u64> {
    let mut packets: BTreeMap<_, _> = desired.sleepers().map(|it| (it.name.as_str(), 0)).collect();
    let workloads = desired
        .groups
        .values()
        .flat_map(|group| &group.access.workloads)
        .filter(|it| packets.contains_key(it.name.as_str()));
    let names: BTreeMap<_, _> = workloads.filter_map(|it| Some((it.service.as_deref()?, it.name.as_str()))).collect();
    for (number, label) in &tables.labels {
        let Some(name) = names.get(label.service.as_str()) else { continue };
        let cpus = maps.traffic_stats.get(number, 0);
        *packets.entry(name).or_default() += cpus.map_or(0, |cpus| cpus.iter().map(|it| it.packets).sum());
    }
    packets
}
