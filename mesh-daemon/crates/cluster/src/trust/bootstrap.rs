//! Bootstraps a cluster: root CA, join tokens and the first manager's certificate.

use std::time::Duration;

use mesh_model::clock::Clock;
use mesh_model::cluster::RootCa;
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::node::Role;
use thiserror::Error;

use super::join::Joined;
use crate::ca::{self, KeyFileError, Keys, Subject, TrustError};

/// Errors of bootstrapping a cluster.
#[derive(Debug, Error)]
pub enum BootstrapError {
    /// The root cannot be generated or fails to sign.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The first manager's key cannot be generated.
    #[error(transparent)]
    Key(#[from] KeyFileError),
}

/// Generates a new cluster's CA state, for the store, and the first manager's credentials.
///
/// # Errors
/// If key generation fails.
pub fn bootstrap(
    cluster: ClusterId,
    node: NodeId,
    validity: Duration,
    clock: &Clock,
) -> Result<(RootCa, Joined), BootstrapError> {
    let trust = ca::bootstrap(clock.system_time())?;
    let joined = bootstrap_existing(&trust, cluster, node, validity, clock)?;
    Ok((trust, joined))
}

/// Issues the first manager's credentials from existing CA state, when restoring a backup.
///
/// # Errors
/// If key generation fails, or the root's key is missing.
pub fn bootstrap_existing(
    trust: &RootCa,
    cluster: ClusterId,
    node: NodeId,
    validity: Duration,
    clock: &Clock,
) -> Result<Joined, BootstrapError> {
    let (key, csr) = Keys::request()?;
    let to = Subject { node, role: Role::Manager, cluster };
    let chain = ca::issue(trust, &csr, &to, clock.system_time(), validity)?;
    Ok(Joined { keys: Keys { chain, key, data_keys: Vec::new() }, roots: ca::roots(trust), lock: None })
}
