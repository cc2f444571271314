//! The state machine of membership: foca, its timers, the seal, the notices.
//!
//! Packets, time and chance come in, packets go out; nothing here waits or reads a clock.

mod effects;
mod graceful_restart;
mod push_pull;

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use foca::{AccumulatingRuntime, BroadcastHandler, Codec as _, Foca, PostcardCodec, Timer};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;

use super::awareness::Awareness;
use super::broadcasts::{Broadcast, BroadcastError, BroadcastPayload, Broadcasts, ReceiveOutcome, RemovedTasks};
use super::config::Timing;
use super::encryption::{KeyRing, LocalIdentity, PacketCipher, Rejected};
use super::member::{Identity, Members, Peer};
use super::message::{BroadcastKey, Frame, MemberEntry, MemberState, Sync};
use super::timers::{Event, TimerQueue};
use super::{KeyRingError, Liveness, MAX_DIRECT_FANOUT, MAX_MEMBERS, Member, NodeKey, state_sync};
use effects::Rebroadcast;
use graceful_restart::GracefulRestarts;

pub use graceful_restart::{MAX_RESTART_GRACE, PortState};
pub use push_pull::Exchange;

/// How many exchanges in a row are put off while news still comes in.
const MAX_DEFERRED_SYNCS: u32 = 4;
/// How many forgotten nodes are kept out.
const MAX_REMOVED: usize = 256;
/// How many silent nodes are spoken to at once.
const ANNOUNCE_FANOUT: usize = 3;

/// What is to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transmit {
    /// A datagram.
    Datagram {
        /// To whom.
        to: SocketAddr,
        /// What.
        packet: Vec<u8>,
    },
    /// An exchange is due with the node that listens there.
    Exchange {
        /// With whom.
        with: SocketAddr,
    },
    /// A node is missed: is its place held? As long as [`Detector::is_missed`], what is found goes to
    /// [`Detector::probed`].
    TcpProbe {
        /// Which.
        node: NodeKey,
        /// In which of its generations.
        generation: u64,
        /// Where its socket was.
        at: SocketAddr,
    },
}

/// How often things happened since the start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counters {
    /// Packets that were heard.
    pub received: u64,
    /// Packets that were sent.
    pub sent: u64,
    /// Packets that were not heard, by reason.
    pub rejected: HashMap<Rejected, u64>,
    /// Probes that nobody answered.
    pub probes_failed: u64,
    /// Times this process did not run when it should have.
    pub stalls: u64,
    /// Times others asked this node to object to being suspected.
    pub accused: u64,
    /// Times this node came back from being declared dead.
    pub rejoined: u64,
    /// Notices for which there was no room, or that make no sense.
    pub broadcasts_refused: u64,
    /// Exchanges that were begun or answered.
    pub exchanges: u64,
    /// Steps that the protocol refused.
    pub protocol_errors: u64,
    /// How far this node distrusts itself: 0 is well, 4 the worst.
    pub health: u32,
}

type Protocol = Foca<Identity, PostcardCodec, StdRng, BroadcastReceiver>;
type Effects = AccumulatingRuntime<Identity>;

/// The part of foca that takes notices in.
struct BroadcastReceiver {
    broadcasts: Arc<Mutex<BroadcastState>>,
}

/// The notices, and what foca cannot pass on to who hears them.
#[derive(Default)]
struct BroadcastState {
    broadcasts: Broadcasts,
    now: Duration,
    refused: u64,
}

/// A notice that cannot be read.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("a notice that cannot be read")]
struct DecodeError;

impl BroadcastHandler<Identity> for BroadcastReceiver {
    type Key = BroadcastKey;
    type Error = DecodeError;

