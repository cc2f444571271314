//! The membership state machine: foca with its timers, packet encryption and broadcasts.
//!
//! Sans-I/O: takes packets, time and randomness, and returns packets. Never blocks or reads a clock.

mod effects;
mod graceful_restart;
mod indirect;
mod push_pull;

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use effects::Rebroadcast;
use foca::{AccumulatingRuntime, BroadcastHandler, Codec as _, Foca, PostcardCodec, Timer};
use graceful_restart::GracefulRestarts;
use indirect::IndirectAcks;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;

use super::awareness::Awareness;
use super::broadcasts::{Broadcast, BroadcastError, Broadcasts, MAX_METADATA, ReceiveOutcome};
use super::config::Timing;
use super::encryption::{KeyRing, LocalIdentity, PacketCipher, Rejected};
use super::member::{Identity, Members, Peer, UNHEARD};
use super::message::{BroadcastKey, Frame, MemberEntry, MemberState, Sync};
use super::round_trips::RoundTrips;
use super::timers::{Event, TimerQueue};
use super::{KeyRingError, Liveness, MAX_DIRECT_FANOUT, MAX_MEMBERS, Member, NodeKey, ProbeTiming, state_sync};

pub use graceful_restart::{MAX_RESTART_GRACE, PortState};
pub use push_pull::Exchange;

/// Maximum consecutive push/pull exchanges that are deferred while gossip is still converging.
const MAX_DEFERRED_SYNCS: u32 = 4;
/// Maximum number of removed nodes whose packets are rejected.
const MAX_REMOVED: usize = 256;
/// Number of unresponsive nodes that get an announcement per round.
const ANNOUNCE_FANOUT: usize = 3;

/// I/O that the detector asks its transport to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transmit {
    /// A datagram.
    Datagram {
        /// The destination.
        to: SocketAddr,
        /// The encrypted packet.
        packet: Vec<u8>,
    },
    /// A push/pull exchange.
    Exchange {
        /// The peer's address.
        with: SocketAddr,
    },
    /// A TCP probe of an unresponsive node. Report results to [`Detector::probed`] while [`Detector::is_missed`] holds.
    TcpProbe {
        /// The node to probe.
        node: NodeKey,
        /// The node's generation.
        generation: u64,
        /// The node's gossip address.
        at: SocketAddr,
        /// Its timeouts.
        timing: ProbeTiming,
    },
}

/// Event counts since the detector started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counters {
    /// Packets that were accepted.
    pub received: u64,
    /// Packets that were sent.
    pub sent: u64,
    /// Packets that were rejected, by reason.
    pub rejected: HashMap<Rejected, u64>,
    /// Probes without a direct or indirect ack.
    pub probes_failed: u64,
    /// Times this process did not run when it should have.
    pub stalls: u64,
    /// Requests to refute a suspicion of this node.
    pub accused: u64,
    /// Times this node came back from being declared dead.
    pub rejoined: u64,
    /// Broadcasts that were invalid or over a limit.
    pub broadcasts_refused: u64,
    /// Push/pull exchanges started or answered.
    pub exchanges: u64,
    /// Errors returned by foca.
    pub protocol_errors: u64,
    /// The local health score: 0 is healthy, 4 the worst.
    pub health: u32,
}

type Protocol = Foca<Identity, PostcardCodec, StdRng, BroadcastReceiver>;
type Effects = AccumulatingRuntime<Identity>;

/// foca's handler for incoming broadcasts.
struct BroadcastReceiver {
    broadcasts: Arc<Mutex<BroadcastState>>,
}

/// State shared with the broadcast handler, to which foca cannot pass arguments.
#[derive(Default)]
struct BroadcastState {
    broadcasts: Broadcasts,
    refused: u64,
}

/// A broadcast that cannot be decoded.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("malformed broadcast")]
struct DecodeError;

impl BroadcastHandler<Identity> for BroadcastReceiver {
    type Key = BroadcastKey;
    type Error = DecodeError;

    fn receive_item(&mut self, data: &[u8], _sender: Option<&Identity>) -> Result<Option<BroadcastKey>, DecodeError> {
        let broadcast = Broadcast::from_bytes(data).ok_or(DecodeError)?;
        let mut broadcast_state = lock(&self.broadcasts);
        match broadcast_state.broadcasts.receive(&broadcast) {
            ReceiveOutcome::New => Ok(Some(BroadcastKey { origin: broadcast.origin, age: broadcast.age() })),
            ReceiveOutcome::Known => Ok(None),
            ReceiveOutcome::Refused => {
                broadcast_state.refused += 1;
                Ok(None)
            }
        }
    }
}

