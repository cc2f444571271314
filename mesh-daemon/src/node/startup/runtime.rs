//! Selects and opens the container runtime.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use jiff::Timestamp;

use crate::images::RegistryOptions;
use crate::node::error::NodeError;
use crate::report::chain;
use crate::runtime::docker::DockerRuntime;
use crate::runtime::oci::{OciOptions, OciRuntime, SelinuxLabelling};
use crate::runtime::{ApiSocket, MountedSocket, Runtime, State, Status};

/// The note of [`claim`] for the embedded runtime. That for an engine is its address.
const OCI: &str = "oci";

/// Who runs containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum RuntimeKind {
    /// Run containers directly with an OCI runtime.
    #[default]
    Oci,
    /// Run containers through a Docker Engine.
    Docker,
}

/// Runtime settings.
#[derive(Debug, Clone, Default)]
pub struct RuntimeChoice {
    /// The kind of runtime.
    pub kind: RuntimeKind,
    /// The engine, as `unix://PATH`.
    pub docker_host: String,
    /// The OCI runtime's program. None: runc, crun or youki, the first that is installed.
    pub program: Option<PathBuf>,
    /// The OCI runtime's state directory.
    pub state: Option<PathBuf>,
    /// Total image size in bytes above which unused images are removed. None: the default.
    pub image_limit: Option<u64>,
    /// Free space in bytes below which unused images are removed. None: the default.
    pub image_min_free: Option<u64>,
    /// The limit for the logs of all containers, in bytes. None: the default.
    pub log_limit: Option<u64>,
    /// The parent cgroup of all containers. None: the default.
    pub cgroup_parent: Option<String>,
    /// How the embedded runtime reaches registries.
    pub registries: RegistryOptions,
    /// Whether the embedded runtime gives containers SELinux labels.
    pub selinux: SelinuxLabelling,
    /// Whose socket a container gets when it mounts Docker's.
    pub mounted_socket: MountedSocket,
}

/// An open runtime.
pub(crate) struct Opened {
    pub(crate) runtime: Arc<Runtime>,
    /// The Docker Engine's socket, if that is the runtime.
    pub(crate) engine: Option<PathBuf>,
}

/// Refuses a change of the runtime while the former runs tasks: their successors would write beside them. `note` names the runtime
/// that was last in use, and need not outlive a reboot.
pub(crate) async fn claim(
    note: &Path,
    root: &Path,
    api: &Path,
    choice: &RuntimeChoice,
    clock: fn() -> Timestamp,
) -> Result<(), NodeError> {
    let chosen = if choice.kind == RuntimeKind::Oci { OCI } else { &choice.docker_host };
    if let Some(former) = tokio::fs::read_to_string(note).await.ok().filter(|former| former != chosen) {
        let kind = if former == OCI { RuntimeKind::Oci } else { RuntimeKind::Docker };
        let before = RuntimeChoice { kind, docker_host: former.clone(), ..choice.clone() };
        let is_running = |status: &Status| status.task.is_some() && matches!(status.state, State::Running { .. });
        let runs_tasks = async {
            Ok::<_, NodeError>(open(root, api, &before, clock).await?.runtime.list().await?.iter().any(is_running))
        };
        // Another name of the same engine changes nothing.
        if socket_of(&former).is_none_or(|socket| Some(socket) != socket_of(chosen)) {
            match runs_tasks.await {
                Ok(false) => {}
                Ok(true) => return Err(NodeError::RuntimeInUse(former)),
                // Containers outlive their engine.
                Err(error) => {
                    return Err(NodeError::RuntimeSilent { former, note: note.to_owned(), source: Box::new(error) });
                }
            }
        }
    }
    if let Err(error) = tokio::fs::write(note, chosen).await {
        tracing::warn!(error = chain(&error), "runtime: failed to write {}", note.display());
    }
    Ok(())
}

fn socket_of(docker_host: &str) -> Option<PathBuf> {
    Path::new(docker_host.strip_prefix("unix://")?).canonicalize().ok()
}

/// Opens the configured runtime.
pub(crate) async fn open(
    root: &Path,
    api: &Path,
    choice: &RuntimeChoice,
    clock: fn() -> Timestamp,
) -> Result<Opened, NodeError> {
    let api = ApiSocket { path: api.to_owned(), mounted: choice.mounted_socket };
    match choice.kind {
        RuntimeKind::Oci => {
            let mut options = OciOptions::new(root.join("containers"));
            options.api = Some(api);
            options.selinux = choice.selinux;
            options.program.clone_from(&choice.program);
            options.images.registries.clone_from(&choice.registries);
            options.images.min_free = choice.image_min_free;
            options.log_limit = choice.log_limit;
            if let Some(limit) = choice.image_limit {
                options.images.limit = limit;
            }
            if let Some(parent) = &choice.cgroup_parent {
                options.cgroup_parent.clone_from(parent);
            }
            if let Some(state) = &choice.state {
                options.state.clone_from(state);
            }
            let driver = OciRuntime::open(options, clock).await?;
            Ok(Opened { runtime: Arc::new(Runtime::new(Arc::new(driver))), engine: None })
        }
        RuntimeKind::Docker => {
            if !choice.registries.mirrors.is_empty() {
                tracing::warn!("runtime: ignoring --registry-mirror: the engine pulls images, so set it there");
            }
            if choice.cgroup_parent.is_some() {
                tracing::warn!("runtime: ignoring --cgroup-parent: the engine makes the cgroups, so set it there");
            }
            let host = &choice.docker_host;
            let socket = host.strip_prefix("unix://").ok_or_else(|| NodeError::DockerHost(host.clone()))?;
            let socket = PathBuf::from(socket);
            let driver = DockerRuntime::open(&socket, &root.join("containers")).await?.with_api(api);
            Ok(Opened { runtime: Arc::new(Runtime::new(Arc::new(driver))), engine: Some(socket) })
        }
    }
}

/// Runtime details for `docker info`.
pub(crate) fn facts(runtime: &Runtime, root: &Path) -> crate::api::RuntimeFacts {
    let description = runtime.description();
    crate::api::RuntimeFacts {
        name: description.name.to_owned(),
        version: description.engine,
        storage_driver: "overlay2".to_owned(),
        root: root.join("containers").display().to_string(),
        cgroup_driver: "cgroupfs".to_owned(),
        // Only cgroup v2 has this file at its root (kernel, cgroup-v2.rst).
        cgroup_version: if Path::new("/sys/fs/cgroup/cgroup.controllers").exists() { "2" } else { "1" }.to_owned(),
        log_driver: "json-file".to_owned(),
        security_options: description.security,
        warnings: description.lacks,
    }
}

/// The system time, for the runtime's timestamps.
#[expect(clippy::disallowed_methods, reason = "the one clock of the process, which it hands to its parts")]
pub(crate) fn now() -> Timestamp {
    Timestamp::try_from(SystemTime::now()).unwrap_or(Timestamp::UNIX_EPOCH)
}
