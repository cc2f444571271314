//! A hash chain over the applied transactions, by which managers find out that their histories differ.

use mesh_model::meta::Version;
use mesh_model::short_hash;
use serde::{Deserialize, Serialize};

use super::change::Proposal;

/// The end of the chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The chain's first transaction: that which created the swarm, or gave it format 8.
    origin: Version,
    hash: u64,
}

impl Lineage {
    /// Appends the transaction that makes this version.
    ///
    /// All versions of meshd must compute the same hash. So it covers the time and the targets, and not the objects, whose encoding changes.
    pub(super) fn after(before: Option<Self>, version: Version, proposal: &Proposal) -> Self {
        let before = before.unwrap_or(Self { origin: version, hash: 0 });
        let mut bytes = Vec::from(before.hash.to_le_bytes());
        bytes.extend(proposal.at.as_nanosecond().to_le_bytes());
        bytes.extend(proposal.changes.iter().flat_map(|change| change.target().1.to_le_bytes()));
        Self { hash: short_hash::of(&bytes), ..before }
    }

    /// Whether the two cannot result from the same log. Chains with different beginnings prove nothing.
    #[must_use]
    pub fn contradicts(self, other: Self) -> bool {
        self.origin == other.origin && self.hash != other.hash
    }
}

#[test]
fn the_hash_never_changes() {
    let change = super::Change::Remove { kind: super::Kind::Task, id: super::change::RawId(7), seen: Version(1) };
    let proposal = Proposal { changes: vec![change], at: jiff::Timestamp::from_second(1).unwrap(), fence: None };
    assert_eq!(
        Lineage::after(None, Version(2), &proposal),
        Lineage { origin: Version(2), hash: 9_201_539_006_588_180_850 }
    );
}
