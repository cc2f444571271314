//! Secrets and configs as files on a tmpfs, each bind-mounted into the container. The tmpfs is mounted only while the container
//! runs; until the start, its content is in the daemon's memory.

use std::collections::HashMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use mesh_model::container::{ContainerSpec, clean_path};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount as mount_at, umount2};
use parking_lot::{Mutex, MutexGuard};

use super::{Container, ContainerId, FileContent, RuntimeError};

/// The directory of secrets with a relative target.
const SECRETS: &str = "/run/secrets";
/// Spare capacity of the tmpfs.
const SLACK_BYTES: usize = 1 << 20;
const PAGE: usize = 4096;

/// A file's path on the host and in the container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MountedFile {
    pub(super) source: PathBuf,
    pub(super) target: String,
}

/// The content of a container's tmpfs.
pub(super) struct MemoryFiles {
    path: PathBuf,
    /// The SELinux context, or empty.
    context: String,
    files: Vec<MemoryFile>,
}

struct MemoryFile {
    path: PathBuf,
    data: Vec<u8>,
    owner: (u32, u32),
    mode: u32,
}

/// The files of the containers that are prepared and not started.
#[derive(Default)]
pub(super) struct PendingFiles(Mutex<HashMap<ContainerId, MemoryFiles>>);

impl PendingFiles {
    fn all(&self) -> MutexGuard<'_, HashMap<ContainerId, MemoryFiles>> {
        self.0.lock()
    }

    pub(super) fn insert(&self, id: &ContainerId, files: MemoryFiles) {
        self.all().insert(id.clone(), files);
    }

    pub(super) fn contains(&self, id: &ContainerId) -> bool {
        self.all().contains_key(id)
    }

    pub(super) fn take(&self, id: &ContainerId) -> Option<MemoryFiles> {
        self.all().remove(id)
    }
}

impl MemoryFiles {
    /// No files yet, for a tmpfs on the directory `path`.
    pub(super) fn new(path: &Path, context: &str) -> Self {
        Self { path: path.to_owned(), context: context.to_owned(), files: Vec::new() }
    }

    /// Adds a file and returns its path on the host.
    pub(super) fn add(&mut self, name: impl AsRef<Path>, data: Vec<u8>, owner: (u32, u32), mode: u32) -> PathBuf {
        let path = self.path.join(name);
        self.files.push(MemoryFile { path: path.clone(), data, owner, mode });
        path
    }

    /// Adds secrets and configs. `owner` resolves user and group names.
    pub(super) fn add_payloads(
        &mut self,
        container: &Container,
        owner: impl Fn(&str, &str) -> Result<(u32, u32), RuntimeError>,
    ) -> Result<Vec<MountedFile>, RuntimeError> {
        let secrets = container.secrets.iter().map(|file| (file, SECRETS));
        let all = secrets.chain(container.configs.iter().map(|file| (file, "/")));
        let add = |(number, (file, home)): (usize, (&FileContent, &str))| {
            let (target, owner) = (target(&file.target.name, home)?, owner(&file.target.uid, &file.target.gid)?);
            let source = self.add(format!("file-{number}"), file.data.0.clone(), owner, file.target.mode);
            Ok(MountedFile { source, target })
        };
        all.enumerate().map(add).collect()
    }

    /// Mounts the tmpfs and writes the files. A failure leaves no mount.
    pub(super) fn mount(&self) -> Result<(), RuntimeError> {
        fs::create_dir_all(&self.path).map_err(RuntimeError::file("create", &self.path))?;
        let bytes: usize = self.files.iter().map(|file| file.data.len().next_multiple_of(PAGE)).sum();
        let options = format!("size={},mode=700{}", bytes + SLACK_BYTES, context_option(&self.context));
        // No `noexec`: as in Docker, configs are often entrypoint scripts.
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount_at(Some("tmpfs"), &self.path, Some("tmpfs"), flags, Some(options.as_str()))
            .map_err(|errno| RuntimeError::file("mount a tmpfs on", &self.path)(errno.into()))?;
        self.files.iter().try_for_each(MemoryFile::write).inspect_err(|_| {
            // Report the original error.
            let _ = unmount(&self.path);
        })
    }
}

impl MemoryFile {
    fn write(&self) -> Result<(), RuntimeError> {
        let write = || -> io::Result<()> {
            self.path.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::write(&self.path, &self.data)?;
            std::os::unix::fs::chown(&self.path, Some(self.owner.0), Some(self.owner.1))?;
            fs::set_permissions(&self.path, Permissions::from_mode(self.mode & 0o7777))
        };
        write().map_err(RuntimeError::file("write", &self.path))
    }
}

/// The mount option that gives all files an SELinux context, with a leading comma. Empty for an empty context.
pub(super) fn context_option(context: &str) -> String {
    if context.is_empty() { String::new() } else { format!(",context=\"{context}\"") }
}

/// Checks the targets of a container's secrets and configs.
pub(super) fn check_targets(spec: &ContainerSpec) -> Result<(), RuntimeError> {
    let secrets = spec.secrets.iter().map(|secret| (&secret.file, SECRETS));
    let configs = spec.configs.iter().filter_map(|config| Some((config.file.as_ref()?, "/")));
    secrets.chain(configs).try_for_each(|(file, home)| target(&file.name, home).map(drop))
}

/// The path of a secret or config in the container.
fn target(name: &str, home: &str) -> Result<String, RuntimeError> {
    let target = clean_path(&Path::new(home).join(name));
    if name.is_empty() || name.contains('\0') || target == "/" {
        return Err(RuntimeError::spec("File.Name", format!("\"{name}\" is not a valid file name")));
    }
    Ok(target)
}

/// Deletes the secrets and configs in a tmpfs, and returns their paths. An unmount would leave them to the mount namespaces
/// that have a copy of the mount.
pub(super) fn erase(memory: &Path) -> Result<Vec<PathBuf>, RuntimeError> {
    let entries = fs::read_dir(memory).into_iter().flatten().flatten();
    let payloads = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"file-"));
    let erase = |path: PathBuf| fs::remove_file(&path).map_err(RuntimeError::file("remove", &path)).map(|()| path);
    payloads.map(|entry| erase(entry.path())).collect()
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
