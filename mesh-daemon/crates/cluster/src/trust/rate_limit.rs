//! Rate limit on joins with a wrong token: a token bucket per address, against brute force.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::rpc::{Code, RpcError};
use crate::unauthenticated::source_prefix;

/// Consecutive failures allowed per address.
const BURST: u32 = 10;
/// One more attempt is allowed after each interval.
const REFILL_INTERVAL: Duration = Duration::from_secs(6);
/// Maximum tracked addresses. At the limit, the entry that expires first is evicted.
const MAX_ADDRESSES: usize = 4096;

/// Recent failures by address.
#[derive(Debug, Default)]
pub(super) struct JoinRateLimit {
    /// When each address's bucket is full again.
    refilled_at: Mutex<HashMap<IpAddr, Instant>>,
}

impl JoinRateLimit {
    /// Checks whether an address may attempt a join.
    ///
    /// # Errors
    /// After too many failures; it says how long to wait.
    pub(super) fn may_try(&self, from: IpAddr, now: Instant) -> Result<(), RpcError> {
        let refilled_at = self.refilled_at.lock();
        let Some(until) = refilled_at.get(&source_prefix(from)) else {
            return Ok(());
        };
        let owed = until.saturating_duration_since(now);
        let wait = (owed + REFILL_INTERVAL).saturating_sub(REFILL_INTERVAL * BURST);
        if wait.is_zero() {
            return Ok(());
        }
        let seconds = wait.as_secs() + 1;
        let text = format!("too many attempts to join from {}: try again in {seconds} s", from.to_canonical());
        Err(RpcError::new(Code::ResourceExhausted, text))
    }

    /// Records an attempt with a wrong token.
    pub(super) fn failed(&self, from: IpAddr, now: Instant) {
        let address = source_prefix(from);
        let mut refilled_at = self.refilled_at.lock();
        if refilled_at.len() >= MAX_ADDRESSES && !refilled_at.contains_key(&address) {
            refilled_at.retain(|_, until| *until > now);
            if refilled_at.len() >= MAX_ADDRESSES {
                let nearest = refilled_at.iter().min_by_key(|(_, until)| **until).map(|(address, _)| *address);
                nearest.map(|nearest| refilled_at.remove(&nearest));
            }
        }
        let until = refilled_at.entry(address).or_insert(now);
        *until = (*until).max(now) + REFILL_INTERVAL;
    }
}
