//! Builds the initramfs: an archive in the "newc" format of cpio, files in one folder.

use anyhow::{Context as _, Result};
use std::fs;
use std::path::Path;

/// The modules needed to mount the host's files, in load order; some kernels have them built in.
const MODULES: &[&str] = &[
    "drivers/virtio/virtio_ring.ko",
    "drivers/virtio/virtio.ko",
    "drivers/virtio/virtio_pci_legacy_dev.ko",
    "drivers/virtio/virtio_pci_modern_dev.ko",
    "drivers/virtio/virtio_pci.ko",
    "fs/fuse/fuse.ko",
    "fs/fuse/virtiofs.ko",
    "fs/overlayfs/overlay.ko",
];

/// Builds an initramfs that loads these modules and runs a shell command.
pub(super) fn running(command: &str, modules: &Path) -> Result<Vec<u8>> {
    let mut archive = Vec::new();
    let busybox = fs::read("/bin/busybox").context("read the shell for the initramfs")?;
    add(&mut archive, "busybox", &busybox);
    add(&mut archive, "init", include_bytes!("init.sh"));
    add(&mut archive, "command", command.as_bytes());
    for (turn, module) in MODULES.iter().enumerate() {
        let path = modules.join("kernel").join(module);
        if path.exists() {
            let module = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
            add(&mut archive, &format!("module-{turn}"), &module);
        }
    }
    add(&mut archive, "TRAILER!!!", &[]);
    Ok(archive)
}

/// Appends an executable file. Its header has 13 numbers, of which a kernel needs these; its name ends with a zero.
fn add(archive: &mut Vec<u8>, name: &str, content: &[u8]) {
    const MODE: u32 = 0o100_755;
    let (size, name_size) = (content.len(), name.len() + 1);
    let header =
        format!("070701{0:08x}{MODE:08x}{0:08x}{0:08x}{1:08x}{0:08x}{size:08x}{0:032x}{name_size:08x}{0:08x}", 0, 1);
    archive.extend(header.as_bytes());
    archive.extend(name.as_bytes());
    archive.push(0);
    pad(archive);
    archive.extend(content);
    pad(archive);
}

fn pad(archive: &mut Vec<u8>) {
    archive.resize(archive.len().next_multiple_of(4), 0);
}
