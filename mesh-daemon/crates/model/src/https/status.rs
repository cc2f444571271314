//! What the proxies report of the sites, and what the leader stores of that.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::AddAssign;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::id::{ServiceId, TaskId};

/// A manager's question to the node of a proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyQuestion {
    /// The services that matter. None stands for all.
    pub services: Option<BTreeSet<ServiceId>>,
    /// Whether the node is to read its host's firewall, which takes several programs.
    pub reads_firewall: bool,
}

/// What the proxies of one node do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyReport {
    /// The services that all of them have loaded.
    pub loaded: BTreeMap<ServiceId, Loaded>,
    /// Why one of them has not taken its last configuration.
    pub failure: Option<String>,
    /// The requests of each replica that has had one since the daemon started.
    pub replicas: Vec<ReplicaRequests>,
    /// The ports of the proxy that the host's firewall closes.
    pub closed_ports: BTreeSet<u16>,
}

/// A service in the configuration of a proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Loaded {
    /// Its [fingerprint](super::fingerprint).
    pub fingerprint: u64,
    /// Why Caddy refuses its snippet. Its sites then answer 503.
    pub snippet_error: Option<String>,
}

/// The requests that the proxies have sent to one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRequests {
    /// Its service.
    pub service: ServiceId,
    /// The replica. None for the requests that have waited for one.
    pub task: Option<TaskId>,
    /// Its name, as in `web.1`. Empty without a task.
    pub name: String,
    /// All requests.
    pub total: Requests,
    /// Those of the last minute.
    pub last_minute: Requests,
}

/// Counts of requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Requests {
    /// All of them.
    pub count: u64,
    /// Those that were answered with a status of 500 or more.
    pub server_errors: u64,
    /// The sum of the times until the replica's headers.
    pub latency_us: u64,
}

impl AddAssign for Requests {
    fn add_assign(&mut self, other: Self) {
        self.count = self.count.saturating_add(other.count);
        self.server_errors = self.server_errors.saturating_add(other.server_errors);
        self.latency_us = self.latency_us.saturating_add(other.latency_us);
    }
}

/// What the leader has last found of a service's sites.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteStatus {
    /// The [fingerprint](super::fingerprint) that this is about.
    pub fingerprint: u64,
    /// Why the proxies do not serve them. None if they do.
    pub fault: Option<String>,
    /// The nodes whose firewalls close a port that others have open.
    pub closed_at: Vec<String>,
    /// Set once the replicas of an update have answered far more errors than those before them.
    pub bad_release: Option<BadRelease>,
}

/// The evidence against an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BadRelease {
    /// When the update began.
    pub update: Timestamp,
    /// When this was found.
    pub found_at: Timestamp,
    /// The requests of its replicas.
    pub new: Requests,
    /// Those of the replicas before it.
    pub old: Requests,
}

impl fmt::Display for BadRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { new, old, .. } = self;
        write!(
            f,
            "its new replicas have answered {} of {} requests with 5xx, and the old ones {} of {}",
            new.server_errors, new.count, old.server_errors, old.count
        )
    }
}