fn lock(broadcast_state: &Mutex<BroadcastState>) -> MutexGuard<'_, BroadcastState> {
    broadcast_state.lock()
}

/// One node's failure detector. See [the module](super).
pub struct Detector {
    me: LocalIdentity,
    timing: Timing,
    protocol: Protocol,
    effects: Effects,
    timers: TimerQueue,
    health: Awareness,
    round_trips: RoundTrips,
    cipher: PacketCipher,
    broadcast_state: Arc<Mutex<BroadcastState>>,
    rng: StdRng,
    known: HashMap<NodeKey, SocketAddr>,
    /// Removed nodes, whose packets are rejected. The oldest entry is evicted at the limit.
    removed: VecDeque<NodeKey>,
    out: Vec<Transmit>,
    counters: Counters,
    received_at: Duration,
    exchanged_at: Option<Duration>,
    last_broadcast: u32,
    /// Set while the timer that declares a suspect dead is handled.
    declaring_down: bool,
    members: Arc<Members>,
    /// The views may be out of date.
    stale: bool,
    /// The change count of the broadcasts when the views were built.
    published_changes: u64,
    suspects: u64,
    /// Members that do not answer.
    restarts: GracefulRestarts,
    indirect: IndirectAcks,
    /// A member may have become unresponsive or returned.
    restarts_stale: bool,
    /// Generation and incarnation of the last refuted suspicion.
    refuted: Option<(u64, u16)>,
    /// The fingerprint in the last hint sent.
    hinted: Option<u64>,
    /// Consecutive deferred exchanges.
    deferred_syncs: u32,
}

impl Detector {
    /// Creates a detector without members. Time is counted from this call; `address` is the advertised address.
    ///
    /// # Errors
    ///
    /// No key of the ring can be used.
    pub fn new(
        me: LocalIdentity,
        address: SocketAddr,
        timing: Timing,
        ring: KeyRing,
        mut rng: StdRng,
    ) -> Result<Self, KeyRingError> {
        let identity = Identity { node: me.node, address, generation: me.boot_id };
        let cipher = PacketCipher::new(me, ring, &mut rng)?;
        let broadcast_state = Arc::new(Mutex::new(BroadcastState::default()));
        let receiver = BroadcastReceiver { broadcasts: Arc::clone(&broadcast_state) };
        let fork = rand::SeedableRng::from_rng(&mut rng);
        let protocol = Foca::with_custom_broadcast(identity, timing.to_foca(), fork, PostcardCodec, receiver);
        let mut timers = TimerQueue::default();
        timers.add(Duration::ZERO, Event::Announce);
        timers.add(timing.sync_interval, Event::Hint);
        Ok(Self {
            me,
            timing,
            protocol,
            effects: Effects::new(),
            timers,
            health: Awareness::default(),
            round_trips: RoundTrips::default(),
            cipher,
            broadcast_state,
            rng,
            known: HashMap::new(),
            removed: VecDeque::new(),
            out: Vec::new(),
            counters: Counters::default(),
            received_at: Duration::ZERO,
            exchanged_at: None,
            last_broadcast: 0,
            declaring_down: false,
            members: Arc::default(),
            stale: false,
            published_changes: 0,
            suspects: 0,
            restarts: GracefulRestarts::new(),
            indirect: IndirectAcks::default(),
            restarts_stale: false,
            refuted: None,
            hinted: None,
            deferred_syncs: 0,
        })
    }

    /// Handles a datagram.
    pub fn receive(&mut self, packet: &[u8], now: Duration) {
        if let Err(rejected) = self.handle_packet(packet, now) {
            *self.counters.rejected.entry(rejected).or_default() += 1;
        }
        self.apply_effects(now);
    }

    /// Fires due timers. After a stall of this process, all timers are postponed by its length, so that queued packets
    /// are read first.
    pub fn tick(&mut self, now: Duration) {
        let late = self.timers.next().map_or(Duration::ZERO, |at| now.saturating_sub(at));
        if late > self.timing.probe_period {
            self.counters.stalls += 1;
            self.health.stalled();
            self.timers.shift(late + self.timing.probe_timeout);
            return;
        }
        while let Some(event) = self.timers.pop_due(now) {
            self.fire(event, now);
            self.apply_effects(now);
        }
    }

