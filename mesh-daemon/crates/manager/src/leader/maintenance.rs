//! Rotates gossip and IPsec keys when they are due, and drops the images and revisions that have expired.

use std::time::Duration;

use jiff::Timestamp;
use mesh_control::Error;
use mesh_model::cluster::{Cluster, SharedKey};
use mesh_model::payload::Payload;
use mesh_model::pushed_image::PushedImage;
use mesh_model::revision::Revision;
use mesh_store::{Tx, retention};

use super::term::{Duty, Next, Term, Wake};

/// Rotation interval of gossip and IPsec keys.
const KEY_ROTATION_INTERVAL: Duration = Duration::from_hours(12);
/// Keys kept per subsystem.
const KEYRING_SIZE: usize = 3;
/// Objects that expire in one transaction; the others follow in the next.
const MAX_EXPIRED: usize = 50;

/// The duty to renew the keys.
pub(super) struct KeyRotation;

impl Duty for KeyRotation {
    const NAME: &str = "rotate the network keys";
    const WAKE: Wake = Wake::EACH_MINUTE;

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        let renew = term.write(|tx| {
            let Some(cluster) = tx.cluster().cloned() else { return Ok(()) };
            let Some(keys) = renewed_keys(&cluster.shared_keys, term.clock.now()) else { return Ok(()) };
            Ok(tx.modify::<Cluster>(cluster.id, |cluster| cluster.shared_keys = keys)?)
        });
        renew.await.map(|()| Next::Wait)
    }
}

/// The duty to remove what has expired.
pub(super) struct Expiry;

impl Duty for Expiry {
    const NAME: &str = "remove expired images, revisions and deployments";
    const WAKE: Wake = Wake::EACH_MINUTE;

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        term.write(|tx| Ok(remove_expired(tx, term.clock.now())?)).await?;
        term.write(|tx| mesh_control::deployments::collect(tx, term.clock.now())).await?;
        Ok(Next::Wait)
    }
}

/// Removes the records that have expired.
fn remove_expired(tx: &mut Tx, now: Timestamp) -> Result<(), mesh_store::Error> {
    let revisions = retention::orphaned_revisions(tx, now);
    revisions.into_iter().take(MAX_EXPIRED).try_for_each(|id| tx.remove::<Revision>(id))?;
    retention::expired_images(tx, now).into_iter().take(MAX_EXPIRED).try_for_each(|id| tx.remove::<PushedImage>(id))
}

/// Adds a key for each subsystem whose newest is old or missing. None if nothing is due.
pub fn renewed_keys(keys: &[SharedKey], now: Timestamp) -> Option<Vec<SharedKey>> {
    let mut all = Vec::new();
    let mut is_new = false;
    for subsystem in [SharedKey::GOSSIP, SharedKey::ESP_PAIRS] {
        let mut keys: Vec<_> = keys.iter().filter(|key| key.subsystem == subsystem).cloned().collect();
        let newest = keys.iter().max_by_key(|key| key.generation);
        let is_fresh = |key: &SharedKey| now.duration_since(key.created_at).unsigned_abs() < KEY_ROTATION_INTERVAL;
        if !newest.is_some_and(is_fresh) {
            let generation = newest.map_or(1, |key| key.generation + 1);
            let secret = rand::random::<[u8; 32]>();
            let key = Payload(secret.to_vec());
            keys.push(SharedKey { subsystem: subsystem.to_owned(), generation, key, created_at: now });
            is_new = true;
        }
        all.extend(keys.split_off(keys.len().saturating_sub(KEYRING_SIZE)));
    }
    is_new.then_some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_ring_gets_a_key_twice_a_day_and_keeps_three() {
        let mut keys = Vec::new();
        for (hour, expected) in [(0, &[1][..]), (11, &[1]), (12, &[1, 2]), (24, &[1, 2, 3]), (36, &[2, 3, 4])] {
            keys = renewed_keys(&keys, Timestamp::from_second(hour * 3600).unwrap()).unwrap_or(keys);
            for subsystem in [SharedKey::GOSSIP, SharedKey::ESP_PAIRS] {
                let ring = keys.iter().filter(|key| key.subsystem == subsystem);
                assert_eq!(Vec::from_iter(ring.map(|key| key.generation)), expected, "{subsystem} at {hour}");
            }
        }
    }
}
