//! Watches the network for a second holder while gossip misses an eligible node. That node may be alive, and have the clients.

use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use mesh_datapath::floating::{self as host, Link};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The time between two probes is random, so that two holders do not keep yielding to each other at the same moment.
const PROBE_INTERVAL: Range<Duration> = Duration::from_millis(500)..Duration::from_secs(1);

/// How to ask for an address.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Question {
    /// By ARP or neighbour discovery.
    Neighbour,
    /// By ping, because a cloud answers the former for all addresses or for none.
    Ping,
}

/// What the network has last said of one address.
pub(super) struct Rival {
    question: Question,
    /// The probe under way. It waits for an answer, which no step of a holder may.
    probe: JoinSet<bool>,
    due_at: Instant,
    /// None before the first result.
    answers: Option<bool>,
}

impl Rival {
    pub(super) fn new(question: Question) -> Self {
        Self { question, probe: JoinSet::new(), due_at: Instant::now(), answers: None }
    }

    /// Drops the probe under way and the last answer.
    pub(super) fn forget(&mut self) {
        *self = Self::new(self.question);
    }

    /// Starts the next probe when it is due.
    pub(super) fn ask(&mut self, address: IpAddr, link: &Link) {
        if self.probe.is_empty() && self.due_at <= Instant::now() {
            let (link, question) = (link.clone(), self.question);
            self.probe.spawn_blocking(move || match question {
                Question::Neighbour => host::resolve(address, &link).is_ok_and(|mac| mac.is_some()),
                Question::Ping => host::answers_ping(address).is_ok_and(|answers| answers),
            });
            self.due_at = Instant::now() + rand::random_range(PROBE_INTERVAL);
        }
    }

    /// Whether another machine has answered the last probe that has ended.
    pub(super) fn answers(&mut self) -> Option<bool> {
        self.answers = self.probe.try_join_next().and_then(Result::ok).or(self.answers);
        self.answers
    }
}
