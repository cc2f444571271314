//! The container spec of a task.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::extension::Extensions;
use super::id::{ConfigId, SecretId};
use super::meta::Labels;

/// Stands for the address of the task's node in [`ContainerSpec::hosts`].
pub const HOST_GATEWAY: &str = "host-gateway";

/// Removes `.` and `..` from a path without following links, as Docker does.
#[must_use]
pub fn clean_path(path: &Path) -> String {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => drop(clean.pop()),
            Component::CurDir => {}
            Component::RootDir | Component::Prefix(_) | Component::Normal(_) => clean.push(part),
        }
    }
    clean.display().to_string()
}

/// Default time between the stop signal and SIGKILL.
pub const STOP_GRACE: Duration = Duration::from_secs(10);

/// A container to run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSpec {
    /// The image: a reference, with a digest once it is resolved.
    pub image: String,
    /// Replaces the image's entrypoint, unless empty.
    pub command: Vec<String>,
    /// Arguments to it; replace those of the image.
    pub args: Vec<String>,
    /// `NAME=value`, or `NAME` to remove one of the image.
    pub env: Vec<String>,
    /// May be a template. Empty: the container's id.
    pub hostname: String,
    /// The working directory. Empty: the image's.
    pub dir: String,
    /// `user[:group]`, names or numbers. Empty: the image's.
    pub user: String,
    /// Supplementary groups.
    pub groups: Vec<String>,
    /// Labels of the container, not of the service.
    pub labels: Labels,
    /// Its mounts.
    pub mounts: Vec<Mount>,
    /// Secrets it gets as files.
    pub secrets: Vec<SecretReference>,
    /// Configs it gets as files.
    pub configs: Vec<ConfigReference>,
    /// Replaces the image's health check.
    pub healthcheck: Option<Healthcheck>,
    /// The signal that asks it to stop, by name or number. Empty: the image's, else SIGTERM.
    pub stop_signal: String,
    /// How long it may take to stop. None: [`STOP_GRACE`].
    pub stop_grace: Option<Duration>,
    /// Lines of its hosts file, as `address name [alias..]`.
    pub hosts: Vec<String>,
    /// Its DNS settings.
    pub dns: DnsConfig,
    /// Whether it has a terminal.
    pub tty: bool,
    /// Whether its standard input is held open.
    pub open_stdin: bool,
    /// Whether its stdin closes when an attached client's does.
    pub stdin_once: bool,
    /// Whether its root file system is read-only.
    pub read_only: bool,
    /// Whether an init process reaps its orphans. None: what the runtime is set to.
    pub init: Option<bool>,
    /// Its security options.
    pub privileges: Privileges,
    /// Capabilities added to the runtime's default.
    pub cap_add: Vec<String>,
    /// Capabilities dropped from the default.
    pub cap_drop: Vec<String>,
    /// Limits of its processes.
    pub ulimits: Vec<Ulimit>,
    /// Kernel parameters of its namespaces.
    pub sysctls: BTreeMap<String, String>,
    /// How the host isolates it; Linux knows only the default. Empty: the default.
    pub isolation: String,
    /// Adjustment of its OOM score.
    pub oom_score_adj: i64,
    /// What its labels add to Docker's service spec.
    #[serde(skip_serializing_if = "Extensions::is_empty")]
    pub extensions: Extensions,
    /// For a standalone container: the options as the Docker API client spelt them. Only `api` reads it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub docker: Option<serde_json::Value>,
}

impl ContainerSpec {
    /// How long it may take to stop.
    #[must_use]
    pub fn stop_grace(&self) -> Duration {
        self.stop_grace.unwrap_or(STOP_GRACE)
    }
}

/// Resolver settings: each empty list means the node's.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DnsConfig {
    /// Upstream servers for external names.
    pub nameservers: Vec<String>,
    /// Search domains.
    pub search: Vec<String>,
    /// Options of resolv.conf.
    pub options: Vec<String>,
}

/// A health check. A duration or count of None is the image's, else the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Healthcheck {
    /// `[]`: the image's; `["NONE"]`: none; `["CMD", ..]` or `["CMD-SHELL", line]`.
    pub test: Vec<String>,
    /// Time between probes.
    pub interval: Option<Duration>,
    /// After this a probe counts as failed.
    pub timeout: Option<Duration>,
    /// How many failures in a row make a container unhealthy.
    pub retries: Option<u32>,
    /// Failures in this time after the start do not count.
    pub start_period: Option<Duration>,
    /// Time between probes in the start period.
    pub start_interval: Option<Duration>,
}

impl Healthcheck {
    /// The default interval.
    pub const INTERVAL: Duration = Duration::from_secs(30);
    /// The default timeout.
    pub const TIMEOUT: Duration = Duration::from_secs(30);
    /// The default number of retries.
    pub const RETRIES: u32 = 3;
    /// The default interval in the start period.
    pub const START_INTERVAL: Duration = Duration::from_secs(5);
}

/// A mount of a container.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mount {
    /// The mount type.
    pub kind: MountKind,
    /// A host path, a volume's name, or an image. May be a template.
    pub source: String,
    /// The path in the container.
    pub target: String,
    /// Whether the container may only read it.
    pub read_only: bool,
    /// For kind `Bind`.
    pub bind: Option<BindOptions>,
    /// For kind `Volume`.
    pub volume: Option<VolumeOptions>,
    /// For kind `Tmpfs`.
    pub tmpfs: Option<TmpfsOptions>,
}

impl Mount {
    /// Whether its source has a template with the name of the host.
    #[must_use]
    pub fn has_hostname_in_source(&self) -> bool {
        self.source.contains("{{") && self.source.contains(".Hostname")
    }

