//! Gives a container's log the names that it has under Docker: `ID/ID-json.log`, and `ID-json.log.1` after a rotation.
//!
//! They are hard links, because a shipper's container does not see the files themselves. The shim renews them at each rotation. The
//! daemon does so every few seconds, for shims of an older version, and removes those whose file is gone.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::open_files::if_present;
use crate::oci::docker_paths;
use crate::oci::state_dir::StateDir;

/// The links to one container's log.
#[derive(Debug)]
pub(in crate::oci) struct Links {
    logs: PathBuf,
    directory: PathBuf,
    name: String,
}

impl Links {
    pub(in crate::oci) fn of(container: &StateDir) -> Self {
        let (root, id) = (container.path.ancestors().nth(2).unwrap_or(&container.path), container.id().0);
        Self { logs: container.logs(), name: format!("{id}-json.log"), directory: docker_paths::logs(root).join(id) }
    }

    /// Links the newest file, and renames the link to its predecessor as Docker does: shippers watch for that.
    pub(super) fn renew(&self) -> io::Result<()> {
        let (current, former) = (self.directory.join(&self.name), self.directory.join(format!("{}.1", self.name)));
        let inode = |path: &Path| fs::metadata(path).map(|of| of.ino()).ok();
        let stale = || super::newest(&self.logs).filter(|newest| inode(newest) != inode(&current));
        if stale().is_some() {
            fs::create_dir_all(&self.directory)?;
            // Without a wait, because a container may hold the lock. Otherwise its holder does the same work.
            let lock = File::open(&self.directory)?;
            if let Some(newest) = lock.try_lock().ok().and_then(|()| stale()) {
                if_present(fs::rename(&current, &former))?;
                fs::hard_link(newest, &current)?;
            }
        }
        // A link alone would keep the space of a file that a limit has deleted.
        if fs::metadata(&former).is_ok_and(|of| of.nlink() == 1) {
            if_present(fs::remove_file(&former))?;
        }
        Ok(())
    }
}

/// Renews the links of these containers, and removes those of containers that are gone.
pub(super) fn renew_all(root: &Path, containers: &[StateDir]) -> io::Result<()> {
    let entries = fs::read_dir(docker_paths::logs(root))?.flatten();
    let removed = entries.filter(|entry| !root.join("containers").join(entry.file_name()).exists());
    let removed = removed.map(|entry| mesh_base::tree::remove(&entry.path()));
    // A container may be removed meanwhile. One failure holds up no other container.
    let results = removed.chain(containers.iter().map(|container| Links::of(container).renew()));
    Vec::from_iter(results.map(if_present)).into_iter().try_for_each(|one| one.map(drop))
}
