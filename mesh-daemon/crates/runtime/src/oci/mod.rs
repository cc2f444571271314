//! The embedded runtime: runs containers through an OCI runtime's command line, without an engine.
//!
//! Each container is a directory: `state_dir` defines its files, `rootfs` and `mounting` its mounts, `bundle` its `config.json`. A
//! [`shim`] supervises it and outlives the daemon. Networking is up to the caller: a container joins an existing namespace.

mod archives;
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
mod driver;
mod exec;
mod exec_files;
mod exit_cache;
mod file_cache;
pub mod freezer;
#[cfg(test)]
mod fuzz;
mod gates;
mod inheritance;
mod init;
mod leftovers;
mod lifecycle;
mod listing;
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
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use jiff::Timestamp;
use mesh_base::locker::Locker;
use mesh_base::report::chain;
use mesh_images::unpacker::Unpacker;
use mesh_images::{ImageOptions, ImageStore, InUse};
use mesh_model::meta::Labels;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::attach::AttachSockets;
pub(super) use self::cgroup::Hierarchies;
use self::exit_cache::ExitCache;
pub(super) use self::init::find_init;
use self::logs::{KeptLogs, LogReaders};
pub use self::lsm::SelinuxLabelling;
use self::lsm::{AppArmor, Selinux};
pub use self::options::OciOptions;
pub(super) use self::rootfs::open_below;
use self::runtime_cli::RuntimeCli;
use self::state_dir::{Record, StateDir};
use self::volumes::Volumes;
use super::anonymous_volumes::ReleasedVolumes;
use super::secret_files::PendingFiles;
use super::{ContainerId, Exit, Health, LogUsage, RuntimeError, State, Status};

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
    gates: gates::Gates,
    archives: archives::Shared,
    attach_sockets: AttachSockets,
    log_readers: LogReaders,
    log_usage: watch::Sender<LogUsage>,
    kept_logs: KeptLogs,
    tree_sizes: tree_size::TreeSizes,
    removed: ExitCache,
    listed: listing::ListedFiles,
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
            gates: gates::Gates::default(),
            archives: archives::Shared::default(),
            attach_sockets: AttachSockets::default(),
            log_readers: LogReaders::default(),
            log_usage: watch::Sender::default(),
            kept_logs: KeptLogs::open(&options.root),
            tree_sizes: tree_size::TreeSizes::default(),
            removed: ExitCache::default(),
            listed: listing::ListedFiles::default(),
            health: Mutex::default(),
            tasks: Mutex::default(),
            execs: AtomicU64::default(),
            clock,
            options,
        }));
        runtime.0.clean_up_archives()?;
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
        Ok(self.status_in(directory.state()?, directory, record))
    }

    fn status_in(&self, state: State, directory: &StateDir, record: Record) -> Status {
        let watched = self.health_watches().get(&record.id).map(|(watched, _)| watched.borrow().clone());
        let health = match (&state, &record.check) {
            (_, None) => Health::None,
            (_, Some(_)) if watched.is_some() => watched.unwrap_or_default(),
            (State::Created, Some(_)) => Health::Starting,
            (State::Running { .. } | State::Exited(_), Some(_)) => {
                state_dir::read_if_valid(&lifecycle::health_file(directory)).unwrap_or(Health::Starting)
            }
        };
        Status {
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
        }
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
