//! Standby copies of volumes: their label, their record, and the messages of a round. See docs/design/standby.md.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::id::NodeId;
use super::meta::Labels;

/// The service label with the interval between two instants.
pub const STANDBY_LABEL: &str = "mesh.volumes.standby";
/// The first cluster format with standby copies.
pub const FORMAT: u32 = 9;
/// What follows a volume's name in that of its standby copy.
pub const INFIX: &str = ".standby-";
const MIN_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_hours(24);

/// The interval that a service's labels ask for.
///
/// # Errors
/// A sentence for the user.
pub fn interval(labels: &Labels) -> Result<Option<Duration>, String> {
    let Some(text) = labels.get(STANDBY_LABEL) else { return Ok(None) };
    let parsed = text.trim().parse::<SignedDuration>().ok().and_then(|it| Duration::try_from(it).ok());
    let valid = parsed.filter(|it| (MIN_INTERVAL..=MAX_INTERVAL).contains(it));
    valid.map(Some).ok_or_else(|| format!("label {STANDBY_LABEL} must be a time from 10s to 24h, such as 1m"))
}

/// What the swarm knows of the standby of a slot. The first of the slot's volumes has it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standby {
    /// The last copy that was whole. Its node may have a later instant.
    pub copy: Option<StandbyCopy>,
    /// Since when there should be one.
    pub since: Timestamp,
    /// Why the last round has failed; empty if it has not.
    pub error: String,
    /// The nodes that have yet to remove an earlier copy.
    pub spare: Vec<NodeId>,
    /// Whether a round has found all volumes empty. No round replaces the copy until the user has chosen it, or the volumes.
    pub is_held: bool,
}

impl Standby {
    /// Records another copy, or that there is none. The former one is then to be removed.
    pub fn replace(&mut self, copy: Option<StandbyCopy>) {
        let kept = copy.as_ref().map(|copy| copy.node);
        self.spare.extend(std::mem::replace(&mut self.copy, copy).map(|former| former.node));
        self.spare.retain(|node| Some(*node) != kept);
        self.error.clear();
        self.is_held = false;
    }
}

/// One instant of a slot's volumes on another node. That node keeps this beside the files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyCopy {
    /// The node.
    pub node: NodeId,
    /// Its name.
    pub hostname: String,
    /// The names of the volumes.
    pub volumes: Vec<String>,
    /// A time of the leader's clock, just before the instant.
    pub taken_at: Timestamp,
}

impl StandbyCopy {
    /// Its age in whole seconds, which `{:#}` prints as `1m 5s`.
    #[must_use]
    pub fn age(&self, now: Timestamp) -> SignedDuration {
        SignedDuration::from_secs(now.duration_since(self.taken_at).as_secs().max(0))
    }
}

/// Some volumes, and the volume that has their standby copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbySet {
    /// The name of that volume. It has a directory for each of the others.
    pub name: String,
    /// Their names.
    pub volumes: Vec<String>,
}

/// What the leader asks of a node, for all the rounds on one stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandbyRequest {
    /// To send its volumes.
    Send(StandbySet),
    /// To keep their copy, which takes so many bytes.
    Keep(StandbySet, u64),
}

/// What is said between the files, in its order.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// The source tells the size of its volumes.
    Size(u64),
    /// Ends the target's manifest.
    Described,
    /// The leader asks the source for a round.
    Round,
    /// Precedes a pass over the volume with this index.
    Volume(usize),
    /// The source is about to take the instant.
    Instant,
    /// The source has got no instant, for this reason. It takes further rounds.
    Missed(String),
    /// The source has no files in any of the volumes. It takes further rounds.
    Emptied,
    /// The source has sent the instant, or the target has it on its disk.
    Complete,
    /// The leader tells the target that the passes so far make an instant.
    Commit(StandbyCopy),
}

#[test]
fn an_interval_has_a_unit_and_a_range() {
    let seconds = |text: &str| Some(interval(&[(STANDBY_LABEL.to_owned(), text.to_owned())].into()).ok()??.as_secs());
    assert_eq!(["10s", "1m", " 1h30m", "24h"].map(seconds), [10, 60, 5400, 86_400].map(Some));
    assert_eq!(["9s", "60", "-1m", "25h", "", "true"].map(seconds), [None; 6]);
}
