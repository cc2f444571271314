//! What a request costs, and the ailments that the datagram `ail NAME` brings on.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The requests that it works on at once.
const WORKERS: usize = 4;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Ailment {
    #[default]
    Sound,
    /// A request takes ten times as long.
    Slow,
    /// It reads requests, and answers none.
    Stuck,
    /// It listens, and accepts nothing.
    Deaf,
    /// It does not listen.
    Closed,
    /// A thread uses all the CPU that the container has.
    Busy,
    /// It answers at once, as a program does that has lost its database.
    Hasty,
}

impl Ailment {
    pub(crate) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "sound" => Self::Sound,
            "slow" => Self::Slow,
            "stuck" => Self::Stuck,
            "deaf" => Self::Deaf,
            "closed" => Self::Closed,
            "busy" => Self::Busy,
            "hasty" => Self::Hasty,
            _ => return None,
        })
    }
}

#[derive(Default)]
struct State {
    ailment: Ailment,
    /// The requests that have come, and those that are done. They get a worker in that order.
    begun: usize,
    done: usize,
}

pub(crate) struct Health {
    work: Duration,
    state: Mutex<State>,
    changed: Condvar,
}

impl Health {
    pub(crate) fn new(work: Duration) -> Self {
        Self { work, state: Mutex::default(), changed: Condvar::new() }
    }

    fn wait_while(&self, condition: impl FnMut(&mut State) -> bool) -> MutexGuard<'_, State> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        self.changed.wait_while(state, condition).unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn ailment(&self) -> Ailment {
        self.wait_while(|_| false).ailment
    }

    pub(crate) fn set(self: &Arc<Self>, ailment: Ailment) {
        self.wait_while(|_| false).ailment = ailment;
        self.changed.notify_all();
        if ailment == Ailment::Busy {
            let health = Arc::clone(self);
            std::thread::spawn(move || {
                while health.ailment() == Ailment::Busy {
                    (0..10_000).for_each(|_| std::hint::spin_loop());
                }
            });
        }
    }

    /// Waits until it no longer has this ailment.
    pub(crate) fn outlast(&self, ailment: Ailment) {
        drop(self.wait_while(|state| state.ailment == ailment));
    }

    /// Does the work of one request.
    pub(crate) fn work(&self) {
        let mut state = self.wait_while(|state| state.ailment == Ailment::Stuck);
        if self.work.is_zero() || state.ailment == Ailment::Hasty {
            return;
        }
        let turn = state.begun;
        state.begun += 1;
        drop(state);
        let is_slow = self.wait_while(|state| turn >= state.done + WORKERS).ailment == Ailment::Slow;
        std::thread::sleep(self.work * if is_slow { 10 } else { 1 });
        self.wait_while(|_| false).done += 1;
        self.changed.notify_all();
    }
}
