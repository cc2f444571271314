//! Which source NAT port a new flow gets, and how long it keeps it. See docs/design/source-nat.md.
//!
//! All that is known of a port towards one peer is in one record, the [`SourcePortOwner`]. It stays until the peer has forgotten the flow, and
//! alone decides who may have the port next and who gets the peer's packets. `tests/datapath/snat_histories.rs` checks that.
//!
//! ```text
//! first                                                                       last
//! | shared with netfilter, on a host that forwards | preferred      | reserved |
//! |<------------------------------ common ------------------------->|
//! ```

use crate::flow::{TICK_SHIFT, is_closed, state};
use crate::header::{proto, tcp_flag};
use crate::maglev::{finish, mix, slot};
use crate::node::NodeConfig;

/// Seconds for which the peer may keep a closed connection: Linux's TIME-WAIT.
const TIME_WAIT: u32 = 60;
/// Retries towards a silent peer must not use up the ports. A SYN that is sent again gets another.
const SYN_TIMEOUT: u32 = 5;
/// Of UDP and ICMP (RFC 4787 REQ-5), as in Linux's conntrack.
const DATAGRAM_TIMEOUT: u32 = 120;
/// 2 hours 4 minutes (RFC 5382 REQ-5). Linux sends the first keepalive after 2 hours.
const ESTABLISHED_TIMEOUT: u32 = 7440;
/// Seconds of silence after which a task that finds no free port may take one from a datagram flow.
const RECLAIM_TIMEOUT: u32 = 1;
/// Seconds for which a request waits for its answer, as resolvers do.
const ANSWER_TIMEOUT: u32 = 5;
/// Replies without a pause from which a datagram flow is a stream. Fewer may be for sockets that have had the same port in turn.
const STREAM_REPLIES: u32 = 8;

/// The start of the default range, which has the dynamic ports of RFC 6335.
pub const FIRST_DYNAMIC_PORT: u16 = 49_152;

/// Candidates among the preferred ports. From then on, [`rank::USABLE`] ends the search.
pub const PREFERRED_TRIES: u32 = 16;
/// The next ones are the task's reserved ports.
const RESERVED_TRIES: u32 = 32;
/// If none of these is usable, the packet is rejected. So many find a port until about 98 % are taken.
pub const MAX_TRIES: u32 = 256;

/// Reserved ports per group, of which a task has one.
const GROUP: u32 = 8;
/// The last eighth of the range is reserved, up to this many groups.
const MAX_GROUPS: u32 = 256;

/// How well a port suits a new flow. Within a rank, each idle second adds one.
pub mod rank {
    /// Another flow needs it.
    pub const TAKEN: u32 = 0;
    /// The peer may be in TIME-WAIT, and would then take the SYN for an old duplicate. Or another task may miss an answer.
    pub const LAST_RESORT: u32 = 1;
    /// It was used lately, but will work.
    pub const USABLE: u32 = 1 << 16;
    /// No other flow has used it lately.
    pub const FREE: u32 = 1 << 17;
    /// The same socket has just reset a connection there. The new flow's stamp is a [`super::Stamp::retry`].
    pub const RETRY: u32 = FREE + 1;
}

/// The flow that has last had a port to a peer: what its external entry says.
#[derive(Clone, Copy, Debug)]
pub struct SourcePortOwner {
    /// The protocol.
    pub proto: u8,
    /// Bits of [`state`].
    pub state: u8,
    /// See [`idle_seconds`].
    pub idle: u32,
    /// See [`Stamp`].
    pub stamp: Stamp,
}

/// What an external entry records in [`crate::flow::Flow::backend`]: of a connection its SYN, and of a datagram flow the number of
/// replies since its last pause. The highest byte is zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(transparent)]
pub struct Stamp(pub u32);

/// Who gets a packet of the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recipient {
    /// The flow's owner.
    Owner,
    /// A socket of the host that has bound the port since, or else the owner.
    BoundSocket,
    /// The host or a machine behind it, because the flow is over.
    Host,
}

/// How a new flow is related to a [`SourcePortOwner`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    /// It has the same task, address and port.
    SameSocket,
    /// It has the same task.
    SameTask,
    /// The holder's task is another, of which the [`Census`] takes no port.
    SparedTask,
    /// The holder's task is another that has many ports.
    LargeTask,
    /// The holder's task is any other.
    OtherTask,
    /// The holder's task has been removed.
    Orphan,
}

