//! The BPF file system that daemons pin to, where the distribution has not mounted it.

use anyhow::{Context as _, Result};
use nix::mount::{MsFlags, mount};
use nix::sys::statfs::{BPF_FS_MAGIC, statfs};

const PATH: &str = "/sys/fs/bpf";

/// Mounts the file system unless it is there. It stays: other daemons may pin to it meanwhile, and would lose their data path with it.
pub(crate) fn ensure() -> Result<()> {
    if statfs(PATH).is_ok_and(|fs| fs.filesystem_type() == BPF_FS_MAGIC) {
        return Ok(());
    }
    println!("mounting a bpffs at {PATH}");
    mount(Some("bpf"), PATH, Some("bpf"), MsFlags::empty(), None::<&str>)
        .with_context(|| format!("mounting a bpffs at {PATH}"))
}
