//! When a name may be ordered. Pure.
//!
//! Invariant: whatever fails, and whoever leads, the swarm stays within the limits of Let's Encrypt, the strictest authority in common use. It allows
//! 5 failed validations of a name in an hour, and 300 orders of an account in 3 hours.

use jiff::{SignedDuration, Timestamp};
use mesh_model::https::certificate::Orders;

const NAME_WINDOW: SignedDuration = SignedDuration::from_hours(1);
const MAX_OF_NAME: usize = 5;
const ACCOUNT_WINDOW: SignedDuration = SignedDuration::from_hours(3);
const MAX_OF_ACCOUNT: usize = 280;
/// Names that have failed before leave the rest to new names and renewals.
const MAX_FOR_RETRIES: usize = 180;
/// The waits after the first failures. They leave two orders of each hour for the moment at which the name begins to lead here.
const BACKOFF_MINUTES: [i64; 3] = [1, 10, 50];
/// The later waits are so many hours as there were further failures, up to this.
const MAX_BACKOFF_HOURS: i64 = 6;

/// What a name that needs a certificate may do now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Permit {
    Order,
    /// It may be ordered if it has begun to lead to the swarm.
    OrderIfReached,
    Wait,
}

/// The orders of all names that count against the account.
pub(super) fn of_account<'a>(all: impl Iterator<Item = &'a Orders>, now: Timestamp) -> usize {
    all.map(|orders| begun_within(orders, ACCOUNT_WINDOW, now)).sum()
}

pub(super) fn permit(orders: &Orders, of_account: usize, now: Timestamp) -> Permit {
    if of_account >= MAX_OF_ACCOUNT {
        return Permit::Wait;
    }
    let Some(failures) = orders.unfinished.checked_sub(1) else { return Permit::Order };
    if begun_within(orders, NAME_WINDOW, now) >= MAX_OF_NAME {
        return Permit::Wait;
    }
    let later_hours = (i64::from(failures) + 1 - BACKOFF_MINUTES.len() as i64).min(MAX_BACKOFF_HOURS);
    let minutes = BACKOFF_MINUTES.get(failures as usize).copied().unwrap_or(60 * later_hours);
    if begun_within(orders, SignedDuration::from_mins(minutes), now) == 0 && of_account < MAX_FOR_RETRIES {
        Permit::Order
    } else if orders.was_reached {
        Permit::Wait
    } else {
        Permit::OrderIfReached
    }
}

/// Whether the swarm must keep these orders in mind, even for a name that no site has.
pub(super) fn still_count(orders: &Orders, now: Timestamp) -> bool {
    begun_within(orders, ACCOUNT_WINDOW, now) > 0
}

/// Notes an order that is about to be sent.
pub(super) fn begin(orders: &mut Orders, was_reached: bool, now: Timestamp) {
    orders.begun_at.retain(|at| is_within(*at, ACCOUNT_WINDOW, now));
    orders.begun_at.push(now);
    orders.unfinished = orders.unfinished.saturating_add(1);
    orders.was_reached = was_reached;
}

fn begun_within(orders: &Orders, window: SignedDuration, now: Timestamp) -> usize {
    orders.begun_at.iter().filter(|at| is_within(**at, window, now)).count()
}

/// A time from a clock that was far ahead must not hold a name up until then.
fn is_within(at: Timestamp, window: SignedDuration, now: Timestamp) -> bool {
    now.duration_since(at).abs() <= window
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn minute(number: i64) -> Timestamp {
        Timestamp::from_second(60 * number).unwrap()
    }

    #[test]
    fn a_name_that_fails_is_tried_ever_less_often_and_at_once_when_it_leads_here() {
        let (mut orders, mut tried) = (Orders::default(), Vec::new());
        for at in 0..1500 {
            match permit(&orders, 0, minute(at)) {
                Permit::Order => {
                    begin(&mut orders, false, minute(at));
                    tried.push(at);
                }
                permit => assert_eq!(permit, Permit::OrderIfReached, "minute {at}"),
            }
        }
        assert_eq!(tried, [0, 2, 13, 64, 125, 246, 427, 668, 969, 1330]);
    }

    #[test]
    fn no_history_of_failures_exceeds_the_limits_of_the_authority_or_starves_a_new_name() {
        for seed in 0..6 {
            let mut random = rand::rngs::StdRng::seed_from_u64(seed);
            let mut names = vec![(Orders::default(), Vec::new()); random.random_range(1..500)];
            let flapping = f64::from(seed as u32 % 3) / 3.0;
            for at in 0..600 {
                let mut used = of_account(names.iter().map(|(orders, _)| orders), minute(at));
                for (orders, sent) in &mut names {
                    let is_reached = random.random_bool(flapping);
                    let permit = permit(orders, used, minute(at));
                    if permit == Permit::Order || permit == Permit::OrderIfReached && is_reached {
                        begin(orders, is_reached, minute(at));
                        sent.push(at);
                        used += 1;
                    }
                    assert!(sent.iter().filter(|then| at - **then <= 60).count() <= 5, "seed {seed}");
                }
                let sent = names.iter().flat_map(|(_, sent)| sent).filter(|then| at - **then <= 180);
                assert!(sent.count() <= 300, "seed {seed}");
            }
            assert!(names.iter().all(|(_, sent)| !sent.is_empty()), "seed {seed}");
        }
    }
}
