//! The embedded runtime: runs containers through an OCI runtime's command line, without an engine.
//!
//! Each container is a directory: `state_dir` defines its files, `rootfs` and `mounting` its mounts, `bundle` its `config.json`. A
//! [`shim`] supervises it and outlives the daemon. Networking is up to the caller: a container joins an existing namespace.

mod attach;
mod attach_protocol;
mod bundle;
mod cgroup;
pub mod container_fs;
mod copy;
mod copy_mounts;
mod copy_request;
mod details;
mod devices;
mod docker_layout;
mod docker_paths;
mod exec;
mod exec_files;
mod exit_cache;
#[cfg(test)]
mod fuzz;
mod inheritance;
mod init;
mod leftovers;
mod lifecycle;
mod local_driver;
mod logs;
mod lsm;
mod mounting;
mod options;
mod relaunch;
mod rootfs;
mod runtime_cli;
pub mod shim;
mod shim_session;
pub mod spec_check;
mod start;
mod state_dir;
mod stdio;
mod terminal;
mod tree_size;
mod usage;
mod volumes;

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use jiff::Timestamp;
use mesh_base::locker::Locker;
use mesh_base::report::chain;
use mesh_images::unpacker::Unpacker;
use mesh_images::{
    BlobSource, Credentials, Described, Export, ImageDetails, ImageOptions, ImageStore, ImageSummary, InUse,
    RegistryOptions,
};
use mesh_model::container::ContainerSpec;
use mesh_model::id::TaskId;
use mesh_model::meta::Labels;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::attach::AttachSockets;
pub(super) use self::cgroup::Hierarchies;
use self::exit_cache::ExitCache;
pub(super) use self::init::find_init;
use self::logs::LogReaders;
pub use self::lsm::SelinuxLabelling;
use self::lsm::{AppArmor, Selinux};
pub use self::options::OciOptions;
pub(super) use self::rootfs::open_below;
use self::runtime_cli::RuntimeCli;
use self::state_dir::{Phase, Record, StateDir};
use self::volumes::Volumes;
use super::anonymous_volumes::ReleasedVolumes;
use super::secret_files::PendingFiles;
use super::{
    Attached, Container, ContainerId, Description, Details, Exec, ExecSession, Exit, FileStream, Health, LogQuery,
    LogStream, LogUsage, NetworkOrder, PathStat, Probes, Runtime, RuntimeError, RuntimeFuture, Size, Started, State,
    Stats, Status, Volume, VolumeSpec, VolumeUsage,
};

/// The embedded runtime. Dropping it leaves containers as they are.
pub struct OciRuntime(Arc<Inner>);

struct Inner {
    options: OciOptions,
    control: RuntimeCli,
    version: String,
    host: bundle::HostFeatures,
    apparmor: Option<AppArmor>,
    selinux: Option<Selinux>,
    hierarchies: Hierarchies,
    images: ImageStore,
    volumes: Volumes,
    released: ReleasedVolumes,
    pending_files: PendingFiles,
    locker: Locker,
    attach_sockets: AttachSockets,
    log_readers: LogReaders,
    log_usage: watch::Sender<LogUsage>,
    tree_sizes: tree_size::TreeSizes,
    removed: ExitCache,
    health: Mutex<HashMap<ContainerId, HealthWatch>>,
    /// Shims to reap, health checks and the log limit; they end with the runtime.
    tasks: Mutex<JoinSet<()>>,
    execs: AtomicU64,
    clock: fn() -> Timestamp,
}

/// A container's health, and the way to ask for a probe ahead of the schedule.
type HealthWatch = (watch::Receiver<Health>, Arc<tokio::sync::Notify>);

