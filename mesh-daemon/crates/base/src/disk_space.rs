//! The size of a file system, and what is free on it.

/// The size and the free space of a file system, in bytes.
pub struct DiskSpace {
    /// The size.
    pub total: u64,
    /// The free space, without the blocks reserved for root, which most containers cannot use.
    pub free: u64,
}

impl DiskSpace {
    /// Measures the file system that holds `path`.
    ///
    /// # Errors
    /// The path cannot be reached.
    pub fn of(path: &std::path::Path) -> std::io::Result<Self> {
        let stat = rustix::fs::statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(Self { total: bytes(stat.f_blocks), free: bytes(stat.f_bavail) })
    }
}
