//! Small real file systems, and how to fill them.

use std::fs::File;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};

use crate::process::Cmd;

/// A file system with more free space is taken for the machine's own, and is not filled.
const MAX_FREE_BYTES: u64 = 4 << 30;
/// How soon freed space is taken again.
const REFILL_INTERVAL: Duration = Duration::from_millis(10);

/// The kind of a test's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FileSystem {
    /// That of most rented hosts.
    #[default]
    Ext4,
    /// It needs 300 MiB at least.
    Xfs,
    /// It needs 128 MiB at least.
    Btrfs,
}

/// Mounts a new file system from a sparse file beside the directory. Its loop device goes with the mount.
pub fn mount_new(at: &Path, mib: u32, kind: FileSystem) -> Result<()> {
    let file = at.with_extension("disk");
    std::fs::create_dir_all(at)?;
    File::create(&file)?.set_len(u64::from(mib) << 20)?;
    let script = match kind {
        FileSystem::Ext4 => r#"mkfs.ext4 -q -m 0 -E lazy_journal_init "$0" && mount -o loop,noinit_itable "$0" "$1""#,
        FileSystem::Xfs => r#"mkfs.xfs -q "$0" && mount -o loop "$0" "$1""#,
        FileSystem::Btrfs => r#"mkfs.btrfs -q "$0" && mount -o loop "$0" "$1""#,
    };
    Cmd::new(None, ["sh".as_ref(), "-c".as_ref(), script.as_ref(), file.as_os_str(), at.as_os_str()]).run().map(drop)
}

/// Has a file system of [`mount_new`] write to the machine's disk, and not to a second copy of its pages in memory.
pub fn bypass_page_cache(at: &Path) -> Result<()> {
    let script = r#"losetup --direct-io=on "$(findmnt --noheadings --first-only --output SOURCE "$0")""#;
    Cmd::new(None, ["sh".as_ref(), "-c".as_ref(), script.as_ref(), at.as_os_str()]).run().map(drop)
}

/// Shuts a file system of [`mount_new`] down without a flush, and mounts it again.
///
/// While another test's mount namespace keeps it alive, a new mount would reuse it and fail every access. The removal of the
/// mount point unmounts it in all namespaces, and its loop device goes last.
pub fn lose_unsynced(at: &Path) -> Result<()> {
    let file = at.with_extension("disk");
    let script = r#"set -e
        xfs_io -x -c shutdown "$1"
        umount -R "$1"
        rmdir "$1"
        while [ -n "$(losetup --associated "$0")" ]; do sleep 0.05; done
        mkdir "$1"
        mount -o loop "$0" "$1""#;
    Cmd::new(None, ["sh".as_ref(), "-c".as_ref(), script.as_ref(), file.as_os_str(), at.as_os_str()]).run().map(drop)
}

/// Creates or extends a file until it takes all free space of its file system.
pub fn fill(ballast: &Path) -> Result<()> {
    let file = File::options().append(true).create(true).open(ballast).context("creating the ballast")?;
    let stat = nix::sys::statvfs::fstatvfs(&file)?;
    let mut bytes = stat.blocks_available() * stat.fragment_size();
    ensure!(bytes < MAX_FREE_BYTES, "{} is not on a small file system", ballast.display());
    // All at once, which may fail for the last blocks, and then block by block.
    loop {
        let (end, length) = (i64::try_from(file.metadata()?.len())?, i64::try_from(bytes.max(4096))?);
        match fallocate(&file, FallocateFlags::empty(), end, length) {
            Err(Errno::ENOSPC) if bytes == 0 => return Ok(()),
            Ok(()) | Err(Errno::ENOSPC) => bytes = 0,
            Err(error) => return Err(error).context("filling the disk"),
        }
    }
}

/// Keeps the file system of a directory full during an action, as a runaway log does. To fill it once is not enough:
/// ext4 takes back what it had reserved, and programs delete files.
pub fn while_full<T>(directory: &Path, action: impl FnOnce() -> Result<T>) -> Result<T> {
    let file = tempfile::NamedTempFile::new_in(directory).context("creating the ballast")?;
    let (ballast, (busy, ended)) = (file.path(), mpsc::channel::<()>());
    fill(ballast)?;
    std::thread::scope(|scope| {
        let filler = scope.spawn(move || {
            while ended.recv_timeout(REFILL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                fill(ballast)?;
            }
            anyhow::Ok(())
        });
        let outcome = action();
        drop(busy);
        filler.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(outcome)
    })
}
