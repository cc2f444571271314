//! Where the node keeps its files.

use std::path::PathBuf;

pub(crate) const SETTINGS_FILE: &str = "node.json";
pub(crate) const LOG_FILE: &str = "raft.redb";
pub(crate) const ASSIGNMENTS_FILE: &str = "assignments.json";

/// Locations of the node's files.
#[derive(Clone)]
pub(crate) struct Paths {
    pub(crate) root: PathBuf,
    pub(crate) run: PathBuf,
}

impl Paths {
    pub(crate) fn swarm(&self) -> PathBuf {
        self.root.join("swarm")
    }

    pub(crate) fn settings(&self) -> PathBuf {
        self.swarm().join(SETTINGS_FILE)
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.swarm().join(LOG_FILE)
    }

    pub(crate) fn backups(&self) -> PathBuf {
        self.root.join("backups")
    }

    /// The blobs of pushed images. Like backups they outlast a leave, with which a restore begins.
    pub(crate) fn pushed(&self) -> PathBuf {
        self.root.join("pushed")
    }

    pub(crate) fn assignments(&self) -> PathBuf {
        self.swarm().join(ASSIGNMENTS_FILE)
    }

    pub(crate) fn restarts(&self) -> PathBuf {
        self.root.join("restarts")
    }

    pub(crate) fn ledger(&self) -> PathBuf {
        self.root.join("ledger")
    }

    /// The port holder's socket.
    pub(crate) fn port_holder(&self) -> PathBuf {
        self.run.join("hold.sock")
    }

    /// The private key for encrypted networks.
    pub(crate) fn esp_key(&self) -> PathBuf {
        self.run.join("esp.key")
    }

    pub(crate) fn namespaces(&self) -> PathBuf {
        self.run.join("netns")
    }
}
