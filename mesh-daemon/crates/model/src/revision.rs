//! The past deployments of a stack.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::id::RevisionId;
use super::meta::Meta;

/// The latest revisions that a stack keeps. It also keeps the last one that has succeeded.
pub const KEPT_REVISIONS: usize = 10;
/// The specs of a larger stack would not fit into one transaction.
pub const MAX_SPECS_BYTES: usize = 1 << 20;
/// The service label with the name of the stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// The services of a stack as one deployment has left them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Revision {
    /// Its id.
    pub id: RevisionId,
    /// Version and timestamps.
    #[serde(default)]
    pub meta: Meta,
    /// `STACK@NUMBER`. Names are unique, so two concurrent deployments cannot get one number.
    pub name: String,
    /// The stack's name.
    pub stack: String,
    /// Counts from 1.
    pub number: u64,
    /// What made it, such as a deployment or a rollback.
    pub description: String,
    /// How that has ended.
    pub outcome: Outcome,
    /// The services' specs as Docker's JSON. Only `api` reads them.
    pub specs: String,
    /// The digests of the images that they pin.
    pub images: BTreeSet<String>,
    /// The ids of their secrets and configs.
    pub payloads: BTreeSet<String>,
}

/// How a deployment has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// It is under way, or was cancelled or superseded.
    Unfinished,
    /// All services were submitted, and there is no verdict.
    Submitted,
    /// All services have converged.
    Succeeded,
    /// One has not.
    Failed,
}