    fn receive_item(&mut self, data: &[u8], _sender: Option<&Identity>) -> Result<Option<BroadcastKey>, DecodeError> {
        let broadcast = Broadcast::from_bytes(data).ok_or(DecodeError)?;
        let mut broadcast_state = lock(&self.broadcasts);
        let now = broadcast_state.now;
        match broadcast_state.broadcasts.receive(&broadcast, now) {
            ReceiveOutcome::New => {
                let age = (broadcast.boot_id, broadcast.number);
                Ok(Some(BroadcastKey { origin: broadcast.origin, topic: broadcast.payload.topic(), age }))
            }
            ReceiveOutcome::Known => Ok(None),
            ReceiveOutcome::Refused => {
                broadcast_state.refused += 1;
                Ok(None)
            }
        }
    }
}

fn lock(broadcast_state: &Mutex<BroadcastState>) -> MutexGuard<'_, BroadcastState> {
    broadcast_state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One node's view of who is alive. See [the module](super).
pub struct Detector {
    me: LocalIdentity,
    timing: Timing,
    protocol: Protocol,
    effects: Effects,
    timers: TimerQueue,
    health: Awareness,
    seal: PacketCipher,
    broadcast_state: Arc<Mutex<BroadcastState>>,
    chance: StdRng,
    known: HashMap<NodeKey, SocketAddr>,
    /// Nodes that were forgotten; the first of too many is taken for a stranger again.
    removed: VecDeque<NodeKey>,
    out: Vec<Transmit>,
    counters: Counters,
    heard_at: Duration,
    exchanged_at: Option<Duration>,
    told: u32,
    /// The timer at work is the one that declares a suspect dead.
    deciding: bool,
    members: Arc<Members>,
    gone: Arc<RemovedTasks>,
    /// The views may be out of date.
    stale: bool,
    /// The change of the notices that the views have.
    drawn_at: u64,
    suspects: u64,
    /// Members that do not answer.
    restarts: GracefulRestarts,
    /// Somebody may have become absent, or be back.
    unseen: bool,
    /// The last doubt that was objected to: generation and incarnation.
    objected_to: Option<(u64, u16)>,
    /// What this node knew when it last said so.
    hinted: Option<u64>,
    /// How many exchanges in a row were put off.
    put_off: u32,
}

