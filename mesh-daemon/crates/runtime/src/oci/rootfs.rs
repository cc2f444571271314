//! A container's file systems: the overlayfs root, and a tmpfs for secrets, configs and generated files.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use mesh_base::report::chain;
use mesh_images::ImageStore;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};

use super::bundle::{Accounts, Bind};
use super::state_dir::StateDir;
use crate::secret_files::{self, MemoryFiles};
use crate::{Container, RuntimeError, name_files};

/// Maximum size read from /etc/passwd and /etc/group.
const ACCOUNT_BYTES: u64 = 1 << 20;
/// Maximum number of attempts to resolve a path during concurrent renames.
const MAX_OPEN_ATTEMPTS: u32 = 32;
/// The options of a mount must fit in one page. More layers than this are named by file descriptor, which is shorter.
const MAX_NAMED_LAYERS: usize = 64;

/// Mounts the overlay of the image's layers and the container's writable layer. `context` is its SELinux context, or empty.
pub(super) fn mount_root(
    directory: &StateDir,
    images: &ImageStore,
    image: &mesh_images::Image,
    context: &str,
) -> Result<(), RuntimeError> {
    let (mut root, mut layers) = images.lower(image);
    let opened: Vec<File>;
    if layers.len() > MAX_NAMED_LAYERS {
        let files: io::Result<_> = layers.iter().map(|name| File::open(root.join(name))).collect();
        opened = files.map_err(RuntimeError::file("open a layer in", root))?;
        layers = opened.iter().map(|file| file.as_raw_fd().to_string()).collect();
        root = Path::new("/proc/self/fd");
    }
    for made in [directory.upper(), directory.work(), directory.rootfs()] {
        fs::create_dir_all(&made).map_err(RuntimeError::file("create", &made))?;
    }
    // overlayfs needs a lower directory even for an image without layers.
    let empty = directory.path.join("empty");
    let lower = if layers.is_empty() {
        fs::create_dir_all(&empty).map_err(RuntimeError::file("create", &empty))?;
        empty.display().to_string()
    } else {
        layers.join(":")
    };
    let options =
        format!("lowerdir={lower},upperdir={},workdir={}", directory.upper().display(), directory.work().display());
    let options = options + &secret_files::context_option(context);
    let target = directory.rootfs();
    // Relative paths keep the options short; a dedicated thread can have its own working directory.
    let stack = || {
        unshare(CloneFlags::CLONE_FS)?;
        nix::unistd::chdir(root)?;
        // Not `nodev`: the device cgroup decides which device nodes the container may open.
        mount(Some("overlay"), &target, Some("overlay"), MsFlags::empty(), Some(options.as_str()))
    };
    let stacked = std::thread::scope(|scope| scope.spawn(stack).join()).map_err(|_| RuntimeError::Thread)?;
    stacked.map_err(|errno| RuntimeError::file("mount the layers of the image on", &target)(errno.into()))?;
    if let Err(error) = add_docker_files(&target) {
        // Most programs run without them.
        tracing::warn!(container = %directory.id(), error = chain(&error), "failed to create /.dockerenv or the files in /etc");
    }
    // The container's user must be able to enter the root, whatever the mode of the upper directory.
    match fs::set_permissions(&target, Permissions::from_mode(0o755)) {
        // overlayfs mounts read-only if it cannot make this directory, and does not say why.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let work = directory.work().join("work");
            Err(RuntimeError::file("create", &work)(fs::create_dir_all(&work).err().unwrap_or(error)))
        }
        set => set.map_err(RuntimeError::file("set the mode of", &target)),
    }
}

