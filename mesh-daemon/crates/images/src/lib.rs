//! The image store: pulls or imports images, and unpacks them into layer directories that containers share.
//!
//! Blobs are content-addressed, and stored only when complete and verified. References point to manifests, manifests to
//! configurations and layers. Each layer is unpacked once into its own directory, for overlayfs to stack. Never runs
//! anything.
//!
//! The registry client is mesh's own, because oci-client buffers manifests and tokens of any size.

mod blob_source;
mod blob_store;
mod content;
mod credentials;
mod digest;
mod error;
mod file_stream;
#[cfg(test)]
mod fuzz;
mod import;
mod layers;
mod manifest;
pub mod pull_policy;
mod recover;
mod references;
mod registry;
mod store;
#[cfg(test)]
mod tests;
mod unpack;
pub mod unpacker;

pub use self::digest::NotADigest;
pub use blob_source::{BlobSource, Layout, layout};
pub use blob_store::BlobStore;
pub use credentials::{Credentials, CredentialsError};
pub use digest::Digest;
pub use error::ImageError;
pub use file_stream::FileStream;
pub use manifest::{ARCHITECTURE, Image, ImageConfig, ImageHealthcheck, MAX_LAYERS};
pub use references::{Origin, familiar, is_placeholder, repository};
pub use registry::{DOCKER_HUB, Described, Mirror, RegistryOptions};
pub use store::{Export, ImageDetails, ImageOptions, ImageStore, ImageSummary, InUse, Lease, Used};

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    tokio::task::spawn_blocking(work).await.map_err(|_| ImageError::Thread)?
}
