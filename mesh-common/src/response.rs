//! How long clients wait for the first byte from a task, and when a new connection avoids it. See docs/design/sick-replicas.md.
//!
//! Nothing here counts open connections, so nothing can drift: an answer ends the wait of all earlier connections, and a task that is
//! avoided gets a trial. Times are microseconds, and wrap.

use crate::addr::Mac;
use crate::maglev::{finish, mix};

shared! {
    /// Key of `RESPONSES`: a TCP port of a task. One that a client calls in error says nothing about the others.
    pub struct TaskPort {
        /// The task's link-layer address.
        pub task: Mac,
        /// The port, in packet order.
        pub port: [u8; 2],
    }

    /// Value of `RESPONSES`. A task's own node sees all its connections, and any other node those that it has balanced.
    pub struct Responses {
        /// What decides about the next connection.
        pub waits: Waits,
        /// Bits of [`response_flag`].
        pub flags: u32,
        /// The second since boot in which a proxy last dialled the task's own address, or 0.
        pub proxied_at: u32,
        /// New connections.
        pub opened: u64,
        /// Those on which the task has sent data, or which it has closed.
        pub answered: u64,
        /// Those for which nothing listened.
        pub refused: u64,
        /// The sum of the times to an answer.
        pub waited: u64,
    }

    /// The waits of clients. CPUs that race may lose an update, which the next answer makes good.
    pub struct Waits {
        /// When the oldest connection was opened that no answer has overtaken; 0 if none waits.
        pub since: u32,
        /// When the newest was opened.
        pub opened_at: u32,
        /// When a connection last avoided the task; 0 if that is long ago.
        pub avoided_at: u32,
        /// The mean of the last few times to an answer; 0 before the first.
        pub recent: u32,
        /// Their mean while the task was not avoided.
        pub usual: u32,
        /// How many times that mean has, up to [`USUAL_SAMPLES`].
        pub samples: u16,
        /// 1 from a refusal to the next answer.
        pub refuses: u8,
        /// Counts the answers down from the last one that has overtaken a late connection. Until 0, the task is known to have long polls.
        pub long_polls: u8,
    }

    /// Element of `UNANSWERED`: a connection that waits. A later one may take its element.
    pub struct Unanswered {
        /// The task, with the port of its client; zero for none.
        pub client: TaskPort,
        /// When it was opened.
        pub opened_at: u32,
        /// The task's port, in packet order.
        pub port: [u8; 2],
        /// The acknowledgements without data that the task has sent.
        pub acks: u16,
    }
}

/// Bits of [`Responses::flags`], which only the task's own node sets.
pub mod response_flag {
    /// The last answer began as one of HTTP/1 does.
    pub const HTTP: u32 = 1;
    /// It began otherwise.
    pub const OTHER: u32 = 2;
}

/// Longer waits are equally bad.
pub const MAX_WAIT: u32 = 16_000_000;
/// A task that has had no connection for so long gets one, however long its clients have waited.
pub const TRIAL_INTERVAL: u32 = 2_000_000;
/// The samples that make up [`Waits::usual`].
pub const USUAL_SAMPLES: u16 = 32;
/// The first of them count even if the task is avoided, since one says little.
const FIRST_SAMPLES: u16 = 8;
/// A wait is late if it exceeds twice another one by this much. Schedulers cause less.
const SLACK: u32 = 5_000;
/// The most by which another CPU may have read the clock later.
const SKEW: u32 = 1_000_000;

/// The time of a clock that counts nanoseconds. It is never 0.
#[inline(always)]
pub const fn time_of(nanoseconds: u64) -> u32 {
    (nanoseconds / 1000) as u32 | 1
}

/// The time since an earlier one.
#[inline(always)]
pub const fn elapsed(then: u32, now: u32) -> u32 {
    now.wrapping_sub(then).wrapping_add(SKEW).saturating_sub(SKEW)
}