/// Creates `/.dockerenv`, by which programs detect a container, `/etc/mtab`, and the mount points in /etc, which a read-only volume there
/// must get by its filling. Existing ones stay.
fn add_docker_files(root: &Path) -> io::Result<()> {
    let unless_present = |made: io::Result<()>| match made {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    };
    let (etc, mode) = (root.join("etc"), || Permissions::from_mode(0o755));
    // Neither O_EXCL nor mkdir follows a symlink of the image.
    unless_present(File::create_new(root.join(".dockerenv")).and_then(|file| file.set_permissions(mode())))?;
    unless_present(fs::create_dir(&etc).and_then(|()| fs::set_permissions(&etc, mode())))?;
    let etc = open_below(root, Path::new("etc"), OFlags::PATH | OFlags::DIRECTORY)?;
    for name in ["hosts", "hostname", "resolv.conf"] {
        let made = rustix::fs::openat(&etc, name, OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC, Mode::from(0o644));
        unless_present(made.map(drop).map_err(io::Error::from))?;
    }
    unless_present(rustix::fs::symlinkat("/proc/mounts", &etc, "mtab").map_err(io::Error::from))
}

/// Reads the users and groups. Symlinks are resolved inside the container's root.
pub(super) fn accounts(directory: &StateDir) -> Result<Accounts, RuntimeError> {
    let read = |path: &str| match open_inside(directory, path) {
        Ok(file) => {
            let mut bytes = Vec::new();
            // A directory counts as empty.
            let _ = File::from(file).take(ACCOUNT_BYTES).read_to_end(&mut bytes);
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        }
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(String::new()),
        Err(errno) => Err(RuntimeError::file("read the image's", Path::new(path))(errno.into())),
    };
    Ok(Accounts::parse(&read("etc/passwd")?, &read("etc/group")?))
}

/// Opens a file or directory as the container would see it. Anything else counts as missing: no device cgroup confines the
/// daemon, so it must not open a container's device nodes.
pub(super) fn open_inside(directory: &StateDir, path: &str) -> Result<OwnedFd, Errno> {
    let found = File::from(open_below(&directory.rootfs(), Path::new(path.trim_start_matches('/')), OFlags::PATH)?);
    let errno = |error: io::Error| error.raw_os_error().map_or(Errno::EIO, Errno::from_raw);
    let kind = found.metadata().map_err(errno)?.file_type();
    if !kind.is_file() && !kind.is_dir() {
        return Err(Errno::ENOENT);
    }
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    rustix::fs::open(format!("/proc/self/fd/{}", found.as_raw_fd()), flags, Mode::empty())
        .map_err(|error| errno(error.into()))
}

/// The CPUs' throttling counters, a side channel that containers must not read (GHSA-6fw5-f8r9-fgfm).
pub(super) fn thermal_throttle_paths() -> Vec<String> {
    let cpus = fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
    let paths = cpus.map(|cpu| cpu.path().join("thermal_throttle")).filter(|path| path.exists());
    paths.map(|path| path.display().to_string()).collect()
}

