//! What a node is in the middle of. It is stored as the name of an empty file, because a rename works on a full disk.

/// The change that a node has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Intent {
    /// None. The files say whether the node is outside a swarm, a worker or a manager. Earlier versions store no intent, which
    /// means this.
    Settled,
    /// Init, join or a recovery has written complete files, which replace the node's.
    Entering,
    /// The node becomes the manager with this Raft id.
    Promoting(u64),
    /// The node becomes a worker, which must not store the swarm's secrets.
    Demoting,
    /// A manager gives up its vote in order to leave. Unlike a demotion, this keeps its backups.
    Resigning,
    /// The node removes its containers, its data path and its files.
    Leaving,
    /// After `docker node rm`: as a worker without tasks, until the node leaves or a restored swarm takes it back.
    Removed,
}

const PREFIX: &str = "intent.";
const NAMES: [(Intent, &str); 6] = [
    (Intent::Settled, "settled"),
    (Intent::Entering, "entering"),
    (Intent::Demoting, "demoting"),
    (Intent::Resigning, "resigning"),
    (Intent::Leaving, "leaving"),
    (Intent::Removed, "removed"),
];

impl Intent {
    pub(super) fn file_name(self) -> String {
        match self {
            Self::Promoting(raft_id) => format!("{PREFIX}promoting.{raft_id}"),
            Self::Settled | Self::Entering | Self::Demoting | Self::Resigning | Self::Leaving | Self::Removed => {
                NAMES.iter().filter(|(intent, _)| *intent == self).map(|(_, name)| [PREFIX, name].concat()).collect()
            }
        }
    }

    pub(super) fn of_file_name(name: &str) -> Option<Self> {
        let name = name.strip_prefix(PREFIX)?;
        match name.strip_prefix("promoting.") {
            Some(raft_id) => raft_id.parse().ok().map(Self::Promoting),
            None => NAMES.iter().find(|(_, known)| *known == name).map(|(intent, _)| *intent),
        }
    }
}
