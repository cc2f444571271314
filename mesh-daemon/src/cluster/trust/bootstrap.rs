//! Founds a cluster: its root, its tokens, and the first manager's own certificate.

use std::time::Duration;

use thiserror::Error;

use super::join::Joined;
use crate::cluster::ca::{self, KeyFileError, Keys, Subject, TrustError};
use crate::model::clock::Clock;
use crate::model::cluster::RootCa;
use crate::model::id::{ClusterId, NodeId};
use crate::model::node::Role;

/// Why a cluster was not founded.
#[derive(Debug, Error)]
pub enum BootstrapError {
    /// Its root was not made, or did not sign.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The first manager's key was not made.
    #[error(transparent)]
    Key(#[from] KeyFileError),
}

/// The trust of a new cluster, for its store, and what its first manager gets of it.
///
/// # Errors
/// If keys cannot be made.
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

/// What the first manager gets of a cluster whose trust there is already: of a backup.
///
/// # Errors
/// If keys cannot be made, or the root's key is not there.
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
    Ok(Joined { keys: Keys { chain, key, data_keys: Vec::new() }, roots: ca::roots(trust) })
}