impl OciRuntime {
    /// Opens the runtime and adopts existing containers.
    ///
    /// # Errors
    /// No OCI runtime is installed, or the data directory cannot be read.
    pub async fn open(options: OciOptions, clock: fn() -> Timestamp) -> Result<Self, RuntimeError> {
        let program = match &options.program {
            Some(program) => program.clone(),
            None => ["runc", "crun", "youki"].into_iter().find_map(runtime_cli::find).unwrap_or_else(|| "runc".into()),
        };
        let containers = options.root.join("containers");
        // Images may contain set-user-ID binaries, which host users must not reach.
        for made in [&options.root, &containers, &options.root.join("volumes"), &options.state] {
            exec_files::make_private(made)?;
        }
        docker_paths::create(&options.root)?;
        exec_files::ExecFiles::remove_all(&options.state);
        let control = RuntimeCli::new(program, options.state.clone());
        let version = control.version()?;
        let hierarchies = Hierarchies::detect();
        let host = lifecycle::host(&hierarchies, &version, &options.cgroup_parent);
        let used = Box::new(move || used(&containers));
        let unpacker = options.images.unpacker.clone().unwrap_or_else(|| Unpacker::new(options.shim.clone()));
        let images =
            ImageStore::open(ImageOptions { unpacker: Some(unpacker), ..options.images.clone() }, clock, used)?;
        let volumes = Volumes {
            root: options.root.join("volumes"),
            api: options.api.clone(),
            making: Arc::default(),
            releasing: Arc::default(),
        };
        let runtime = Self(Arc::new(Inner {
            control,
            version,
            host,
            apparmor: AppArmor::detect(),
            selinux: Selinux::detect(options.selinux),
            hierarchies,
            images,
            volumes,
            released: ReleasedVolumes::default(),
            pending_files: PendingFiles::default(),
            locker: Locker::default(),
            attach_sockets: AttachSockets::default(),
            log_readers: LogReaders::default(),
            log_usage: watch::Sender::default(),
            tree_sizes: tree_size::TreeSizes::default(),
            removed: ExitCache::default(),
            health: Mutex::default(),
            tasks: Mutex::default(),
            execs: AtomicU64::default(),
            clock,
            options,
        }));
        runtime.0.adopt().await?;
        docker_layout::link_all(&runtime.0.options.root, &runtime.0.directories()?);
        runtime.0.spawn(logs::enforce_node_limit(Arc::downgrade(&runtime.0)));
        Ok(runtime)
    }
}

/// The images in use by containers.
fn used(containers: &Path) -> InUse {
    let mut used = InUse::default();
    for entry in fs::read_dir(containers).into_iter().flatten().flatten() {
        match state_dir::read::<Record>(&StateDir { path: entry.path() }.record()) {
            Ok(Some(record)) => drop(used.manifests.insert(record.manifest, record.name)),
            Ok(None) => {}
            Err(_) => used.has_unknown = true,
        }
    }
    used
}

impl Inner {
    fn directory(&self, id: &ContainerId) -> StateDir {
        // Map an invalid id to a directory that does not exist, to prevent path traversal.
        let name = if id.0.bytes().all(|byte| byte.is_ascii_hexdigit()) { &id.0 } else { "-" };
        StateDir { path: self.options.root.join("containers").join(name) }
    }

    fn directories(&self) -> Result<Vec<StateDir>, RuntimeError> {
        let containers = self.options.root.join("containers");
        let entries = fs::read_dir(&containers).map_err(RuntimeError::file("list", &containers))?;
        Ok(entries.flatten().map(|entry| StateDir { path: entry.path() }).collect())
    }

    fn record(&self, id: &ContainerId) -> Result<(StateDir, Record), RuntimeError> {
        let directory = self.directory(id);
        let record = state_dir::read(&directory.record())?.ok_or_else(|| RuntimeError::Unknown { id: id.clone() })?;
        Ok((directory, record))
    }

    /// The status of a container directory; None if it is incomplete. An unreadable container is reported with its id and
    /// the error, so that the user can remove it.
    fn read_status(&self, directory: &StateDir) -> Option<Status> {
        let record = state_dir::read::<Record>(&directory.record());
        let error = match record.and_then(|record| record.map(|it| self.status(directory, it)).transpose()) {
            Ok(status) => return status,
            Err(error) => error,
        };
        let state = match directory.state() {
            Ok(state @ State::Running { .. }) => state,
            _ => State::Exited(Exit { error: Some(chain(&error)), ..state_dir::lost(Timestamp::default()) }),
        };
        let id = directory.id();
        Some(Status {
            task: None,
            name: id.0.chars().take(12).collect(),
            labels: Labels::new(),
            image: String::new(),
            image_id: String::new(),
            command: Vec::new(),
            ports: Vec::new(),
            tty: false,
            created: Timestamp::default(),
            state,
            health: Health::None,
            id,
        })
    }

    /// The cgroup of a container that has been started, perhaps under another parent.
    fn group(&self, id: &ContainerId) -> String {
        let config = state_dir::read_if_valid::<shim::ShimConfig>(&self.directory(id).shim());
        config.map_or_else(|| format!("{}/{id}", self.options.cgroup_parent), |config| config.group)
    }

