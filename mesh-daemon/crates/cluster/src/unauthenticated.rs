//! Limits unauthenticated connections, in total and per address.
//!
//! At a limit the oldest connection is evicted. Tasks are masqueraded to their node's address: if the newest were
//! refused, one container with idle connections could lock its node's daemon out.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Younger connections are not evicted, so that handshakes complete when a thousand nodes connect at once.
const EVICTION_GRACE: Duration = Duration::from_millis(500);

/// The unauthenticated connections of one port.
#[derive(Debug, Clone)]
pub struct HandshakeLimit {
    max: usize,
    max_of_address: usize,
    /// The oldest first.
    taken: Arc<Mutex<VecDeque<PendingConnection>>>,
}

#[derive(Debug)]
struct PendingConnection {
    address: IpAddr,
    since: Instant,
    gone: CancellationToken,
}

/// One connection's slot; released on drop.
#[derive(Debug)]
pub struct HandshakePermit(CancellationToken);

impl HandshakeLimit {
    /// Allows `max` connections, and `max_of_address` per address (IPv6: per /64).
    #[must_use]
    pub fn new(max: usize, max_of_address: usize) -> Self {
        Self { max, max_of_address, taken: Arc::default() }
    }

    /// Admits a connection; None if a limit is reached and no connection is old enough to evict.
    #[must_use]
    pub fn admit(&self, from: IpAddr) -> Option<HandshakePermit> {
        let address = source_prefix(from);
        let mut taken = self.taken.lock();
        taken.retain(|pending| !pending.gone.is_cancelled());
        let has_its_share = taken.iter().filter(|pending| pending.address == address).count() >= self.max_of_address;
        if has_its_share || taken.len() >= self.max {
            let oldest = taken.iter().find(|pending| !has_its_share || pending.address == address);
            oldest.filter(|pending| pending.since.elapsed() >= EVICTION_GRACE)?.gone.cancel();
        }
        let gone = CancellationToken::new();
        taken.push_back(PendingConnection { address, since: Instant::now(), gone: gone.clone() });
        Some(HandshakePermit(gone))
    }
}

impl HandshakePermit {
    /// Runs `work`; None if it exceeds `limit` or the connection is evicted.
    pub async fn run<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        self.0.run_until_cancelled(tokio::time::timeout(limit, work)).await?.ok()
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// The key for per-address limits. An IPv6 host usually controls a whole /64.
pub(super) fn source_prefix(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => IpAddr::V4(address),
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) & !u128::from(u64::MAX)).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_oldest_idle_connection_makes_room_for_a_new_one() {
        let handshakes = HandshakeLimit::new(3, 2);
        let admit = |from: &str| handshakes.admit(from.parse().unwrap());
        let first = ["192.0.2.1", "2001:db8::1", "2001:db8::2"].map(|from| admit(from).unwrap());
        let evicted = || first.each_ref().map(|permit| permit.0.is_cancelled());
        assert!(admit("2001:db8::3").is_none() && admit("192.0.2.2").is_none(), "all have just come");
        tokio::time::advance(EVICTION_GRACE).await;
        let neighbour = admit("2001:db8::3").unwrap();
        assert_eq!(evicted(), [false, true, false], "one of its own /64");
        let _other = admit("192.0.2.2").unwrap();
        assert_eq!(evicted(), [true, true, false], "the oldest of all");
        drop(neighbour);
        let _last = admit("192.0.2.3").unwrap();
        assert_eq!(evicted(), [true, true, false], "there was room");
    }
}
