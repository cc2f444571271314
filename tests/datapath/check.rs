//! The one assertion on a run.

use std::collections::BTreeMap;

use harness::prog_test_run::{Action, Hook, Node};
use harness::{assert_packet_eq, describe};
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;

use crate::fixtures::{BULK, ROUTER};

/// What a row says must come out.
#[derive(Clone, Debug)]
pub(crate) struct Expect {
    what: What,
    counters: Vec<Counter>,
    drops: Vec<DropReason>,
}

#[derive(Clone, Debug)]
enum What {
    Pass,
    Drop,
    Redirect(Vec<u8>),
    Back(Vec<u8>),
}

/// Passed on, every byte as it came.
pub(crate) fn passes() -> Expect {
    Expect { what: What::Pass, counters: Vec::new(), drops: Vec::new() }
}

/// Dropped, and counted as this.
pub(crate) fn drops(reason: DropReason) -> Expect {
    Expect { what: What::Drop, counters: Vec::new(), drops: vec![reason] }
}

/// Out of another interface with these bytes.
pub(crate) fn redirects(frame: impl Into<Vec<u8>>) -> Expect {
    Expect { what: What::Redirect(frame.into()), counters: Vec::new(), drops: Vec::new() }
}

/// Out of the interface it came in by, with these bytes.
pub(crate) fn turns_back(frame: impl Into<Vec<u8>>) -> Expect {
    Expect { what: What::Back(frame.into()), counters: Vec::new(), drops: Vec::new() }
}

/// Left to the host's stack, and counted as such: at the TC hook, where what XDP passes comes by too.
pub(crate) fn left_to_the_host(hook: Hook) -> Expect {
    let counters: &[Counter] = if hook == BULK { &[Counter::UnderlayPassed] } else { &[] };
    passes().counting(counters)
}

impl Expect {
    /// Each of these moves by one for each time it is named, and no other does.
    pub(crate) fn counting(mut self, counters: &[Counter]) -> Self {
        self.counters.extend(counters);
        self
    }

    /// The packet is answered, and counted as lost for this reason.
    pub(crate) fn refused(mut self, reason: DropReason) -> Self {
        self.drops.push(reason);
        self
    }

    fn action(&self, hook: Hook) -> Action {
        match (&self.what, hook) {
            (What::Pass, _) => Action::Pass,
            (What::Drop, _) => Action::Drop,
            (What::Back(_), Hook::Underlay(_)) => Action::Tx,
            (What::Redirect(_) | What::Back(_), _) => Action::Redirect,
        }
    }
}

/// Runs the packet and compares all that comes out; hands on the frame. A packet between a task and the outside must have lost one hop,
/// and any other none. Rows do not repeat that: the hop is given back.
#[track_caller]
pub(crate) fn check(node: &Node, hook: Hook, row: &str, packet: impl Into<Vec<u8>>, expect: &Expect) -> Vec<u8> {
    let frame = packet.into();
    let mut outcome = node.run(hook, &frame).unwrap_or_else(|error| panic!("{row} at {hook:?}: {error:#}"));
    if matches!(outcome.action, Action::Redirect | Action::Tx) && outcome.drops.is_empty() {
        let is_hop = match hook {
            Hook::Container(_) | Hook::Egress(_) => {
                outcome.frame[inner(&outcome.frame)..].starts_with(&ROUTER)
                    && outcome.counters.contains_key(&Counter::Reply)
            }
            Hook::Host | Hook::HostSnat => false,
            _ => inner(&frame) == 0,
        };
        if is_hop {
            outcome.frame = before_hop(outcome.frame);
        }
    }
    let seen = || {
        format!(
            "{row}, at {hook:?}\nin:\n{}\nout ({:?}, {:?}):\n{}",
            describe(&frame),
            outcome.action,
            outcome.counters,
            describe(&outcome.frame)
        )
    };
    let (drops, counters) = (times(&expect.drops), times(&expect.counters));
    assert_eq!((outcome.action, &outcome.drops), (expect.action(hook), &drops), "action and drops of {}", seen());
    assert_eq!(outcome.counters, counters, "counters of {}", seen());
    match &expect.what {
        What::Drop => {}
        What::Pass => assert_eq!(outcome.frame, frame, "a passed packet changed: {}", seen()),
        What::Redirect(want) | What::Back(want) => {
            if outcome.frame != *want {
                #[expect(clippy::print_stderr, reason = "names the row; the assertion below shows the bytes")]
                {
                    eprintln!("{}", seen());
                }
            }
            assert_packet_eq(outcome.frame.clone(), want.clone());
            let judged = describe(&outcome.frame);
            assert!(!judged.contains("BAD") || describe(&frame).contains("BAD"), "a checksum of {}", seen());
        }
    }
    outcome.frame
}

/// The offset of the frame in a tunnel; 0 if there is none.
fn inner(frame: &[u8]) -> usize {
    let (protocol, udp) = match frame.get(14) {
        Some(first) if first >> 4 == 4 => (23, 14 + usize::from(first & 15) * 4),
        _ => (20, 54),
    };
    let is_vxlan = frame.get(protocol) == Some(&17) && frame.get(udp + 2..udp + 4) == Some(&4789_u16.to_be_bytes()[..]);
    if is_vxlan { udp + 16 } else { 0 }
}

/// The frame with a TTL or hop limit that is higher by one. A checksum that was wrong stays so.
fn before_hop(mut frame: Vec<u8>) -> Vec<u8> {
    let ip = inner(&frame) + 14;
    if frame[ip] >> 4 == 6 {
        frame[ip + 7] += 1;
        return frame;
    }
    frame[ip + 8] += 1;
    let sum = u32::from(!u16::from_be_bytes([frame[ip + 10], frame[ip + 11]])) + 0x100;
    frame[ip + 10..ip + 12].copy_from_slice(&(!u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap()).to_be_bytes());
    frame
}

fn times<K: Copy + Ord>(named: &[K]) -> BTreeMap<K, u64> {
    let mut times = BTreeMap::new();
    for key in named {
        *times.entry(*key).or_insert(0) += 1;
    }
    times
}
