//! The plain data types of the runtime interface.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use jiff::Timestamp;
use mesh_images::Credentials;
use mesh_model::container::{ContainerSpec, DnsConfig, FileTarget, Mount};
use mesh_model::id::TaskId;
use mesh_model::meta::Labels;
use mesh_model::payload::Payload;
use mesh_model::places::Places;
use mesh_model::resources::ResourceRequirements;
use mesh_model::task::LogDriver;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWrite;
use tokio::sync::mpsc;

use super::container_id::ContainerId;
use super::{PullPolicy, RuntimeError};

/// The value of [`Container::netns`] that selects host networking.
pub const NODE_NETNS: &str = "/proc/self/ns/net";

/// A volume of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// The volume name.
    pub name: String,
    /// The data directory on the host.
    pub path: PathBuf,
    /// The creation time.
    pub made: Timestamp,
    /// The containers that use the volume, including exited ones.
    pub containers: Vec<ContainerId>,
    /// Its labels and options.
    pub spec: VolumeSpec,
}

/// The settings of a volume, fixed at its creation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeSpec {
    /// The user's labels.
    pub labels: Labels,
    /// Options of the `local` driver: `type`, `o` and `device`.
    pub options: Labels,
}

impl VolumeSpec {
    /// The label of a volume with a generated name, by which `volume prune` finds it.
    pub const ANONYMOUS: &str = "com.docker.volume.anonymous";
}

/// The effective configuration of a container.
#[derive(Clone, Debug, Default)]
pub struct Details {
    /// The spec, with templates expanded and the image's defaults applied.
    pub spec: ContainerSpec,
    /// The mount points that the image declares.
    pub image_volumes: Vec<String>,
    /// Whether it has an anonymous volume that a [successor](Container::predecessor) can inherit.
    pub has_inheritable_volumes: bool,
    /// The targets of those of them that have files.
    pub anonymous_data: Vec<String>,
    /// The mounts of spec and image, each with its path on the host. Anonymous volumes have their generated names.
    pub mounts: Vec<(Mount, PathBuf)>,
    /// Where it can write files that others may see.
    pub places: Places,
    /// The time of the latest start.
    pub started: Option<Timestamp>,
    /// The container's files on the host.
    pub paths: HostPaths,
    /// What confines it.
    pub security: SecurityLabels,
}

/// The names by which security modules know a container. Each is empty if its module does not confine the container.
#[derive(Clone, Debug, Default)]
pub struct SecurityLabels {
    /// The AppArmor profile.
    pub apparmor: String,
    /// The SELinux context of its processes.
    pub process: String,
    /// The SELinux context of its file systems.
    pub mount: String,
}

/// The files of a container on the host. A path is empty if there is no such file.
#[derive(Clone, Debug, Default)]
pub struct HostPaths {
    /// The mounted root file system.
    pub rootfs: PathBuf,
    /// The writable layer.
    pub upper: PathBuf,
    /// The log file that is being written.
    pub log: PathBuf,
    /// The source of /etc/hosts.
    pub hosts: PathBuf,
    /// The source of /etc/hostname.
    pub hostname: PathBuf,
    /// The source of /etc/resolv.conf.
    pub resolv_conf: PathBuf,
}