    fn status(&self, directory: &StateDir, record: Record) -> Result<Status, RuntimeError> {
        let state = directory.state()?;
        let watched = self.health_watches().get(&record.id).map(|(watched, _)| watched.borrow().clone());
        let health = match (&state, &record.check) {
            (_, None) => Health::None,
            (_, Some(_)) if watched.is_some() => watched.unwrap_or_default(),
            (State::Created, Some(_)) => Health::Starting,
            (State::Running { .. } | State::Exited(_), Some(_)) => {
                state_dir::read_if_valid(&lifecycle::health_file(directory)).unwrap_or(Health::Starting)
            }
        };
        Ok(Status {
            id: record.id,
            task: Some(record.task),
            name: record.name,
            labels: record.labels,
            image: record.image,
            image_id: record.image_id.to_string(),
            command: record.command,
            ports: record.ports,
            tty: record.tty,
            created: record.created,
            state,
            health,
        })
    }

    fn health_watches(&self) -> MutexGuard<'_, HashMap<ContainerId, HealthWatch>> {
        self.health.lock()
    }

    /// Spawns a background task, which is aborted when the runtime is dropped.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(work);
    }
}

/// Runs work on tokio's blocking thread pool.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RuntimeError> + Send + 'static,
) -> Result<T, RuntimeError> {
    tokio::task::spawn_blocking(work).await.map_err(|_| RuntimeError::Thread)?
}

impl Runtime for OciRuntime {
    fn description(&self) -> Description {
        let unfiltered = "system calls of containers are not filtered: the OCI runtime is built without seccomp";
        let (mut security, mut lacks) = (Vec::new(), Vec::new());
        // For each mechanism that the host has, the warning if it is not in force.
        for (option, state) in [
            ("name=apparmor", self.0.apparmor.as_ref().map(AppArmor::warning)),
            ("name=seccomp,profile=builtin", Some((!self.0.host.filters_calls).then(|| unfiltered.to_owned()))),
            ("name=selinux", self.0.selinux.as_ref().map(Selinux::warning)),
            ("name=cgroupns", self.0.host.unified.then_some(None)),
        ] {
            match state {
                Some(Some(warning)) => lacks.push(warning),
                Some(None) => security.push(option.to_owned()),
                None => {}
            }
        }
        if !self.0.host.counts_swap {
            lacks.push("swap of containers is not limited: swap accounting is disabled in the kernel".to_owned());
        }
        let engine = self.0.version.lines().next().unwrap_or_default().to_owned();
        Description { name: "oci", engine, lacks, security }
    }

    fn network_order(&self) -> NetworkOrder {
        NetworkOrder::BeforeStart
    }

    fn prepare<'a>(&'a self, container: &'a Container) -> RuntimeFuture<'a, ContainerId> {
        Box::pin(self.0.prepare(container))
    }

