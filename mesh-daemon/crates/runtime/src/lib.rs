//! Container runtimes.
//!
//! The daemon holds one [`Runtime`], which publishes the events of a [`RuntimeDriver`]. There are three drivers: [`oci`] drives an OCI
//! runtime's command line, [`docker`] delegates to a Docker Engine, and `fake` simulates for tests. Containers outlive the daemon, which finds
//! them again with [`Containers::list`]. This crate knows nothing of services, networks or the cluster: callers pass fully resolved containers.
//!
//! # Adding a runtime
//!
//! 1. Implement the traits of `driver.rs` in a module of this crate. Return `RuntimeError::Unsupported` for missing features.
//! 2. In `tests/netns/runtime`, build a `Testbed` and run `lifecycle::ALL`. If it runs real processes, add `lifecycle::CHECKED`
//!    and `process::ALL`.
//! 3. Add it to `node::startup::runtime`.

mod anonymous_volumes;
mod api_socket;
mod container;
mod container_id;
mod disk_usage;
pub mod docker;
mod driver;
mod error;
mod events;
#[cfg(any(test, feature = "fake"))]
pub mod fake;
mod health;
mod lock_guard;
pub mod mount_table;
mod name_files;
pub mod netns;
pub mod oci;
mod secret_files;
mod stats;
mod stop_signal;
mod volume_archive;
pub mod volume_marks;

use std::path::PathBuf;

use futures_util::future::BoxFuture;

pub use crate::container::HostNames;
pub use crate::container::{
    Attached, Container, Details, Exec, ExecSession, Exit, FileContent, Health, HostPaths, Input, LogLine, LogQuery,
    LogStream, NODE_NETNS, Output, PathStat, Probe, Probes, SecurityLabels, Size, State, Status, Stream, Volume,
    VolumeSpec,
};
pub use crate::container_id::ContainerId;
pub use anonymous_volumes::SERVICE_TASK_LABEL;
pub use api_socket::DOCKER_SOCKETS;
pub use api_socket::{ApiSocket, MountedSocket, note_import};
pub use disk_usage::{LogUsage, TreeSize, VolumeUsage, VolumeUser};
pub use docker::gate::Gate;
pub use driver::{ContainerAccess, Containers, Features, LocalImages, LocalVolumes, Monitoring, RuntimeDriver};
pub use error::{ENGINE_HINT, RuntimeError};
pub use events::{ContainerAction, ImageAction, Runtime, RuntimeEvent};
pub use mesh_images::FileStream;
pub use mesh_images::pull_policy::PullPolicy;
pub use oci::container_fs::FileOwner;
pub use stats::{CpuDetails, DiskCounter, LinkCounters, Stats};
pub use volume_archive::{ArchiveError, ExportRequest, Exported, ImportRequest, StandbyLink};

/// The boxed future of a runtime operation.
pub type RuntimeFuture<'a, T> = BoxFuture<'a, Result<T, RuntimeError>>;

/// The description of a runtime that its node reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// `oci`, `docker` or `fake`.
    pub name: &'static str,
    /// Name and version of the underlying engine or OCI runtime.
    pub engine: String,
    /// Features that are unavailable on this node, one sentence each.
    pub lacks: Vec<String>,
    /// What confines containers, as in `SecurityOptions` of `docker info`. A Docker Engine reports its own.
    pub security: Vec<String>,
}

/// When a container's network namespace is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkOrder {
    /// The caller creates it and passes it in [`Container::netns`].
    BeforeStart,
    /// The runtime creates it and returns it in [`Started::netns`].
    AfterStart,
}

/// A started container.
#[derive(Debug)]
pub struct Started {
    /// The host PID of the init process.
    pub pid: u32,
    /// Its network namespace.
    pub netns: PathBuf,
    /// Holds its program back until it is dropped, where the network comes [after the start](NetworkOrder::AfterStart).
    pub gate: Option<Gate>,
}

/// A container of the same Docker Engine that mesh has not created, and that has processes and a writable mount.
#[derive(Clone, Debug)]
pub struct ForeignWriter {
    /// For [`Containers::details`].
    pub id: ContainerId,
    /// Its name in the engine's `docker ps`.
    pub name: String,
    /// Whether it is a task of Docker's own swarm.
    pub is_task: bool,
}
