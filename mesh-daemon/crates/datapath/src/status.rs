//! The applied state. An orchestrator stops a draining task once every node has acknowledged the version that drains
//! it, and the task's node has no connection left.
//!
//! [`super::reconcile::Datapath::watch`] hands it out; `meshd datapath --status FILE` writes it as JSON.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_base::atomic_file;
use mesh_common::flow::Flow;
use serde::Serialize;
use tracing::info;

use super::desired::{Desired, Endpoint, mac};
use super::facts::Facts;

/// The applied state of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Status {
    /// The `version` of the desired state last applied.
    pub version: u64,
    /// The parts that cannot be applied yet.
    pub waiting: Vec<String>,
    /// The tasks of this node that drain.
    pub draining: Vec<Draining>,
}

/// A task of this node that drains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Draining {
    /// Its network.
    pub network: String,
    /// Its link-layer address.
    pub mac: String,
    /// The service it is a task of.
    pub service: String,
    /// TCP connections it still has through the service; once the drain has ended, those it had then.
    pub connections: u64,
    /// Whether the drain deadline has passed. Remaining connections are reset.
    pub ended: bool,
}

/// Whether the drain deadline has passed.
fn is_overdue(endpoint: &Endpoint, now: u64) -> bool {
    endpoint.drain_until.is_some_and(|until| until <= now)
}

/// The desired state at a time, in seconds since 1970: a task whose drain has ended belongs to no service.
pub(super) fn at(desired: &Desired, now: u64) -> Cow<'_, Desired> {
    if !desired.endpoints().any(|endpoint| is_overdue(endpoint, now)) {
        return Cow::Borrowed(desired);
    }
    let mut desired = desired.clone();
    let endpoints = desired.groups.values_mut().flat_map(|group| &mut Arc::make_mut(group).endpoints);
    for endpoint in endpoints.filter(|endpoint| is_overdue(endpoint, now)) {
        endpoint.service = None;
    }
    Cow::Owned(desired)
}

/// Follows the drains of this node's tasks.
#[derive(Debug, Default)]
pub(super) struct Drains {
    /// Connections that were left when a drain ended, by network and link-layer address.
    left: BTreeMap<(String, String), u64>,
}

impl Drains {
    /// Whether a local task is draining.
    pub(super) fn any(desired: &Desired) -> bool {
        desired.endpoints().any(|endpoint| endpoint.link.is_some() && endpoint.draining)
    }

    /// The progress of each drain, from the open connections of the flow table.
    pub(super) fn poll(&mut self, desired: &Desired, facts: &Facts, now: u64, flows: &[Flow]) -> Vec<Draining> {
        let mut connections: BTreeMap<u32, u64> = BTreeMap::new();
        // The task's own egress connections do not delay the drain.
        for flow in flows.iter().filter(|flow| flow.is_to_backend()) {
            *connections.entry(flow.ifindex).or_default() += 1;
        }
        let mut left = BTreeMap::new();
        let mut draining = Vec::new();
        for endpoint in desired.endpoints().filter(|endpoint| endpoint.draining) {
            let (Some(link), Some(service)) = (&endpoint.link, &endpoint.service) else { continue };
            let ifindex = facts.interfaces.get(link).map_or(0, |interface| interface.ifindex);
            let mut count = connections.get(&ifindex).copied().unwrap_or(0);
            let key = (endpoint.network.clone(), mac::format(endpoint.mac));
            let ended = is_overdue(endpoint, now);
            if ended {
                count = self.left.get(&key).copied().unwrap_or_else(|| {
                    info!(network = key.0, mac = key.1, connections = count, "drain deadline reached");
                    count
                });
                left.insert(key.clone(), count);
            }
            let (network, mac) = key;
            draining.push(Draining { network, mac, service: service.clone(), connections: count, ended });
        }
        self.left = left;
        draining
    }
}

/// The status could not be written.
#[derive(Debug, thiserror::Error)]
pub enum StatusError {
    /// Serialisation failed.
    #[error("write the status as JSON")]
    Json(#[source] serde_json::Error),
    /// The file.
    #[error("write the status to {}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
}

/// Replaces the status file atomically.
///
/// # Errors
/// The file or its neighbour `.new` cannot be written.
pub fn write(status: &Status, path: &Path) -> Result<(), StatusError> {
    let text = serde_json::to_string_pretty(status).map_err(StatusError::Json)?;
    let failed = |source| StatusError::Write { path: path.to_owned(), source };
    atomic_file::write_volatile(path, format!("{text}\n").as_bytes(), 0o666).map_err(failed)
}
