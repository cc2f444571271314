//! The blobs of pushed images, for the API.

use std::sync::Arc;
use std::time::Duration;

use super::ApiBackend;
use crate::api::{self, ApiFuture, Error, LocalState as _};
use crate::images::BlobStore;
use crate::model::id::NodeId;
use crate::node::manager::pushed_images::BlobReplica;

/// How long a demotion waits for the other managers to get the pushed images.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

impl ApiBackend {
    fn replica(&self) -> Result<BlobReplica, Error> {
        let (store, remotes) = (self.context.stores.borrow().clone(), self.context.remotes.borrow().clone());
        let (Some(own), Some(store), Some(remotes)) = (self.local().node_id, store, remotes) else {
            return Err(Error::Worker);
        };
        Ok(BlobReplica { own, blobs: Arc::clone(&self.context.blobs), store, remotes })
    }

    /// A manager that is demoted deletes its blobs, which may be the only copies.
    pub(super) async fn hand_over_images(&self, demoted: NodeId) -> Result<(), Error> {
        match tokio::time::timeout(HANDOVER_TIMEOUT, self.replica()?.spread_without(demoted)).await {
            Ok(spread) => spread.map_err(|error| Error::precondition(format!("pushed images could be lost: {error}"))),
            Err(_) => Err(Error::precondition("the other managers are still copying the pushed images: try again")),
        }
    }
}

impl api::PushedImages for ApiBackend {
    fn blobs(&self) -> Arc<BlobStore> {
        Arc::clone(&self.context.blobs)
    }

    fn replicate(&self, digests: Vec<String>) -> ApiFuture<'_, ()> {
        Box::pin(
            async move { self.replica()?.spread(digests).await.map_err(|error| Error::unavailable(error.to_string())) },
        )
    }
}
