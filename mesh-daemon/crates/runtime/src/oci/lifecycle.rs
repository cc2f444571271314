//! The container lifecycle: create, stop, remove and adopt. The daemon may crash at any step; an incomplete container
//! has no record and is cleaned up at the next start.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_base::report::chain;
use mesh_images::pull_policy::PullPolicy;
use mesh_images::{Digest, Image};
use mesh_model::id::TaskId;
use mesh_model::signal;
use nix::sys::stat::Mode;
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::sync::watch;

use super::bundle::{self, HostFeatures, SpecInputs};
use super::cgroup::Hierarchies;
use super::exec_files::make_private;
use super::inheritance::{Heir, Inherited};
use super::leftovers::KILL_TIMEOUT;
use super::logs::Limits;
use super::lsm::Contexts;
use super::runtime_cli::{is_not_running, knows_recursive_read_only};
use super::shim::ShimConfig;
use super::state_dir::{self, Phase, Record, StateDir};
use super::volumes::Mounted;
use super::{Inner, blocking, details, devices, docker_layout, exec, init, mounting, rootfs};
use crate::health::{self, Check};
use crate::stop_signal::Unhandled;
use crate::{Container, ContainerId, Exec, Exit, Health, Probe, RuntimeError, SecurityLabels, State};

/// Fallback interval for checking a shim whose exit the FIFO did not signal.
const SHIM_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between attempts to end a lost container.
const END_BACKOFF: Duration = Duration::from_secs(2);

/// Detects the host's features.
pub(super) fn host(hierarchies: &Hierarchies, version: &str, cgroup_parent: &str) -> HostFeatures {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bounding = status.lines().find_map(|line| line.strip_prefix("CapBnd:")).unwrap_or_default();
    HostFeatures {
        unified: hierarchies.is_unified(),
        masked_paths: rootfs::thermal_throttle_paths(),
        counts_swap: hierarchies.counts_swap(),
        // runc and youki name the library they are built with, crun the feature.
        filters_calls: version.contains("libseccomp") || version.contains("+SECCOMP"),
        kernel: fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default(),
        capabilities: bundle::capabilities_of(u64::from_str_radix(bounding.trim(), 16).unwrap_or_default()),
        cgroup_parent: cgroup_parent.to_owned(),
    }
}

/// The file that preserves a container's health across daemon restarts.
pub(super) fn health_file(directory: &StateDir) -> PathBuf {
    directory.path.join("health.json")
}

/// The file with the container's health log.
pub(super) fn probes_file(directory: &StateDir) -> PathBuf {
    directory.path.join("probes.json")
}

/// Derives a container id deterministically from the task id.
pub(super) fn id_of(task: TaskId) -> ContainerId {
    ContainerId(Digest::of(format!("task {task}").as_bytes()).hex().to_owned())
}

impl Inner {
    pub(super) async fn prepare(self: &Arc<Self>, container: &Container) -> Result<ContainerId, RuntimeError> {
        let id = id_of(container.task);
        if state_dir::read::<Record>(&self.directory(&id).record()).is_err() {
            // With an unreadable record the container cannot be managed, although it may be running: recreate it.
            self.remove(&id).await?;
        }
        let guard = self.locker.lock(&id.0).await;
        let directory = self.directory(&id);
        if directory.record().exists() {
            if directory.phase()? == Phase::Is(State::Created)
                && !directory.shim().exists()
                && !self.pending_files.contains(&id)
            {
                // An earlier daemon has prepared it, perhaps before a reboot.
                self.rebuild(guard, &id, container).await?;
            }
            return Ok(id);
        }
        if container.pull == PullPolicy::Newer {
            self.images.refresh(&container.spec.image, &container.credentials).await;
        }
        let lease = self.images.lease().await;
        let image = self.images.ensure(&lease, &container.spec.image, &container.credentials).await?;
        self.images.unpack(&lease, &image).await?;
        // A removal of the predecessor would take its volumes along until the record names them.
        let predecessor_guard = match container.predecessor {
            Some(task) => Some(self.locker.lock(id_of(task).0).await),
            None => None,
        };
        let (inner, container, of) = (self.clone(), container.clone(), id.clone());
        let make = move || {
            // Hold the locks and the lease until the work is done, even if the caller is cancelled.
            let _needed = (guard, predecessor_guard, lease);
            let mut mounted = Mounted::default();
            let made =
                rootfs::remove(&directory).and_then(|()| inner.make(&directory, &of, &container, &image, &mut mounted));
            made.inspect_err(|_| {
                // Report the original error; leftovers are removed at the next start.
                inner.volumes.remove_anonymous(&mounted.fresh);
                let _ = rootfs::remove(&directory);
            })
        };
        blocking(make).await?;
        Ok(id)
    }

