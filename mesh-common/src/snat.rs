//! Which source NAT port a new flow gets, and how long it keeps it. See docs/design/source-nat.md.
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
/// The same for another task's request that has no answer yet. Resolvers wait this long.
const ANSWER_TIMEOUT: u32 = 5;
/// A datagram flow whose packets span no more ticks is one exchange.
const EXCHANGE_TICKS: u32 = 1;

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
    /// The peer may be in TIME-WAIT, and would then take the SYN for an old duplicate.
    pub const LAST_RESORT: u32 = 1;
    /// It was used lately, but will work.
    pub const USABLE: u32 = 1 << 16;
    /// No other flow has used it lately.
    pub const FREE: u32 = 1 << 17;
}

/// The flow that has last had a port to a peer: what its external entry says.
#[derive(Clone, Copy, Debug)]
pub struct Holder {
    /// The protocol.
    pub proto: u8,
    /// Bits of [`state`].
    pub state: u8,
    /// See [`idle_seconds`].
    pub idle: u32,
    /// See [`is_one_exchange`].
    pub is_one_exchange: bool,
}

/// How a new flow is related to a [`Holder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    /// It has the same task, address and port.
    SameSocket,
    /// It has the same task.
    SameTask,
    /// The holder's task is another.
    OtherTask,
    /// The holder's task has been removed.
    Orphan,
}

impl Holder {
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

    /// Whether a packet of the peer is for it. If not, the host or a machine behind it has the port by now.
    ///
    /// An open connection gets its segments however idle it is, as long as no other flow has taken its port.
    #[inline(always)]
    pub const fn receives(&self, tcp_flags: u8) -> bool {
        if tcp_flags & tcp_flag::SYN != 0 {
            return !self.has_ended();
        }
        let is_open = self.proto == proto::TCP && self.state & state::SEEN_REPLY != 0 && !is_closed(self.state);
        is_open || !self.has_timed_out()
    }

    /// The [`rank`] of its port for a new flow. `advance` is the new flow's [`syn_stamp`] less the holder's.
    #[inline(always)]
    pub const fn rank(&self, kinship: Kinship, advance: u32) -> u32 {
        if self.has_timed_out() {
            return rank::FREE;
        }
        match (kinship, is_closed(self.state)) {
            (Kinship::SameSocket, _) | (Kinship::Orphan, false) => rank::FREE,
            (_, true) if advance & STAMP_SIGN == 0 => rank::USABLE + self.idle,
            (_, true) => rank::LAST_RESORT + self.idle,
            (_, false) if self.proto == proto::TCP || self.idle < RECLAIM_TIMEOUT => rank::TAKEN,
            (Kinship::SameTask, false) => rank::USABLE + self.idle,
            // After the task's own.
            (Kinship::OtherTask, false)
                if self.is_one_exchange && (self.state & state::SEEN_REPLY != 0 || self.idle >= ANSWER_TIMEOUT) =>
            {
                rank::USABLE
            }
            (Kinship::OtherTask, false) => rank::TAKEN,
        }
    }
}

/// The whole seconds that have certainly passed between two ticks, in a kernel with `hz` jiffies a second.
#[inline(always)]
pub const fn idle_seconds(last_seen: u32, now: u32, hz: u32) -> u32 {
    // Another CPU may be a tick ahead.
    let ticks = now.wrapping_sub(last_seen).cast_signed() as i64 - 1;
    if ticks <= 0 || hz == 0 { 0 } else { ((ticks.cast_unsigned() << TICK_SHIFT) / hz as u64) as u32 }
}

const STAMP_SIGN: u32 = 1 << 23;
const STAMP_MASK: u32 = 2 * STAMP_SIGN - 1;

/// The stamp of a datagram flow that begins in this tick.
#[inline(always)]
pub const fn datagram_stamp(tick: u32) -> u32 {
    tick & STAMP_MASK
}

