//! The image store: pulls or imports images, and unpacks them into layer directories that containers share.
//!
//! Blobs are content-addressed, and stored only when complete and verified. References point to manifests, manifests to
//! configurations and layers. Each layer is unpacked once into its own directory, for overlayfs to stack. Never runs
//! anything.

mod content;
mod credentials;
mod digest;
mod error;
mod import;
mod layer_entry;
mod layers;
mod login;
mod manifest;
mod pull;
mod recover;
mod references;
mod store;
#[cfg(test)]
mod tests;
mod unpack;

pub use credentials::{Credentials, CredentialsError};
pub use digest::Digest;
pub use error::ImageError;
pub use manifest::{ARCHITECTURE, Image, ImageConfig, ImageHealthcheck, MAX_LAYERS};
pub use pull::Described;
pub use store::{ImageOptions, ImageStore, ImageSummary, InUse, Lease, Used};