    /// Mounts the root and writes the bundle and the record. Keeps what an existing container has written.
    pub(super) fn make(
        &self,
        directory: &StateDir,
        id: &ContainerId,
        container: &Container,
        image: &Image,
        mounted: &mut Mounted,
    ) -> Result<(), RuntimeError> {
        let spec = &container.spec;
        check(container, &self.version)?;
        let devices = devices::of(&spec.extensions)?;
        make_private(&directory.path)?;
        let find_init = || init::find_init().map_or_else(|| init::write(&directory.path), Ok);
        let init = spec.init.unwrap_or(false).then(find_init).transpose()?;
        let contexts = self.selinux_contexts(directory, container)?;
        let (process, mount) = contexts.clone().map(|of| (of.process, of.file)).unwrap_or_default();
        let profile = self.apparmor.as_ref().and_then(|apparmor| apparmor.profile(&spec.privileges));
        let security = SecurityLabels { apparmor: profile.unwrap_or_default().to_owned(), process, mount };
        if !rootfs::is_mounted(directory) {
            rootfs::mount_root(directory, &self.images, image, &security.mount)?;
        }
        let accounts = rootfs::accounts(directory)?;
        let hostname = bundle::hostname(&id.0, container);
        let (files, mut binds) = rootfs::files(directory, container, &hostname, &accounts, &security.mount)?;
        let inherited = self.inherited_volumes(directory, container, image)?;
        self.volumes.prepare(directory, container, &image.config, &inherited, mounted)?;
        contexts.map_or(Ok(()), |contexts| contexts.relabel(&mounted.to_label))?;
        // User mounts override generated files at the same target.
        binds.retain(|bind| mounted.binds.iter().all(|other| other.target != bind.target));
        binds.extend(mounted.binds.iter().cloned());
        let parts = SpecInputs {
            id: &id.0,
            container,
            image: &image.config,
            accounts: &accounts,
            binds: &binds,
            devices: &devices,
            init: init.as_deref(),
            host: &self.host,
            security: &security,
        };
        state_dir::write(&directory.configuration(), &bundle::configuration(&parts)?)?;
        if !directory.alive().exists() {
            nix::unistd::mkfifo(&directory.alive(), Mode::from_bits_truncate(0o600))
                .map_err(|errno| RuntimeError::file("create", &directory.alive())(errno.into()))?;
        }
        let check = Check::of(spec.healthcheck.as_ref(), image.config.healthcheck.as_ref());
        let signals = [spec.stop_signal.as_str(), image.config.stop_signal.as_deref().unwrap_or_default(), "SIGTERM"];
        let config = self.shim_config(id, container)?;
        state_dir::write(&directory.path.join("order.json"), &config)?;
        directory.reserve_exit()?;
        details::write(directory, spec, &image.config)?;
        docker_layout::link(directory);
        let record = Record {
            id: id.clone(),
            task: container.task,
            name: container.name.clone(),
            labels: details::labels(container, &image.config),
            image: spec.image.clone(),
            image_id: image.id.clone(),
            manifest: image.manifest.clone(),
            command: bundle::command(spec, &image.config)?,
            ports: image.config.exposed_ports.iter().flat_map(|ports| ports.keys().cloned()).collect(),
            tty: spec.tty,
            created: state_dir::read_if_valid::<Record>(&directory.record()).map_or_else(self.clock, |old| old.created),
            stop_signal: signals.into_iter().find(|name| signal::parse(name).is_ok()).unwrap_or_default().to_owned(),
            grace_ms: u64::try_from(spec.stop_grace().as_millis()).unwrap_or(u64::MAX),
            check,
            netns: container.netns.clone(),
            volumes: mounted.anonymous.clone(),
            mounted: mounted.volumes.clone(),
        };
        state_dir::write(&directory.record(), &record)?;
        self.pending_files.insert(id, files);
        Ok(())
    }

    fn inherited_volumes(
        &self,
        directory: &StateDir,
        container: &Container,
        image: &Image,
    ) -> Result<Inherited, RuntimeError> {
        if let Some(record) = state_dir::read::<Record>(&directory.record())? {
            return Inherited::kept_by(directory, &record);
        }
        let Some(predecessor) = container.predecessor else { return Ok(Inherited::default()) };
        let named = container.spec.mounts.iter().filter(|mount| mount.is_passed_on() && !mount.read_only);
        let named = named.map(|mount| self.volumes.resolve(&mount.source, mount)).collect::<Result<_, _>>()?;
        let heir = Heir { directory, image: &image.id, named };
        Inherited::from_predecessor(&self.directory(&id_of(predecessor)), heir)
    }