/// Estimates from the random candidates of one search which tasks have the ports, so that a shortage falls on the one that causes it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Census {
    last_owner: u32,
    /// The candidates of the searching task less those of others, without its reserved ports.
    lead: i32,
}

impl Census {
    /// Notes the owner of candidate number `tried`, and returns what it is to the searching `task`.
    ///
    /// A task that has half of the ports takes none from others. Nor does one that has yet to try its reserved ports. The estimate goes
    /// on with each candidate: among the first sixteen alone, a task with a tenth of the ports has half in one search of 15,000.
    #[inline(always)]
    pub const fn meet(&mut self, task: u32, owner: u32, tried: u32) -> Kinship {
        let is_repeated = core::mem::replace(&mut self.last_owner, owner) == owner;
        let is_reserved = tried.wrapping_sub(PREFERRED_TRIES + 1) < RESERVED_TRIES;
        if !is_reserved {
            self.lead = self.lead.wrapping_add(if owner == task { 1 } else { -1 });
        }
        if owner == task {
            Kinship::SameTask
        } else if tried <= PREFERRED_TRIES + RESERVED_TRIES || self.lead >= 0 {
            Kinship::SparedTask
        } else if is_repeated {
            Kinship::LargeTask
        } else {
            Kinship::OtherTask
        }
    }
}

impl SourcePortOwner {
    #[inline(always)]
    const fn has_timed_out(&self) -> bool {
        self.idle
            >= if self.proto != proto::TCP {
                DATAGRAM_TIMEOUT
            } else if is_closed(self.state) {
                TIME_WAIT
            } else if self.state & state::SEEN_REPLY == 0 {
                SYN_TIMEOUT
            } else {
                ESTABLISHED_TIMEOUT
            }
    }

    /// Whether it no longer needs its port.
    #[inline(always)]
    pub const fn has_ended(&self) -> bool {
        is_closed(self.state) || self.has_timed_out()
    }

    /// Whether it is a datagram flow whose request has been answered. Its socket has probably been closed.
    #[inline(always)]
    const fn is_spent(&self) -> bool {
        self.stamp.0 != 0 && !self.stamp.is_stream()
    }

    /// The stamp of a datagram flow after a packet of its task. One after a pause is a new request.
    #[inline(always)]
    pub const fn stamp_after_request(&self) -> Stamp {
        if self.idle >= RECLAIM_TIMEOUT { Stamp::REQUEST } else { self.stamp }
    }

    /// For how many seconds after its last packet no flood may evict its entry; 0 if its rank in conntrack sees to that.
    #[inline(always)]
    pub const fn linger_seconds(proto: u8, bits: u8) -> u32 {
        if is_closed(bits) {
            TIME_WAIT
        } else if proto != proto::TCP && bits & state::SEEN_REPLY != 0 {
            DATAGRAM_TIMEOUT
        } else {
            0
        }
    }

    /// Whether a further SYN of its socket needs another port.
    ///
    /// A peer that still has a connection to a port answers a SYN with an ACK. The task resets that connection and sends its SYN again
    /// (RFC 9293 section 3.5.1), which then succeeds from the same port. But TIME-WAIT may ignore the reset (RFC 1337).
    #[inline(always)]
    pub const fn is_refused(&self) -> bool {
        self.stamp.is_retry() && self.state & (state::CLIENT_FIN | state::BACKEND_FIN) == 0
    }

    /// Who gets a packet of the peer. An open connection gets its segments however idle it is, until another flow takes its port.
    #[inline(always)]
    pub const fn recipient(&self, tcp_flags: u8) -> Recipient {
        let is_open = self.proto == proto::TCP && self.state & state::SEEN_REPLY != 0 && !is_closed(self.state);
        let is_over = if tcp_flags & tcp_flag::SYN != 0 { self.has_ended() } else { !is_open && self.has_timed_out() };
        if is_over {
            Recipient::Host
        } else if self.proto == proto::UDP && (self.is_spent() || self.idle >= ANSWER_TIMEOUT) {
            Recipient::BoundSocket
        } else {
            Recipient::Owner
        }
    }

