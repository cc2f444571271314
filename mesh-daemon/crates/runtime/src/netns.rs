//! Named network namespaces, kept alive by a bind mount rather than a process.
//!
//! Only short-lived dedicated threads enter a namespace, so the daemon's other threads stay in the host's.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};

use super::RuntimeError;

/// Creates a namespace and pins it at `path`. It has the kernel's defaults; even loopback is down.
///
/// # Errors
/// The path exists, or a system call fails.
pub fn create(path: &Path) -> Result<(), RuntimeError> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(RuntimeError::file("create", parent))?;
    }
    File::create_new(path).map_err(RuntimeError::file("create", path))?;
    let pin = || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        mount(Some("/proc/thread-self/ns/net"), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)
    };
    let pinned = std::thread::scope(|scope| scope.spawn(pin).join()).map_err(|_| RuntimeError::Thread)?;
    pinned.map_err(|errno| {
        // The mount failed, so only the file needs removing.
        let _ = fs::remove_file(path);
        RuntimeError::file("create the network namespace", path)(errno.into())
    })
}

/// Unpins a namespace; the kernel destroys it once it is unused. A missing namespace is not an error.
///
/// # Errors
/// The path cannot be unmounted or removed.
pub fn remove(path: &Path) -> Result<(), RuntimeError> {
    match umount2(path, MntFlags::MNT_DETACH) {
        // EINVAL: the daemon was killed between creating the file and mounting on it.
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
        Err(errno) => return Err(RuntimeError::file("unmount the network namespace", path)(errno.into())),
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(RuntimeError::file("remove", path)(error)),
        _ => Ok(()),
    }
}

/// Whether a namespace is pinned at `path`.
#[must_use]
pub fn exists(path: &Path) -> bool {
    use nix::sys::statfs::{FsType, statfs};
    /// `NSFS_MAGIC` of linux/magic.h.
    const NSFS: FsType = FsType(0x6e73_6673);
    statfs(path).is_ok_and(|of| of.filesystem_type() == NSFS)
}

/// Runs a closure on a thread inside the namespace. Sockets that it creates stay in that namespace.
///
/// # Errors
/// The namespace cannot be entered.
pub fn enter<T: Send>(path: &Path, inside: impl FnOnce() -> T + Send) -> Result<T, RuntimeError> {
    let file = File::open(path).map_err(RuntimeError::file("open the network namespace", path))?;
    let entered =
        std::thread::scope(|scope| scope.spawn(|| setns(&file, CloneFlags::CLONE_NEWNET).map(|()| inside())).join());
    let entered = entered.map_err(|_| RuntimeError::Thread)?;
    entered.map_err(|errno| RuntimeError::file("enter the network namespace", path)(errno.into()))
}
