//! The rules of `meshctl firewall` that hold on this node. They are on disk, so that no start opens ports before managers are heard.

use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

use crate::atomic_file;
use crate::model::firewall::{MAX_NODE_RULES, RuleChange, Rules};
use crate::report::chain;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    node: Rules,
    swarm: Rules,
}

impl Stored {
    /// Of two rules for one subnet the node's own counts.
    fn merged(&self) -> Arc<Rules> {
        Arc::new(self.swarm.clone().into_iter().chain(self.node.clone()).collect())
    }
}

pub(super) struct Firewall {
    /// Held during a change.
    path: Mutex<PathBuf>,
    stored: watch::Sender<Stored>,
    /// For the packet path.
    pub(super) merged: watch::Sender<Arc<Rules>>,
}

impl Firewall {
    pub(super) fn open(path: PathBuf) -> Self {
        let read = atomic_file::read_json::<Stored>(&path);
        let read =
            read.inspect_err(|error| tracing::error!(error = chain(error), "this node's firewall rules are lost"));
        let stored = read.ok().flatten().unwrap_or_default();
        Self { path: Mutex::new(path), merged: watch::Sender::new(stored.merged()), stored: watch::Sender::new(stored) }
    }

    /// The node's own, and the swarm's as last heard.
    pub(super) fn rules(&self) -> [Rules; 2] {
        let Stored { node, swarm } = self.stored.borrow().clone();
        [node, swarm]
    }

    /// Changes the node's own.
    pub(super) async fn change(&self, change: &RuleChange) -> Result<(), String> {
        self.update(|now| Ok(Stored { node: change.applied_to(&now.node, MAX_NODE_RULES)?, ..now })).await
    }

    /// Takes the swarm's.
    pub(super) async fn follow(&self, swarm: Rules) {
        if let Err(error) = self.update(|now| Ok(Stored { swarm, ..now })).await {
            tracing::warn!(error, "firewall of the swarm");
        }
    }

    /// In force before it is on disk: the flood that is to be banned may have filled that.
    async fn update(&self, change: impl FnOnce(Stored) -> Result<Stored, String>) -> Result<(), String> {
        let turn = self.path.lock().await;
        let now = change(self.stored.borrow().clone())?;
        if self.stored.send_replace(now.clone()) == now {
            return Ok(());
        }
        self.merged.send_replace(now.merged());
        let path = turn.clone();
        let written = tokio::task::spawn_blocking(move || atomic_file::write(&path, &serde_json::to_vec(&now)?, 0o600));
        let written = written.await.unwrap_or_else(|error| Err(error.into()));
        written.map_err(|error| format!("the rules hold until the daemon restarts: write {}: {error}", turn.display()))
    }
}
