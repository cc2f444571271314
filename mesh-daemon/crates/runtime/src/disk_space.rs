//! The size of a file system, and what is free on it.

/// The size and the free space of a file system, in bytes.
pub(crate) struct DiskSpace {
    pub(crate) total: u64,
    /// Without the blocks reserved for root, which most containers cannot use.
    pub(crate) free: u64,
}

impl DiskSpace {
    pub(super) fn of(path: &std::path::Path) -> std::io::Result<Self> {
        let stat = rustix::fs::statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(Self { total: bytes(stat.f_blocks), free: bytes(stat.f_bavail) })
    }
}
