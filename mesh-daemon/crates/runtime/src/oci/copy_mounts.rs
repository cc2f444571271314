//! Gives the [copy process](super::container_fs) the view of a container that is not running: its root, volumes and bind
//! mounts. The mounts are in a namespace of that process and end with it.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{chdir, chroot};
use rustix::fs::{Mode, OFlags};
use serde::Deserialize;

use super::copy_request::{CopyAction, CopyRequest};
use super::rootfs::open_below;
use super::state_dir::StateDir;
use crate::mount_table;

/// The part of `config.json` that lists mounts, parents first.
#[derive(Deserialize)]
struct BundleMounts {
    mounts: Vec<BundleMount>,
}

#[derive(Deserialize)]
struct BundleMount {
    destination: PathBuf,
    source: PathBuf,
    #[serde(rename = "type")]
    kind: String,
    options: Vec<String>,
}

/// Mounts the container's volumes and bind mounts, and makes its root that of this process.
pub(super) fn enter(request: &CopyRequest) -> io::Result<()> {
    let root = &request.root;
    // The root is `bundle/rootfs` in the state directory.
    let directory = StateDir { path: root.ancestors().nth(2).unwrap_or(root).to_owned() };
    let BundleMounts { mounts } = serde_json::from_slice(&fs::read(directory.configuration())?)?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    set_flags(Path::new("/"), MsFlags::MS_SLAVE | MsFlags::MS_REC)?;
    // The container's user must be able to reach new mount points, whatever the daemon's umask.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    let mut sources = Vec::new();
    // Secrets, configs and generated files belong to a running container.
    for bind in mounts.iter().filter(|it| it.kind == "bind" && !it.source.starts_with(directory.files())) {
        let source = match request.volumes.iter().find(|volume| volume.target == bind.destination) {
            Some(volume) => open_below(&volume.root, &volume.subpath, OFlags::PATH).map_err(io::Error::from),
            None => rustix::fs::open(&bind.source, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(Into::into),
        };
        match (source, &request.act) {
            (Ok(source), _) => sources.push((bind, File::from(source))),
            // The other files stay readable. A write would end up hidden below the mount point.
            (Err(error), CopyAction::Read) if error.kind() == io::ErrorKind::NotFound => {}
            (Err(error), _) => return Err(bind.error(&error)),
        }
    }
    // Until the last step, absolute paths resolve in the container and relative ones name the opened sources.
    let root = fs::canonicalize(root)?;
    chdir("/proc/self/fd")?;
    chroot(&root)?;
    for (bind, source) in sources {
        bind.attach(&source).map_err(|error| bind.error(&error))?;
    }
    Ok(chdir("/")?)
}

impl BundleMount {
    fn attach(&self, source: &File) -> io::Result<()> {
        let target = Path::new("/").join(&self.destination);
        create_mount_point(&target, &source.metadata()?)?;
        let has = |option: &str| self.options.iter().any(|other| other == option);
        let flags = if has("rbind") { MsFlags::MS_BIND | MsFlags::MS_REC } else { MsFlags::MS_BIND };
        mount(Some(source.as_raw_fd().to_string().as_str()), &target, None::<&str>, flags, None::<&str>)?;
        let read_only = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        if has("ro") {
            set_flags(&target, read_only)?;
        }
        if has("rro") {
            // The working directory is /proc/self/fd, and the table names paths from the new root.
            let (target, mounts) = (fs::canonicalize(&target)?, mount_table::read("../mountinfo")?);
            for below in mounts.iter().filter(|mount| mount.point.starts_with(&target)) {
                match set_flags(&below.point, read_only) {
                    // Another mount hides it.
                    Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidInput) => {}
                    other => other?,
                }
            }
        }
        Ok(())
    }

    fn error(&self, cause: &io::Error) -> io::Error {
        io::Error::other(format!("mount {} on {}: {cause}", self.source.display(), self.destination.display()))
    }
}

/// Creates a missing mount point of the source's type, following dangling symlinks as an OCI runtime does. The kernel's
/// `ELOOP` bounds the recursion.
fn create_mount_point(target: &Path, source: &fs::Metadata) -> io::Result<()> {
    if target.try_exists()? {
        return Ok(());
    }
    let parent = target.parent().unwrap_or(target);
    if let Ok(link) = fs::read_link(target) {
        return create_mount_point(&parent.join(link), source);
    }
    create_mount_point(parent, &fs::metadata("/")?)?;
    if source.is_dir() { fs::create_dir_all(target) } else { File::create_new(target).map(drop) }
}

fn set_flags(target: &Path, flags: MsFlags) -> io::Result<()> {
    Ok(mount(None::<&str>, target, None::<&str>, flags, None::<&str>)?)
}
