//! Image store and registry errors.

use std::io;
use std::path::{Path, PathBuf};

use super::digest::{Digest, NotADigest};

/// An error of an image operation.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// An invalid image reference.
    #[error("\"{reference}\" is not a valid image reference")]
    Reference {
        /// The invalid input.
        reference: String,
        /// The underlying error.
        #[source]
        source: oci_spec::distribution::ParseError,
    },
    /// A malformed digest.
    #[error(transparent)]
    NotADigest(#[from] NotADigest),
    /// The transfer of a pushed image's blob has failed.
    #[error("transfer blob {digest}")]
    Transfer {
        /// The blob.
        digest: Digest,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The image is not on this node.
    #[error("image \"{reference}\" is not on this node")]
    Unknown {
        /// The image reference.
        reference: String,
    },
    /// A container uses the image.
    #[error("image \"{reference}\" is used by container {container}")]
    InUse {
        /// The image reference.
        reference: String,
        /// One of the containers that use it.
        container: String,
    },
    /// A lease blocks the removal.
    #[error("image \"{reference}\" cannot be removed during an image pull or container creation: try again")]
    Busy {
        /// The image reference.
        reference: String,
    },
    /// The disk is full.
    #[error("write {}: No space left on device", path.display())]
    Full {
        /// The file being written.
        path: PathBuf,
    },
    /// A file that cannot be read or written.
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
    /// Content does not match its digest.
    #[error("{what}: expected {expected}, found {found}")]
    Mismatch {
        /// Describes the content.
        what: String,
        /// The expected digest.
        expected: Digest,
        /// The computed digest.
        found: Digest,
    },
    /// A blob does not have the size in its descriptor.
    #[error("{digest} has {found} bytes, expected {expected}")]
    Length {
        /// The blob.
        digest: Digest,
        /// The expected size.
        expected: u64,
        /// The actual size.
        found: u64,
    },
    /// A document violates the image specification.
    #[error("{what} does not conform to the OCI image specification")]
    Malformed {
        /// Describes the document.
        what: String,
        /// The underlying error.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A size or count exceeds its limit.
    #[error("{what} {found} exceeds the limit of {limit}")]
    Limit {
        /// The limited quantity.
        what: &'static str,
        /// The actual value.
        found: u64,
        /// The maximum.
        limit: u64,
    },
    /// A feature of the image specification that mesh does not support.
    #[error("{what} is not supported: {found}")]
    Unsupported {
        /// The feature.
        what: &'static str,
        /// The unsupported value.
        found: String,
    },
    /// The image has no manifest for this platform.
    #[error("image \"{reference}\" has no variant for linux/{architecture} (it has: {found})")]
    Platform {
        /// The image reference.
        reference: String,
        /// This host's architecture.
        architecture: &'static str,
        /// The available platforms.
        found: String,
    },
    /// The archive is not a valid image archive.
    #[error("{} is not an image: neither an OCI image layout nor the output of `docker save`: {why}", path.display())]
    NotAnImage {
        /// The file or directory.
        path: PathBuf,
        /// What is missing.
        why: String,
    },
    /// A layer entry escapes the root or is otherwise invalid.
    #[error("layer {layer} has an invalid entry \"{entry}\": {why}")]
    Entry {
        /// The layer.
        layer: Digest,
        /// The entry's path, truncated.
        entry: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// A layer cannot be unpacked.
    #[error("unpack \"{entry}\" of layer {layer}")]
    Unpack {
        /// The layer.
        layer: Digest,
        /// The entry.
        entry: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The helper process has refused a layer.
    #[error("{reason}")]
    InvalidLayer {
        /// The helper's message.
        reason: String,
    },
    /// The helper process has failed to unpack a layer, or has died.
    #[error("{reason}")]
    Unpacker {
        /// The helper's message, or how it ended.
        reason: String,
    },
    /// The registry denies access.
    #[error("registry {registry} refuses access to \"{reference}\"{}: {reason}", if *.anonymous { " without credentials" } else { " with the credentials given" })]
    Unauthorised {
        /// The registry's address.
        registry: String,
        /// The image.
        reference: String,
        /// Whether there were no credentials.
        anonymous: bool,
        /// The registry's message.
        reason: String,
    },
    /// The registry does not have the image.
    #[error("registry {registry} has no image \"{reference}\"")]
    NotFound {
        /// The registry's address.
        registry: String,
        /// The image.
        reference: String,
    },
    /// The registry is unreachable, or its response is invalid.
    #[error("pull \"{reference}\" from registry {registry}")]
    Registry {
        /// The registry's address.
        registry: String,
        /// The image.
        reference: String,
        /// The underlying error.
        #[source]
        source: Box<ImageError>,
    },
    /// An invalid registry address.
    #[error("\"{address}\" is not a valid registry address")]
    Address {
        /// The invalid input.
        address: String,
    },
    /// The registry or its token server rejects the credentials. The text is Docker's.
    #[error("Get \"{url}\": {reason}")]
    Login {
        /// The request URL.
        url: String,
        /// The registry's message.
        reason: String,
    },
    /// A login got an unexpected HTTP status. The text is Docker's.
    #[error("login attempt to {url} failed with status: {status}")]
    LoginStatus {
        /// The request URL.
        url: String,
        /// The HTTP status.
        status: String,
    },
    /// A request got no complete response.
    #[error("Get \"{url}\"{}", plain_http_advice(source))]
    Unreachable {
        /// The request URL.
        url: String,
        /// The underlying error.
        #[source]
        source: reqwest::Error,
    },
    /// A request got an unexpected response.
    #[error("{url} answered {status}{}", .detail.as_ref().map(|detail| format!(": {detail}")).unwrap_or_default())]
    Status {
        /// The request URL.
        url: String,
        /// The HTTP status.
        status: reqwest::StatusCode,
        /// The server's message.
        detail: Option<String>,
    },
    /// The token server has neither issued a token nor refused the credentials.
    #[error("the registry's token server failed")]
    TokenServer {
        /// The underlying error.
        #[source]
        source: Box<ImageError>,
    },
    /// A file in a registry's certificate directory is unusable.
    #[error("load the registry certificate {}: {why}", path.display())]
    Certificate {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// An image cannot be exported, because the store has lost one of its blobs.
    #[error("image \"{reference}\" cannot be saved: blob {blob} is missing: pull or load the image again")]
    Incomplete {
        /// The image reference.
        reference: String,
        /// The missing blob.
        blob: Digest,
    },
    /// A worker thread panicked or was cancelled.
    #[error("an image worker thread ended unexpectedly")]
    Thread,
}

impl ImageError {
    /// Wraps a file system error; a full disk becomes [`ImageError::Full`].
    pub(super) fn file(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Full { path: path.to_owned() },
            _ => Self::File { what, path: path.to_owned(), source },
        }
    }

    /// Whether the cause is a missing file.
    pub(super) fn is_missing(&self) -> bool {
        matches!(self, Self::File { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

/// Explains the TLS error that an HTTP response causes. rustls has no clearer one, and the client hides its type.
fn plain_http_advice(error: &reqwest::Error) -> &'static str {
    if format!("{error:?}").contains("InvalidContentType") {
        ": server gave HTTP response to HTTPS client (allow that with `meshd node --insecure-registry`)"
    } else {
        ""
    }
}