    /// The [`rank`] of its port for a new flow with this stamp.
    #[inline(always)]
    pub const fn rank(&self, kinship: Kinship, stamp: Stamp) -> u32 {
        if self.has_timed_out() {
            return rank::FREE;
        }
        match (kinship, is_closed(self.state)) {
            (Kinship::SameSocket, _) if self.is_refused() => rank::LAST_RESORT,
            (Kinship::SameSocket, true) if self.state & state::RESET != 0 => rank::RETRY,
            (Kinship::SameSocket, _) | (Kinship::Orphan, false) => rank::FREE,
            (_, true) if stamp.follows(self.stamp) => rank::USABLE + self.idle,
            (_, true) => rank::LAST_RESORT + self.idle,
            (_, false) if self.proto == proto::TCP => rank::TAKEN,
            (Kinship::SameTask, false) if self.idle >= RECLAIM_TIMEOUT => rank::USABLE + self.idle,
            (_, false) if self.stamp.is_stream() => rank::TAKEN,
            (Kinship::LargeTask, false) if self.idle >= RECLAIM_TIMEOUT => rank::USABLE,
            (Kinship::LargeTask, false) => rank::LAST_RESORT + 1,
            (Kinship::OtherTask, false) if self.idle >= ANSWER_TIMEOUT => rank::LAST_RESORT,
            (_, false) => rank::TAKEN,
        }
    }
}

impl Stamp {
    /// Of a datagram flow that waits for a reply.
    pub const REQUEST: Self = Self(0);
    const RETRY: u32 = 1 << 23;
    const TIME: u32 = Self::RETRY - 1;

    /// The upper bits of what a peer in TIME-WAIT compares (RFC 6191 section 2): the SYN's timestamp, or else its sequence number.
    ///
    /// `options` are the eight bytes after the MSS option. Linux puts the timestamp there, behind SACK-permitted or two NOPs.
    #[inline(always)]
    pub const fn of_syn(sequence: u32, options: [u8; 8]) -> Self {
        let [_, _, kind, len, timestamp @ ..] = options;
        Self(
            (if kind == 8 && len == 10 { u32::from_be_bytes(timestamp) } else { sequence })
                >> Self::TIME.leading_zeros(),
        )
    }

    /// Of a datagram flow after one more reply.
    #[inline(always)]
    #[must_use]
    pub const fn answered(self) -> Self {
        if self.is_stream() { self } else { Self(self.0 + 1) }
    }

    /// Of the same SYN, if it follows a reset from its socket.
    #[inline(always)]
    #[must_use]
    pub const fn retry(self) -> Self {
        Self(self.0 | Self::RETRY)
    }

    #[inline(always)]
    const fn is_retry(self) -> bool {
        self.0 & Self::RETRY != 0
    }

    #[inline(always)]
    const fn follows(self, earlier: Self) -> bool {
        self.0.wrapping_sub(earlier.0) & Self::TIME <= Self::TIME / 2
    }

    /// Whether a datagram flow is more than requests and their answers.
    #[inline(always)]
    pub const fn is_stream(self) -> bool {
        self.0 >= STREAM_REPLIES
    }
}

/// The whole seconds that have certainly passed between two ticks, in a kernel with `hz` jiffies a second.
#[inline(always)]
pub const fn idle_seconds(last_seen: u32, now: u32, hz: u32) -> u32 {
    // Another CPU may be a tick ahead.
    let ticks = now.wrapping_sub(last_seen).cast_signed() as i64 - 1;
    if ticks <= 0 || hz == 0 { 0 } else { ((ticks.cast_unsigned() << TICK_SHIFT) / hz as u64) as u32 }
}

impl NodeConfig {
    /// Whether a new flow can get the port.
    #[inline(always)]
    pub const fn is_in_snat_range(&self, port: [u8; 2]) -> bool {
        u16::from_be_bytes(port).wrapping_sub(self.snat_port_first) < self.ports
    }

    /// Whether a flow can have the port. Connections keep a port of the default range when the range shrinks.
    #[inline(always)]
    pub const fn is_snat_port(&self, port: [u8; 2]) -> bool {
        u16::from_be_bytes(port) >= FIRST_DYNAMIC_PORT || self.is_in_snat_range(port)
    }

    /// The first candidate for a source port of the task behind `ifindex`.
    ///
    /// Linux connects from its 14,116 even ports before the odd ones, and the default range has a port for each of those.
    #[inline(always)]
    pub const fn derived_snat_port(&self, port: [u8; 2], ifindex: u32) -> [u8; 2] {
        let (port, count) = (u16::from_be_bytes(port) as u32, self.preferred_ports());
        let index = port / 2 + port % 2 * (count / 2) + slot(finish(mix(0x706f_7274, ifindex as u64)), count);
        self.nth_snat_port(self.shared_ports as u32 + if count == 0 { 0 } else { index % count })
    }

