//! The detector's timer queue. Times are durations since a start that the caller chooses.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use foca::Timer;

use super::member::{Identity, NodeKey};

/// A timer event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Event {
    /// A timer of foca.
    Protocol(Timer<Identity>),
    /// Announce this node to known nodes that are not members.
    Announce,
    /// Send the state fingerprint to a member.
    Hint,
    /// The TCP probe of this node and generation timed out.
    Unanswered(NodeKey, u64),
    /// The restart grace period of this node and generation expired.
    Overdue(NodeKey, u64),
}

#[derive(Debug, PartialEq, Eq)]
struct TimerEntry {
    at: Duration,
    rank: u8,
    number: u64,
    event: Event,
}

impl Ord for TimerEntry {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.rank, self.number).cmp(&(other.at, other.rank, other.number))
    }
}

impl PartialOrd for TimerEntry {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// Events ordered by time, with ties broken by `rank`.
#[derive(Debug, Default)]
pub(super) struct TimerQueue {
    heap: BinaryHeap<Reverse<TimerEntry>>,
    number: u64,
}

impl TimerQueue {
    pub(super) fn add(&mut self, at: Duration, event: Event) {
        self.number += 1;
        self.heap.push(Reverse(TimerEntry { at, rank: rank(&event), number: self.number, event }));
    }

    /// Like [`TimerQueue::add`], but replaces pending timers of the same event.
    pub(super) fn set(&mut self, at: Duration, event: Event) {
        self.heap.retain(|Reverse(entry)| entry.event != event);
        self.add(at, event);
    }

    pub(super) fn next(&self) -> Option<Duration> {
        self.heap.peek().map(|Reverse(entry)| entry.at)
    }

    pub(super) fn pop_due(&mut self, now: Duration) -> Option<Event> {
        self.next().filter(|at| *at <= now)?;
        self.heap.pop().map(|Reverse(entry)| entry.event)
    }

    /// Postpones all timers.
    pub(super) fn shift(&mut self, by: Duration) {
        let entries = std::mem::take(&mut self.heap).into_vec();
        let later =
            |Reverse(entry): Reverse<TimerEntry>| Reverse(TimerEntry { at: entry.at.saturating_add(by), ..entry });
        self.heap = entries.into_iter().map(later).collect();
    }
}

/// Orders simultaneous events: indirect probes must be sent before their probe period ends.
fn rank(event: &Event) -> u8 {
    match event {
        Event::Protocol(Timer::SendIndirectProbe { .. }) => 0,
        Event::Protocol(Timer::ProbeRandomMember(_)) => 1,
        Event::Protocol(Timer::ChangeSuspectToDown { .. }) => 2,
        Event::Protocol(
            Timer::PeriodicAnnounce(_)
            | Timer::PeriodicAnnounceDown(_)
            | Timer::PeriodicGossip(_)
            | Timer::RemoveDown(_),
        )
        | Event::Announce
        | Event::Hint
        | Event::Unanswered(..)
        | Event::Overdue(..) => 3,
    }
}
