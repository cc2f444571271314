//! Keeps a node from starting on an older copy of its root directory.
//!
//! Users move the root to a disk by copying it there and mounting the disk over the original. If that disk is missing one day, the
//! original would pass for the node: its volumes, its ledger and its Raft log agree with each other. So the daemon marks the
//! original while the disk covers it.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use rustix::fs::CWD;
use rustix::mount::{OpenTreeFlags, open_tree};

use crate::atomic_file;
use crate::node::error::NodeError;
use crate::node::paths::Paths;
use crate::report::chain;

/// The file that marks an older copy.
const MARK: &str = "covered";

/// Fails if the root is marked.
pub(crate) fn check(root: &Path) -> Result<(), NodeError> {
    let mark = root.join(MARK);
    if mark.exists() { Err(NodeError::CoveredRoot { root: root.to_owned(), mark }) } else { Ok(()) }
}

/// Marks the copies that mounts cover. The caller holds the root's lock.
pub(crate) fn mark(paths: &Paths) {
    let Ok(root) = paths.root.canonicalize() else { return };
    for above in root.ancestors().skip(1) {
        // This view has no mounts below `above`. A user namespace refuses it.
        let view = open_tree(CWD, above, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC);
        let Ok(view) = view.inspect_err(|error| {
            tracing::debug!(error = chain(&error), "failed to look for a covered copy of the root")
        }) else {
            continue;
        };
        let Ok(below) = root.strip_prefix(above) else { continue };
        let copy = PathBuf::from(format!("/proc/self/fd/{}", view.as_raw_fd())).join(below);
        if let Err(error) = mark_copy(&Paths { root: copy, ..paths.clone() }, &root) {
            let root = root.display();
            tracing::warn!(%root, error = chain(&error), "failed to mark the older copy below the root's disk: remove that copy");
        }
    }
}

fn mark_copy(copy: &Paths, root: &Path) -> io::Result<()> {
    let mark = copy.root.join(MARK);
    if !copy.settings().exists() || mark.exists() {
        return Ok(());
    }
    // A daemon holds its root, and this may be our own.
    if File::open(&copy.root)?.try_lock().is_err() {
        return Ok(());
    }
    let text =
        format!("This is an older copy of {}. meshd has since run with a disk mounted over it.\n", root.display());
    atomic_file::write(&mark, text.as_bytes(), 0o644)?;
    // A stacked file system shows the files that it covers.
    if root.join(MARK).exists() { fs::remove_file(mark) } else { Ok(()) }
}
