//! Which socket a container gets when it mounts Docker's.

use std::path::{Path, PathBuf};

use mesh_model::container::{Mount, MountKind};

/// The usual paths of Docker's socket.
pub const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// Whose socket a mount of Docker's socket is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum MountedSocket {
    /// Docker's if the host has one, otherwise mesh's.
    #[default]
    Auto,
    /// Always mesh's.
    Mesh,
    /// Always Docker's.
    Docker,
}

/// The node's API socket as a substitute for Docker's.
#[derive(Debug, Clone)]
pub struct ApiSocket {
    /// Where the node listens.
    pub path: PathBuf,
    /// When it is substituted.
    pub mounted: MountedSocket,
}

impl ApiSocket {
    /// The mount that takes the place of `mount`, if any.
    pub(super) fn instead_of(&self, mount: &Mount) -> Option<Mount> {
        let is_wanted = || match self.mounted {
            MountedSocket::Auto => !Path::new(&mount.source).exists(),
            MountedSocket::Mesh => true,
            MountedSocket::Docker => false,
        };
        let is_replaced =
            mount.kind == MountKind::Bind && DOCKER_SOCKETS.contains(&mount.source.as_str()) && is_wanted();
        is_replaced.then(|| Mount { source: self.path.display().to_string(), ..mount.clone() })
    }
}
