//! Small real file systems, and files that fill them.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use nix::fcntl::{FallocateFlags, fallocate};

use crate::process::Cmd;

/// Mounts a new ext4 from a sparse file beside the directory. Its loop device goes with the mount.
pub(crate) fn mount_new(at: &Path, mib: u32) -> Result<()> {
    let file = at.with_extension("ext4");
    std::fs::create_dir_all(at)?;
    File::create(&file)?.set_len(u64::from(mib) << 20)?;
    let script = r#"mkfs.ext4 -q -m 0 -E lazy_journal_init "$0" && mount -o loop,noinit_itable "$0" "$1""#;
    Cmd::new(None, ["sh".as_ref(), "-c".as_ref(), script.as_ref(), file.as_os_str(), at.as_os_str()]).run().map(drop)
}

/// Creates a file that takes all free space of its file system.
pub fn fill(ballast: &Path) -> Result<()> {
    let mut file = File::options().append(true).create_new(true).open(ballast).context("creating the ballast")?;
    let stat = nix::sys::statvfs::fstatvfs(&file)?;
    let free = stat.blocks_available() * stat.fragment_size();
    ensure!(free < 4 << 30, "{} is not on a small file system", ballast.display());
    // Faster than writing. It may fail for the last blocks, which the writes then take.
    let _ = fallocate(&file, FallocateFlags::empty(), 0, i64::try_from(free)?);
    loop {
        match file.write_all(&[0; 4096]) {
            Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(()),
            written => written?,
        }
    }
}