    /// When [`Detector::tick`] is to be called next.
    pub fn deadline(&self) -> Option<Duration> {
        self.timers.next()
    }

    /// Takes the pending I/O. Call it after every other call.
    pub fn transmits(&mut self) -> Vec<Transmit> {
        std::mem::take(&mut self.out)
    }

    /// Adds nodes that a manager reported. Those reported alive become members immediately; the others get
    /// announcements until they answer.
    pub fn add_peers(&mut self, peers: &[Peer], now: Duration) {
        for peer in peers.iter().filter(|peer| peer.node != self.me.node) {
            self.removed.retain(|removed_node| *removed_node != peer.node);
            if self.known.len() < MAX_MEMBERS || self.known.contains_key(&peer.node) {
                self.known.insert(peer.node, peer.address);
            }
        }
        let alive = peers.iter().filter_map(|peer| {
            let id = Identity { node: peer.node, address: peer.address, generation: peer.generation? };
            Some(MemberEntry { id, incarnation: 0, state: MemberState::Alive })
        });
        let alive: Vec<_> = alive.filter(|entry| entry.id.node != self.me.node).collect();
        self.merge_members(alive, Rebroadcast::Silently);
        self.timers.set(now, Event::Announce);
        self.apply_effects(now);
    }

    /// Takes the peers that have never answered for dead members, unless a TCP probe finds their daemons restarting. SWIM alone
    /// misses only members that it has met.
    pub fn probe_unheard(&mut self, now: Duration) {
        let mut unheard = self.known.clone();
        for member in self.others() {
            unheard.remove(&member.id().node);
        }
        let ids = unheard.into_iter().map(|(node, address)| Identity { node, address, generation: UNHEARD });
        let entries = ids.map(|id| MemberEntry { id, incarnation: 0, state: MemberState::Down });
        self.merge_members(entries.collect(), Rebroadcast::Silently);
        (self.stale, self.restarts_stale) = (true, true);
        self.apply_effects(now);
    }

    /// Removes a node from the cluster, and rejects its packets until it is added again.
    pub fn forget(&mut self, node: NodeKey, now: Duration) {
        self.known.remove(&node);
        if self.removed.len() == MAX_REMOVED {
            self.removed.pop_front();
        }
        self.removed.push_back(node);
        self.stale = true;
        if let Some(id) = self.identity_of(node) {
            self.merge_members(
                vec![MemberEntry { id, incarnation: 0, state: MemberState::Down }],
                Rebroadcast::Silently,
            );
            let done = self.protocol.handle_timer(Timer::RemoveDown(id), &mut self.effects);
            self.count(done);
        }
        lock(&self.broadcast_state).broadcasts.forget(node);
        self.cipher.forget(node);
        self.indirect.forget(node);
        self.round_trips.forget(node);
        self.apply_effects(now);
    }

    /// Replaces the key ring.
    pub fn rotate(&mut self, ring: KeyRing) {
        self.cipher.rotate(ring);
    }

    /// Replaces this node's metadata at all members.
    ///
    /// # Errors
    ///
    /// If the metadata is too long.
    pub fn broadcast(&mut self, metadata: Vec<u8>, now: Duration) -> Result<(), BroadcastError> {
        if metadata.len() > MAX_METADATA {
            return Err(BroadcastError::MetadataTooLong { length: metadata.len() });
        }
        let number = self.last_broadcast.checked_add(1).ok_or(BroadcastError::OutOfNumbers)?;
        self.last_broadcast = number;
        let broadcast = Broadcast::new(self.me.node, self.me.boot_id, number, metadata);
        if let Some(bytes) = broadcast.to_bytes() {
            let added = self.protocol.add_broadcast(&bytes).map(drop);
            self.count(added);
        }
        if self.protocol.num_members() <= MAX_DIRECT_FANOUT {
            self.send_to_all(&Frame::Broadcast(broadcast));
        }
        let spread = self.protocol.broadcast(&mut self.effects);
        self.count(spread);
        self.apply_effects(now);
        Ok(())
    }

