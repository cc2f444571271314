//! The volumes of a node, and what a container mounts. [`super::mounting`] mounts them when it starts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use mesh_base::report::chain;
use mesh_base::{atomic_file, tree};
use mesh_images::{Digest, ImageConfig};
use mesh_model::container::{Mount, MountKind, Relabel};
use parking_lot::Mutex;
use serde::Deserialize;

use super::bundle::Bind;
use super::inheritance::{self, Inherited};
use super::mounting::{self, DATA, UNTRIED, VolumeMount};
use super::state_dir::{self, Record, StateDir};
use super::{docker_paths, local_driver, tree_size};
use crate::{Container, ContainerId, RuntimeError, Volume, VolumeSpec, mount_table};

/// The little of a `config.json` that a listing needs. Most of that file is the filter of system calls.
#[derive(Default, Deserialize)]
struct ConfiguredMounts {
    mounts: Vec<ConfiguredMount>,
}

#[derive(Deserialize)]
struct ConfiguredMount {
    source: Option<PathBuf>,
}

/// The volumes of a node.
#[derive(Clone, Debug)]
pub(super) struct Volumes {
    pub(super) root: PathBuf,
    /// The substitute for Docker's socket.
    pub(super) api: Option<crate::ApiSocket>,
    /// Serialises volume creation, because containers may share a volume.
    pub(super) making: Arc<Mutex<()>>,
    /// Serialises the removals of containers that share an anonymous volume. Otherwise each would leave it to the other.
    pub(super) releasing: Arc<Mutex<()>>,
}

/// Marks an anonymous volume that a container has inherited, or mounted by name. Only then does a removal search all containers for
/// its users.
const SHARED: &str = "shared";
/// Has the files of exports and imports, on the file system of the volumes. No volume can have this name.
pub(super) const SCRATCH: &str = ".scratch";
/// Length of a generated volume name.
const GENERATED_NAME_LEN: usize = 64;
/// The file with a volume's [`VolumeSpec`], unless that is empty.
const SPEC: &str = "spec.json";

/// The volumes and bind mounts of a container.
#[derive(Debug, Default)]
pub(super) struct Mounted {
    pub(super) binds: Vec<Bind>,
    /// What its start mounts and fills.
    pub(super) at_start: Vec<VolumeMount>,
    /// The names of its volumes.
    pub(super) volumes: Vec<String>,
    /// Its anonymous volumes.
    pub(super) anonymous: Vec<String>,
    /// Those of them that are not inherited.
    pub(super) fresh: Vec<String>,
    /// The sources that need an SELinux label for containers.
    pub(super) to_label: Vec<(PathBuf, Relabel)>,
}

