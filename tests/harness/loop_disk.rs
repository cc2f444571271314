//! An ext4 file system on a loop device, which all nodes of a test see.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

const BYTES: u64 = 16 << 20;

/// The device is detached when this is dropped.
pub struct LoopDisk {
    /// `/dev/loopN`.
    pub device: String,
}

impl LoopDisk {
    /// A new file system, which holds only `lost+found`.
    pub fn new() -> Result<Self> {
        let file = tempfile::NamedTempFile::new()?;
        file.as_file().set_len(BYTES)?;
        run(Command::new("mkfs.ext4").arg("-q").arg(file.path()))?;
        Ok(Self { device: run(Command::new("losetup").args(["--find", "--show"]).arg(file.path()))? })
    }

    /// Whether the kernel has the file system mounted, in any mount namespace or detached from all.
    pub fn is_mounted(&self) -> bool {
        let opened = File::options().read(true).custom_flags(nix::libc::O_EXCL).open(&self.device);
        opened.is_err_and(|error| error.kind() == std::io::ErrorKind::ResourceBusy)
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // A device that is still mounted is detached with its last mount.
        let _ = run(Command::new("losetup").args(["--detach", &self.device]));
    }
}

fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("starting {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
