//! Digests of assignments, by which a node tells a new leader what it has, and gets only the rest.
//!
//! Both sides sort the items into buckets by their keys, and add up the hashes of each bucket's items. An item that the two encode
//! differently, as two versions may, is only sent again.

use super::assignment::{Assignments, Item, ItemKey};
use super::meta::Meta;
use super::short_hash;

/// A bucket costs 8 bytes, and one that differs costs its items.
const ITEMS_PER_BUCKET: usize = 16;
/// A node with more items has fuller buckets. A longer digest is ignored.
pub const MAX_BUCKETS: usize = 1 << 14;

/// The number of buckets for so many items. There is always one, so that every leader that knows digests answers with its differences.
#[must_use]
pub fn buckets(items: usize) -> usize {
    items.div_ceil(ITEMS_PER_BUCKET).clamp(1, MAX_BUCKETS)
}

/// The sums of so many buckets, for items with these keys and [hashes](Item::hash).
#[must_use]
pub fn sums(buckets: usize, items: impl Iterator<Item = (ItemKey, u64)>) -> Vec<u64> {
    let mut sums = vec![0_u64; buckets];
    for (key, hash) in items {
        if let Some(sum) = sums.get_mut(key.bucket(buckets)) {
            *sum = sum.wrapping_add(hash);
        }
    }
    sums
}

impl ItemKey {
    /// Its bucket among so many. Ids are random.
    #[must_use]
    pub fn bucket(self, buckets: usize) -> usize {
        let id = match self {
            Self::Network(id) => id.to_u128(),
            Self::Member(id) => id.to_u128(),
            Self::Service(id) => id.to_u128(),
            Self::Backend(id) | Self::Task(id) => id.to_u128(),
            Self::Certificate(id) => id.to_u128(),
            Self::Encryption => 0,
        };
        id.checked_rem(buckets as u128).unwrap_or(0) as usize
    }
}

impl Item {
    /// The hash of its content. That of a task omits the metadata, which [`Item::Progress`] does not keep current.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let encode = |item: &Self| short_hash::of(&serde_json::to_vec(item).unwrap_or_default());
        let Self::Task(assigned) = self else { return encode(self) };
        let mut assigned = assigned.clone();
        assigned.task.meta = Meta::default();
        encode(&Self::Task(assigned))
    }
}

impl Assignments {
    /// All its items.
    pub fn into_items(self) -> impl Iterator<Item = Item> {
        let Self { networks, members, services, backends, tasks, certificates, encryption } = self;
        (networks.into_iter().map(|(_, item)| item).map(Box::new).map(Item::Network))
            .chain(members.into_iter().map(|(_, item)| item).map(Item::Member))
            .chain(services.into_iter().map(|(_, item)| item).map(Box::new).map(Item::Service))
            .chain(backends.into_iter().map(|(_, item)| item).map(Item::Backend))
            .chain(tasks.into_iter().map(|(_, item)| item).map(Box::new).map(Item::Task))
            .chain(certificates.into_iter().map(|(_, item)| item).map(Item::Certificate))
            .chain(encryption.map(Item::Encryption))
    }
}

/// The items that a node has named to a leader.
#[derive(Debug, Clone, Default)]
pub struct Offer {
    items: Vec<Item>,
    /// What the node sends.
    pub digest: Vec<u64>,
}

impl Offer {
    /// The offer of these assignments.
    #[must_use]
    pub fn of(assignments: Assignments) -> Self {
        let items = Vec::from_iter(assignments.into_items());
        Self { digest: sums(buckets(items.len()), items.iter().map(|item| (item.key(), item.hash()))), items }
    }

    /// The items that the leader has left out, because it has [sent](super::assignment::Batch::differing) only these buckets.
    pub fn kept(self, differing: &[u16]) -> impl Iterator<Item = Item> {
        let (buckets, differing) =
            (self.digest.len(), std::collections::BTreeSet::from_iter(differing.iter().copied().map(usize::from)));
        self.items.into_iter().filter(move |item| !differing.contains(&item.key().bucket(buckets)))
    }
}
