//! The one mount of a volume with options, which the containers of a node share.
//!
//! Each user holds a shared lock on a file, so the kernel counts them, across crashes of shims and of the daemon. The mount
//! point is outside the volume's directory, so that removing a volume never deletes through it.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_base::report::chain;
use mesh_images::Digest;
use mesh_model::meta::Labels;
use rustix::fs::{Mode, OFlags};

use super::UNTRIED;
use crate::lock_guard::LockGuard;
use crate::oci::{local_driver, rootfs};
use crate::{RuntimeError, mount_table};

/// The directory of the mount points, beside that of the volumes.
const MOUNTS: &str = "mounts";
/// How often a release checks whether a device is free, before it fails and leaves the next attempt to its caller.
const MAX_DEVICE_CHECKS: u32 = 50;
const DEVICE_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A volume with one set of options. A service update may change them while the previous task runs.
pub(super) struct SharedMount {
    volume: PathBuf,
    /// The file that users lock. It names the block device until that is known to be free.
    users: PathBuf,
    pub(super) point: PathBuf,
}

/// Serialises mounting, filling and unmounting a volume among the processes of a node.
pub(super) fn lock(volume: &Path) -> Result<LockGuard, RuntimeError> {
    File::open(volume)
        .and_then(|file| file.lock().map(|()| LockGuard(file)))
        .map_err(RuntimeError::file("lock", volume))
}

/// Unmounts all volumes in the directory `volumes` that have no user, such as that of a copy during which the daemon died.
pub(in crate::oci) fn release_unused(volumes: &Path) {
    let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
    for volume in entries(&volumes.with_file_name(MOUNTS)) {
        for point in entries(&volume.path()) {
            let shared = SharedMount::named(&volumes.join(volume.file_name()), &point.file_name().to_string_lossy());
            if let Err(error) = shared.release() {
                tracing::warn!(error = chain(&error), "failed to unmount an unused volume");
            }
        }
    }
}

impl SharedMount {
    pub(super) fn of(volume: &Path, options: &Labels) -> Self {
        let text: String = options.iter().flat_map(|(name, value)| [name, "=", value, "\0"]).collect();
        Self::named(volume, Digest::of(text.as_bytes()).hex())
    }

    fn named(volume: &Path, key: &str) -> Self {
        let mounts = volume.parent().unwrap_or(volume).with_file_name(MOUNTS);
        let point = mounts.join(volume.file_name().unwrap_or_default()).join(key);
        Self { volume: volume.to_owned(), users: volume.join(format!("users-{key}")), point }
    }

    /// Becomes a user, and mounts the volume if it is the first.
    pub(super) fn hold(&self, options: &Labels) -> Result<LockGuard, RuntimeError> {
        let _alone = lock(&self.volume)?;
        let users = File::options().append(true).create(true).open(&self.users);
        let hold = users.and_then(|file| file.lock_shared().map(|()| LockGuard(file)));
        let hold = hold.map_err(RuntimeError::file("lock", &self.users))?;
        fs::create_dir_all(&self.point).map_err(RuntimeError::file("create", &self.point))?;
        if self.source()?.is_none() {
            local_driver::mount(&self.point, options)?;
            // Only the first mount finds it.
            let _ = fs::remove_file(self.volume.join(UNTRIED));
            self.note_device()?;
        }
        Ok(hold)
    }

    /// Unmounts the volume unless it has a user. Fails while the kernel still has its block device mounted.
    pub(super) fn release(&self) -> Result<(), RuntimeError> {
        // A volume that was removed has no users.
        let _alone = self.volume.exists().then(|| lock(&self.volume)).transpose()?;
        match File::open(&self.users).map(LockGuard).map(|hold| hold.0.try_lock()) {
            Ok(Err(TryLockError::WouldBlock)) => return Ok(()),
            Err(error) | Ok(Err(TryLockError::Error(error))) if error.kind() != io::ErrorKind::NotFound => {
                return Err(RuntimeError::file("lock", &self.users)(error));
            }
            _ => {}
        }
        let noted = fs::read_to_string(&self.users).unwrap_or_default();
        if noted.is_empty() {
            // The process that mounted it may have been killed. Even on a full disk, the unmount must follow.
            let _ = self.note_device();
        }
        let device = PathBuf::from(fs::read_to_string(&self.users).unwrap_or_default());
        rootfs::remove_mount(&self.point)?;
        // Fails while the volume is mounted with other options.
        let _ = self.point.parent().map(fs::remove_dir);
        until_free(&device).map_err(RuntimeError::file("unmount the device of the volume", &self.volume))?;
        let _ = fs::remove_file(&self.users);
        Ok(())
    }

    /// What is mounted on the mount point.
    pub(super) fn source(&self) -> Result<Option<PathBuf>, RuntimeError> {
        let find = || {
            // The mount point itself is not resolved: that blocks while the server of a share is away.
            let parent = fs::canonicalize(self.point.parent().unwrap_or(&self.point))?;
            let point = parent.join(self.point.file_name().unwrap_or_default());
            Ok(mount_table::read(mount_table::OWN)?
                .into_iter()
                .find(|mount| mount.point == point)
                .map(|mount| mount.source))
        };
        find().map_err(RuntimeError::file("look for a mount on", &self.point))
    }

    fn note_device(&self) -> Result<(), RuntimeError> {
        let device = self.source()?.filter(|source| source.starts_with("/dev")).unwrap_or_default();
        fs::write(&self.users, device.as_os_str().as_encoded_bytes()).map_err(RuntimeError::file("write", &self.users))
    }
}

/// Waits until the kernel has written and closed the file system on a block device. An open file keeps that alive after the
/// unmount, in any mount namespace.
fn until_free(device: &Path) -> io::Result<()> {
    if !fs::metadata(device).is_ok_and(|of| of.file_type().is_block_device()) {
        return Ok(());
    }
    for _ in 0..MAX_DEVICE_CHECKS {
        // The host, or another volume, may have the device mounted as well.
        if mount_table::read(mount_table::OWN)?.iter().any(|mount| mount.source == device) {
            return Ok(());
        }
        // open(2): O_EXCL fails with EBUSY for a block device that is mounted.
        let opened = rustix::fs::open(device, OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty());
        if opened.err() != Some(rustix::io::Errno::BUSY) {
            return Ok(());
        }
        std::thread::sleep(DEVICE_CHECK_INTERVAL);
    }
    Err(io::Error::other(format!("a process outside the container still uses {}", device.display())))
}
