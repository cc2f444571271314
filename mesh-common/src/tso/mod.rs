//! Tunnel TSO: the protocol by which two nodes agree to send a flow's data as plain TCP, which cards segment. Pure.
//!
//! A plain segment has the addresses of the nodes, and its source port, which the urgent pointer repeats, names a [`Context`] with the headers that it has lost. The nodes
//! agree on that by a [`Signal`] in the VXLAN frames of the same flow. docs/design/tunnel-tso.md has the invariants.

use crate::addr::Addr;
use crate::limits;

/// The source port of the first context. Tasks cannot send from a privileged port of their node.
pub const FIRST_PORT: u16 = 1024 - limits::TSO_SENDERS as u16;
/// A sender's context is free after so many seconds without data.
pub const SENDER_IDLE_SECONDS: u32 = 2;
/// The same for a receiver's. It outlasts the sender's, so a delayed offer cannot replace a context that is in use.
pub const RECEIVER_IDLE_SECONDS: u32 = 2 * SENDER_IDLE_SECONDS;
/// A frame that has reached a node vouches for the way for so long. That spares a stream of short transfers a probe each.
pub const TRUST_SECONDS: u32 = 2;
/// The longest backoff of a [`LastTrial`].
pub const MAX_BACKOFF_SECONDS: u32 = 64;

shared! {
    /// What all segments of one direction of a connection have in common, and a plain one lacks.
    pub struct Template {
        /// The other node.
        pub peer: Addr,
        /// Inner source.
        pub src: Addr,
        /// Inner destination.
        pub dst: Addr,
        /// The first eight bytes of the inner Ethernet addresses.
        pub macs: u64,
        /// Their last four bytes, then the ports.
        pub macs_ports: u64,
        /// The VNI, and the TTL or hop limit in the low byte.
        pub vni_ttl: u32,
        /// DSCP and flow label, at their places in the first word of an IPv6 header.
        pub class_flow: u32,
    }

    /// An element of `TSO_SENDERS` or `TSO_RECEIVERS`.
    pub struct Context {
        /// A [`Sender`] or a [`Receiver`]. It changes by compare-and-swap, and before the template does.
        pub state: u64,
        /// The flow.
        pub template: Template,
        /// At the sender: the sequence number behind the frame on trial.
        pub trial_end: u32,
        /// Zero.
        pub pad: u32,
    }

    /// How the last trial with a node has ended: the value of `TSO_TRIALS`.
    pub struct LastTrial {
        /// When, in seconds since boot.
        pub at: u32,
        /// For how long the node then gets no offer; 0 if the frame has arrived.
        pub backoff_seconds: u32,
    }
}

impl LastTrial {
    /// Of a frame that has arrived.
    #[inline(always)]
    pub const fn arrived(now: u32) -> Self {
        Self { at: now, backoff_seconds: 0 }
    }

    /// After a further lost frame. The backoff begins short, because congestion loses frames too.
    #[inline(always)]
    #[must_use]
    pub const fn lost(self, now: u32) -> Self {
        let seconds = if self.backoff_seconds == 0 { 1 } else { 2 * self.backoff_seconds };
        Self { at: now, backoff_seconds: if seconds < MAX_BACKOFF_SECONDS { seconds } else { MAX_BACKOFF_SECONDS } }
    }

    /// Whether the node gets no offer.
    #[inline(always)]
    pub const fn bars(self, now: u32) -> bool {
        now.wrapping_sub(self.at) < self.backoff_seconds
    }

    /// Whether a flow may risk its own frame.
    #[inline(always)]
    pub const fn vouches(self, now: u32) -> bool {
        self.backoff_seconds == 0 && now.wrapping_sub(self.at) < TRUST_SECONDS
    }
}

impl Template {
    /// Source and destination port, in packet order.
    #[inline(always)]
    pub const fn ports(&self) -> u32 {
        (self.macs_ports >> 32) as u32
    }

    /// Equality without a branch.
    #[inline(always)]
    pub const fn is(&self, other: &Self) -> bool {
        let addresses = differs(&self.src, &other.src) | differs(&self.dst, &other.dst);
        let words = self.vni_ttl ^ other.vni_ttl | self.class_flow ^ other.class_flow;
        let macs = self.macs ^ other.macs | self.macs_ports ^ other.macs_ports;
        differs(&self.peer, &other.peer) | addresses | macs | words as u64 == 0
    }