    /// The next candidate after so many were `tried`.
    ///
    /// A task has one reserved port in each group, chosen by a hash of both (shuffle sharding). Any two tasks thus share an eighth of
    /// their reserved ports, and no state is needed.
    #[inline(always)]
    pub const fn next_snat_port(&self, tried: u32, random: u32, ifindex: u32) -> [u8; 2] {
        let (shared, groups) = (self.shared_ports as u32, groups(self.ports));
        self.nth_snat_port(if tried.wrapping_sub(PREFERRED_TRIES) < RESERVED_TRIES && groups != 0 {
            let group = slot(random, groups);
            let shard = finish(mix(0x736e_6174, (group as u64) << 32 | ifindex as u64));
            common_ports(self.ports) + group * GROUP + slot(shard, GROUP)
        } else if tried >= PREFERRED_TRIES && shared != 0 {
            slot(random, shared)
        } else {
            shared + slot(random, self.preferred_ports())
        })
    }

    #[inline(always)]
    const fn preferred_ports(&self) -> u32 {
        common_ports(self.ports).wrapping_sub(self.shared_ports as u32)
    }

    #[inline(always)]
    const fn nth_snat_port(&self, index: u32) -> [u8; 2] {
        self.snat_port_first.wrapping_add(index as u16).to_be_bytes()
    }
}

/// The ports that every task may use, in a range of so many.
#[inline(always)]
pub const fn common_ports(ports: u16) -> u32 {
    ports as u32 - groups(ports) * GROUP
}

