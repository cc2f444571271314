//! The settings of the embedded runtime.

use std::path::PathBuf;
use std::time::Duration;

use mesh_images::ImageOptions;

use super::lsm::SelinuxLabelling;

/// Settings of the embedded runtime.
#[derive(Clone, Debug)]
pub struct OciOptions {
    /// The data directory of images, containers, logs and volumes.
    pub root: PathBuf,
    /// The OCI runtime's state directory (`--root`). It does not survive a reboot.
    pub state: PathBuf,
    /// The OCI runtime. None: runc, crun or youki, the first that is installed.
    pub program: Option<PathBuf>,
    /// The program whose subcommand `shim` is [`shim::run`](super::shim::run): meshd itself.
    pub shim: PathBuf,
    /// The parent cgroup of all containers.
    pub cgroup_parent: String,
    /// Settings of the image store. Its unpacker defaults to `shim`.
    pub images: ImageOptions,
    /// The limit for the logs of all containers, in bytes. None: a tenth of the file system.
    pub log_limit: Option<u64>,
    /// This node's API socket. It may be substituted when a container mounts Docker's socket.
    pub api: Option<crate::ApiSocket>,
    /// Whether containers get SELinux labels.
    pub selinux: SelinuxLabelling,
    /// How long the OCI runtime may take to start a container. It needs tens of milliseconds, but a node may be busy.
    pub start_timeout: Duration,
}

impl OciOptions {
    /// The default settings for a data directory.
    #[must_use]
    pub fn new(root: PathBuf) -> Self {
        Self {
            images: ImageOptions::new(root.join("images")),
            root,
            state: "/run/mesh/oci".into(),
            program: None,
            shim: "/proc/self/exe".into(),
            cgroup_parent: "/mesh".to_owned(),
            log_limit: None,
            api: None,
            selinux: SelinuxLabelling::default(),
            start_timeout: Duration::from_secs(60),
        }
    }
}