    fn selinux_contexts(&self, directory: &StateDir, container: &Container) -> Result<Option<Contexts>, RuntimeError> {
        let wanted = container.spec.privileges.selinux.as_ref();
        // As in Docker, so that a service can run on nodes with and without SELinux.
        if self.selinux.is_none() && wanted.is_some_and(|context| !context.disable) {
            tracing::warn!(
                container = container.name,
                "ignoring the SELinux context: SELinux is disabled on this node"
            );
        }
        self.selinux.as_ref().map_or(Ok(None), |selinux| selinux.allocate(directory, wanted))
    }

    fn shim_config(&self, id: &ContainerId, container: &Container) -> Result<ShimConfig, RuntimeError> {
        Ok(ShimConfig {
            program: self.control.program.clone(),
            state: self.control.state.clone(),
            id: id.0.clone(),
            group: format!("{}/{id}", self.host.cgroup_parent),
            tty: container.spec.tty,
            stdin: container.spec.open_stdin,
            stdin_once: container.spec.stdin_once,
            log: Limits::of(container.log.as_ref())?,
        })
    }

    /// Waits until the container's processes and mounts are gone.
    pub(super) async fn wait(self: &Arc<Self>, id: &ContainerId) -> Result<Exit, RuntimeError> {
        let directory = self.directory(id);
        loop {
            let phase = directory.phase()?;
            // Check after reading the phase: a removal deletes the record first, and the other files are then meaningless.
            if !directory.record().exists() {
                return self.removed.exit_of(id);
            }
            match phase {
                Phase::Is(State::Exited(exit)) => return Ok(exit),
                Phase::Is(State::Created | State::Running { .. }) => wait_for_shim(&directory).await?,
                Phase::Lost => {
                    // No limit: a caller would take an error for the end. Those that cannot wait have a timeout.
                    if let Err(error) = self.end_lost(&directory).await {
                        tracing::warn!(container = %id, error = chain(&error), "failed to end the container");
                        tokio::time::sleep(END_BACKOFF).await;
                    }
                }
            }
        }
    }

    /// Ends a container if it has not run. The caller holds the container's lock.
    async fn end_if_created(self: &Arc<Self>, directory: &StateDir) -> Result<(), RuntimeError> {
        if directory.phase()? != Phase::Is(State::Created) {
            return Ok(());
        }
        self.cancel_start(directory, &Exit::unstarted((self.clock)())).await
    }

    pub(super) async fn shutdown(
        self: &Arc<Self>,
        id: &ContainerId,
        grace: Option<Duration>,
    ) -> Result<Exit, RuntimeError> {
        let (directory, record) = self.record(id)?;
        if directory.phase()? == Phase::Is(State::Created) {
            let _guard = self.locker.lock(&id.0).await;
            self.end_if_created(&directory).await?;
        }
        let phase = directory.phase()?;
        if let Phase::Is(State::Exited(exit)) = phase {
            return Ok(exit);
        }
        let unhandled = if let Phase::Is(State::Running { pid, since }) = phase {
            Unhandled::find(pid, since, &record.stop_signal)
        } else {
            Unhandled::default()
        };
        let asked = match self.control.kill(id, &record.stop_signal).await {
            Err(RuntimeError::Refused { reason, .. }) if !is_not_running(&reason) => {
                tracing::warn!(container = %record.name, signal = record.stop_signal, reason, "failed to send the stop signal");
                false
            }
            Err(RuntimeError::Refused { .. }) | Ok(()) => true,
            Err(other) => return Err(other),
        };
        let own = || Duration::from_millis(record.grace_ms);
        let grace = if asked { grace.unwrap_or_else(own) } else { Duration::ZERO };
        let end = unhandled.repeat_until(self.wait(id), || self.control.kill(id, &record.stop_signal));
        if let Ok(exit) = tokio::time::timeout(grace, end).await {
            return exit;
        }
        match self.control.kill(id, "SIGKILL").await {
            Err(RuntimeError::Refused { reason, .. }) if is_not_running(&reason) => {}
            other => other?,
        }
        match tokio::time::timeout(KILL_TIMEOUT, self.wait(id)).await {
            Ok(exit) => exit,
            // The unmount takes as long as the disk needs to write what is cached.
            Err(_) if directory.recorded_exit()?.is_some() => self.wait(id).await,
            Err(_) => Err(RuntimeError::Timeout { act: "kill", id: id.clone(), seconds: KILL_TIMEOUT.as_secs() }),
        }
    }

