//! Times how a holder that cannot serve leaves its address vacant, so that a node on another side of a partition takes it.
//!
//! Where no side has a majority, all yield to the holder, and only the link is left to tell them that it lacks a service. The
//! holder's data path serves on meanwhile: it merely answers no ARP request.

use std::time::Duration;

use tokio::time::Instant;

/// How long the holder must be unable to serve before the first vacancy.
const DELAY: Duration = Duration::from_secs(1);
/// The time in which another node notices the vacancy and takes the address, and this one notices that.
const LENGTH: Duration = Duration::from_secs(3);
/// The time between two vacancies, for a node that has only since become able to serve.
const INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Vacancy {
    /// None while the node can serve.
    due_at: Option<Instant>,
    begun_at: Option<Instant>,
}

impl Vacancy {
    /// Returns whether one begins now.
    pub(super) fn follow(&mut self, cannot_serve: bool, is_held: bool, now: Instant) -> bool {
        // A node that takes the address first announces it.
        let earliest = |due: Instant| if is_held { due } else { due.max(now + LENGTH) };
        self.due_at = cannot_serve.then(|| earliest(self.due_at.unwrap_or(now + DELAY)));
        let begins = self.due_at.is_some_and(|due| due <= now);
        if begins {
            (self.due_at, self.begun_at) = (Some(now + INTERVAL), Some(now));
        }
        begins
    }

    pub(super) fn lasts(&self, now: Instant) -> bool {
        self.begun_at.is_some_and(|at| now - at < LENGTH)
    }

    /// Whether a node that takes the address now ends its own vacancy, and so still has the clients.
    pub(super) fn is_recent(&self, now: Instant) -> bool {
        self.begun_at.is_some_and(|at| now - at < 2 * LENGTH)
    }
}

#[test]
fn only_a_holder_that_cannot_serve_leaves_its_address_vacant() {
    let start = Instant::now();
    // The second from which it holds the address and cannot serve, and those at which vacancies begin.
    for (held_from, unable_from, expected) in [(0, 10, &[11, 41][..]), (20, 10, &[22, 52]), (0, 60, &[]), (60, 0, &[])]
    {
        let mut vacancy = Vacancy::default();
        let begins = |at: &u64| vacancy.follow(*at >= unable_from, *at >= held_from, start + Duration::from_secs(*at));
        assert_eq!(Vec::from_iter((0..60).filter(begins)), expected, "{held_from} {unable_from}");
    }
}