impl Detector {
    /// A detector that knows nobody. Time is counted from here on; `address` is where the others
    /// reach this node.
    ///
    /// # Errors
    ///
    /// No key of the ring can be used.
    pub fn new(
        me: LocalIdentity,
        address: SocketAddr,
        timing: Timing,
        ring: KeyRing,
        mut chance: StdRng,
    ) -> Result<Self, KeyRingError> {
        let identity = Identity { node: me.node, address, generation: me.boot_id };
        let seal = PacketCipher::new(me, ring, &mut chance)?;
        let broadcast_state = Arc::new(Mutex::new(BroadcastState::default()));
        let receiver = BroadcastReceiver { broadcasts: Arc::clone(&broadcast_state) };
        let fork = rand::SeedableRng::from_rng(&mut chance);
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
            seal,
            broadcast_state,
            chance,
            known: HashMap::new(),
            removed: VecDeque::new(),
            out: Vec::new(),
            counters: Counters::default(),
            heard_at: Duration::ZERO,
            exchanged_at: None,
            told: 0,
            deciding: false,
            members: Arc::default(),
            gone: Arc::default(),
            stale: false,
            drawn_at: 0,
            suspects: 0,
            restarts: GracefulRestarts::new(),
            unseen: false,
            objected_to: None,
            hinted: None,
            put_off: 0,
        })
    }

    /// Takes in a datagram.
    pub fn receive(&mut self, packet: &[u8], now: Duration) {
        if let Err(rejected) = self.handle_packet(packet, now) {
            *self.counters.rejected.entry(rejected).or_default() += 1;
        }
        self.apply_effects(now);
    }

    /// Does what is due. If this process did not run for long, everything is put off by as much:
    /// what the others sent in the meantime has to be read first.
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

    /// What is to be sent; to be taken after each call.
    pub fn transmits(&mut self) -> Vec<Transmit> {
        std::mem::take(&mut self.out)
    }

    /// Takes in what a manager knows of other nodes. Those it knows to be alive are members at
    /// once, the others are spoken to until they answer.
    pub fn add_peers(&mut self, peers: &[Peer], now: Duration) {
        for peer in peers.iter().filter(|peer| peer.node != self.me.node) {
            self.removed.retain(|outcast| *outcast != peer.node);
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

    /// Forgets a node that is no longer of the cluster, and does not hear it until it is introduced
    /// again.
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
        self.seal.forget(node);
        self.apply_effects(now);
    }

    /// Takes other keys.
    pub fn rotate(&mut self, ring: KeyRing) {
        self.seal.rotate(ring);
    }

    /// Tells all members of something.
    ///
    /// # Errors
    ///
    /// It is too long.
    pub fn broadcast(&mut self, payload: BroadcastPayload, now: Duration) -> Result<(), BroadcastError> {
        payload.check()?;
        let number = self.told.checked_add(1).ok_or(BroadcastError::OutOfNumbers)?;
        self.told = number;
        let broadcast = Broadcast { origin: self.me.node, boot_id: self.me.boot_id, number, payload };
        if let Some(bytes) = broadcast.to_bytes() {
            lock(&self.broadcast_state).now = now;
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

    /// Says good-bye: this node will not be back. The detector is of no use afterwards.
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

    /// All nodes known. Another value after each change.
    pub fn members(&mut self) -> Arc<Members> {
        self.refresh();
        Arc::clone(&self.members)
    }

    /// All tasks known to be gone. Another value after each change.
    pub fn removed_tasks(&mut self) -> Arc<RemovedTasks> {
        self.refresh();
        Arc::clone(&self.gone)
    }

    /// How often what happened.
    pub fn counters(&self) -> Counters {
        Counters {
            health: self.health.score(),
            broadcasts_refused: lock(&self.broadcast_state).refused,
            ..self.counters.clone()
        }
    }

    /// The generation this node lives in now: what managers tell the others.
    pub fn generation(&self) -> u64 {
        self.protocol.identity().generation
    }

    fn handle_packet(&mut self, packet: &[u8], now: Duration) -> Result<(), Rejected> {
        let (from, text) = self.seal.open(packet, now)?;
        if self.removed.contains(&from) {
            return Err(Rejected::Outcast);
        }
        let frame = Frame::from_bytes(&text).ok_or(Rejected::NotUnderstood)?;
        self.counters.received += 1;
        self.heard_at = now;
        lock(&self.broadcast_state).now = now;
        match frame {
            Frame::Protocol(data) => self.handle_swim(from, &data)?,
            Frame::Accuse(entry) => {
                if entry.id == *self.protocol.identity() && entry.state == MemberState::Suspect {
                    self.counters.accused += 1;
                    self.health.suspected();
                    self.merge_members(vec![entry], Rebroadcast::AsRumour);
                    self.refute(from, entry);
                }
            }
            Frame::MemberUpdate(entry) => {
                self.merge_members(vec![entry], Rebroadcast::AsRumour);
                if entry.id.node == from && entry.state == MemberState::Down {
                    self.has_left(entry.id);
                }
            }
            Frame::Broadcast(broadcast) => {
                // As if it had been heard as a rumour, so that it is passed on.
                let bytes = broadcast.to_bytes().ok_or(Rejected::NotUnderstood)?;
                let added = self.protocol.add_broadcast(&bytes).map(drop);
                self.count(added);
            }
            Frame::Hint(theirs) => self.compare(from, theirs, now),
            Frame::Sync(_) => return Err(Rejected::NotUnderstood),
        }
        Ok(())
    }

    fn handle_swim(&mut self, from: NodeKey, data: &[u8]) -> Result<(), Rejected> {
        let header: foca::Header<Identity> =
            PostcardCodec.decode_header(Bytes::copy_from_slice(data)).map_err(|_| Rejected::NotUnderstood)?;
        if header.src.node != from {
            return Err(Rejected::Forged);
        }
        let is_new = || !self.protocol.iter_membership_state().any(|member| member.id().node == from);
        if self.protocol.iter_membership_state().len() >= MAX_MEMBERS && is_new() {
            return Err(Rejected::TooManyMembers);
        }
        let done = self.protocol.handle_data(data, &mut self.effects);
        self.count(done);
        Ok(())
    }

    /// Answers an accuser at once: any packet says that this node lives, and in which incarnation.
    /// The accuser may be whom it does not reach; so all are told, once in an incarnation.
    fn refute(&mut self, accuser: NodeKey, accusation: MemberEntry) {
        let doubted = (accusation.id.generation, accusation.incarnation);
        let news = self.objected_to.is_none_or(|before| before < doubted);
        if let Some(incarnation) = accusation.incarnation.checked_add(1).filter(|_| news) {
            self.objected_to = Some(doubted);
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

    /// Asks for an exchange with a member that knows something else.
    fn compare(&mut self, from: NodeKey, theirs: u64, now: Duration) {
        let recent = self.exchanged_at.is_some_and(|at| now.saturating_sub(at) < self.timing.sync_interval / 4);
        let ours = self.fingerprint();
        if theirs == ours || recent {
            return;
        }
        // Among many, what rumours are still bringing is not worth an exchange; but neither is it
        // waited for without end.
        let moving = self.hinted != Some(ours) && self.protocol.num_members() > MAX_DIRECT_FANOUT;
        if moving && self.put_off < MAX_DEFERRED_SYNCS {
            self.put_off += 1;
            return;
        }
        self.put_off = 0;
        if let Some(id) = self.identity_of(from) {
            self.exchanged_at = Some(now);
            self.out.push(Transmit::Exchange { with: id.address });
        }
    }

    fn fire(&mut self, event: Event, now: Duration) {
        lock(&self.broadcast_state).now = now;
        match event {
            Event::Protocol(timer) => {
                self.deciding = matches!(timer, Timer::ChangeSuspectToDown { .. });
                let failed = self.counters.probes_failed;
                let probes = matches!(timer, Timer::ProbeRandomMember(_));
                let done = self.protocol.handle_timer(timer, &mut self.effects);
                self.count(done);
                self.apply_effects(now);
                self.deciding = false;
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
                lock(&self.broadcast_state).broadcasts.expire(now);
                let ours = self.fingerprint();
                self.hinted = Some(ours);
                let hint = Frame::Hint(ours);
                let chosen = self.protocol.iter_members().choose(&mut self.chance).map(|member| member.id().address);
                if let Some(to) = chosen {
                    self.send(to, &hint);
                }
                self.timers.add(now + self.timing.sync_interval, Event::Hint);
            }
        }
    }

    /// Speaks to some of the nodes that are known and silent: an announcement may have been lost, a
    /// partition may be over.
    fn announce(&mut self) {
        let mut silent = self.known.clone();
        for member in self.others() {
            match member.state() {
                foca::State::Down => silent.insert(member.id().node, member.id().address),
                foca::State::Alive | foca::State::Suspect => silent.remove(&member.id().node),
            };
        }
        for (node, address) in silent.into_iter().sample(&mut self.chance, ANNOUNCE_FANOUT) {
            // Whom an announcement is for is decided by the node alone.
            let id = Identity { node, address, generation: 0 };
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
        self.others().map(MemberEntry::from).chain([me]).collect()
    }

    /// All that the protocol knows but earlier selves of this node, and nodes that were forgotten: a
    /// rumour of their death may come late.
    fn others(&self) -> impl Iterator<Item = &foca::Member<Identity>> {
        let other = |node: NodeKey| node != self.me.node && !self.removed.contains(&node);
        self.protocol.iter_membership_state().filter(move |member| other(member.id().node))
    }
}