    pub(super) async fn remove(self: &Arc<Self>, id: &ContainerId) -> Result<(), RuntimeError> {
        let _guard = self.locker.lock(&id.0).await;
        let directory = self.directory(id);
        let mut own_volumes = match state_dir::read::<Record>(&directory.record()) {
            Ok(Some(record)) if self.released.take(id, &record.labels) => record.volumes,
            Ok(Some(_)) => Vec::new(),
            Ok(None) => return Ok(()),
            // A corrupt record must not prevent the removal.
            Err(RuntimeError::Stored(_)) => Vec::new(),
            Err(other) => return Err(other),
        };
        if directory.shim().exists() {
            self.end_if_created(&directory).await?;
        }
        if !matches!(directory.phase()?, Phase::Is(State::Created | State::Exited(_))) {
            self.control.delete(id).await?;
            // Wait for the shim to record the exit.
            let late = |_| RuntimeError::Timeout { act: "remove", id: id.clone(), seconds: KILL_TIMEOUT.as_secs() };
            tokio::time::timeout(KILL_TIMEOUT, self.wait(id)).await.map_err(late)??;
        }
        self.control.delete(id).await?;
        if let Phase::Is(State::Exited(exit)) = directory.phase()? {
            self.removed.add(id, exit);
        }
        self.health_watches().remove(id);
        self.close_attach_socket(id);
        self.pending_files.take(id);
        let (inner, id) = (Arc::clone(self), id.clone());
        blocking(move || {
            let may_share = own_volumes.iter().any(|name| inner.volumes.may_be_shared(name));
            let _in_turn = may_share.then(|| inner.volumes.releasing.lock());
            if may_share {
                let mut shared = inner.volumes.list(&inner.directories()?)?;
                shared.retain(|volume| volume.containers.iter().any(|user| *user != id));
                own_volumes.retain(|name| shared.iter().all(|volume| volume.name != *name));
            }
            inner.volumes.remove_anonymous(&own_volumes);
            let _unsaved = inner.save_volume_use(&directory);
            // Delete the record first, so that leftovers of a crash are cleaned up at the next start.
            let path = directory.record();
            fs::remove_file(&path).map_err(RuntimeError::file("remove", &path))?;
            directory.wake_waiters();
            rootfs::remove(&directory)
        })
        .await
    }

    /// Adopts the containers of an earlier daemon. A failure is logged and leaves that container in place, without affecting
    /// the others.
    pub(super) async fn adopt(self: &Arc<Self>) -> Result<(), RuntimeError> {
        for directory in self.directories()? {
            let id = directory.id();
            // An unmount can block. Whoever waits for the container continues with it.
            let late = RuntimeError::Timeout { act: "unmount", id: id.clone(), seconds: KILL_TIMEOUT.as_secs() };
            if let Err(error) = tokio::time::timeout(KILL_TIMEOUT, self.adopt_one(directory)).await.unwrap_or(Err(late))
            {
                tracing::error!(container = %id, error = chain(&error), "failed to adopt the container");
            }
        }
        let volumes = self.volumes.root.clone();
        let release = tokio::task::spawn_blocking(move || mounting::release_unused(&volumes));
        if tokio::time::timeout(KILL_TIMEOUT, release).await.is_err() {
            tracing::warn!("unmounting unused volumes continues in the background");
        }
        Ok(())
    }

    /// Cleans up an incomplete container, ends a lost one, or resumes the health checks of a running one.
    async fn adopt_one(self: &Arc<Self>, directory: StateDir) -> Result<(), RuntimeError> {
        if !directory.record().try_exists().map_err(RuntimeError::file("find", &directory.record()))? {
            self.control.delete(&directory.id()).await?;
            return blocking(move || rootfs::remove(&directory)).await;
        }
        match directory.phase()? {
            Phase::Is(State::Running { since, .. }) => {
                let age = Duration::try_from((self.clock)().duration_since(since)).unwrap_or_default();
                self.watch_health(&directory, &self.record(&directory.id())?.1, age);
            }
            Phase::Lost => self.end_lost(&directory).await?,
            // The earlier daemon died at the beginning of a start, or was of a version that mounted at the creation.
            Phase::Is(State::Created) if directory.has_mounts() && !directory.shim().exists() => {
                blocking(move || mounting::release(&directory)).await?;
            }
            Phase::Is(State::Created | State::Exited(_)) => {}
        }
        Ok(())
    }

