use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, IFlags};

use super::walk::MAX_OPEN_ANCESTORS;
use super::*;
use crate::report::chain;

/// Nests directories named `d`, with two files beside each.
fn nest(top: &Path, depth: usize) {
    let mut walk = Walk::open(top).unwrap();
    for _ in 0..depth {
        fs::write(walk.path_to(OsStr::new("a")), "").unwrap();
        fs::create_dir(walk.path_to(OsStr::new("d"))).unwrap();
        fs::write(walk.path_to(OsStr::new("z")), "").unwrap();
        assert!(walk.enter(OsStr::new("d")).unwrap());
    }
}

/// The paths of all entries, in the order of the walk.
fn visited(mut walk: Walk) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    while let Some(visit) = walk.advance().unwrap() {
        if let Visit::Entry(entry) = visit {
            paths.push(walk.names().chain([entry.name.as_os_str()]).collect());
            assert_eq!(walk.enter(&entry.name).unwrap(), entry.kind == FileType::Directory);
        }
    }
    paths
}

#[test]
fn a_walk_meets_each_entry_once_and_follows_no_link() {
    let top = tempfile::tempdir().unwrap();
    let (depth, files) = (3 * MAX_OPEN_ANCESTORS, 2000);
    nest(top.path(), depth);
    (0..files).for_each(|number| fs::write(top.path().join(format!("file-{number}")), "").unwrap());
    symlink("d", top.path().join("link")).unwrap();

    let sorted = visited(Walk::open(top.path()).unwrap().sorted());
    assert_eq!(sorted.len(), 3 * depth + files + 1);
    assert!(sorted.is_sorted_by(|earlier, later| earlier < later));
    let mut unsorted = visited(Walk::open(top.path()).unwrap());
    unsorted.sort();
    assert_eq!(unsorted, sorted);
}

#[test]
fn a_walk_has_a_bounded_number_of_descriptors() {
    let top = tempfile::tempdir().unwrap();
    nest(top.path(), 200);
    let mut walk = Walk::open(top.path()).unwrap();
    while walk.enter(OsStr::new("d")).unwrap() {}
    let targets = fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    assert_eq!(walk.names().count(), 200);
    assert_eq!(targets.filter(|target| target.starts_with(top.path())).count(), MAX_OPEN_ANCESTORS + 1);
}

#[test]
fn a_directory_that_is_moved_up_does_not_lead_a_walk_out_of_its_tree() {
    let outside = tempfile::tempdir().unwrap();
    let top = outside.path().join("top");
    fs::create_dir(&top).unwrap();
    nest(&top, MAX_OPEN_ANCESTORS + 3);
    let mut walk = Walk::open(&top).unwrap();
    while walk.enter(OsStr::new("d")).unwrap() {}
    fs::rename(top.join("d/d"), top.join("moved")).unwrap();

    let error = loop {
        match walk.leave() {
            Ok(left) => assert!(left.is_some(), "the walk takes another directory for its top"),
            Err(error) => break error,
        }
    };
    assert_eq!(error.to_string(), "a directory was moved while it was being read");
    assert_eq!(fs::canonicalize(walk.path_to(OsStr::new("."))).unwrap(), top.join("moved"));
}

#[test]
fn a_tree_of_any_depth_is_removed_on_a_small_stack() {
    let folder = tempfile::tempdir().unwrap();
    let top = folder.path().join("top");
    fs::create_dir(&top).unwrap();
    nest(&top, 19_000);
    let removal = std::thread::Builder::new().stack_size(128 << 10).spawn(move || remove(&top));
    removal.unwrap().join().unwrap().unwrap();
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[test]
fn a_removal_takes_links_and_not_their_targets() {
    let (folder, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    fs::write(outside.path().join("kept"), "").unwrap();
    fs::create_dir(folder.path().join("directory")).unwrap();
    fs::write(folder.path().join("file"), "").unwrap();
    for link in ["link", "directory/link"] {
        symlink(outside.path(), folder.path().join(link)).unwrap();
    }
    for name in ["directory", "file", "link", "missing", "missing/below"] {
        remove(&folder.path().join(name)).unwrap();
    }
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    assert!(outside.path().join("kept").exists());
}

/// A directory whose entries cannot be removed, until this is dropped.
struct Protected(fs::File);

impl Protected {
    fn new(path: &Path) -> Self {
        let directory = fs::File::open(path).unwrap();
        directory.set_permissions(Permissions::from_mode(0o500)).unwrap();
        // The mode does not hold root back.
        if nix::unistd::geteuid().is_root() {
            let flags = rustix::fs::ioctl_getflags(&directory).unwrap();
            rustix::fs::ioctl_setflags(&directory, flags | IFlags::IMMUTABLE).unwrap();
        }
        Self(directory)
    }
}

impl Drop for Protected {
    fn drop(&mut self) {
        if let Ok(flags) = rustix::fs::ioctl_getflags(&self.0) {
            let _not_root = rustix::fs::ioctl_setflags(&self.0, flags - IFlags::IMMUTABLE);
        }
        self.0.set_permissions(Permissions::from_mode(0o700)).unwrap();
    }
}

#[test]
fn an_entry_that_cannot_be_removed_is_named_and_keeps_no_other() {
    let top = tempfile::tempdir().unwrap();
    nest(top.path(), 3);
    fs::create_dir(top.path().join("d/protected")).unwrap();
    fs::write(top.path().join("d/protected/file"), "").unwrap();
    let _protected = Protected::new(&top.path().join("d/protected"));

    let error = remove(top.path()).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::PermissionDenied);
    assert!(chain(&error).starts_with("d/protected"), "{}", chain(&error));
    let left = visited(Walk::open(top.path()).unwrap());
    assert_eq!(left, ["d", "d/protected", "d/protected/file"].map(PathBuf::from));
}
