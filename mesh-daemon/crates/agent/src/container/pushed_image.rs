//! Gets a task's image from the managers, if it was pushed to them.

use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _};
use mesh_base::report::chain;
use mesh_cluster::rpc::ManagerClient;
use mesh_images::{BlobSource, Digest, ImageError};
use mesh_model::id::NodeId;
use mesh_runtime::{FileStream, Runtime, RuntimeError};

use crate::session::managers::Managers;

/// How long a manager may take to begin a blob, and between its chunks.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// The pauses before each round of the managers. A follower may not know of the task yet, or still be fetching the blobs.
const RETRY_BACKOFF: [Duration; 4] =
    [Duration::ZERO, Duration::from_millis(200), Duration::from_secs(1), Duration::from_secs(3)];

/// The blobs of one manager.
pub struct ManagerBlobs(pub ManagerClient);

impl BlobSource for ManagerBlobs {
    fn open<'a>(&'a self, digest: &'a Digest) -> BoxFuture<'a, io::Result<FileStream>> {
        Box::pin(async move {
            let chunks = self.0.blob(digest.to_string(), CHUNK_TIMEOUT).await.map_err(io::Error::other)?;
            Ok(chunks.map_err(io::Error::other).boxed())
        })
    }
}

/// Why a node has not got a pushed image.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("no manager gives this node the pushed image: push it again if they have lost it ({})", .0.join("; "))]
    Managers(Vec<String>),
    #[error("fetch the pushed image")]
    Local(#[source] RuntimeError),
}

/// Returns the image's local name. Blobs that one manager has given are not asked of the next.
pub(crate) async fn fetch(
    runtime: &Runtime,
    managers: &dyn Managers,
    own: NodeId,
    reference: &str,
) -> Result<String, FetchError> {
    let mut failures = Vec::new();
    for pause in RETRY_BACKOFF {
        tokio::time::sleep(pause).await;
        failures.clear();
        // The nodes spread over the managers.
        let mut addresses = managers.known();
        let first = own.to_u128().checked_rem(addresses.len() as u128).unwrap_or(0);
        addresses.rotate_left(usize::try_from(first).unwrap_or(0));
        for address in addresses {
            let Ok(link) = managers.dedicated_link(&address) else { continue };
            match runtime.fetch_pushed(reference, &ManagerBlobs(link)).await {
                Ok(name) => return Ok(name),
                Err(RuntimeError::Image(error @ (ImageError::Transfer { .. } | ImageError::Mismatch { .. }))) => {
                    failures.push(format!("{address}: {}", chain(&error)));
                }
                Err(error) => return Err(FetchError::Local(error)),
            }
        }
    }
    Err(FetchError::Managers(failures))
}
