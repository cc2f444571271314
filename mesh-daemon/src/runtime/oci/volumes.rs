//! Volumes and bind mounts.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::AsRawFd as _;
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount as mount_at};
use rustix::fs::OFlags;
use serde_json::Value;

use super::bundle::Bind;
use super::local_driver;
use super::rootfs::{open_below, open_inside};
use super::runtime_cli::run;
use super::state_dir::{self, Record, StateDir};
use crate::atomic_file;
use crate::model::container::{Mount, MountKind, Relabel};
use crate::runtime::images::{Digest, ImageConfig};
use crate::runtime::{Container, ContainerId, RuntimeError, Volume, VolumeSpec};

/// The volumes of a node.
#[derive(Clone, Debug)]
pub(super) struct Volumes {
    pub(super) root: PathBuf,
    /// The substitute for Docker's socket.
    pub(super) api: Option<PathBuf>,
    /// Serialises volume creation, because containers may share a volume.
    pub(super) making: Arc<Mutex<()>>,
}

/// A volume's data directory, as in Docker.
const DATA: &str = "_data";
/// Marks an anonymous volume that a container has mounted by name. Only then does a removal search all containers for its users.
const SHARED: &str = "shared";
/// Length of a generated volume name.
const GENERATED_NAME_LEN: usize = 64;
/// The staging directory while a volume is populated.
const NEW: &str = "_new";
/// The file with a volume's [`VolumeSpec`], unless that is empty.
const SPEC: &str = "spec.json";
/// Marks a data directory that no container has mounted yet, so that populating may still replace it.
const UNUSED: &str = "_unused";

/// The usual paths of Docker's socket.
const DOCKER: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// The volumes and bind mounts of a container.
#[derive(Debug, Default)]
pub(super) struct Mounted {
    pub(super) binds: Vec<Bind>,
    /// The names of its volumes.
    pub(super) volumes: Vec<String>,
    /// Its anonymous volumes.
    pub(super) anonymous: Vec<String>,
    /// The sources that need an SELinux label for containers.
    pub(super) to_label: Vec<(PathBuf, Relabel)>,
}

impl Volumes {
    /// Prepares the mounts of the spec and the image. Missing volumes are created and populated from the image.
    pub(super) fn mount(
        &self,
        directory: &StateDir,
        id: &str,
        container: &Container,
        image: &ImageConfig,
        mounted: &mut Mounted,
    ) -> Result<(), RuntimeError> {
        let mounts = &container.spec.mounts;
        for mount in mounts {
            target(&mount.target)?;
            let bind = match mount.kind {
                MountKind::Bind => self.bind(mount)?,
                MountKind::Volume => self.volume(directory, id, mount, mounted)?,
                // `bundle` adds tmpfs mounts.
                MountKind::Tmpfs => continue,
                MountKind::Npipe => return Err(unsupported("a Windows named pipe")),
                MountKind::Cluster => return Err(unsupported("a cluster volume")),
                MountKind::Image => return Err(unsupported("an image mount")),
            };
            let relabel = mount.bind.as_ref().and_then(|options| options.relabel);
            mounted.to_label.extend(relabel.map(|how| (bind.source.clone(), how)));
            mounted.binds.push(bind);
        }
        let taken = |path: &str| mounts.iter().any(|mount| mount.is_at(path));
        for path in image.volumes.iter().flatten().map(|(path, _)| path).filter(|path| !taken(path)) {
            let mount = Mount { target: path.clone(), ..Mount::default() };
            target(path)?;
            let bind = self.volume(directory, id, &mount, mounted)?;
            mounted.binds.push(bind);
        }
        Ok(())
    }

    fn bind(&self, mount: &Mount) -> Result<Bind, RuntimeError> {
        let is_docker = DOCKER.contains(&mount.source.as_str()) && !Path::new(&mount.source).exists();
        match self.api.as_ref().filter(|_| is_docker) {
            Some(api) => bind(&Mount { source: api.display().to_string(), ..mount.clone() }),
            None => bind(mount),
        }
    }