    fn check_start<'a>(&'a self, id: &'a ContainerId, container: &'a Container) -> RuntimeFuture<'a, ()> {
        let (directory, mounts) = (self.0.directory(id), container.spec.mounts.clone());
        Box::pin(blocking(move || mounting::check(&directory, &mounts)))
    }

    fn start<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Started> {
        Box::pin(self.0.start(id))
    }

    fn relaunch<'a>(&'a self, id: &'a ContainerId, container: &'a Container) -> RuntimeFuture<'a, Started> {
        Box::pin(self.0.relaunch(id, container))
    }

    fn rename<'a>(&'a self, id: &'a ContainerId, name: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(self.0.rename(id, name))
    }

    fn release_volumes(&self, id: &ContainerId) {
        self.0.released.insert(id);
    }

    fn attach_ahead<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Attached> {
        Box::pin(self.0.attach_ahead(id))
    }

    fn wait<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Exit> {
        Box::pin(self.0.wait(id))
    }

    fn shutdown<'a>(&'a self, id: &'a ContainerId, grace: Option<Duration>) -> RuntimeFuture<'a, Exit> {
        Box::pin(self.0.shutdown(id, grace))
    }

    fn kill<'a>(&'a self, id: &'a ContainerId, signal: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            self.0.record(id)?;
            self.0.control.kill(id, signal).await
        })
    }

    fn remove<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()> {
        Box::pin(self.0.remove(id))
    }

    fn inspect<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Status> {
        let found = self.0.read_status(&self.0.directory(id)).ok_or_else(|| RuntimeError::Unknown { id: id.clone() });
        Box::pin(std::future::ready(found))
    }

    fn list(&self) -> RuntimeFuture<'_, Vec<Status>> {
        Box::pin(async move {
            let mut all: Vec<_> = self.0.directories()?.iter().filter_map(|one| self.0.read_status(one)).collect();
            all.sort_by_key(|status| status.created);
            Ok(all)
        })
    }

    fn of_task(&self, task: TaskId) -> RuntimeFuture<'_, Option<ContainerId>> {
        let id = lifecycle::id_of(task);
        let is_here = self.0.directory(&id).record().exists();
        Box::pin(std::future::ready(Ok(is_here.then_some(id))))
    }

    fn cancel_prepare(&self, task: TaskId) -> RuntimeFuture<'_, ()> {
        // The container's lock makes this wait for a creation in progress.
        Box::pin(async move { self.0.remove(&lifecycle::id_of(task)).await })
    }

    fn probe_until_healthy<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()> {
        let watched = self.0.health_watches().get(id).cloned();
        Box::pin(async move {
            let (health, early) =
                watched.ok_or_else(|| RuntimeError::State { id: id.clone(), why: "has no health check" })?;
            for probes in (0..).take_while(|_| *health.borrow() != Health::Healthy) {
                early.notify_one();
                tokio::time::sleep(crate::health::early_pause(probes)).await;
            }
            Ok(())
        })
    }

    fn health<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, watch::Receiver<Health>> {
        Box::pin(async move {
            if let Some((watched, _)) = self.0.health_watches().get(id) {
                return Ok(watched.clone());
            }
            let (directory, record) = self.0.record(id)?;
            Ok(watch::channel(self.0.status(&directory, record)?.health).1)
        })
    }

    fn probes<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Probes> {
        let kept = state_dir::read_if_valid(&lifecycle::probes_file(&self.0.directory(id)));
        Box::pin(std::future::ready(Ok(kept.unwrap_or_default())))
    }

    fn details<'a>(&'a self, id: &'a ContainerId, assigned: ContainerSpec) -> RuntimeFuture<'a, Details> {
        let (directory, volumes) = (self.0.directory(id), self.0.volumes.clone());
        Box::pin(blocking(move || Ok(details::read(&directory, &volumes, assigned))))
    }

    fn logs<'a>(&'a self, id: &'a ContainerId, query: LogQuery) -> RuntimeFuture<'a, LogStream> {
        Box::pin(async move {
            let (directory, _) = self.0.record(id)?;
            self.0.log_readers.open(directory, query).await
        })
    }

    fn stats<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Stats> {
        Box::pin(async move {
            let (directory, _) = self.0.record(id)?;
            let Phase::Is(State::Running { pid, .. }) = directory.phase()? else {
                return Err(RuntimeError::State { id: id.clone(), why: "is not running" });
            };
            let (group, inner) = (self.0.group(id), Arc::clone(&self.0));
            blocking(move || Ok(Stats { links: cgroup::links(pid), ..inner.hierarchies.stats(&group) })).await
        })
    }

    fn exec<'a>(&'a self, id: &'a ContainerId, exec: Exec) -> RuntimeFuture<'a, ExecSession> {
        Box::pin(async move {
            let (directory, _) = self.0.record(id)?;
            let Phase::Is(State::Running { .. }) = directory.phase()? else {
                return Err(RuntimeError::State { id: id.clone(), why: "is not running" });
            };
            self.0.exec(id, &exec)?.start(exec.stdin, exec.tty).await
        })
    }

    fn attach<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Attached> {
        Box::pin(self.0.attach(id))
    }

    fn resize<'a>(&'a self, id: &'a ContainerId, size: Size) -> RuntimeFuture<'a, ()> {
        Box::pin(self.0.resize(id, size))
    }

    fn read_files<'a>(&'a self, id: &'a ContainerId, path: &'a Path) -> RuntimeFuture<'a, (PathStat, FileStream)> {
        Box::pin(self.0.read_files(id, path))
    }

    fn write_files<'a>(
        &'a self,
        id: &'a ContainerId,
        path: &'a Path,
        archive: FileStream,
        as_user: bool,
    ) -> RuntimeFuture<'a, ()> {
        Box::pin(self.0.write_files(id, path, archive, as_user))
    }

    fn images(&self) -> RuntimeFuture<'_, Vec<ImageSummary>> {
        Box::pin(async move {
            let (images, lease) = (self.0.images.clone(), self.0.images.lease().await);
            blocking(move || Ok(images.list(&lease)?)).await
        })
    }

    fn pull<'a>(&'a self, reference: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let lease = self.0.images.lease().await;
            self.0.images.pull(&lease, reference, credentials).await?;
            Ok(())
        })
    }

    fn fetch_pushed<'a>(&'a self, reference: &'a str, source: &'a dyn BlobSource) -> RuntimeFuture<'a, String> {
        Box::pin(async move { Ok(self.0.images.fetch(reference, source).await.map(|()| reference.to_owned())?) })
    }

    fn load<'a>(&'a self, archive: &'a Path) -> RuntimeFuture<'a, Vec<String>> {
        Box::pin(async move { Ok(self.0.images.import(archive, None).await?) })
    }

    fn tag<'a>(&'a self, reference: &'a str, name: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move { Ok(self.0.images.tag(reference, name).await?) })
    }

    fn adopt_image<'a>(
        &'a self,
        reference: &'a str,
        name: &'a str,
        pulled: Option<mesh_images::Digest>,
    ) -> RuntimeFuture<'a, ()> {
        Box::pin(async move { Ok(self.0.images.adopt(reference, name, pulled).await?) })
    }

    fn remove_image<'a>(&'a self, reference: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move { Ok(self.0.images.remove(reference).await?) })
    }

    fn image_details<'a>(&'a self, reference: &'a str) -> RuntimeFuture<'a, ImageDetails> {
        Box::pin(async move { Ok(self.0.images.details(reference).await?) })
    }

    fn save(&self, images: std::collections::BTreeSet<Export>) -> RuntimeFuture<'_, FileStream> {
        Box::pin(async move { Ok(self.0.images.export(images).await?) })
    }

    fn registry_options(&self) -> Option<&RegistryOptions> {
        Some(&self.0.options.images.registries)
    }

    fn describe<'a>(&'a self, reference: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, Described> {
        Box::pin(async move { Ok(self.0.images.describe(reference, credentials).await?) })
    }

    fn login<'a>(&'a self, registry: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, Option<String>> {
        Box::pin(async move { Ok(self.0.images.login(registry, credentials).await?) })
    }

    fn fetch_image<'a>(&'a self, container: &'a Container) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let (images, lease) = (&self.0.images, self.0.images.lease().await);
            let image = images.ensure(&lease, &container.spec.image, &container.credentials).await?;
            Ok(images.unpack(&lease, &image).await.map(drop)?)
        })
    }

    fn volumes(&self) -> RuntimeFuture<'_, Vec<Volume>> {
        let inner = Arc::clone(&self.0);
        Box::pin(blocking(move || inner.volumes.list(&inner.directories()?)))
    }

    fn find_volume<'a>(&'a self, name: &'a str) -> RuntimeFuture<'a, Option<(PathBuf, VolumeSpec)>> {
        let (volumes, name) = (self.0.volumes.clone(), name.to_owned());
        Box::pin(blocking(move || volumes.find(&name)))
    }

    fn volume_usage(&self) -> RuntimeFuture<'_, Vec<VolumeUsage>> {
        Box::pin(self.0.volume_usage())
    }

    fn container_sizes<'a>(&'a self, ids: &'a [ContainerId]) -> RuntimeFuture<'a, Vec<u64>> {
        Box::pin(self.0.container_sizes(ids))
    }

    fn log_usage(&self) -> Option<LogUsage> {
        Some(*self.0.log_usage.borrow())
    }

    fn make_volume<'a>(&'a self, name: &'a str, spec: VolumeSpec) -> RuntimeFuture<'a, ()> {
        let (volumes, name) = (self.0.volumes.clone(), name.to_owned());
        Box::pin(blocking(move || volumes.make(&name, &spec)))
    }

    fn remove_volume<'a>(&'a self, name: &'a str) -> RuntimeFuture<'a, u64> {
        let (inner, name) = (Arc::clone(&self.0), name.to_owned());
        Box::pin(blocking(move || inner.volumes.discard(&name, &inner.directories()?)))
    }

    fn leave(&self) -> RuntimeFuture<'_, ()> {
        Box::pin(async move {
            let mut left = Ok(());
            for directory in self.0.directories()? {
                // After a failure, still remove the other containers.
                left = left.and(self.0.remove(&directory.id()).await);
            }
            left?;
            self.0.hierarchies.remove_empty(&self.0.options.cgroup_parent);
            // The directory may be shared, so it is removed only if empty.
            let _ = fs::remove_dir(&self.0.options.state);
            Ok(())
        })
    }

    fn collect_images(&self) -> RuntimeFuture<'_, Vec<String>> {
        Box::pin(async move { Ok(self.0.images.collect().await?) })
    }
}