    pub(super) fn watch_health(self: &Arc<Self>, directory: &StateDir, record: &Record, age: Duration) {
        let Some(check) = record.check.clone() else { return };
        let (health_file, probes_file) = (health_file(directory), probes_file(directory));
        let (sender, receiver) = watch::channel(state_dir::read_if_valid(&health_file).unwrap_or(Health::Starting));
        let (log, mut probes) = watch::channel(state_dir::read_if_valid(&probes_file).unwrap_or_default());
        let early = Arc::default();
        self.health_watches().insert(record.id.clone(), (receiver.clone(), Arc::clone(&early)));
        // A weak reference, so that dropping the runtime aborts its tasks.
        let (weak, directory, id) = (Arc::downgrade(self), directory.clone(), record.id.clone());
        let ends = directory.clone();
        let command = Exec { command: check.command.clone(), ..Exec::default() };
        let (limit, clock) = (check.timeout, self.clock);
        let probe = move || {
            let (weak, id, command, directory) = (weak.clone(), id.clone(), command.clone(), directory.clone());
            async move {
                let begun = clock();
                let probed = exec::probe(&weak, &id, &command, limit).await.map_err(|error| chain(&error));
                if !matches!(probed, Ok((0, _))) && has_exited(&directory) {
                    // The exit has failed the probe. The shim may take long to unmount before it reports that.
                    std::future::pending::<()>().await;
                }
                let probe = |code, output| Probe { begun, ended: clock(), code, output };
                probed.map(|(code, output)| probe(code, output)).map_err(|why| probe(health::NOT_ENDED, why))
            }
        };
        let keep = async move {
            let mut has_failed = false;
            // The status is published before the log, so it is current here.
            while probes.changed().await.is_ok() {
                let kept = state_dir::write_volatile(&probes_file, &*probes.borrow_and_update());
                let kept = kept.and(state_dir::write_volatile(&health_file, &*receiver.borrow()));
                if let (false, Err(error)) = (std::mem::replace(&mut has_failed, kept.is_err()), kept) {
                    tracing::warn!(error = chain(&error), "failed to save the container's health");
                }
            }
        };
        self.spawn(async move {
            tokio::select! {
                () = health::watch(check, age, sender, log, &early, probe) => {}
                () = keep => {}
                _ = wait_for_shim(&ends) => {}
            }
        });
    }
}

/// Whether a container's first process has exited, or is so far that the kernel kills the others.
fn has_exited(directory: &StateDir) -> bool {
    match directory.phase() {
        // An exiting thread gives up its root early.
        Ok(Phase::Is(State::Running { pid, .. })) => match fs::read_dir(format!("/proc/{pid}/task")) {
            Ok(threads) => threads.flatten().all(|thread| !thread.path().join("root").try_exists().unwrap_or(true)),
            Err(error) => error.kind() == ErrorKind::NotFound,
        },
        Ok(Phase::Is(State::Exited(_))) => true,
        _ => false,
    }
}

/// Waits until a container's shim exits, even if it has not been spawned yet.
async fn wait_for_shim(directory: &StateDir) -> Result<(), RuntimeError> {
    let alive = directory.alive();
    let mut fifo = match pipe::OpenOptions::new().open_receiver(&alive) {
        // The container has just been removed.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        other => other.map_err(RuntimeError::file("open", &alive))?,
    };
    let mut nothing = [0; 1];
    // Check the phase after opening the FIFO, which would not signal an earlier exit. Recheck periodically: a killed process
    // closes its files in any order, so its lock may briefly outlive its FIFO.
    while let Phase::Is(State::Created | State::Running { .. }) = directory.phase()?
        && directory.record().exists()
    {
        if let Ok(read) = tokio::time::timeout(SHIM_POLL_INTERVAL, fifo.read(&mut nothing)).await {
            return read.map(drop).map_err(RuntimeError::file("read", &alive));
        }
    }
    Ok(())
}

/// Rejects settings that would otherwise be silently ignored.
fn check(container: &Container, version: &str) -> Result<(), RuntimeError> {
    Limits::of(container.log.as_ref())?;
    let mut binds = container.spec.mounts.iter().filter_map(|mount| mount.bind.as_ref());
    if binds.any(|bind| bind.read_only_force_recursive) && !knows_recursive_read_only(version) {
        let why = "the OCI runtime of this node is too old: install runc 1.1 or crun 1.4";
        return Err(RuntimeError::spec("Mounts.BindOptions.ReadOnlyForceRecursive", why));
    }
    super::bundle::check_isolation(&container.spec)
}
