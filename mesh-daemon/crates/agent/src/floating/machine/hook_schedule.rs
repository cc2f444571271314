//! When the hook of an address runs. Failed runs are repeated after 1, 2, 4 and up to 60 s. After three failures another node takes over,
//! if one can, and for two minutes this one is the last choice.

use std::time::Duration;

use mesh_model::floating::HookState;
use tokio::time::Instant;

/// The least time from a success to the next run, which limits the rate of moves.
const MOVE_INTERVAL: Duration = Duration::from_secs(15);
/// The time between runs of one of two nodes that misses the other. That one may have run its own hook and died since, without
/// ever answering a ping.
const ALONE_INTERVAL: Duration = Duration::from_secs(30);
/// The delay after a failure doubles from the first value up to the second.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));
/// After so many failures in a row, the node lets others try first.
const MAX_FAILURES: u32 = 3;
/// It does so for this long after its last failure: more than a delay and a run, so that a holder that keeps trying stays reluctant.
const FAILURE_MEMORY: Duration = Duration::from_mins(2);

/// What becomes of the hook's program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HookCommand {
    Start,
    /// A run under way goes on.
    Continue,
    /// A run under way is killed.
    Stop,
}

#[derive(Debug)]
pub(super) struct HookSchedule {
    state: HookState,
    /// Whether it has yet to start since the last reason to run.
    is_wanted: bool,
    is_running: bool,
    not_before: Instant,
    /// The failures in a row, and the end of the last run.
    failures: (u32, Instant),
}

impl HookSchedule {
    pub(super) const fn new(now: Instant) -> Self {
        Self { state: HookState::Pending, is_wanted: true, is_running: false, not_before: now, failures: (0, now) }
    }

    pub(super) const fn state(&self) -> HookState {
        self.state
    }

    /// The failures in a row, unless the last is long ago.
    pub(super) fn failures(&self, now: Instant) -> u32 {
        if now - self.failures.1 < FAILURE_MEMORY { self.failures.0 } else { 0 }
    }

    pub(super) fn keeps_failing(&self, now: Instant) -> bool {
        self.failures(now) >= MAX_FAILURES
    }

    /// Another node may have run its hook meanwhile.
    pub(super) const fn repeat(&mut self) {
        self.is_wanted = true;
    }

    /// The same, [`ALONE_INTERVAL`] after its last success.
    pub(super) fn repeat_if_old(&mut self, now: Instant) {
        self.is_wanted |= !self.is_running && self.not_before + (ALONE_INTERVAL - MOVE_INTERVAL) <= now;
    }

    /// The node is not to be the holder.
    pub(super) const fn cancel(&mut self) -> HookCommand {
        (self.is_running, self.is_wanted) = (false, true);
        HookCommand::Stop
    }

    /// The node has given the address up.
    pub(super) const fn reset(&mut self) -> HookCommand {
        self.state = HookState::Pending;
        self.cancel()
    }

    pub(super) fn wait_for_majority(&mut self, now: Instant) -> HookCommand {
        self.state = if self.is_due(now) { HookState::NoMajority } else { self.state };
        HookCommand::Continue
    }

    /// Starts a run if one is due.
    pub(super) fn run(&mut self, now: Instant) -> HookCommand {
        if !self.is_due(now) {
            return HookCommand::Continue;
        }
        self.state = if self.state == HookState::NoMajority { HookState::Pending } else { self.state };
        (self.is_running, self.is_wanted) = (true, false);
        HookCommand::Start
    }

    pub(super) fn finish(&mut self, result: HookState, now: Instant) {
        (self.state, self.is_running) = (result, false);
        if result == HookState::Done {
            (self.not_before, self.failures) = (now + MOVE_INTERVAL, (0, now));
            return;
        }
        self.not_before = now + BACKOFF.0.saturating_mul(2_u32.saturating_pow(self.failures.0)).min(BACKOFF.1);
        (self.failures, self.is_wanted) = ((self.failures.0.saturating_add(1), now), true);
    }

    fn is_due(&self, now: Instant) -> bool {
        self.is_wanted && !self.is_running && self.not_before <= now
    }
}

#[test]
fn failures_back_off_and_make_the_node_reluctant_and_a_success_limits_the_rate() {
    let mut now = Instant::now();
    let mut hook = HookSchedule::new(now);
    for (delay, keeps_failing) in [(1, false), (2, false), (4, true), (8, true), (16, true), (32, true), (60, true)] {
        assert_eq!(hook.run(now), HookCommand::Start);
        hook.finish(HookState::Failed(7), now);
        now += Duration::from_secs(delay);
        assert_eq!((hook.not_before, hook.keeps_failing(now)), (now, keeps_failing));
    }
    assert!(!hook.keeps_failing(now + Duration::from_mins(1)), "two minutes after its last run");
    hook.finish(HookState::Done, now);
    assert_eq!((hook.not_before - now, hook.failures(now)), (Duration::from_secs(15), 0));
}

#[test]
fn a_node_that_misses_the_other_of_two_runs_its_hook_again() {
    let start = Instant::now();
    let mut hook = HookSchedule::new(start);
    hook.run(start);
    hook.finish(HookState::Done, start);
    for (seconds, expected) in [(29, HookCommand::Continue), (30, HookCommand::Start)] {
        hook.repeat_if_old(start + Duration::from_secs(seconds));
        assert_eq!(hook.run(start + Duration::from_secs(seconds)), expected);
    }
}