impl Volumes {
    /// Prepares the mounts of the spec and the image. Missing volumes are created, and those without options filled.
    pub(super) fn prepare(
        &self,
        directory: &StateDir,
        container: &Container,
        image: &ImageConfig,
        inherited: &Inherited,
        mounted: &mut Mounted,
    ) -> Result<(), RuntimeError> {
        let mounts = &container.spec.mounts;
        for mount in mounts {
            target(&mount.target)?;
            let bind = match mount.kind {
                MountKind::Bind if let Some(binds) = self.instead_of_dockers(mount)? => {
                    mounted.binds.extend(binds);
                    continue;
                }
                MountKind::Bind => self.bind(mount)?,
                MountKind::Volume => self.volume(directory, mount, inherited, mounted)?,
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
            let bind = self.volume(directory, &mount, inherited, mounted)?;
            mounted.binds.push(bind);
        }
        if mounted.at_start.is_empty() { Ok(()) } else { state_dir::write(&directory.volumes(), &mounted.at_start) }
    }

    /// The binds for one of Docker's own paths, if mesh's take their place.
    fn instead_of_dockers(&self, mount: &Mount) -> Result<Option<Vec<Bind>>, RuntimeError> {
        let (own, root) = (bind(mount)?, self.root.parent().unwrap_or(&self.root));
        let substitute = |(source, below): (PathBuf, &str)| Bind {
            source,
            target: mesh_model::container::clean_path(&Path::new(&own.target).join(below)),
            ..own.clone()
        };
        Ok(Some(Vec::from_iter(docker_paths::instead_of(&own.source, root).into_iter().map(substitute)))
            .filter(|it| !it.is_empty()))
    }

    fn bind(&self, mount: &Mount) -> Result<Bind, RuntimeError> {
        let substitute = self.api.as_ref().and_then(|api| api.instead_of(mount, self.root.parent()));
        let mount = substitute.as_ref().unwrap_or(mount);
        let bind = bind(mount)?;
        ensure_source(mount)?;
        if bind.options.iter().any(|it| it.ends_with("shared") || it.ends_with("slave")) && is_private(&bind.source) {
            tracing::warn!(
                source = mount.source,
                "the propagation of a bind mount has no effect: its source is a private mount"
            );
        }
        Ok(bind)
    }

    fn volume(
        &self,
        directory: &StateDir,
        mount: &Mount,
        inherited: &Inherited,
        mounted: &mut Mounted,
    ) -> Result<Bind, RuntimeError> {
        let options = mount.volume.clone().unwrap_or_default();
        check_driver(&options.driver)?;
        let own_name = name_of(&directory.id().0, mount);
        let name = inherited.name_for(mount).unwrap_or(&own_name).clone();
        let at_start = self.resolve(&name, mount)?;
        let (volume, is_inherited) = (&at_start.volume, name != own_name);
        let is_fresh = mount.source.is_empty() && !is_inherited;
        mounted.anonymous.extend(mount.source.is_empty().then(|| name.clone()));
        mounted.fresh.extend(is_fresh.then(|| name.clone()));
        mounted.volumes.push(name);
        let mut spec = VolumeSpec { labels: options.labels, options: options.driver_options };
        if mount.source.is_empty() {
            spec.labels.insert(VolumeSpec::ANONYMOUS.to_owned(), String::new());
        }
        if self.register(volume, &spec)? && !spec.options.is_empty() {
            File::create(volume.join(UNTRIED)).map_err(RuntimeError::file("mark", volume))?;
        }
        if at_start.options.is_empty() {
            create_data(volume)?;
            mounted.to_label.push((volume.join(DATA), Relabel::Shared));
            at_start.fill(directory)?;
        }
        if is_fresh {
            inheritance::note_image_files(directory, &at_start)?;
        }
        if (is_inherited || mount.source.len() == GENERATED_NAME_LEN) && !volume.join(SHARED).exists() {
            // Durably: without the mark, the removal of the first container would delete the volume.
            let _alone = self.making.lock();
            atomic_file::write(&volume.join(SHARED), b"", 0o600).map_err(RuntimeError::file("mark", volume))?;
        }
        let source = at_start.source(directory);
        mounted.at_start.push(at_start);
        Ok(Bind { source, target: mount.target.clone(), options: access(mount, "rbind", "rprivate") })
    }

    /// Finds the directory and the options of a mount's volume, which has this name.
    pub(super) fn resolve(&self, name: &str, mount: &Mount) -> Result<VolumeMount, RuntimeError> {
        let own = mount.volume.clone().unwrap_or_default();
        let volume = self.root.join(named(name)?);
        check_subpath(&own.subpath)?;
        if !mount.read_only && mesh_transfer::Standby::new(&volume.join(DATA)).exists() {
            return Err(crate::ArchiveError::Standby(name.to_owned()).into());
        }
        // The mount's own options win, so that a service update can change them.
        let mut options = own.driver_options;
        if options.is_empty() {
            options = state_dir::read::<VolumeSpec>(&volume.join(SPEC))?.unwrap_or_default().options;
        } else {
            check_driver_options(&options)?;
        }
        Ok(VolumeMount { volume, options, target: mount.target.clone(), subpath: own.subpath, no_copy: own.no_copy })
    }

    /// Creates a volume's directory and stores its spec. An existing volume keeps its own. Returns whether it was stored.
    fn register(&self, volume: &Path, spec: &VolumeSpec) -> Result<bool, RuntimeError> {
        let _alone = self.making.lock();
        fs::create_dir_all(volume).map_err(RuntimeError::file("create", volume))?;
        let corrects = !spec.options.is_empty() && volume.join(UNTRIED).exists();
        if !corrects && (*spec == VolumeSpec::default() || volume.join(DATA).exists() || volume.join(SPEC).exists()) {
            return Ok(false);
        }
        state_dir::write(&volume.join(SPEC), spec).map(|()| true)
    }

    /// Returns a mount with the name of its volume, and its path on the host.
    pub(super) fn locate(&self, directory: &StateDir, mount: Mount) -> (Mount, PathBuf) {
        if mount.kind != MountKind::Volume {
            let path = PathBuf::from(&mount.source);
            return (mount, path);
        }
        let (source, former) =
            (name_of(&directory.id().0, &mount), local_driver::former_mount_point(directory, &mount.target));
        // Lists the parent, because a stat of the mount point blocks while a share's server is away.
        let is_former = fs::read_dir(directory.mounts()).into_iter().flatten().flatten().any(|it| it.path() == former);
        let listed = mounting::volumes_of(directory).unwrap_or_default();
        let (source, path) = match listed.iter().find(|volume| volume.target == mount.target) {
            Some(volume) => (volume.name(), volume.root()),
            None if is_former => (source, former),
            None => (source.clone(), self.root.join(source).join(DATA)),
        };
        (Mount { source, ..mount }, path)
    }

    /// Lists all volumes. A container with an unreadable record counts as a user of each.
    pub(super) fn list(&self, containers: &[StateDir]) -> Result<Vec<Volume>, RuntimeError> {
        let (mut mounts, mut unknown) = (Vec::new(), Vec::new());
        for container in containers {
            let configuration: ConfiguredMounts =
                state_dir::read_if_valid(&container.configuration()).unwrap_or_default();
            let id = container.id();
            let sources = configuration.mounts.into_iter().filter_map(|mount| mount.source);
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
        let mut all: Vec<_> = entries.flatten().filter(|entry| entry.file_name() != SCRATCH).map(volume).collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// The data directory and the spec of a volume that exists.
    pub(super) fn find(&self, name: &str) -> Result<Option<(PathBuf, VolumeSpec)>, RuntimeError> {
        let volume = self.root.join(named(name)?);
        let spec = state_dir::read(&volume.join(SPEC))?.unwrap_or_default();
        Ok(volume.exists().then(|| (volume.join(DATA), spec)))
    }

    /// Creates an empty volume.
    pub(super) fn make(&self, name: &str, spec: &VolumeSpec) -> Result<(), RuntimeError> {
        let volume = self.root.join(named(name)?);
        if !spec.options.is_empty() {
            local_driver::check_options(&spec.options).map_err(|why| RuntimeError::spec("DriverOpts", why))?;
        }
        self.register(&volume, spec)?;
        create_data(&volume)
    }

    /// Removes an unused volume and returns the bytes freed.
    pub(super) fn discard(&self, name: &str, containers: &[StateDir]) -> Result<u64, RuntimeError> {
        let all = self.list(containers)?;
        let found = all.into_iter().find(|volume| volume.name == name);
        let found = found.ok_or_else(|| RuntimeError::NoVolume { name: name.to_owned() })?;
        if let Some(by) = found.containers.into_iter().next() {
            return Err(RuntimeError::VolumeInUse { name: found.name, by });
        }
        let bytes = tree_size::bytes(&found.path);
        self.remove(&found.name)?;
        Ok(bytes)
    }

    /// Whether another container may be using an anonymous volume.
    pub(super) fn may_be_shared(&self, name: &str) -> bool {
        self.root.join(name).join(SHARED).exists()
    }

    /// Deletes a container's anonymous volumes without checking for users. One that resists is logged, and stays in the list.
    pub(super) fn remove_anonymous(&self, names: &[String]) {
        for error in names.iter().filter_map(|name| self.remove(name).err()) {
            tracing::warn!(error = chain(&error), "failed to remove an anonymous volume");
        }
    }

    fn remove(&self, name: &str) -> Result<(), RuntimeError> {
        let path = self.root.join(name);
        let forgotten = mesh_transfer::Standby::new(&path.join(DATA)).forget();
        forgotten.and_then(|()| tree::remove(&path)).map_err(RuntimeError::file("remove", &path))
    }
}

/// Creates a volume's data directory, durably: a database syncs only what is below it.
fn create_data(volume: &Path) -> Result<(), RuntimeError> {
    let data = volume.join(DATA);
    if data.exists() {
        return Ok(());
    }
    let sync = |path: &Path| File::open(path)?.sync_all();
    let made = fs::create_dir_all(&data).and_then(|()| volume.ancestors().take(2).try_for_each(sync));
    made.map_err(RuntimeError::file("create", &data))
}

/// The name of a mount's volume. That of an anonymous one derives from the container id, unless it is inherited.
pub(super) fn name_of(id: &str, mount: &Mount) -> String {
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
        mount.volume.iter().try_for_each(|options| check_subpath(&options.subpath))?;
        let own = mount.volume.iter().map(|options| &options.driver_options);
        own.filter(|options| !options.is_empty()).try_for_each(check_driver_options)?;
    }
    if mount.kind == MountKind::Bind {
        bind(mount)?;
    }
    target(&mount.target)
}

fn check_driver_options(options: &BTreeMap<String, String>) -> Result<(), RuntimeError> {
    let wrong = |why| RuntimeError::spec("Mounts.VolumeOptions.DriverConfig.Options", why);
    local_driver::check_options(options).map_err(wrong)
}

fn check_driver(driver: &str) -> Result<(), RuntimeError> {
    match driver {
        "" | "local" => Ok(()),
        _ => Err(RuntimeError::NeedsEngine { what: "a volume driver other than local" }),
    }
}

fn unsupported(what: &'static str) -> RuntimeError {
    RuntimeError::Unsupported { what, runtime: "oci" }
}

fn access(mount: &Mount, bind: &str, propagation: &str) -> Vec<String> {
    let mut options = vec![bind.to_owned(), propagation.to_owned()];
    if mount.read_only {
        options.push("ro".to_owned());
        if !mount.bind.as_ref().is_some_and(|bind| bind.read_only_non_recursive) {
            options.push("rro".to_owned());
        }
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

/// Whether a path lies on a private mount.
fn is_private(path: &Path) -> bool {
    let (Ok(path), Ok(mounts)) = (fs::canonicalize(path), mount_table::read(mount_table::OWN)) else { return false };
    let above = mounts.into_iter().filter(|mount| path.starts_with(&mount.point));
    above.max_by_key(|mount| mount.point.as_os_str().len()).is_some_and(|mount| mount.is_private)
}

/// Checks that the source of a bind mount is on this node, or creates it if the mount asks for that.
fn ensure_source(mount: &Mount) -> Result<(), RuntimeError> {
    let source = Path::new(&mount.source);
    if source.exists() {
        return Ok(());
    }
    if !mount.bind.as_ref().is_some_and(|options| options.create_mountpoint) {
        return Err(RuntimeError::spec("Mounts.Source", format!("\"{}\" does not exist on this node", mount.source)));
    }
    fs::create_dir_all(source).map_err(RuntimeError::file("create", source))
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

fn check_subpath(subpath: &str) -> Result<(), RuntimeError> {
    let path = Path::new(subpath);
    if path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
        return Ok(());
    }
    Err(RuntimeError::spec("Mounts.VolumeOptions.Subpath", format!("\"{subpath}\" escapes the volume")))
}
