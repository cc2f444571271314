//! Notices that a node has lost the way to its clients, although gossip still reaches it on another link.
//!
//! The sign is a default gateway that has answered and no longer does. One that has never answered tells nothing.

use std::net::IpAddr;
use std::time::Duration;

use mesh_datapath::floating as host;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The time between two probes of a holder, or of a node without its uplink.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// That of the others. A probe is a broadcast, and thousands of nodes may be eligible.
const STANDBY_INTERVAL: Duration = Duration::from_secs(30);
/// Probes in a row without an answer, each of three requests.
const MAX_MISSES: u32 = 4;

/// What the gateway has last said.
#[derive(Default)]
pub(super) struct Uplink {
    probe: JoinSet<bool>,
    probed_at: Option<Instant>,
    /// None before the first answer.
    misses: Option<u32>,
}

impl Uplink {
    /// Takes the result of a probe, and starts the next one when it is due. `ifindex` is the address's link, if it lies on one.
    pub(super) fn poll(&mut self, address: IpAddr, ifindex: Option<u32>, is_held: bool) {
        if let Some(Ok(answers)) = self.probe.try_join_next() {
            let was_lost = self.is_lost();
            self.misses = if answers { Some(0) } else { self.misses.map(|misses| misses.saturating_add(1)) };
            match (was_lost, self.is_lost()) {
                (false, true) => tracing::warn!(%address, "the gateway of a floating address no longer answers"),
                (true, false) => tracing::info!(%address, "the gateway of a floating address answers again"),
                (false, false) | (true, true) => {}
            }
        }
        let interval = match self.misses {
            Some(1..MAX_MISSES) => Duration::ZERO,
            _ if is_held || self.is_lost() => PROBE_INTERVAL,
            _ => STANDBY_INTERVAL,
        };
        if self.probe.is_empty() && self.probed_at.is_none_or(|at| at.elapsed() >= interval) {
            self.probe.spawn_blocking(move || host::uplink_answers(address, ifindex));
            self.probed_at = Some(Instant::now());
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.misses >= Some(MAX_MISSES)
    }
}