    /// Announces that this node leaves permanently, and stops the detector.
    pub fn leave(&mut self, now: Duration) {
        let entry = MemberEntry { id: *self.protocol.identity(), incarnation: 0, state: MemberState::Down };
        if self.protocol.num_members() <= MAX_DIRECT_FANOUT {
            self.send_to_all(&Frame::MemberUpdate(entry));
        }
        let left = self.protocol.leave_cluster(&mut self.effects);
        self.count(left);
        self.apply_effects(now);
        self.stop();
    }

    /// All known nodes. Each change yields a new `Arc`.
    pub fn members(&mut self) -> Arc<Members> {
        self.refresh();
        Arc::clone(&self.members)
    }

    /// The time since the last packet from any member.
    pub const fn silence(&self, now: Duration) -> Duration {
        now.saturating_sub(self.received_at)
    }

    /// The current counters.
    pub fn counters(&self) -> Counters {
        Counters {
            health: self.health.score(),
            broadcasts_refused: lock(&self.broadcast_state).refused,
            ..self.counters.clone()
        }
    }

    /// This node's current generation, which managers distribute to the other nodes.
    pub fn generation(&self) -> u64 {
        self.protocol.identity().generation
    }

    fn handle_packet(&mut self, packet: &[u8], now: Duration) -> Result<(), Rejected> {
        let (from, text) = self.cipher.open(packet, now)?;
        if self.removed.contains(&from) {
            return Err(Rejected::RemovedSender);
        }
        let frame = Frame::from_bytes(&text).ok_or(Rejected::NotUnderstood)?;
        self.counters.received += 1;
        self.received_at = now;
        match frame {
            Frame::Protocol(data) => self.handle_swim(from, &data, now)?,
            Frame::Accuse(entry) => {
                if entry.id == *self.protocol.identity() && entry.state == MemberState::Suspect {
                    self.counters.accused += 1;
                    self.health.suspected();
                    self.merge_members(vec![entry], Rebroadcast::Gossip);
                    self.refute(from, entry);
                }
            }
            Frame::MemberUpdate(entry) => {
                self.merge_members(vec![entry], Rebroadcast::Gossip);
                if entry.id.node == from && entry.state == MemberState::Down {
                    self.has_left(entry.id);
                }
            }
            Frame::Broadcast(broadcast) => {
                // Feed it to foca, so that it is gossiped further.
                let bytes = broadcast.to_bytes().ok_or(Rejected::NotUnderstood)?;
                let added = self.protocol.add_broadcast(&bytes).map(drop);
                self.count(added);
            }
            Frame::Hint(theirs) => self.compare(from, theirs, now),
            Frame::Sync(_) => return Err(Rejected::NotUnderstood),
        }
        Ok(())
    }

    fn handle_swim(&mut self, from: NodeKey, data: &[u8], now: Duration) -> Result<(), Rejected> {
        let header: foca::Header<Identity> =
            PostcardCodec.decode_header(Bytes::copy_from_slice(data)).map_err(|_| Rejected::NotUnderstood)?;
        if header.src.node != from {
            return Err(Rejected::Forged);
        }
        let is_new = || !self.protocol.iter_membership_state().any(|member| member.id().node == from);
        if self.protocol.iter_membership_state().len() >= MAX_MEMBERS && is_new() {
            return Err(Rejected::TooManyMembers);
        }
        self.stale |= self.indirect.follow(from, &header.message);
        if let foca::Message::Ack(number) = header.message {
            self.round_trips.acked(from, number, now);
        }
        let done = self.protocol.handle_data(data, &mut self.effects);
        self.count(done);
        Ok(())
    }

    /// Refutes a suspicion immediately: any packet proves liveness and carries the incarnation. The accuser may be
    /// unreachable, so all members are notified too, once per incarnation.
    fn refute(&mut self, accuser: NodeKey, accusation: MemberEntry) {
        let doubted = (accusation.id.generation, accusation.incarnation);
        let news = self.refuted.is_none_or(|before| before < doubted);
        if let Some(incarnation) = accusation.incarnation.checked_add(1).filter(|_| news) {
            self.refuted = Some(doubted);
            if self.protocol.num_members() <= MAX_DIRECT_FANOUT {
                self.send_to_all(&Frame::MemberUpdate(MemberEntry {
                    incarnation,
                    state: MemberState::Alive,
                    ..accusation
                }));
            }
        }
        if let Some(id) = self.identity_of(accuser) {
            let sent = self.protocol.announce(id, &mut self.effects);
            self.count(sent);
        }
    }