    /// Whether the other is the opposite direction of the same connection.
    #[inline(always)]
    pub const fn is_reverse_of(&self, other: &Self) -> bool {
        let addresses = differs(&self.src, &other.dst) | differs(&self.dst, &other.src);
        let words = (self.vni_ttl ^ other.vni_ttl) >> 8 | self.ports() ^ other.ports().rotate_left(16);
        differs(&self.peer, &other.peer) | addresses | words as u64 == 0
    }
}

#[inline(always)]
const fn differs(one: &Addr, other: &Addr) -> u64 {
    one.halves[0] ^ other.halves[0] | one.halves[1] ^ other.halves[1]
}

/// The index of a flow in `TSO_SENDERS`, which is the same for both directions. Its port is that above [`FIRST_PORT`].
#[inline(always)]
pub const fn slot(ports: u32) -> u32 {
    ((ports ^ ports >> 16) as u16 as u32).wrapping_mul(0x9e37_79b1) >> (32 - limits::TSO_SENDERS.ilog2())
}

/// The index in `TSO_RECEIVERS` of a peer's slot. No two slots of one peer share an index.
#[inline(always)]
pub const fn place(peer: &Addr, slot: u32) -> u32 {
    (peer.words()[3].swap_bytes().wrapping_mul(0x9e37_79b1) >> 16).wrapping_add(slot) % limits::TSO_RECEIVERS
}

/// The last byte of a VXLAN header, which other receivers ignore (RFC 7348 section 5). It has the epoch of an offer for the frame's own
/// flow, and that of an answer for the opposite one. Epoch 0 is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Signal(pub u8);

impl Signal {
    /// Neither.
    pub const NONE: Self = Self(0);
    const SEEN: u8 = 0x80;

    /// The epoch of the offer.
    #[inline(always)]
    pub const fn offer(self) -> u8 {
        self.0 & EPOCH
    }

    /// The epoch of the offer that is answered.
    #[inline(always)]
    pub const fn answer(self) -> u8 {
        self.0 >> 4 & EPOCH
    }
}

/// Both states have the epoch in their low bits, and from bit 8 on the second of their last use.
const EPOCH: u8 = 7;
const SECONDS: u32 = 0xff_ffff;

#[inline(always)]
const fn idle_seconds(state: u64, now: u32) -> u32 {
    // Another CPU may have read the clock later.
    let idle = now.wrapping_sub((state >> 8) as u32) & SECONDS;
    if idle == SECONDS { 0 } else { idle }
}

/// A data segment or a GSO frame, and the circumstances of its sending.
#[derive(Clone, Copy, Debug)]
pub struct Data {
    /// Its first sequence number.
    pub seq: u32,
    /// The one behind its last.
    pub end: u32,
    /// Whether it is a GSO frame.
    pub is_gso: bool,
    /// Whether it must go in VXLAN whatever the state: it carries an answer, or someone watches.
    pub needs_vxlan: bool,
    /// Whether the peer or the port is out of use.
    pub is_barred: bool,
    /// Whether a plain frame has just reached the peer.
    pub is_vouched_for: bool,
}

/// How data leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// In VXLAN.
    Vxlan,
    /// In VXLAN, with an offer.
    Offer,
    /// In VXLAN with an offer, behind a plain copy. Nothing is lost if the copy does not arrive.
    Probe,
    /// Plain, to see whether that arrives.
    Trial,
    /// Plain.
    Plain,
}

/// The state of a sender's context: epoch, phase, last use, and in the high half the sequence number behind all that it has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sender(pub u64);

impl Sender {
    /// The receiver may lack the template.
    const OFFERING: u8 = 0x00;
    /// It has it.
    const KNOWN: u8 = 0x10;
    /// One plain frame is on its way.
    const TRYING: u8 = 0x20;
    /// Plain frames arrive.
    const PLAIN: u8 = 0x30;

    #[inline(always)]
    const fn new(head: u8, now: u32, next: u32) -> Self {
        Self(head as u64 | ((now << 8) as u64) | (next as u64) << 32)
    }

    /// That of its offers.
    #[inline(always)]
    pub const fn epoch(self) -> u8 {
        self.0 as u8 & EPOCH
    }

    #[inline(always)]
    const fn phase(self) -> u8 {
        self.0 as u8 & Self::PLAIN
    }

    #[inline(always)]
    const fn next_epoch(self) -> u8 {
        self.epoch() % EPOCH + 1
    }

    /// Whether new data goes plain without a question.
    #[inline(always)]
    pub const fn is_plain(self) -> bool {
        self.phase() == Self::PLAIN
    }

