//! Where the swarm posts its messages, and what it has reported there. The crate `notifications` decides on them.

use serde::{Deserialize, Serialize};

use super::id::{ClusterId, NodeId, ServiceId, VolumeId};
use super::payload::Payload;

/// The first cluster format with notifications.
pub const FORMAT: u32 = 9;

/// The swarm's notifications.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Notifications {
    /// The receiver's URL. It is a secret, and the API never returns it.
    pub url: Payload,
    /// The troubles that the receiver knows of, and has not heard the end of.
    pub open: Vec<Reported>,
    /// Why the leader's last message has not arrived; empty if it has.
    pub failure: String,
}

/// What a node needs to post a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiver {
    /// See [`Notifications::url`].
    pub url: Payload,
    /// The name of the swarm in its messages.
    pub swarm: String,
}

impl Receiver {
    /// The characters of the swarm's id by which its messages name it.
    const SHORT_ID_LEN: usize = 8;

    /// The receiver of this swarm.
    #[must_use]
    pub fn new(url: Payload, swarm: ClusterId) -> Self {
        Self { url, swarm: swarm.to_string().chars().take(Self::SHORT_ID_LEN).collect() }
    }
}

/// What one message is about, and one more when it has healed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The node that tells of it reaches no leader.
    Leader,
    /// A node does not answer.
    Node(NodeId),
    /// A node's disk is full.
    Disk(NodeId),
    /// The last deployment of a stack has failed.
    Deployment(String),
    /// A service has no task, is in a crash loop, or its update has failed.
    Service(ServiceId),
    /// The last run of a scheduled job has failed.
    Job(ServiceId),
    /// The standby copy of this volume is late.
    Standby(VolumeId),
}

/// A trouble that has been posted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reported {
    /// What it is about.
    pub cause: Cause,
    /// The name of that node, stack or service, which may be gone when the trouble ends.
    pub name: String,
    /// Tells one failed deployment from the next; empty for the other causes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub occasion: String,
}
