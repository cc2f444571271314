//! Fills an empty volume from an image, in place: other containers may have it mounted, on other nodes too.
//!
//! The files are copied to `.mesh-fill/CONTAINER` in the volume. A rename to `.mesh-fill/complete` commits the copy, whose
//! entries are then moved up. After a crash the next container discards an uncommitted copy, and finishes a committed one.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use mesh_base::tree;
use rustix::fs::{CWD, RenameFlags, StatVfsMountFlags, renameat_with};
use rustix::io::Errno;

use super::copy_tree::{copy_attributes, copy_content, open_directory};
use super::path_of;

const STAGE: &str = ".mesh-fill";
const COMPLETE: &str = "complete";

/// Whether the filled directory gets the owner and mode of the image's.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RootAttributes {
    Copy,
    Keep,
}

/// Fills the directory `to` from the directory `from`, if there is one. `name` is unique among all who may fill it now.
pub(super) fn fill(from: Option<&Path>, to: &Path, name: &str, root: RootAttributes) -> io::Result<()> {
    if from.is_none() && !to.join(STAGE).exists() {
        return Ok(());
    }
    if rustix::fs::statvfs(to)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Ok(());
    }
    finish(to)?;
    if let Some(from) = from
        && is_empty(to)?
    {
        if root == RootAttributes::Copy {
            copy_attributes(&from.join("."), &to.join("."))?;
        }
        // A node that was faster has removed this copy.
        if let Err(error) = stage(from, to, name)
            && is_empty(to)?
        {
            return Err(error);
        }
    }
    // In this order, a volume that another node is filling is complete before its stage goes.
    let is_filled = !is_empty(to)?;
    if finish(to)? || is_filled || from.is_some() {
        // Another node may still be writing there, and then removes it.
        let _ = tree::remove(&to.join(STAGE));
    }
    Ok(())
}

fn is_empty(directory: &Path) -> io::Result<bool> {
    match fs::read_dir(directory) {
        Ok(mut entries) => Ok(entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == STAGE))),
        // A share that hides its content from root.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(false),
        Err(error) => Err(error),
    }
}

/// Copies the files to the stage and commits them.
fn stage(from: &Path, to: &Path, name: &str) -> io::Result<()> {
    if fs::read_dir(from)?.next().is_none() {
        return Ok(());
    }
    tolerate(fs::create_dir(to.join(STAGE)), &[ErrorKind::AlreadyExists])?;
    let stage = open_directory(&to.join(STAGE))?;
    let own = path_of(&stage).join(name);
    let copy = || {
        tree::remove(&own)?;
        fs::create_dir(&own)?;
        let copy = open_directory(&own)?;
        copy_content(from, &copy)?;
        // One syncfs is cheaper than an fsync per file.
        rustix::fs::syncfs(&copy)?;
        // The first node to commit wins.
        let lost = [ErrorKind::DirectoryNotEmpty, ErrorKind::AlreadyExists];
        tolerate(fs::rename(&own, path_of(&stage).join(COMPLETE)), &lost)?;
        stage.sync_all()
    };
    copy().inspect_err(|_| {
        // Frees the space. The first error is the one to report.
        let _ = tree::remove(&own).and_then(|()| fs::remove_dir(to.join(STAGE)));
    })
}

/// Moves the entries of a committed copy into place, and returns whether there is one. Files that exist already stay.
fn finish(to: &Path) -> io::Result<bool> {
    let open = |stage: File| open_directory(&path_of(&stage).join(COMPLETE));
    let Ok(complete) = open_directory(&to.join(STAGE)).and_then(open) else { return Ok(false) };
    for entry in fs::read_dir(path_of(&complete))?.collect::<io::Result<Vec<_>>>()? {
        let (old, new) = (entry.path(), to.join(entry.file_name()));
        let moved = match renameat_with(CWD, &old, CWD, &new, RenameFlags::NOREPLACE) {
            // NFS has no such flag.
            Err(Errno::INVAL) if fs::symlink_metadata(&new).is_ok() => Ok(()),
            Err(Errno::INVAL) => fs::rename(&old, &new),
            other => other.map_err(io::Error::from),
        };
        tolerate(moved, &[ErrorKind::AlreadyExists, ErrorKind::NotFound])?;
    }
    File::open(to)?.sync_all()?;
    Ok(true)
}

fn tolerate(result: io::Result<()>, kinds: &[ErrorKind]) -> io::Result<()> {
    result.or_else(|error| if kinds.contains(&error.kind()) { Ok(()) } else { Err(error) })
}

#[test]
fn a_volume_is_whole_or_untouched_whatever_a_crash_left() {
    let write = |root: &Path, names: &[&str]| {
        for path in names.iter().map(|name| root.join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
    };
    let image = tempfile::tempdir().unwrap();
    write(image.path(), &["a", "b/c"]);
    for (left, expected) in [
        (&[][..], &["a", "b"][..]),
        (&["own"], &["own"]),
        (&[".mesh-fill/other/a"], &["a", "b"]),
        (&[".mesh-fill/me/b/half"], &["a", "b"]),
        (&[".mesh-fill/other/a", "own"], &["own"]),
        (&[".mesh-fill/complete/x", ".mesh-fill/complete/y"], &["x", "y"]),
        (&[".mesh-fill/complete/y", "x"], &["x", "y"]),
    ] {
        let volume = tempfile::tempdir().unwrap();
        write(volume.path(), left);
        fill(Some(image.path()), volume.path(), "me", RootAttributes::Copy).unwrap();
        let mut names: Vec<_> = fs::read_dir(volume.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, expected, "{left:?}");
        assert!(!volume.path().join("b/half").exists());
    }
}