/// Whether a datagram flow with this stamp was no more than a request and its answer. Its socket has probably been closed.
#[inline(always)]
pub const fn is_one_exchange(stamp: u32, last_seen: u32) -> bool {
    last_seen.wrapping_sub(stamp) & STAMP_MASK <= EXCHANGE_TICKS
}

/// The upper 24 bits of what a peer in TIME-WAIT compares (RFC 6191 section 2): the SYN's timestamp, or else its sequence number.
///
/// `options` are the eight bytes after the MSS option. Linux puts the timestamp there, behind SACK-permitted or two NOPs.
#[inline(always)]
pub const fn syn_stamp(sequence: u32, options: [u8; 8]) -> u32 {
    let [_, _, kind, len, timestamp @ ..] = options;
    (if kind == 8 && len == 10 { u32::from_be_bytes(timestamp) } else { sequence }) >> 8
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

    use super::Kinship::{Orphan, OtherTask, SameSocket, SameTask};
    use super::rank::{FREE, LAST_RESORT, TAKEN, USABLE};
    use super::*;
    use crate::header::proto::{TCP, UDP};

    const OPEN: u8 = state::SEEN_REPLY;
    const CLOSED: u8 = OPEN | state::CLIENT_FIN | state::BACKEND_FIN;
    const EARLIER: u32 = 1_u32.wrapping_neg();

    #[test]
    fn a_port_is_ranked_by_its_last_flow() {
        for (proto, state, idle, kinship, advance, expected) in [
            (TCP, 0, 4, OtherTask, 0, TAKEN),
            (TCP, 0, 5, OtherTask, 0, FREE),
            (TCP, OPEN, 7439, SameTask, 0, TAKEN),
            (TCP, OPEN, 7440, OtherTask, 0, FREE),
            (TCP, OPEN, 0, Orphan, 0, FREE),
            (TCP, CLOSED, 0, SameSocket, EARLIER, FREE),
            (TCP, CLOSED, 9, SameTask, 0, USABLE + 9),
            (TCP, CLOSED, 9, Orphan, EARLIER, LAST_RESORT + 9),
            (TCP, CLOSED, 60, OtherTask, EARLIER, FREE),
            (UDP, OPEN, 0, SameTask, 0, TAKEN),
            (UDP, 0, 1, SameTask, 0, USABLE + 1),
            (UDP, OPEN, 119, OtherTask, 0, TAKEN),
            (UDP, OPEN, 120, OtherTask, 0, FREE),
        ] {
            let holder = Holder { proto, state, idle, is_one_exchange: false };
            assert_eq!(holder.rank(kinship, advance), expected, "{holder:?} {kinship:?}");
        }
        for (proto, state, idle, expected) in [
            (UDP, OPEN, 0, TAKEN),
            (UDP, OPEN, 1, USABLE),
            (UDP, 0, 4, TAKEN),
            (UDP, 0, 5, USABLE),
            (TCP, OPEN, 9, TAKEN),
        ] {
            let holder = Holder { proto, state, idle, is_one_exchange: true };
            assert_eq!(holder.rank(OtherTask, 0), expected, "{holder:?}");
        }
    }

    #[test]
    fn a_flow_that_has_ended_takes_no_packet_of_a_later_one() {
        let (ack, syn_ack) = (tcp_flag::ACK, tcp_flag::SYN | tcp_flag::ACK);
        for (proto, state, idle, flags, expected) in [
            (TCP, 0, 4, syn_ack, true),
            (TCP, OPEN, 30, syn_ack, true),
            (TCP, OPEN, 100_000, ack, true),
            (TCP, OPEN, 100_000, syn_ack, false),
            (TCP, CLOSED, 0, syn_ack, false),
            (TCP, CLOSED, 59, ack, true),
            (TCP, CLOSED, 60, ack, false),
            (UDP, OPEN, 119, 0, true),
            (UDP, OPEN, 120, 0, false),
        ] {
            let holder = Holder { proto, state, idle, is_one_exchange: false };
            assert_eq!(holder.receives(flags), expected, "{holder:?} {flags}");
        }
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