    fn volume(
        &self,
        directory: &StateDir,
        id: &str,
        mount: &Mount,
        mounted: &mut Mounted,
    ) -> Result<Bind, RuntimeError> {
        let options = mount.volume.clone().unwrap_or_default();
        check_driver(&options.driver)?;
        let name = named(&name_of(id, mount))?;
        let volume = self.root.join(&name);
        mounted.anonymous.extend(mount.source.is_empty().then(|| name.clone()));
        mounted.volumes.push(name);
        let mut spec = VolumeSpec { labels: options.labels, options: options.driver_options };
        if mount.source.is_empty() {
            spec.labels.insert(VolumeSpec::ANONYMOUS.to_owned(), String::new());
        }
        // The mount's own options win, so that a service update can change them.
        if spec.options.is_empty() {
            spec.options = state_dir::read::<VolumeSpec>(&volume.join(SPEC))?.unwrap_or_default().options;
        }
        let data = if spec.options.is_empty() {
            self.register(&volume, &spec)?;
            mounted.to_label.push((volume.join(DATA), Relabel::Shared));
            self.data(directory, &volume, mount)?
        } else {
            // Options that fail to mount are not stored.
            let data = local_driver::mount(directory, &mount.target, &spec.options)?;
            self.register(&volume, &spec)?;
            data
        };
        if mount.source.len() == GENERATED_NAME_LEN {
            File::create(volume.join(SHARED)).map_err(RuntimeError::file("mark", &volume))?;
        }
        let source =
            if options.subpath.is_empty() { data } else { mount_subpath(directory, mount, &data, &options.subpath)? };
        Ok(Bind { source, target: mount.target.clone(), options: access(mount, "rbind", "rprivate") })
    }

    /// Returns a volume's data directory. A new volume is populated from the image, unless `nocopy` is set.
    fn data(&self, directory: &StateDir, volume: &Path, mount: &Mount) -> Result<PathBuf, RuntimeError> {
        let (data, unused) = (volume.join(DATA), volume.join(UNUSED));
        let _alone = self.making.lock().unwrap_or_else(PoisonError::into_inner);
        let copies = !mount.volume.as_ref().is_some_and(|options| options.no_copy);
        let is_blank = unused.exists() && fs::read_dir(&data).is_ok_and(|mut entries| entries.next().is_none());
        if !data.exists() || (is_blank && copies && open_inside(directory, &mount.target).is_ok()) {
            begin(volume, |new| if copies { fill(directory, &mount.target, new) } else { Ok(false) })?;
        }
        if unused.exists() {
            fs::remove_file(&unused).map_err(RuntimeError::file("remove", &unused))?;
        }
        Ok(data)
    }

    /// Creates a volume's directory and stores its spec. An existing volume keeps its own.
    fn register(&self, volume: &Path, spec: &VolumeSpec) -> Result<(), RuntimeError> {
        let _alone = self.making.lock().unwrap_or_else(PoisonError::into_inner);
        fs::create_dir_all(volume).map_err(RuntimeError::file("create", volume))?;
        if *spec == VolumeSpec::default() || volume.join(DATA).exists() || volume.join(SPEC).exists() {
            return Ok(());
        }
        state_dir::write(&volume.join(SPEC), spec)
    }

    /// Returns a mount with the name of its volume, and its path on the host.
    pub(super) fn locate(&self, directory: &StateDir, mount: Mount) -> (Mount, PathBuf) {
        if mount.kind != MountKind::Volume {
            let path = PathBuf::from(&mount.source);
            return (mount, path);
        }
        let (source, of_driver) =
            (name_of(&directory.id().0, &mount), local_driver::mount_point(directory, &mount.target));
        // Lists the parent, because a stat of the mount point blocks while a share's server is away.
        let has_driver =
            fs::read_dir(directory.mounts()).into_iter().flatten().flatten().any(|it| it.path() == of_driver);
        let path = if has_driver { of_driver } else { self.root.join(&source).join(DATA) };
        (Mount { source, ..mount }, path)
    }

