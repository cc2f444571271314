//! The messages of a move of volumes and of a standby copy, between the leader and the two nodes.

use bytes::Bytes;
use mesh_model::id::VolumeMoveId;
use mesh_model::meta::Labels;
use mesh_model::task::TaskSpec;
use mesh_model::volume::Use;
use mesh_transfer::Size;
use serde::{Deserialize, Serialize};

/// What the leader asks of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MoveRequest {
    /// The move.
    pub id: VolumeMoveId,
    /// Its attempt.
    pub attempt: u32,
    /// The names of its volumes.
    pub volumes: Vec<String>,
    /// What the node is to do with them.
    pub step: MoveStep,
    /// The name of its target. A leader of version 0.4 does not say.
    #[serde(default)]
    pub target: Option<String>,
}

/// The steps in their order.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveStep {
    /// The source offers them, takes the target's manifest, and makes each pass that it is told to.
    Send,
    /// The target checks that it can have these volumes and tasks, sends its manifest, and takes the passes under other names.
    Receive(Vec<Offer>, Vec<TaskSpec>),
    /// The target gives the files their names.
    Install,
    /// The target forgets that they could be taken back.
    Keep,
    /// The source renames the directories with these inodes.
    Retire(Vec<u64>),
    /// The target removes what it has got.
    Discard,
}

/// A volume at the source.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Offer {
    /// Its labels.
    pub labels: Labels,
    /// The inode of its directory.
    pub inode: u64,
    /// Its size.
    pub size: Size,
}

/// A message that carries no files.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Signal {
    /// The source's first.
    Offered(Vec<Offer>),
    /// Ends the target's manifest.
    Described,
    /// Tells the source to make a pass. The last one needs the volumes for itself.
    Pass {
        /// Whether it is the last.
        is_last: bool,
    },
    /// Precedes each volume of a pass, with the uses in its mark.
    Volume(Vec<Use>),
    /// The bytes that the source has gone through in this pass.
    Progress(u64),
    /// The source has ended its pass, the target has that on its disk, or a node has taken a step.
    Done,
    /// Any message of a standby copy.
    Standby(mesh_model::standby::Message),
    /// Why the node cannot go on.
    Failed(String),
}

impl Signal {
    /// The first byte of a message with a signal. All other messages begin with 0.
    const TAG: u8 = 1;

    /// As a message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        [vec![Self::TAG], serde_json::to_vec(self).unwrap_or_default()].concat().into()
    }

    /// None if the message carries files.
    #[must_use]
    pub fn decode(message: &[u8]) -> Option<Self> {
        let json = message.strip_prefix(&[Self::TAG])?;
        Some(serde_json::from_slice(json).unwrap_or_else(|_| Self::Failed("a message cannot be decoded".to_owned())))
    }
}