    /// Whether the target is this path, ignoring spelling: `/in/` equals `/in`.
    #[must_use]
    pub fn is_at(&self, path: &str) -> bool {
        Path::new(&self.target) == Path::new(path)
    }
}

/// The type of a mount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    /// A named or anonymous local volume.
    #[default]
    Volume,
    /// A path of the host.
    Bind,
    /// A tmpfs.
    Tmpfs,
    /// A Windows named pipe. Unsupported: the task is rejected.
    Npipe,
    /// A cluster volume. Unsupported: the task is rejected.
    Cluster,
    /// The files of an image.
    Image,
}

/// Options of a bind mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BindOptions {
    /// `rprivate`, `private`, `rshared`, `shared`, `rslave` or `slave`. Empty: `rprivate`.
    pub propagation: String,
    /// Whether submounts are excluded.
    pub non_recursive: bool,
    /// Whether the submounts of a read-only mount stay writable.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only_non_recursive: bool,
    /// Whether a node that cannot make submounts read-only rejects the task.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only_force_recursive: bool,
    /// Whether a source that is missing is made as a directory.
    pub create_mountpoint: bool,
    /// The SELinux label that the source gets. None: it keeps its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub relabel: Option<Relabel>,
}

/// Who may use a relabelled mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Relabel {
    /// All containers: the option `z`.
    Shared,
    /// This container: the option `Z`.
    Private,
}

/// Options of a volume mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeOptions {
    /// Whether the files of the image at the target are not copied into an empty volume.
    pub no_copy: bool,
    /// Labels of a new volume.
    pub labels: Labels,
    /// A path inside the volume.
    pub subpath: String,
    /// The volume driver. Empty: `local`.
    pub driver: String,
    /// Options to the driver.
    pub driver_options: BTreeMap<String, String>,
}

/// Options of a tmpfs mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TmpfsOptions {
    /// 0: no limit.
    pub size_bytes: u64,
    /// Permissions of its root. 0: 1777.
    pub mode: u32,
    /// Mount options, each a flag or a key and a value.
    pub options: Vec<Vec<String>>,
}

/// The file in which a secret or config is mounted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileTarget {
    /// A name below `/run/secrets`, or an absolute path.
    pub name: String,
    /// Owner.
    pub uid: String,
    /// Group.
    pub gid: String,
    /// Permissions.
    pub mode: u32,
}

impl Default for FileTarget {
    fn default() -> Self {
        Self { name: String::new(), uid: "0".to_owned(), gid: "0".to_owned(), mode: 0o444 }
    }
}

/// A secret that a container gets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretReference {
    /// The secret.
    pub secret_id: SecretId,
    /// Its name, for display.
    pub secret_name: String,
    /// The target file.
    pub file: FileTarget,
}

/// A config that a container gets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigReference {
    /// The config.
    pub config_id: ConfigId,
    /// Its name, for display.
    pub config_name: String,
    /// The target file. None if the runtime reads the config, as for a credential spec.
    pub file: Option<FileTarget>,
}

/// Security options of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Privileges {
    /// The SELinux context. None: the runtime's.
    pub selinux: Option<SelinuxContext>,
    /// The seccomp profile.
    pub seccomp: Seccomp,
    /// Whether AppArmor is off for it.
    pub apparmor_disabled: bool,
    /// Whether `no_new_privs` is set.
    pub no_new_privileges: bool,
}

impl Privileges {
    /// Applies a value of Docker's `--security-opt`, which has a seccomp profile in place of its path. False if it is not supported.
    pub fn add_option(&mut self, option: &str) -> bool {
        match option.splitn(3, ['=', ':']).collect::<Vec<_>>()[..] {
            ["no-new-privileges"] | ["no-new-privileges", "true"] => self.no_new_privileges = true,
            ["no-new-privileges", "false"] => self.no_new_privileges = false,
            ["apparmor", "unconfined"] => self.apparmor_disabled = true,
            ["apparmor", "docker-default"] => self.apparmor_disabled = false,
            ["seccomp", "unconfined"] => self.seccomp = Seccomp::Unconfined,
            ["seccomp", "builtin"] => self.seccomp = Seccomp::Default,
            ["seccomp", first, ..] if first.starts_with('{') => {
                self.seccomp = Seccomp::Custom(option["seccomp=".len()..].to_owned())
            }
            ["label", "disable"] => self.selinux = Some(SelinuxContext { disable: true, ..SelinuxContext::default() }),
            ["label", "user", user] => user.clone_into(&mut self.selinux.get_or_insert_default().user),
            ["label", "role", role] => role.clone_into(&mut self.selinux.get_or_insert_default().role),
            ["label", "type", kind] => kind.clone_into(&mut self.selinux.get_or_insert_default().kind),
            ["label", "level", level] => level.clone_into(&mut self.selinux.get_or_insert_default().level),
            _ => return false,
        }
        true
    }
}

/// Labels of SELinux.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SelinuxContext {
    /// Whether labelling is disabled.
    pub disable: bool,
    /// User.
    pub user: String,
    /// Role.
    pub role: String,
    /// Type.
    pub kind: String,
    /// Level.
    pub level: String,
}

/// The seccomp profile of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Seccomp {
    /// The runtime's default profile.
    #[default]
    Default,
    /// No filtering.
    Unconfined,
    /// A custom profile, as JSON.
    Custom(String),
}

/// A resource limit (setrlimit(2)).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// As `ulimit` names it: `nofile`, ...
    pub name: String,
    /// The soft limit; -1 is unlimited.
    pub soft: i64,
    /// The hard limit; -1 is unlimited.
    pub hard: i64,
}
