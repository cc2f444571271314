//! Restricts the modes of the node's directories and files at each start. An earlier version, the other runtime or a copy by
//! hand may have left them open.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fs, io};

use crate::atomic_file::{private_folder, set_mode};
use crate::node::paths::Paths;
use crate::report::chain;

const STICKY: u32 = 0o1000;
/// Levels of subdirectories in the node's own state; the quarantine and the backups have one.
const MAX_DEPTH: u32 = 3;

/// Sets the modes. A failure is logged: a node on a damaged file system must still serve its API.
pub(crate) fn restrict(paths: &Paths) {
    for top in [&paths.root, &paths.run] {
        protect(top);
    }
    // The modes below these belong to images, volumes and namespaces.
    for folder in [paths.root.join("containers"), paths.namespaces()] {
        warn(&folder, private_folder(&folder));
    }
    for own in [
        paths.swarm(),
        paths.backups(),
        paths.restarts(),
        paths.ledger(),
        paths.root.join("audit"),
        paths.root.join("firewall.json"),
    ] {
        make_private(&own, MAX_DEPTH);
    }
}

/// Lets only the owner create and remove files in a directory.
pub(crate) fn protect(folder: &Path) {
    warn(folder, forbid_writing(folder));
}

/// Others keep what they may read: the API socket's group must reach it, and the directory may hold more than the node's
/// files. A sticky directory such as /tmp is shared on purpose.
fn forbid_writing(folder: &Path) -> io::Result<()> {
    let mode = fs::metadata(folder)?.permissions().mode() & 0o7777;
    if mode & STICKY == 0 { set_mode(folder, mode & !0o022) } else { Ok(()) }
}

/// Gives a file 0600, or a directory 0700 and its content the same. Follows a symlink only at `path` itself.
fn make_private(path: &Path, depth: u32) {
    warn(path, set_mode(path, if path.is_dir() { 0o700 } else { 0o600 }));
    let Some(depth) = depth.checked_sub(1) else { return };
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| !kind.is_symlink()) {
            make_private(&entry.path(), depth);
        }
    }
}

fn warn(path: &Path, result: io::Result<()>) {
    if let Some(error) = result.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::warn!(error = chain(&error), path = %path.display(), "failed to restrict the mode: local users may have access");
    }
}

#[test]
fn open_modes_are_restricted_and_those_of_volumes_and_shared_directories_stay() {
    let top = tempfile::tempdir().unwrap();
    let cases = [
        ("lib/", 0o777, 0o755),
        ("lib/swarm/", 0o755, 0o700),
        ("lib/swarm/raft.redb", 0o644, 0o600),
        ("lib/swarm/broken/", 0o755, 0o700),
        ("lib/swarm/broken/node.pem", 0o666, 0o600),
        ("lib/backups/", 0o755, 0o700),
        ("lib/containers/", 0o755, 0o700),
        ("lib/containers/of-a-volume", 0o644, 0o644),
        ("run/", 0o1777, 0o1777),
        ("run/netns/", 0o777, 0o700),
        ("linked", 0o644, 0o644),
    ];
    for (name, before, _) in cases {
        let path = top.path().join(name);
        if name.ends_with('/') { fs::create_dir(&path) } else { fs::write(&path, "") }.unwrap();
        set_mode(&path, before).unwrap();
    }
    std::os::unix::fs::symlink(top.path().join("linked"), top.path().join("lib/swarm/link")).unwrap();
    restrict(&Paths { root: top.path().join("lib"), run: top.path().join("run") });
    for (name, _, after) in cases {
        assert_eq!(fs::metadata(top.path().join(name)).unwrap().permissions().mode() & 0o7777, after, "{name}");
    }
}
