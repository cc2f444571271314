//! Finds what would fail a container's start, without mounting anything: its predecessor may be using the volumes.

use std::fs;
use std::path::Path;

use mesh_model::container::{Mount, MountKind};
use nix::errno::Errno;
use nix::sys::statfs::{EXT4_SUPER_MAGIC, TMPFS_MAGIC, statfs};
use rustix::fs::{StatVfsMountFlags, statvfs};

use super::{DATA, VolumeMount, volumes_of};
use crate::RuntimeError;
use crate::oci::state_dir::StateDir;

/// A file system is full if it has less than this and less than a hundredth free.
const MIN_FREE_BYTES: u64 = 16 << 20;

/// File systems whose source is a path on this node.
const DISK_TYPES: [&str; 6] = ["ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs"];

/// Fails if the device or directory of a volume is missing, or a file system that the container writes to is full.
pub(in crate::oci) fn check(directory: &StateDir, mounts: &[Mount]) -> Result<(), RuntimeError> {
    let writable = || mounts.iter().filter(|mount| !mount.read_only);
    // The managers learn only a moment later that the node's own disk is full.
    if writable().any(|mount| mount.is_passed_on() || mount.kind == MountKind::Bind) {
        check_space(&directory.path, "the node's disk")?;
    }
    for volume in volumes_of(directory)? {
        check_device(&volume)?;
        if !writable().any(|mount| mount.target == volume.target) {
            continue;
        }
        // The files of a tmpfs go with its last user.
        let lasts = volume.options.get("type").is_none_or(|kind| kind != "tmpfs");
        match volume.shared() {
            // An operator may have mounted a disk there.
            None => check_space(&volume.volume.join(DATA), &volume.target)?,
            Some(shared) if lasts && matches!(shared.source(), Ok(Some(_))) => {
                check_space(&shared.point, &volume.target)?
            }
            Some(_) => {}
        }
    }
    let mut binds = writable().filter(|mount| mount.kind == MountKind::Bind);
    binds.try_for_each(|mount| check_space(Path::new(&mount.source), &mount.target))
}

fn check_device(volume: &VolumeMount) -> Result<(), RuntimeError> {
    let [device, options] = ["device", "o"].map(|name| volume.options.get(name).map_or("", String::as_str));
    let is_path = options.split(',').any(|option| matches!(option.trim(), "bind" | "rbind" | "loop"));
    let is_disk = volume.options.get("type").is_some_and(|kind| DISK_TYPES.contains(&kind.as_str()));
    if is_path || device.starts_with(if is_disk { "/" } else { "/dev/" }) {
        fs::metadata(device).map_err(RuntimeError::file("find the volume's device", Path::new(device)))?;
    }
    Ok(())
}

fn check_space(path: &Path, target: &str) -> Result<(), RuntimeError> {
    let is_full = statvfs(path).is_ok_and(|of| {
        let is_short = of.f_bavail.saturating_mul(of.f_frsize) < MIN_FREE_BYTES && of.f_bavail < of.f_blocks / 100;
        (is_short || lacks_inodes(path)) && !of.f_flag.contains(StatVfsMountFlags::RDONLY)
    });
    if is_full {
        return Err(RuntimeError::file("a new task could not write to", Path::new(target))(Errno::ENOSPC.into()));
    }
    Ok(())
}

/// Only where their number is fixed: shares and FUSE report any figures.
fn lacks_inodes(path: &Path) -> bool {
    statfs(path).is_ok_and(|of| {
        [EXT4_SUPER_MAGIC, TMPFS_MAGIC].contains(&of.filesystem_type()) && of.files() > 0 && of.files_free() == 0
    })
}