    /// Whether any flow may take it. Its own must begin anew too: the receiver or a firewall may have forgotten it.
    #[inline(always)]
    pub const fn is_free(self, now: u32) -> bool {
        self.0 == 0 || idle_seconds(self.0, now) >= SENDER_IDLE_SECONDS
    }

    /// For a flow that takes it.
    #[inline(always)]
    #[must_use]
    pub const fn taken(self, seq: u32, now: u32) -> Self {
        Self::new(Self::OFFERING | self.next_epoch(), now, seq)
    }

    /// Decides how data leaves. A retransmission is ordinary VXLAN.
    ///
    /// One that fills a hole in a busy flow is a common event. But if it ends the data or a pause, no plain frame may arrive any more.
    #[inline(always)]
    pub const fn send(self, data: &Data, now: u32) -> (Self, Form) {
        let (next, phase, epoch) = ((self.0 >> 32) as u32, self.phase(), self.epoch());
        let is_repeated = is_before(data.seq, next);
        let is_stalled = is_repeated && (!is_before(data.end, next) || idle_seconds(self.0, now) != 0);
        let (head, form) = match phase {
            Self::PLAIN if is_stalled || data.is_barred => (Self::OFFERING | self.next_epoch(), Form::Vxlan),
            _ if is_repeated => (phase | epoch, Form::Vxlan),
            Self::PLAIN => (phase | epoch, if data.needs_vxlan { Form::Vxlan } else { Form::Plain }),
            _ if data.is_barred => (Self::OFFERING | epoch, Form::Vxlan),
            // Only a GSO frame shows what the card makes of it.
            Self::KNOWN if data.is_gso && !data.needs_vxlan => {
                (Self::TRYING | epoch, if data.is_vouched_for { Form::Trial } else { Form::Probe })
            }
            _ => (phase | epoch, Form::Offer),
        };
        (Self::new(head, now, if is_before(next, data.end) { data.end } else { next }), form)
    }

    /// Takes an answer in. Also returns whether the frame on trial is lost: its data has arrived, but only in VXLAN.
    #[inline(always)]
    pub const fn answered(self, signal: Signal, ack: u32, trial_end: u32) -> (Self, bool) {
        let (phase, is_lost) = match self.phase() {
            phase if signal.answer() != self.epoch() => (phase, false),
            _ if signal.0 & Signal::SEEN != 0 => (Self::PLAIN, false),
            Self::TRYING if !is_before(ack, trial_end) => (Self::OFFERING, true),
            Self::OFFERING => (Self::KNOWN, false),
            phase => (phase, false),
        };
        (Self(self.0 & !(Self::PLAIN as u64) | phase as u64), is_lost)
    }
}

/// Of sequence numbers (RFC 9293 section 3.4).
#[inline(always)]
const fn is_before(one: u32, other: u32) -> bool {
    one.wrapping_sub(other).cast_signed() < 0
}

/// The state of a receiver's context: the epoch of the last offer, two flags, and its last use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receiver(pub u64);

impl Receiver {
    /// The next frame of the opposite direction carries an answer.
    const OWES: u8 = 0x10;

    #[inline(always)]
    const fn new(head: u8, now: u32) -> Self {
        Self(head as u64 | (now << 8) as u64)
    }

    /// Whether another flow may take it.
    #[inline(always)]
    pub const fn is_free(self, now: u32) -> bool {
        self.0 == 0 || idle_seconds(self.0, now) >= RECEIVER_IDLE_SECONDS
    }

    /// After an offer. Plain frames from before a new epoch prove nothing.
    #[inline(always)]
    #[must_use]
    pub const fn offered(self, epoch: u8, now: u32) -> Self {
        let is_same = self.0 as u8 & EPOCH == epoch && !self.is_free(now);
        Self::new(epoch | Self::OWES | if is_same { self.0 as u8 & Signal::SEEN } else { 0 }, now)
    }

    /// After a plain frame.
    #[inline(always)]
    #[must_use]
    pub const fn arrived(self, now: u32) -> Self {
        let head = self.0 as u8;
        Self::new(if head & Signal::SEEN == 0 { head | Signal::SEEN | Self::OWES } else { head }, now)
    }

    /// Gives the answer that is owed, if any.
    #[inline(always)]
    pub const fn answer(self) -> (Self, Signal) {
        let head = self.0 as u8;
        let signal = if head & Self::OWES == 0 { 0 } else { (head & EPOCH) << 4 | head & Signal::SEEN };
        (Self(self.0 & !(Self::OWES as u64)), Signal(signal))
    }
}

#[cfg(test)]
mod tests;