/// A container to create, with all templates expanded.
#[derive(Clone, Debug)]
pub struct Container {
    /// The task that the container runs.
    pub task: TaskId,
    /// The container name: `web.1.TASK`.
    pub name: String,
    /// The container spec.
    pub spec: ContainerSpec,
    /// Resource limits and reservations.
    pub resources: ResourceRequirements,
    /// The log driver; None selects rotated files.
    pub log: Option<LogDriver>,
    /// The labels of the spec, plus those that identify the service.
    pub labels: Labels,
    /// Secrets, as files.
    pub secrets: Vec<FileContent>,
    /// Configs, as files.
    pub configs: Vec<FileContent>,
    /// A network namespace that the caller created, or [`NODE_NETNS`]. None gives a new namespace without interfaces.
    pub netns: Option<PathBuf>,
    /// The container's addresses, for /etc/hosts.
    pub addresses: Vec<IpAddr>,
    /// DNS servers. Defaults to the host's.
    pub nameservers: Vec<IpAddr>,
    /// The host's settings for /etc/hosts and /etc/resolv.conf.
    pub host_names: super::HostNames,
    /// Registry credentials for the image.
    pub credentials: Credentials,
    /// When the image is pulled.
    pub pull: PullPolicy,
    /// The task whose anonymous volumes it inherits, if that has a container here. The caller starts it only after that one has
    /// ended. Docker's engine inherits nothing.
    pub predecessor: Option<TaskId>,
}

impl Container {
    /// Whether the container uses host networking.
    pub fn is_on_node(&self) -> bool {
        self.netns.as_deref() == Some(Path::new(NODE_NETNS))
    }

    /// A container with defaults for everything but the spec.
    pub fn new(task: TaskId, name: String, spec: ContainerSpec) -> Self {
        Self {
            task,
            name,
            spec,
            resources: ResourceRequirements::default(),
            log: None,
            labels: Labels::new(),
            secrets: Vec::new(),
            configs: Vec::new(),
            netns: None,
            addresses: Vec::new(),
            nameservers: Vec::new(),
            host_names: super::HostNames::default(),
            credentials: Credentials::Anonymous,
            pull: PullPolicy::Missing,
            predecessor: None,
        }
    }
}

/// A secret or config file.
#[derive(Clone, Debug)]
pub struct FileContent {
    /// Path, owner and mode.
    pub target: FileTarget,
    /// The content.
    pub data: Payload,
}

/// Metadata of a path in a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathStat {
    /// The last part of the path.
    pub name: String,
    /// The size in bytes.
    pub size: u64,
    /// File type and permissions (`st_mode`).
    pub mode: u32,
    /// Modification time: Unix seconds and nanoseconds.
    pub modified: (i64, u32),
    /// The target, if the path is a symlink.
    pub link: String,
}

/// The status of a container.
#[derive(Clone, Debug, PartialEq)]
pub struct Status {
    /// The container id.
    pub id: ContainerId,
    /// The container's task; None if mesh does not manage it.
    pub task: Option<TaskId>,
    /// The container name.
    pub name: String,
    /// The container's labels.
    pub labels: Labels,
    /// The image reference in the spec.
    pub image: String,
    /// The image id.
    pub image_id: String,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The ports that the image exposes, such as `80/tcp`.
    pub ports: Vec<String>,
    /// Whether the container has a TTY, which merges stdout and stderr.
    pub tty: bool,
    /// The creation time.
    pub created: Timestamp,
    /// The lifecycle state.
    pub state: State,
    /// The health status.
    pub health: Health,
}

/// The lifecycle state of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// Created, but not started.
    Created,
    /// Running.
    Running {
        /// The host PID of the init process.
        pid: u32,
        /// The start time.
        since: Timestamp,
    },
    /// Exited.
    Exited(Exit),
}

/// The exit status of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit code, or 128 plus the number of the fatal signal.
    pub code: i32,
    /// Whether the OOM killer killed one of its processes.
    pub oom_killed: bool,
    /// How many it killed; 0 if that is not known.
    #[serde(default)]
    pub oom_kills: u64,
    /// Why the container did not start, or why its exit status is unknown.
    pub error: Option<String>,
    /// The exit time.
    pub at: Timestamp,
}

impl Exit {
    /// The error of a container that has ended with its node.
    pub const LOST: &str = mesh_model::reason::LOST;

    const UNSTARTED: &str = "it was stopped before it was started";

    /// The end of a container that was only created.
    pub(super) fn unstarted(at: Timestamp) -> Self {
        Self { code: 0, oom_killed: false, oom_kills: 0, error: Some(Self::UNSTARTED.to_owned()), at }
    }

