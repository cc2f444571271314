//! Container runtime errors.

use std::io;
use std::path::{Path, PathBuf};

use mesh_base::atomic_file::ReadError;
use mesh_images::ImageError;

use super::ContainerId;

/// The advice in a refusal of a feature that only a Docker Engine has.
pub const ENGINE_HINT: &str = "that needs a node with `--runtime docker`";

/// An error of a container runtime.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// An image operation failed.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// The container does not exist.
    #[error("there is no container {id}")]
    Unknown {
        /// The container id.
        id: ContainerId,
    },
    /// The container's state does not allow the operation.
    #[error("container {id} {why}")]
    State {
        /// The container id.
        id: ContainerId,
        /// `is not running`, ...
        why: &'static str,
    },
    /// The path does not exist in the container.
    #[error("Could not find the file {} in container {id}", path.display())]
    NoFile {
        /// The container id.
        id: ContainerId,
        /// The path inside the container.
        path: PathBuf,
    },
    /// There is no volume of this name.
    #[error("get {name}: no such volume")]
    NoVolume {
        /// The volume name.
        name: String,
    },
    /// The volume cannot be removed because containers use it.
    #[error("remove {name}: volume is in use - [{by}]")]
    VolumeInUse {
        /// The volume name.
        name: String,
        /// A container that uses the volume.
        by: ContainerId,
    },
    /// A volume cannot be exported or imported.
    #[error(transparent)]
    Archive(#[from] crate::ArchiveError),
    /// The spec is invalid.
    #[error("{field}: {why}")]
    Spec {
        /// The field, as Docker's API calls it.
        field: &'static str,
        /// What is wrong with it.
        why: String,
    },
    /// A file system operation failed.
    #[error("{what} {}", path.display())]
    File {
        /// The failed operation.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// A program that containers need cannot be started.
    #[error("start {}: is it installed?", program.display())]
    Program {
        /// The program's path.
        program: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The OCI runtime reported an error.
    #[error("{act} of container {id}: {reason}")]
    Refused {
        /// `start`, `kill`, ...
        act: &'static str,
        /// The container id.
        id: ContainerId,
        /// The OCI runtime's message.
        reason: String,
    },
    /// An operation timed out.
    #[error("{act} of container {id} took longer than {seconds} s")]
    Timeout {
        /// `start`, `kill`, ...
        act: &'static str,
        /// The container id.
        id: ContainerId,
        /// The limit.
        seconds: u64,
    },
    /// A state file cannot be read.
    #[error(transparent)]
    Stored(#[from] ReadError),
    /// JSON encoding or decoding failed.
    #[error("{what} cannot be read")]
    Json {
        /// Describes the document.
        what: String,
        /// The underlying error.
        #[source]
        source: serde_json::Error,
    },
    /// The engine refuses or cannot be reached.
    #[error("{act}")]
    Engine {
        /// The failed operation.
        act: String,
        /// The underlying error.
        #[source]
        source: Box<bollard::errors::Error>,
    },
    /// The runtime does not support a feature.
    #[error("{what} is not supported by the {runtime} runtime")]
    Unsupported {
        /// The feature.
        what: &'static str,
        /// The runtime's name.
        runtime: &'static str,
    },
    /// The embedded runtime lacks a feature that a Docker Engine has.
    #[error("{what} is not supported by the embedded runtime: {ENGINE_HINT}")]
    NeedsEngine {
        /// The feature.
        what: &'static str,
    },
    /// A worker thread panicked or was cancelled.
    #[error("a container worker thread ended unexpectedly")]
    Thread,
}

impl RuntimeError {
    /// An error of the file system.
    pub(super) fn file(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { what, path: path.to_owned(), source }
    }

    /// A field of the spec that is wrong.
    pub(super) fn spec(field: &'static str, why: impl Into<String>) -> Self {
        Self::Spec { field, why: why.into() }
    }

    /// Whether the registry gave no usable response, as opposed to "not found" or "access denied".
    #[must_use]
    pub fn is_registry_unreachable(&self) -> bool {
        use bollard::errors::Error::DockerResponseServerError;
        matches!(self, Self::Image(ImageError::Registry { .. }))
            || matches!(self, Self::Engine { source, .. }
                if !matches!(**source, DockerResponseServerError { status_code: 400..500, .. }))
    }
}