    /// Lists all volumes. A container with an unreadable record counts as a user of each.
    pub(super) fn list(&self, containers: &[StateDir]) -> Result<Vec<Volume>, RuntimeError> {
        let (mut mounts, mut unknown) = (Vec::new(), Vec::new());
        for container in containers {
            let configuration: Value = state_dir::read_if_valid(&container.configuration()).unwrap_or_default();
            let id = container.id();
            let sources = configuration["mounts"].as_array().into_iter().flatten();
            let sources = sources.filter_map(|mount| Some(PathBuf::from(mount["source"].as_str()?)));
            // The source of a subpath mount is outside the volume, so consult the record too.
            let record = state_dir::read::<Record>(&container.record());
            unknown.extend(record.is_err().then(|| id.clone()));
            let named =
                record.ok().flatten().into_iter().flat_map(|record| record.mounted).map(|name| self.root.join(name));
            mounts.extend(sources.chain(named).map(|source| (source, id.clone())));
        }
        let entries = fs::read_dir(&self.root).map_err(RuntimeError::file("list", &self.root))?;
        let volume = |entry: fs::DirEntry| {
            let made = entry.metadata().and_then(|of| of.created().or_else(|_| of.modified())).ok();
            let has = |(source, id): &(PathBuf, ContainerId)| source.starts_with(entry.path()).then(|| id.clone());
            let containers: BTreeSet<_> = mounts.iter().filter_map(has).chain(unknown.iter().cloned()).collect();
            Volume {
                name: entry.file_name().to_string_lossy().into_owned(),
                path: entry.path().join(DATA),
                made: made.and_then(|made| made.try_into().ok()).unwrap_or_default(),
                containers: containers.into_iter().collect(),
                spec: state_dir::read_if_valid(&entry.path().join(SPEC)).unwrap_or_default(),
            }
        };
        let mut all: Vec<_> = entries.flatten().map(volume).collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Creates a volume, which its first container populates.
    pub(super) fn make(&self, name: &str, spec: &VolumeSpec) -> Result<(), RuntimeError> {
        let volume = self.root.join(named(name)?);
        if !spec.options.is_empty() {
            local_driver::check_options(&spec.options).map_err(|why| RuntimeError::spec("DriverOpts", why))?;
        }
        self.register(&volume, spec)?;
        let _alone = self.making.lock().unwrap_or_else(PoisonError::into_inner);
        let data = volume.join(DATA);
        if data.exists() {
            return Ok(());
        }
        let made = File::create(volume.join(UNUSED)).and_then(|_| fs::create_dir(&data));
        made.map_err(RuntimeError::file("create", &data))
    }

    /// Removes an unused volume and returns the bytes freed.
    pub(super) fn discard(&self, name: &str, containers: &[StateDir]) -> Result<u64, RuntimeError> {
        let all = self.list(containers)?;
        let found = all.into_iter().find(|volume| volume.name == name);
        let found = found.ok_or_else(|| RuntimeError::NoVolume { name: name.to_owned() })?;
        if let Some(by) = found.containers.into_iter().next() {
            return Err(RuntimeError::VolumeInUse { name: found.name, by });
        }
        let bytes = bytes(&found.path);
        self.remove(&[found.name])?;
        Ok(bytes)
    }

    /// Whether another container may be using an anonymous volume.
    pub(super) fn may_be_shared(&self, name: &str) -> bool {
        self.root.join(name).join(SHARED).exists()
    }

    /// Deletes volumes without checking for users, such as a container's anonymous ones.
    pub(super) fn remove(&self, names: &[String]) -> Result<(), RuntimeError> {
        for path in names.iter().map(|name| self.root.join(name)).filter(|path| path.exists()) {
            fs::remove_dir_all(&path).map_err(RuntimeError::file("remove", &path))?;
        }
        Ok(())
    }
}

/// The name of a mount's volume. That of an anonymous one derives from the container id.
fn name_of(id: &str, mount: &Mount) -> String {
    if mount.source.is_empty() {
        Digest::of(format!("{id}:{}", mount.target).as_bytes()).hex().to_owned()
    } else {
        mount.source.clone()
    }
}

/// Validates a mount without touching the file system.
pub(super) fn check_mount(mount: &Mount) -> Result<(), RuntimeError> {
    if mount.kind == MountKind::Volume {
        mount.volume.iter().try_for_each(|options| check_driver(&options.driver))?;
        named(&name_of("", mount))?;
    }
    target(&mount.target)
}

fn check_driver(driver: &str) -> Result<(), RuntimeError> {
    match driver {
        "" | "local" => Ok(()),
        _ => Err(RuntimeError::NeedsEngine { what: "a volume driver other than local" }),
    }
}

/// The total size of the files under a directory.
fn bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let held = |entry: fs::DirEntry| match entry.metadata() {
        Ok(of) if of.is_dir() => bytes(&entry.path()),
        Ok(of) => of.len(),
        Err(_) => 0,
    };
    entries.map(held).sum()
}

fn unsupported(what: &'static str) -> RuntimeError {
    RuntimeError::Unsupported { what, runtime: "oci" }
}

fn access(mount: &Mount, bind: &str, propagation: &str) -> Vec<String> {
    let mut options = vec![bind.to_owned(), propagation.to_owned()];
    if mount.read_only {
        options.push("ro".to_owned());
    }
    options
}

fn bind(mount: &Mount) -> Result<Bind, RuntimeError> {
    let options = mount.bind.clone().unwrap_or_default();
    let source = Path::new(&mount.source);
    if !source.is_absolute() {
        let why = format!("\"{}\" is not an absolute path", mount.source);
        return Err(RuntimeError::spec("Mounts.Source", why));
    }
    if !source.exists() {
        if !options.create_mountpoint {
            let why = format!("\"{}\" does not exist on this node", mount.source);
            return Err(RuntimeError::spec("Mounts.Source", why));
        }
        fs::create_dir_all(source).map_err(RuntimeError::file("create", source))?;
    }
    let propagation = match options.propagation.as_str() {
        "" => "rprivate",
        known @ ("rprivate" | "private" | "rshared" | "shared" | "rslave" | "slave") => known,
        other => {
            let why = format!("unknown propagation mode \"{other}\"");
            return Err(RuntimeError::spec("Mounts.BindOptions.Propagation", why));
        }
    };
    let how = if options.non_recursive { "bind" } else { "rbind" };
    Ok(Bind { source: source.to_owned(), target: mount.target.clone(), options: access(mount, how, propagation) })
}

