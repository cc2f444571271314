//! Secrets and configs as files on a tmpfs, each bind-mounted into the container.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount as mount_at, umount2};

use super::{Container, FileContent, RuntimeError};

/// Spare capacity of the tmpfs.
const SLACK_BYTES: usize = 1 << 20;
const PAGE: usize = 4096;

/// A file's path on the host and in the container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MountedFile {
    pub(super) source: PathBuf,
    pub(super) target: String,
}

/// Mounts the tmpfs for a container's files, with an SELinux context unless that is empty.
pub(super) fn mount(memory: &Path, container: &Container, context: &str) -> Result<(), RuntimeError> {
    fs::create_dir_all(memory).map_err(RuntimeError::file("create", memory))?;
    let files = container.secrets.iter().chain(&container.configs);
    let bytes: usize = files.map(|file| file.data.0.len().next_multiple_of(PAGE)).sum();
    let options = format!("size={},mode=700{}", bytes + SLACK_BYTES, context_option(context));
    // No `noexec`: as in Docker, configs are often entrypoint scripts.
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount_at(Some("tmpfs"), memory, Some("tmpfs"), flags, Some(options.as_str()))
        .map_err(|errno| RuntimeError::file("mount a tmpfs on", memory)(errno.into()))
}

/// The mount option that gives all files an SELinux context, with a leading comma. Empty for an empty context.
pub(super) fn context_option(context: &str) -> String {
    if context.is_empty() { String::new() } else { format!(",context=\"{context}\"") }
}

/// Writes secrets and configs. `owner` resolves user and group names.
pub(super) fn write_all(
    memory: &Path,
    container: &Container,
    owner: impl Fn(&str, &str) -> Result<(u32, u32), RuntimeError>,
) -> Result<Vec<MountedFile>, RuntimeError> {
    let secrets = container.secrets.iter().map(|file| (file, "/run/secrets/"));
    let all = secrets.chain(container.configs.iter().map(|file| (file, "/")));
    let write = |(number, (file, home)): (usize, (&FileContent, &str))| {
        let target = target(&file.target.name, home)?;
        let source = memory.join(format!("file-{number}"));
        put(&source, &file.data.0, owner(&file.target.uid, &file.target.gid)?, file.target.mode)?;
        Ok(MountedFile { source, target })
    };
    all.enumerate().map(write).collect()
}

/// The path of a secret or config in the container.
fn target(name: &str, home: &str) -> Result<String, RuntimeError> {
    let why = |why: &str| RuntimeError::spec("File.Name", format!("\"{name}\" {why}"));
    if name.is_empty() || name.contains('\0') {
        return Err(why("is not a valid file name"));
    }
    let target = if name.starts_with('/') { name.to_owned() } else { format!("{home}{name}") };
    if Path::new(&target).components().any(|part| part == Component::ParentDir) {
        return Err(why("must not contain \"..\""));
    }
    Ok(target)
}

/// Writes a file with its owner and permissions.
pub(super) fn put(path: &Path, bytes: &[u8], owner: (u32, u32), mode: u32) -> Result<(), RuntimeError> {
    let write = || -> io::Result<()> {
        fs::write(path, bytes)?;
        std::os::unix::fs::chown(path, Some(owner.0), Some(owner.1))?;
        fs::set_permissions(path, Permissions::from_mode(mode & 0o7777))
    };
    write().map_err(RuntimeError::file("write", path))
}

/// Unmounts all mounts stacked on a path.
pub(super) fn unmount(path: &Path) -> Result<(), RuntimeError> {
    loop {
        match umount2(path, MntFlags::MNT_DETACH) {
            Ok(()) => {}
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(errno) => return Err(RuntimeError::file("unmount", path)(errno.into())),
        }
    }
}