    /// Requests a push/pull exchange with a member whose fingerprint differs.
    fn compare(&mut self, from: NodeKey, theirs: u64, now: Duration) {
        let recent = self.exchanged_at.is_some_and(|at| now.saturating_sub(at) < self.timing.sync_interval / 4);
        let ours = self.fingerprint();
        if theirs == ours || recent {
            return;
        }
        // In large clusters, give gossip a bounded time to converge before paying for an exchange.
        let moving = self.hinted != Some(ours) && self.protocol.num_members() > MAX_DIRECT_FANOUT;
        if moving && self.deferred_syncs < MAX_DEFERRED_SYNCS {
            self.deferred_syncs += 1;
            return;
        }
        self.deferred_syncs = 0;
        if let Some(id) = self.identity_of(from) {
            self.exchanged_at = Some(now);
            self.out.push(Transmit::Exchange { with: id.address });
        }
    }

    fn fire(&mut self, event: Event, now: Duration) {
        match event {
            Event::Protocol(timer) => {
                self.declaring_down = matches!(timer, Timer::ChangeSuspectToDown { .. });
                let failed = self.counters.probes_failed;
                let probes = matches!(timer, Timer::ProbeRandomMember(_));
                let done = self.protocol.handle_timer(timer, &mut self.effects);
                self.count(done);
                self.apply_effects(now);
                self.declaring_down = false;
                if probes && self.counters.probes_failed == failed {
                    self.health.probe_succeeded();
                }
                if probes {
                    self.update_suspects();
                    self.notify_suspect();
                }
            }
            Event::Announce => {
                self.announce();
                let due = now + self.timing.announce_among(self.protocol.num_members());
                self.timers.set(due, Event::Announce);
            }
            Event::Unanswered(node, generation) => self.unanswered(node, generation),
            Event::Overdue(node, generation) => self.overdue(node, generation),
            Event::Hint => {
                let ours = self.fingerprint();
                self.hinted = Some(ours);
                let hint = Frame::Hint(ours);
                let chosen = self.protocol.iter_members().choose(&mut self.rng).map(|member| member.id().address);
                if let Some(to) = chosen {
                    self.send(to, &hint);
                }
                self.timers.add(now + self.timing.sync_interval, Event::Hint);
            }
        }
    }

    /// Announces this node to some known but unresponsive nodes: an announcement may have been lost, or a partition may
    /// have healed.
    fn announce(&mut self) {
        let mut silent = self.known.clone();
        for member in self.others() {
            match member.state() {
                foca::State::Down => silent.insert(member.id().node, member.id().address),
                foca::State::Alive | foca::State::Suspect => silent.remove(&member.id().node),
            };
        }
        for (node, address) in silent.into_iter().sample(&mut self.rng, ANNOUNCE_FANOUT) {
            // The receiver matches an announcement by node id only.
            let id = Identity { node, address, generation: UNHEARD };
            let sent = self.protocol.announce(id, &mut self.effects);
            self.count(sent);
        }
    }

    fn identity_of(&self, node: NodeKey) -> Option<Identity> {
        self.protocol.iter_membership_state().map(|member| *member.id()).find(|id| id.node == node)
    }

    fn fingerprint(&self) -> u64 {
        let marks = lock(&self.broadcast_state).broadcasts.watermarks();
        let alive = self.protocol.iter_members().map(foca::Member::id);
        state_sync::fingerprint(alive.chain([self.protocol.identity()]), &marks)
    }

    fn entries(&self) -> Vec<MemberEntry> {
        let me = MemberEntry { id: *self.protocol.identity(), incarnation: 0, state: MemberState::Alive };
        self.others().map(MemberEntry::from).filter(|entry| entry.id.generation != UNHEARD).chain([me]).collect()
    }

    /// foca's members, without this node's earlier generations and without removed nodes, which late gossip may bring back.
    fn others(&self) -> impl Iterator<Item = &foca::Member<Identity>> {
        let other = |node: NodeKey| node != self.me.node && !self.removed.contains(&node);
        self.protocol.iter_membership_state().filter(move |member| other(member.id().node))
    }
}