/// Opens a path under `root`. Symlinks cannot escape, even with concurrent renames.
pub(crate) fn open_below(root: &Path, path: &Path, how: OFlags) -> Result<OwnedFd, Errno> {
    let errno = |error: rustix::io::Errno| Errno::from_raw(error.raw_os_error());
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let root = rustix::fs::openat(CWD, root, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let root = root.map_err(errno)?;
    let mut tries = 0;
    loop {
        let opened = openat2(&root, path, how | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT);
        tries += 1;
        match opened {
            // openat2(2): something was renamed while a ".." was followed.
            Err(rustix::io::Errno::AGAIN) if tries < MAX_OPEN_ATTEMPTS => {}
            other => return other.map_err(errno),
        }
    }
}

/// The tmpfs with secrets, configs, hosts, hostname and resolv.conf, and their bind mounts.
pub(super) fn files(
    directory: &StateDir,
    container: &Container,
    hostname: &str,
    accounts: &Accounts,
    context: &str,
) -> Result<(MemoryFiles, Vec<Bind>), RuntimeError> {
    let memory = directory.files();
    fs::create_dir_all(&memory).map_err(RuntimeError::file("create", &memory))?;
    let mut files = MemoryFiles::new(&memory, context);
    let mut binds = Vec::new();
    for (name, path, text) in [
        ("hosts", directory.hosts(), name_files::hosts(container, hostname)),
        ("hostname", directory.hostname(), format!("{hostname}\n")),
        ("resolv.conf", memory.join("resolv.conf"), name_files::resolv_conf(container)),
    ] {
        let source = files.add(path, text.into_bytes(), (0, 0), 0o644);
        let options = options_of(&["rbind", "rprivate", if container.spec.read_only { "ro" } else { "rw" }]);
        binds.push(Bind { source, target: format!("/etc/{name}"), options });
    }
    for placed in files.add_payloads(container, |uid, gid| accounts.owner(uid, gid))? {
        let options = options_of(&["rbind", "rprivate", "ro", "nosuid", "nodev"]);
        binds.push(Bind { source: placed.source, target: placed.target, options });
    }
    Ok((files, binds))
}

fn options_of(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// Whether the overlay is mounted. It is not after a reboot.
pub(super) fn is_mounted(directory: &StateDir) -> bool {
    use std::os::unix::fs::MetadataExt as _;
    let device = |path| fs::metadata(path).map(|of| of.dev());
    matches!((device(directory.rootfs()), device(directory.bundle())), (Ok(root), Ok(parent)) if root != parent)
}

/// Unmounts the container's own mounts of volumes.
pub(super) fn unmount_volumes(directory: &StateDir) -> Result<(), RuntimeError> {
    fs::read_dir(directory.mounts()).into_iter().flatten().flatten().try_for_each(|entry| remove_mount(&entry.path()))
}

/// Unmounts a path and removes it. The removal detaches the copies of the mount in other mount namespaces, such as that of a
/// container which mounts the host's root.
pub(super) fn remove_mount(point: &Path) -> Result<(), RuntimeError> {
    if umount2(point, MntFlags::empty()) == Err(Errno::EBUSY) {
        // Otherwise the unmount of what is below a recursive bind mount would propagate to the host's originals.
        mount(None::<&str>, point, None::<&str>, MsFlags::MS_SLAVE | MsFlags::MS_REC, None::<&str>)
            .map_err(|errno| RuntimeError::file("stop the propagation from", point)(errno.into()))?;
    }
    secret_files::unmount(point)?;
    // It may be gone already.
    let _ = fs::remove_dir(point).or_else(|_| fs::remove_file(point));
    Ok(())
}

/// Erases the secrets and ends [`StateDir::has_mounts`]. The tmpfs stays only if a full disk left the exit there.
pub(super) fn release_files(directory: &StateDir) -> Result<(), RuntimeError> {
    secret_files::erase(&directory.files())?;
    if directory.exit_in_memory().exists() {
        return fs::remove_file(directory.hosts()).map_err(RuntimeError::file("remove", &directory.hosts()));
    }
    secret_files::unmount(&directory.files())
}

/// Unmounts the tmpfs and the container's own mounts of volumes.
pub(super) fn unmount_sources(directory: &StateDir) -> Result<(), RuntimeError> {
    unmount_volumes(directory)?;
    secret_files::unmount(&directory.files())
}

/// Unmounts and removes everything of a container.
pub(super) fn remove(directory: &StateDir) -> Result<(), RuntimeError> {
    // Unmount first: deleting through the mount of a network share would destroy shared data.
    secret_files::unmount(&directory.rootfs())?;
    unmount_sources(directory)?;
    mesh_base::tree::remove(&directory.path).map_err(RuntimeError::file("remove", &directory.path))
}

#[test]
fn dockers_files_are_created_inside_the_root() {
    let (root, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let inside = root.path().join(outside.path().strip_prefix("/").unwrap());
    fs::create_dir_all(&inside).unwrap();
    std::os::unix::fs::symlink(outside.path(), root.path().join("etc")).unwrap();
    for _ in 0..2 {
        add_docker_files(root.path()).unwrap();
    }
    assert!(root.path().join(".dockerenv").is_file() && inside.join("hosts").is_file());
    assert_eq!(fs::read_link(inside.join("mtab")).unwrap(), Path::new("/proc/mounts"));
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
}
