//! Mounts a container's volumes for the life of its process, and for a `docker cp`.
//!
//! [`super::volumes`] decides what a container mounts and stores that list. Its shim attaches the list before the start and
//! releases it after the exit. The daemon releases what a shim has left.

mod check;
mod copy_tree;
mod fill;
mod shared;

use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use mesh_images::Digest;
use mesh_model::meta::Labels;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use self::fill::RootAttributes;
use self::shared::SharedMount;
use super::local_driver;
use super::rootfs::{self, open_below, open_inside};
use super::state_dir::{self, StateDir};
use crate::RuntimeError;
use crate::lock_guard::LockGuard;

pub(super) use self::check::check;
pub(super) use self::shared::release_unused;

/// A volume as one container mounts it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct VolumeMount {
    /// The volume's directory.
    pub(super) volume: PathBuf,
    /// The options of the `local` driver. Without any, the files are in the volume's directory.
    pub(super) options: Labels,
    pub(super) target: String,
    pub(super) subpath: String,
    pub(super) no_copy: bool,
}

/// Keeps volumes with options mounted. Dropping it unmounts nothing: see [`unmount_unused`].
#[derive(Default)]
pub(super) struct Holds(Vec<LockGuard>);

impl Holds {
    /// Mounts the volumes that have options, unless another container has.
    pub(super) fn add(&mut self, volumes: &[VolumeMount]) -> Result<(), RuntimeError> {
        for volume in volumes {
            self.0.extend(volume.shared().map(|shared| shared.hold(&volume.options)).transpose()?);
        }
        Ok(())
    }
}

/// The volumes of a container. Versions that mounted them at its creation stored no list.
pub(super) fn volumes_of(directory: &StateDir) -> Result<Vec<VolumeMount>, RuntimeError> {
    Ok(state_dir::read(&directory.volumes())?.unwrap_or_default())
}

/// Provides the sources of a container's volumes, filled from its image. After a failure too, [`release`] must follow.
pub(super) fn attach(directory: &StateDir) -> Result<Holds, RuntimeError> {
    let (volumes, mut holds) = (volumes_of(directory)?, Holds::default());
    holds.add(&volumes)?;
    for volume in &volumes {
        volume.fill(directory)?;
        if !volume.subpath.is_empty() {
            volume.mount_subpath(directory)?;
        }
    }
    Ok(holds)
}

/// Unmounts the volumes and secrets of a container whose processes and [`Holds`] are gone. May be repeated.
pub(super) fn release(directory: &StateDir) -> Result<(), RuntimeError> {
    rootfs::unmount_volumes(directory)?;
    // A damaged list must not keep the container from ending. The next daemon unmounts what it named.
    unmount_unused(&volumes_of(directory).unwrap_or_default())?;
    rootfs::release_files(directory)
}

/// Unmounts those of the volumes that nothing holds.
pub(super) fn unmount_unused(volumes: &[VolumeMount]) -> Result<(), RuntimeError> {
    // After a failure, still unmount the others.
    let results: Vec<_> = volumes.iter().filter_map(VolumeMount::shared).map(|shared| shared.release()).collect();
    results.into_iter().collect()
}

impl VolumeMount {
    /// The volume's name.
    pub(super) fn name(&self) -> String {
        self.volume.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn shared(&self) -> Option<SharedMount> {
        (!self.options.is_empty()).then(|| SharedMount::of(&self.volume, &self.options))
    }

    /// The block device that the options name, if any.
    pub(super) fn disk(&self) -> Option<&String> {
        self.options.get("device").filter(|device| {
            // mount(8) resolves tags such as `UUID=` and `LABEL=`.
            let is_tag = ["UUID=", "LABEL=", "PARTUUID=", "PARTLABEL="].iter().any(|tag| device.starts_with(tag));
            is_tag || (device.starts_with('/') && fs::metadata(device).is_ok_and(|of| of.file_type().is_block_device()))
        })
    }

    /// Where the volume's files are on the host.
    pub(super) fn root(&self) -> PathBuf {
        self.shared().map_or_else(|| self.volume.join(DATA), |shared| shared.point)
    }

    /// The path that the OCI runtime mounts on the target.
    pub(super) fn source(&self, directory: &StateDir) -> PathBuf {
        if self.subpath.is_empty() {
            return self.root();
        }
        directory.mounts().join(Digest::of(format!("{}:{}", self.target, self.subpath).as_bytes()).hex())
    }

    /// Opens the volume or its subpath. Other containers may swap symlinks at any time, so the path is resolved inside the
    /// volume and used by file descriptor.
    pub(super) fn open(&self) -> Result<File, RuntimeError> {
        match open_below(&self.root(), Path::new(&self.subpath), OFlags::PATH) {
            Ok(found) => Ok(found.into()),
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) if !self.subpath.is_empty() => {
                let why = format!("volume \"{}\" has no \"{}\"", self.name(), self.subpath);
                Err(RuntimeError::spec("Mounts.VolumeOptions.Subpath", why))
            }
            Err(errno) => Err(RuntimeError::file("open", &self.root().join(&self.subpath))(errno.into())),
        }
    }

    /// Copies the image's files at the target into the volume or its subpath, if that is empty.
    pub(super) fn fill(&self, directory: &StateDir) -> Result<(), RuntimeError> {
        let to = self.open()?;
        if !path_of(&to).is_dir() {
            return Ok(());
        }
        let from = match open_inside(directory, &self.target) {
            _ if self.no_copy => None,
            Ok(from) => Some(from).filter(|from| path_of(from).is_dir()),
            Err(Errno::ENOENT | Errno::ENOTDIR) => None,
            Err(errno) => return Err(RuntimeError::file("open in the image", Path::new(&self.target))(errno.into())),
        };
        let root = if local_driver::sets_owner(&self.options) { RootAttributes::Keep } else { RootAttributes::Copy };
        let _alone = shared::lock(&self.volume)?;
        fill::fill(from.as_ref().map(path_of).as_deref(), &path_of(&to), &directory.id().0, root)
            .map_err(RuntimeError::file("copy the image's files (nocopy skips this) into the volume", &self.volume))
    }

    fn mount_subpath(&self, directory: &StateDir) -> Result<(), RuntimeError> {
        let (found, point) = (self.open()?, self.source(directory));
        let from = path_of(&found);
        let make = || {
            fs::create_dir_all(directory.mounts())?;
            if from.is_dir() { fs::create_dir(&point) } else { File::create_new(&point).map(drop) }
        };
        make().map_err(RuntimeError::file("create", &point))?;
        mount(Some(&from), &point, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)
            .map_err(|errno| RuntimeError::file("mount a volume subpath on", &point)(errno.into()))
    }
}

/// A path that names an open file, wherever that is moved. It is valid while the file is open.
pub(super) fn path_of(file: &impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd()).into()
}

/// A volume's data directory, as in Docker.
pub(super) const DATA: &str = "_data";

/// Marks a spec whose options came with a container and have never been mounted. The next options replace them.
pub(super) const UNTRIED: &str = "untried";