#[inline(always)]
const fn groups(ports: u16) -> u32 {
    let eighth = ports as u32 / (8 * GROUP);
    if eighth < MAX_GROUPS { eighth } else { MAX_GROUPS }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::Kinship::{LargeTask, Orphan, OtherTask, SameSocket, SameTask, SparedTask};
    use super::rank::{FREE, LAST_RESORT, RETRY, TAKEN, USABLE};
    use super::*;
    use crate::header::proto::{TCP, UDP};

    const OPEN: u8 = state::SEEN_REPLY;
    const CLOSED: u8 = OPEN | state::CLIENT_FIN | state::BACKEND_FIN;
    const EARLIER: u32 = Stamp::TIME;

    /// A connection, or a stream of datagrams.
    fn holder(proto: u8, state: u8, idle: u32) -> SourcePortOwner {
        SourcePortOwner { proto, state, idle, stamp: Stamp(if proto == TCP { 0 } else { STREAM_REPLIES }) }
    }

    #[test]
    fn a_port_is_ranked_by_its_last_flow() {
        for (proto, state, idle, kinship, advance, expected) in [
            (TCP, 0, 4, OtherTask, 0, TAKEN),
            (TCP, 0, 5, OtherTask, 0, FREE),
            (TCP, OPEN, 7439, SameTask, 0, TAKEN),
            (TCP, OPEN, 7440, OtherTask, 0, FREE),
            (TCP, OPEN, 0, Orphan, 0, FREE),
            (TCP, CLOSED, 0, SameSocket, EARLIER, FREE),
            (TCP, OPEN | state::RESET, 0, SameSocket, 0, RETRY),
            (TCP, CLOSED, 9, SameTask, 0, USABLE + 9),
            (TCP, CLOSED, 9, Orphan, EARLIER, LAST_RESORT + 9),
            (TCP, CLOSED, 60, OtherTask, EARLIER, FREE),
            (UDP, OPEN, 0, SameTask, 0, TAKEN),
            (UDP, 0, 1, SameTask, 0, USABLE + 1),
            (UDP, OPEN, 119, LargeTask, 0, TAKEN),
            (UDP, OPEN, 120, OtherTask, 0, FREE),
        ] {
            let holder = holder(proto, state, idle);
            assert_eq!(holder.rank(kinship, Stamp(advance)), expected, "{holder:?} {kinship:?}");
        }
        for (idle, kinship, expected) in [
            (0, LargeTask, LAST_RESORT + 1),
            (1, LargeTask, USABLE),
            (4, OtherTask, TAKEN),
            (5, OtherTask, LAST_RESORT),
            (119, SparedTask, TAKEN),
        ] {
            let holder = SourcePortOwner { stamp: Stamp::REQUEST, ..holder(UDP, 0, idle) };
            assert_eq!(holder.rank(kinship, Stamp::REQUEST), expected, "{holder:?} {kinship:?}");
        }
    }

    #[test]
    fn a_flow_that_has_ended_takes_no_packet_of_a_later_one() {
        let (ack, syn_ack) = (tcp_flag::ACK, tcp_flag::SYN | tcp_flag::ACK);
        for (proto, state, idle, flags, expected) in [
            (TCP, 0, 4, syn_ack, Recipient::Owner),
            (TCP, OPEN, 30, syn_ack, Recipient::Owner),
            (TCP, OPEN, 100_000, ack, Recipient::Owner),
            (TCP, OPEN, 100_000, syn_ack, Recipient::Host),
            (TCP, CLOSED, 0, syn_ack, Recipient::Host),
            (TCP, CLOSED, 59, ack, Recipient::Owner),
            (TCP, CLOSED, 60, ack, Recipient::Host),
            (UDP, OPEN, 4, 0, Recipient::Owner),
            (UDP, OPEN, 119, 0, Recipient::BoundSocket),
            (UDP, OPEN, 120, 0, Recipient::Host),
        ] {
            let holder = holder(proto, state, idle);
            assert_eq!(holder.recipient(flags), expected, "{holder:?} {flags}");
        }
        let again = holder(UDP, OPEN, 1).stamp_after_request();
        let recipient = |stamp| SourcePortOwner { stamp, ..holder(UDP, OPEN, 0) }.recipient(0);
        assert_eq!([again, again.answered()].map(recipient), [Recipient::Owner, Recipient::BoundSocket]);
    }

    #[test]
    fn a_task_with_few_ports_always_finds_one_of_a_task_with_many_and_never_the_reverse() {
        let (small, large) = (1, 2);
        let mut draws = (0..).map(|draw| slot(finish(mix(7, draw)), 100));
        let mut takes_one = |task, percent_of_small| {
            let mut census = Census::default();
            (1..=MAX_TRIES).zip(&mut draws).any(|(tried, draw)| {
                census.meet(task, if draw < percent_of_small { small } else { large }, tried) == LargeTask
            })
        };
        assert!((0..20_000).all(|_| takes_one(small, 25)));
        assert!(!(0..2000).any(|_| takes_one(large, 10)));
    }

    #[test]
    fn idle_time_is_the_same_at_every_hz() {
        for hz in [100, 250, 300, 1000] {
            for start in [0, 255, u64::from(u32::MAX) << TICK_SHIFT] {
                let tick = |seconds: u32| ((start + u64::from(seconds * hz)) >> TICK_SHIFT) as u32;
                assert_eq!([idle_seconds(tick(0), tick(0), hz), idle_seconds(tick(3), tick(0), hz)], [0, 0]);
                for seconds in [6, 120, 7440] {
                    let idle = idle_seconds(tick(0), tick(seconds), hz);
                    assert!((seconds - 6..=seconds).contains(&idle), "{idle} of {seconds} s at {hz} Hz");
                }
            }
        }
    }

    fn config(first: u16, shared_ports: u16) -> NodeConfig {
        NodeConfig { snat_port_first: first, ports: u16::MAX - first + 1, shared_ports, ..NodeConfig::ZERO }
    }

    #[test]
    fn the_ports_that_linux_connects_from_map_one_to_one() {
        for (config, step, count) in [(config(49_152, 0), 2, 14_116), (config(32_768, 0), 1, 28_232)] {
            let derive = |port: u16| config.derived_snat_port(port.to_be_bytes(), 7);
            let ports = BTreeSet::from_iter((32_768..=60_999).step_by(step).map(derive));
            assert!(ports.len() == count && ports.iter().all(|port| config.is_in_snat_range(*port)));
        }
    }

    #[test]
    fn the_ports_that_netfilter_may_have_come_last() {
        let config = config(49_152, 11_848);
        for number in 0..=u16::MAX {
            let next = |tried| u16::from_be_bytes(config.next_snat_port(tried, u32::from(number) << 16, 7));
            assert!(u16::from_be_bytes(config.derived_snat_port(number.to_be_bytes(), 7)) >= 61_000);
            assert!(next(1) >= 61_000 && next(47) >= 63_488 && (49_152..61_000).contains(&next(48)));
        }
    }
}