#[inline(always)]
const fn is_late(wait: u32, beside: u32) -> bool {
    wait > 2 * beside + SLACK
}

impl TaskPort {
    /// Its bytes as one number.
    #[inline(always)]
    pub const fn word(&self) -> u64 {
        let ([a, b, c, d, e, f], [g, h]) = (self.task.bytes, self.port);
        u64::from_ne_bytes([a, b, c, d, e, f, g, h])
    }

    /// Selects the element of `UNANSWERED`.
    #[inline(always)]
    pub const fn hash(&self) -> u32 {
        finish(mix(0x7761_6974, self.word()))
    }
}

impl Waits {
    /// For how long the task has answered none of its latest connections.
    #[inline(always)]
    pub fn age(&self, now: u32) -> u32 {
        if self.since == 0 { 0 } else { elapsed(self.since, now).min(MAX_WAIT) }
    }

    /// Records a new connection.
    #[inline(always)]
    pub fn open(&mut self, now: u32) {
        (self.since, self.opened_at) = (now.wrapping_sub(self.age(now)), now);
    }

    /// Records the answer on a connection. Those that are older and still wait are long polls, or idle.
    #[inline(always)]
    pub fn answer(&mut self, opened_at: u32, now: u32) {
        if self.since == 0 || opened_at.wrapping_sub(self.since).cast_signed() < 0 {
            return;
        }
        let wait = elapsed(opened_at, now).clamp(1, MAX_WAIT);
        let overtakes =
            self.refuses == 0 && is_late(opened_at.wrapping_sub(self.since).min(MAX_WAIT), wait.max(self.usual));
        self.long_polls = if overtakes { u8::MAX } else { self.long_polls.saturating_sub(1) };
        (self.since, self.refuses) = (if opened_at == self.opened_at { 0 } else { self.opened_at }, 0);
        self.recent = if self.recent == 0 { wait } else { self.recent.midpoint(wait) };
        if elapsed(self.avoided_at, now) > 2 * TRIAL_INTERVAL {
            self.avoided_at = 0;
        }
        if self.avoided_at == 0 || self.samples < FIRST_SAMPLES {
            let earlier = self.samples.min(USUAL_SAMPLES - 1);
            self.usual = (self.usual * u32::from(earlier) + wait) / (u32::from(earlier) + 1);
            self.samples = earlier + 1;
        }
    }

    /// Records that nothing listens.
    #[inline(always)]
    pub fn refuse(&mut self) {
        (self.since, self.refuses) = (self.opened_at, 1);
    }

    /// What a new client can expect.
    #[inline(always)]
    fn expected(&self, now: u32) -> u32 {
        self.age(now).max(self.recent)
    }

    /// If a long poll may be all that waits, trials begin at once, and their interval grows by a quarter.
    #[inline(always)]
    fn trial_interval(&self) -> u32 {
        let may_be_sound = self.long_polls != 0 && self.refuses == 0 && !is_late(self.recent, self.usual);
        if may_be_sound { (self.opened_at.wrapping_sub(self.since) / 4).min(TRIAL_INTERVAL) } else { TRIAL_INTERVAL }
    }

    /// Whether the task refuses, or clients wait far longer than they usually do there. Only then is it compared with others, so one that
    /// answers errors at once takes no client from one that works as it always has.
    #[inline(always)]
    pub fn is_behind(&self, now: u32) -> bool {
        self.since != 0
            && elapsed(self.opened_at, now) < self.trial_interval()
            && (self.refuses != 0 || is_late(self.expected(now), self.usual))
    }

    /// Whether a connection to a task that [is behind](Self::is_behind) goes to `second`. The answers of `third` are a further witness.
    #[inline(always)]
    pub fn gives_way(&self, second: &Self, third: &Self, now: u32) -> bool {
        if self.refuses != 0 || second.refuses != 0 {
            return second.refuses == 0;
        }
        second.recent != 0 && is_late(self.expected(now), second.expected(now).max(third.recent))
    }
}
