//! This node's `meshctl firewall` rules. They are saved, so that they apply after a restart before any manager is reached.

use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

use crate::atomic_file;
use crate::model::firewall::{Direction, MAX_NODE_RULES, RuleChange, RuleSets, Rules};
use crate::report::chain;

/// Why a change of the rules failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FirewallError {
    #[error("{0}")]
    Refused(String),
    #[error("the rules apply only until the daemon restarts: write {}", .0.display())]
    Write(PathBuf, #[source] std::io::Error),
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    node: Rules,
    swarm: Rules,
    node_egress: Rules,
    swarm_egress: Rules,
}

impl Stored {
    /// The node's rule overrides the swarm's for the same subnet.
    fn merged(&self) -> Arc<RuleSets> {
        let merge = |swarm: &Rules, node: &Rules| swarm.clone().into_iter().chain(node.clone()).collect();
        Arc::new(RuleSets {
            ingress: merge(&self.swarm, &self.node),
            egress: merge(&self.swarm_egress, &self.node_egress),
        })
    }
}

pub(crate) struct Firewall {
    /// Locked during a change.
    path: Mutex<PathBuf>,
    stored: watch::Sender<Stored>,
    /// The effective rules, for the data path.
    pub(crate) merged: watch::Sender<Arc<RuleSets>>,
}

impl Firewall {
    pub(crate) fn open(path: PathBuf) -> Self {
        let read = atomic_file::read_json::<Stored>(&path);
        let read = read
            .inspect_err(|error| tracing::error!(error = chain(error), "failed to load this node's firewall rules"));
        let stored = read.ok().flatten().unwrap_or_default();
        Self { path: Mutex::new(path), merged: watch::Sender::new(stored.merged()), stored: watch::Sender::new(stored) }
    }

    /// The node's rules, and the last known rules of the swarm.
    pub(crate) fn rules(&self, direction: Direction) -> [Rules; 2] {
        let Stored { node, swarm, node_egress, swarm_egress } = self.stored.borrow().clone();
        if direction == Direction::Ingress { [node, swarm] } else { [node_egress, swarm_egress] }
    }

    /// Changes the node's rules.
    pub(crate) async fn change(&self, change: &RuleChange) -> Result<(), FirewallError> {
        let apply = |mut now: Stored| {
            let rules = if change.direction == Direction::Ingress { &mut now.node } else { &mut now.node_egress };
            *rules = change.applied_to(rules, MAX_NODE_RULES).map_err(FirewallError::Refused)?;
            Ok(now)
        };
        self.update(apply).await
    }

    /// Replaces the swarm's rules.
    pub(crate) async fn follow(&self, RuleSets { ingress: swarm, egress: swarm_egress }: RuleSets) {
        if let Err(error) = self.update(|now| Ok(Stored { swarm, swarm_egress, ..now })).await {
            tracing::warn!(error = chain(&error), "failed to save the swarm's firewall rules");
        }
    }

    /// Applies before saving: the flood being banned may have filled the disk.
    async fn update(&self, change: impl FnOnce(Stored) -> Result<Stored, FirewallError>) -> Result<(), FirewallError> {
        let turn = self.path.lock().await;
        let now = change(self.stored.borrow().clone())?;
        if self.stored.send_replace(now.clone()) == now {
            return Ok(());
        }
        self.merged.send_replace(now.merged());
        let path = turn.clone();
        let written = tokio::task::spawn_blocking(move || atomic_file::write(&path, &serde_json::to_vec(&now)?, 0o600));
        let written = written.await.unwrap_or_else(|error| Err(error.into()));
        written.map_err(|error| FirewallError::Write(turn.clone(), error))
    }
}
