//! Decides which anonymous volumes a container takes over from its predecessor.
//!
//! Data must survive in this way, and old code must not. So a volume is passed on only where neither image has files. And a service
//! with files in a named volume keeps its data there, so its other volumes may hold what an image has installed, and end with that image.
//!
//! An inherited volume keeps its name, and goes with the last container that has it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use mesh_base::tree::{Visit, Walk};
use mesh_images::Digest;
use mesh_model::container::{Mount, clean_path};
use nix::errno::Errno;
use rustix::fs::FileType;

use super::mounting::{self, Holds, VolumeMount, path_of};
use super::rootfs::open_inside;
use super::state_dir::{self, Record, StateDir};
use crate::RuntimeError;

/// Marks an anonymous volume at a path where its image has files.
const HAS_IMAGE_FILES: &str = "has-image-files";

/// The names of anonymous volumes that a container has from another, by their targets.
#[derive(Debug, Default)]
pub(super) struct Inherited(BTreeMap<String, String>);

impl Inherited {
    /// What a container that is prepared again has got the first time.
    pub(super) fn kept_by(directory: &StateDir, record: &Record) -> Result<Self, RuntimeError> {
        Ok(anonymous_volumes(directory, record)?.into_iter().collect())
    }

    /// What a new container inherits. Its root is mounted, and the caller keeps the predecessor from being removed.
    pub(super) fn from_predecessor(predecessor: &StateDir, heir: Heir<'_>) -> Result<Self, RuntimeError> {
        let Some(record) = state_dir::read_if_valid::<Record>(&predecessor.record()) else {
            return Ok(Self::default());
        };
        let mut offered = Vec::new();
        for volume in anonymous_volumes(predecessor, &record)? {
            if is_inheritable(&volume) && !image_has_files(heir.directory, &volume.target)? {
                offered.push(volume);
            }
        }
        if !offered.is_empty() && record.image_id != *heir.image && heir.has_named_files()? {
            offered.clear();
        }
        Ok(offered.into_iter().collect())
    }

    /// The volume for a mount, if that is anonymous.
    pub(super) fn name_for(&self, mount: &Mount) -> Option<&String> {
        self.0.get(&clean_path(Path::new(&mount.target))).filter(|_| mount.source.is_empty())
    }
}

impl FromIterator<VolumeMount> for Inherited {
    fn from_iter<T: IntoIterator<Item = VolumeMount>>(volumes: T) -> Self {
        Self(volumes.into_iter().map(|volume| (clean_path(Path::new(&volume.target)), volume.name())).collect())
    }
}

/// A container that is being prepared.
pub(super) struct Heir<'a> {
    pub(super) directory: &'a StateDir,
    /// The id of its image.
    pub(super) image: &'a Digest,
    /// The named volumes that it may write to.
    pub(super) named: Vec<VolumeMount>,
}

impl Heir<'_> {
    /// Whether one of its named volumes has files, before its image fills any.
    fn has_named_files(self) -> Result<bool, RuntimeError> {
        for named in self.named {
            if named.volume.exists() && volume_has_files(named)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether a container has a volume that its successor can inherit, and the targets of those that have files.
pub(super) fn inheritable_volumes(directory: &StateDir) -> (bool, Vec<String>) {
    let record = state_dir::read_if_valid::<Record>(&directory.record());
    let mut volumes = record.and_then(|record| anonymous_volumes(directory, &record).ok()).unwrap_or_default();
    volumes.retain(is_inheritable);
    let filled = volumes.iter().filter(|volume| has_files(&volume.root()).unwrap_or(true));
    (!volumes.is_empty(), filled.map(|volume| volume.target.clone()).collect())
}

/// Keeps a new anonymous volume from being passed on if the image has files at its path.
pub(super) fn note_image_files(directory: &StateDir, volume: &VolumeMount) -> Result<(), RuntimeError> {
    if image_has_files(directory, &volume.target)? {
        File::create(mark(volume)).map_err(RuntimeError::file("mark", &volume.volume))?;
    }
    Ok(())
}

fn anonymous_volumes(directory: &StateDir, record: &Record) -> Result<Vec<VolumeMount>, RuntimeError> {
    let mut volumes = mounting::volumes_of(directory)?;
    volumes.retain(|volume| record.volumes.contains(&volume.name()));
    Ok(volumes)
}

/// The files of a volume with options are elsewhere, or in memory.
fn is_inheritable(volume: &VolumeMount) -> bool {
    volume.options.is_empty() && volume.root().is_dir() && !mark(volume).exists()
}

fn mark(volume: &VolumeMount) -> PathBuf {
    volume.volume.join(HAS_IMAGE_FILES)
}

fn image_has_files(directory: &StateDir, target: &str) -> Result<bool, RuntimeError> {
    let found = match open_inside(directory, target) {
        Ok(found) => has_files(&path_of(&found)),
        Err(Errno::ENOENT | Errno::ENOTDIR) => Ok(false),
        Err(errno) => Err(errno.into()),
    };
    found.map_err(RuntimeError::file("read in the image", Path::new(target)))
}

/// Mounts a volume with options for the look, unless the predecessor has it mounted.
fn volume_has_files(volume: VolumeMount) -> Result<bool, RuntimeError> {
    let (root, volumes, mut holds) = (volume.root(), [volume], Holds::default());
    let found = holds.add(&volumes).and_then(|()| match has_files(&root) {
        // A share that hides its content from root counts as filled, as it does for the copy from an image.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(true),
        found => found.map_err(RuntimeError::file("read", &root)),
    });
    drop(holds);
    mounting::unmount_unused(&volumes)?;
    found
}

/// Whether a tree has a regular file. Images prepare empty directories and links for their data, and a mount inside a volume leaves
/// a directory there.
fn has_files(top: &Path) -> io::Result<bool> {
    if !top.is_dir() {
        return Ok(top.exists());
    }
    let mut walk = Walk::open(top)?;
    while let Some(visit) = walk.advance()? {
        match visit {
            Visit::Entry(entry) if entry.kind == FileType::RegularFile => return Ok(true),
            Visit::Entry(entry) if entry.kind == FileType::Directory => {
                walk.enter(&entry.name)?;
            }
            Visit::Entry(_) | Visit::Left(_) => {}
        }
    }
    Ok(false)
}

#[test]
fn directories_and_links_are_no_files() {
    let top = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(top.path().join("wp-content/themes")).unwrap();
    std::os::unix::fs::symlink(".", top.path().join("data")).unwrap();
    assert!(!has_files(top.path()).unwrap() && !has_files(&top.path().join("missing")).unwrap());
    File::create(top.path().join("wp-content/themes/style.css")).unwrap();
    assert!(has_files(top.path()).unwrap());
}
