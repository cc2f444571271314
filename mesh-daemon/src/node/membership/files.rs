//! The swarm directory: reads the intent and the listing, and applies the steps that only move or remove files.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::intent::Intent;
use super::plan::{File, FileStep, Listing};
use super::quarantine::Quarantine;
use crate::atomic_file;
use crate::cluster::ca::{NODE_FILE, NodeFiles, ROOTS_FILE};
use crate::cluster::raft::remove_log;
use crate::node::error::NodeError;
use crate::node::paths::{ASSIGNMENTS_FILE, LOG_FILE, SETTINGS_FILE};

/// A node's swarm directory. The files are the only state.
#[derive(Clone)]
pub(crate) struct SwarmFiles(PathBuf);

/// A directory in which a command prepares the node's next files. They have no effect, and are removed, unless it commits them.
pub(crate) struct Staging(SwarmFiles);

impl File {
    const fn name(self) -> &'static str {
        match self {
            Self::Keys => NODE_FILE,
            Self::Roots => ROOTS_FILE,
            Self::Settings => SETTINGS_FILE,
            Self::Log => LOG_FILE,
            Self::Assignments => ASSIGNMENTS_FILE,
        }
    }
}

impl SwarmFiles {
    pub(crate) fn new(folder: PathBuf) -> Self {
        Self(folder)
    }

    /// Of several, as in a directory that was copied over another, the one that changes least.
    pub(crate) fn intent(&self) -> Intent {
        self.intents().into_iter().min().unwrap_or(Intent::Settled)
    }

    fn intents(&self) -> Vec<Intent> {
        let names = fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.file_name());
        names.filter_map(|name| Intent::of_file_name(name.to_str()?)).collect()
    }

    pub(super) fn list(&self) -> Listing {
        // In doubt a file exists, and opening it gives the reason.
        let exists = |path: &Path| path.try_exists().unwrap_or(true);
        let staged = File::ALL.into_iter().filter(|file| exists(&self.staged().join(file.name())));
        Listing {
            has_keys: exists(&self.0.join(NODE_FILE)),
            has_log: exists(&self.0.join(LOG_FILE)),
            staged: exists(&self.staged()).then(|| staged.collect()),
            has_quarantine: Quarantine::of(self.0.clone()).exists(),
        }
    }

    fn staged(&self) -> PathBuf {
        self.0.join("staged")
    }

    /// Stores an intent durably. Storing the current one creates its file, which later ones only rename.
    pub(crate) fn store(&self, intent: Intent) -> Result<(), NodeError> {
        self.apply(FileStep::Store(intent))
    }

    pub(crate) fn stage(&self) -> Result<Staging, NodeError> {
        // The staged files are half installed.
        if self.intent() == Intent::Entering {
            return Err(NodeError::InSwarm);
        }
        self.apply(FileStep::RemoveStaged)?;
        let path = self.staged();
        atomic_file::private_folder(&path).map_err(|source| NodeError::Folder { path, source })?;
        Ok(Staging(self.clone()))
    }

    pub(crate) fn apply(&self, step: FileStep) -> Result<(), NodeError> {
        let quarantine = Quarantine::of(self.0.clone());
        let (action, done) = match step {
            FileStep::Store(intent) => ("store the node's intent", self.rename_intent(intent)),
            FileStep::Install(file) => {
                ("install new files", atomic_file::put(&self.staged().join(file.name()), &self.0.join(file.name())))
            }
            FileStep::Remove(File::Log) => ("remove the Raft log", remove_log(&self.0.join(LOG_FILE))),
            FileStep::Remove(file) => ("remove the node's files", atomic_file::remove(&self.0.join(file.name()))),
            FileStep::RemoveStaged => ("remove unused files", crate::tree::remove(&self.staged())),
            FileStep::RollBackQuarantine => ("undo an interrupted restore", quarantine.roll_back()),
            FileStep::RemoveQuarantine => ("remove the files of an interrupted restore", quarantine.remove()),
        };
        done.map_err(|source| NodeError::SwarmFiles { action, folder: self.0.clone(), source })
    }

    fn rename_intent(&self, intent: Intent) -> io::Result<()> {
        let (path, stored) = (|intent: Intent| self.0.join(intent.file_name()), self.intents());
        if stored.is_empty() {
            return atomic_file::write(&path(intent), &[], 0o600);
        }
        let mut others = stored.into_iter().filter(|other| *other != intent);
        others.try_for_each(|other| atomic_file::put(&path(other), &path(intent)))
    }
}

impl Staging {
    pub(crate) fn keys(&self) -> NodeFiles {
        NodeFiles::new(self.0.staged())
    }

    pub(crate) fn path(&self, file: File) -> PathBuf {
        self.0.staged().join(file.name())
    }

    /// From here on the files replace the node's, whatever happens to the daemon.
    pub(crate) fn commit(self) -> Result<(), NodeError> {
        self.0.store(Intent::Entering)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if self.0.intent() != Intent::Entering {
            // The next plan tries again.
            let _left = self.0.apply(FileStep::RemoveStaged);
        }
    }
}
