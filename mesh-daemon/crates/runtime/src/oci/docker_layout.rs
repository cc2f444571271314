//! Presents the data directory in the layout of Docker's overlay2 driver. cAdvisor ignores a container unless it can read
//! `image/overlay2/layerdb/mounts/ID/mount-id`, and then measures `overlay2/MOUNT-ID/diff`.
//!
//! Mesh reads none of this, so failures are only logged. The links are relative, because cAdvisor sees them below `/rootfs`.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::{fs, io};

use mesh_base::report::chain;

use super::state_dir::StateDir;

/// Links the data directory and its existing containers.
pub(super) fn link_all(root: &Path, containers: &[StateDir]) {
    let layers = root.join("image/overlay2/layerdb");
    warn(fs::create_dir_all(&layers).and_then(|()| symlink("../../../containers", layers.join("mounts"))));
    warn(symlink("containers", root.join("overlay2")));
    containers.iter().for_each(link);
}

/// Links one container, whose mount id is its own id.
pub(super) fn link(directory: &StateDir) {
    let (path, id) = (directory.path.join("mount-id"), directory.id().0);
    if !fs::read_to_string(&path).is_ok_and(|written| written == id) {
        warn(fs::write(path, id));
    }
    warn(symlink("upper", directory.path.join("diff")));
}

fn warn(result: io::Result<()>) {
    if let Some(error) = result.err().filter(|error| error.kind() != io::ErrorKind::AlreadyExists) {
        tracing::warn!(error = chain(&error), "failed to create the links by which cAdvisor finds containers");
    }
}