    /// Whether anything has tried to start the container.
    #[must_use]
    pub fn was_started(&self) -> bool {
        self.error.as_deref() != Some(Self::UNSTARTED)
    }
}

/// The health status of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// It has no health check.
    #[default]
    None,
    /// Not known yet.
    Starting,
    /// The health check passes.
    Healthy,
    /// The health check has used up its retries.
    Unhealthy {
        /// The output of the last probe.
        output: String,
    },
}

/// One run of a health check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The start time.
    pub begun: Timestamp,
    /// The end time.
    pub ended: Timestamp,
    /// The exit code; -1 if the probe did not complete.
    pub code: i32,
    /// The probe's output, or the reason why it did not run.
    pub output: String,
}

/// The health log of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probes {
    /// The number of consecutive failures.
    pub failing: u32,
    /// The most recent probes, oldest first.
    pub last: Vec<Probe>,
}

/// An output stream of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// A line that a container wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    /// When it was written.
    pub at: Timestamp,
    /// The stream it was written to.
    pub stream: Stream,
    /// The text, with its line feed if it has one.
    pub text: Bytes,
}

/// A stream of log lines.
pub type LogStream = BoxStream<'static, Result<LogLine, RuntimeError>>;

/// Selects log lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogQuery {
    /// Keep streaming new lines until the container exits.
    pub follow: bool,
    /// Maximum number of past lines; None for all.
    pub tail: Option<u64>,
    /// Omit lines before this time.
    pub since: Option<Timestamp>,
    /// Omit lines after this time.
    pub until: Option<Timestamp>,
    /// Include stdout.
    pub stdout: bool,
    /// Include stderr.
    pub stderr: bool,
}

impl Default for LogQuery {
    fn default() -> Self {
        Self { follow: false, tail: None, since: None, until: None, stdout: true, stderr: true }
    }
}

/// A program to run in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exec {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// `NAME=value`, in addition to the container's.
    pub env: Vec<String>,
    /// `user[:group]`. Empty: the container's.
    pub user: String,
    /// Working directory. Empty: the container's.
    pub dir: String,
    /// The size of its terminal, if it has one.
    pub tty: Option<Size>,
    /// Whether stdin is open.
    pub stdin: bool,
}

/// The size of a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// Height in lines.
    pub rows: u16,
    /// Width in characters.
    pub columns: u16,
}

/// A chunk of a process's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Output {
    /// The stream; always stdout with a TTY.
    pub stream: Stream,
    /// The data.
    pub bytes: Bytes,
}

/// The write end of a process's stdin.
pub type Input = Pin<Box<dyn AsyncWrite + Send>>;

/// An attachment to a container's stdio. Dropping it does not affect the container.
pub struct Attached {
    /// Writes to the container's stdin, if that is open. Shutting it down closes stdin with `StdinOnce`, and otherwise ends `output`.
    pub input: Input,
    /// The container's output until it exits. The container blocks if this is not read.
    pub output: BoxStream<'static, std::io::Result<Output>>,
}

/// A running exec process. Dropping it does not kill the process, but may hang up its terminal.
pub struct ExecSession {
    /// The process's stdin, if requested. Closing it sends EOF.
    pub input: Option<Input>,
    /// The process's output until it exits.
    pub output: BoxStream<'static, std::io::Result<Output>>,
    /// Resizes the terminal.
    pub resize: mpsc::Sender<Size>,
    /// The exit code. Resizes are applied only while this future is polled.
    pub exit: BoxFuture<'static, Result<i32, RuntimeError>>,
}

/// The host's settings for name resolution in a container.
#[derive(Clone, Debug, Default)]
pub struct HostNames {
    /// The host's resolv.conf. Each list applies unless the container has its own.
    pub dns: DnsConfig,
    /// The address that replaces `host-gateway`.
    pub gateway: Option<IpAddr>,
    /// The host's name.
    pub hostname: String,
}