fn target(path: &str) -> Result<(), RuntimeError> {
    let parsed = Path::new(path);
    let leads_up = parsed.components().any(|part| part == Component::ParentDir);
    if !parsed.is_absolute() || leads_up || parsed == Path::new("/") || path.contains('\0') {
        return Err(RuntimeError::spec("Mounts.Target", format!("\"{path}\" is not an absolute path below the root")));
    }
    Ok(())
}

/// Validates a volume name by Docker's rules, which make it a single path component.
fn named(name: &str) -> Result<String, RuntimeError> {
    let mut letters = name.chars();
    let first = letters.next().is_some_and(|letter| letter.is_ascii_alphanumeric());
    let rest = letters.all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '_' | '.' | '-'));
    if first && rest && name.len() <= 255 {
        return Ok(name.to_owned());
    }
    Err(RuntimeError::spec("Mounts.Source", format!("\"{name}\" is not a valid volume name")))
}

fn inside(subpath: &str) -> Result<PathBuf, RuntimeError> {
    let path = Path::new(subpath);
    if path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
        return Ok(path.to_owned());
    }
    Err(RuntimeError::spec("Mounts.VolumeOptions.Subpath", format!("\"{subpath}\" escapes the volume")))
}

/// Bind-mounts a subpath of a volume. Other containers may swap symlinks at any time, so the path is resolved inside the
/// volume and mounted by file descriptor.
fn mount_subpath(directory: &StateDir, mount: &Mount, data: &Path, subpath: &str) -> Result<PathBuf, RuntimeError> {
    let found = match open_below(data, &inside(subpath)?, OFlags::PATH) {
        Ok(found) => found,
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => {
            let why = format!("volume \"{}\" has no \"{subpath}\"", mount.source);
            return Err(RuntimeError::spec("Mounts.VolumeOptions.Subpath", why));
        }
        Err(errno) => return Err(RuntimeError::file("open", &data.join(subpath))(errno.into())),
    };
    let fd_path = PathBuf::from(format!("/proc/self/fd/{}", found.as_raw_fd()));
    let mount_point = directory.mounts().join(Digest::of(format!("{}:{subpath}", mount.target).as_bytes()).hex());
    let make = || {
        fs::create_dir_all(directory.mounts())?;
        if fd_path.is_dir() { fs::create_dir(&mount_point) } else { File::create_new(&mount_point).map(drop) }
    };
    make().map_err(RuntimeError::file("create", &mount_point))?;
    mount_at(Some(&fd_path), &mount_point, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)
        .map_err(|errno| RuntimeError::file("mount a volume subpath on", &mount_point)(errno.into()))?;
    Ok(mount_point)
}

/// Populates a new volume atomically. `fill` returns whether it wrote any files.
fn begin(volume: &Path, fill: impl FnOnce(&Path) -> Result<bool, RuntimeError>) -> Result<(), RuntimeError> {
    let (new, data) = (volume.join(NEW), volume.join(DATA));
    match fs::remove_dir_all(&new) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(RuntimeError::file("remove", &new)(error)),
        _ => {}
    }
    fs::create_dir_all(&new).map_err(RuntimeError::file("create", &new))?;
    let put = |filled| {
        if filled {
            // One syncfs is cheaper than an fsync per file.
            rustix::fs::syncfs(File::open(&new)?)?;
        }
        atomic_file::put(&new, &data)
    };
    let done = fill(&new).and_then(|filled| put(filled).map_err(RuntimeError::file("rename to", &data)));
    done.inspect_err(|_| {
        // Report the original error.
        let _ = fs::remove_dir_all(&new);
    })
}

/// Copies the image's files at `target`, with owners and modes, and returns whether there are any. `target` is resolved
/// inside the root, and cp follows no symlinks below it.
fn fill(directory: &StateDir, target: &str, data: &Path) -> Result<bool, RuntimeError> {
    let from = match open_inside(directory, target) {
        Ok(from) => from,
        // The image has nothing there.
        Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(false),
        Err(errno) => return Err(RuntimeError::file("open in the image", Path::new(target))(errno.into())),
    };
    let from = File::from(from);
    if !from.metadata().is_ok_and(|of| of.is_dir()) {
        return Ok(false);
    }
    // cp inherits the directory, because another process needs CAP_SYS_PTRACE for the descriptors of an undumpable daemon.
    run(Command::new("cp").args(["-a", "--", "/proc/self/fd/0/."]).arg(data).stdin(from))
        .map_err(|why| RuntimeError::file("populate the volume", data)(std::io::Error::other(why)))?;
    Ok(true)
}
