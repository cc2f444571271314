//! The stored form of a stack's deployment. Its contents have Docker's JSON, so only `api` reads them.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::id::{DeploymentId, DeploymentPartId};
use super::meta::Meta;

/// A deployment. Each of its steps rewrites it, so the specs are in [parts](DeploymentPart).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Deployment {
    /// Its id. The client chooses it, so a repeated request creates nothing.
    pub id: DeploymentId,
    /// Version and timestamps.
    #[serde(default)]
    pub meta: Meta,
    /// `STACK@NUMBER`. Names are unique, so two concurrent deployments cannot get one number.
    pub name: String,
    /// The stack's name.
    pub stack: String,
    /// Its place among the stack's deployments.
    pub number: u64,
    /// Whether it has yet to end.
    pub is_open: bool,
    /// The time of the swarm's last recovery when it was submitted. After another one it is paused.
    pub recovered_at: Option<Timestamp>,
    /// The parts of its request, in order. They are removed at its end, and the registry credentials with them.
    pub parts: Vec<DeploymentPartId>,
    /// How far it has come, as JSON.
    pub progress: String,
}

/// A piece of a deployment's request that fits into one transaction.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeploymentPart {
    /// Its id.
    pub id: DeploymentPartId,
    /// Version and timestamps.
    #[serde(default)]
    pub meta: Meta,
    /// The bytes.
    pub data: super::payload::Payload,
}
