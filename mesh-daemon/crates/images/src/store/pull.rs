//! The operations of the image store that contact a registry or the managers.

use mesh_base::locker::LockGuard;
use oci_spec::distribution::Reference;

use super::{ImageStore, Lease};
use crate::pull_policy::is_local_build;
use crate::references::{self, Named, Origin};
use crate::registry::ConnectTimeout;
use crate::{
    BlobSource, Credentials, Described, Digest, Image, ImageError, Layout, blob_source, blocking, layout, manifest,
};

const SHORT_ID_LEN: usize = 12;

impl ImageStore {
    /// Returns the local image with this name or id, and pulls a name that is missing.
    ///
    /// # Errors
    /// The image is not local, and the pull fails.
    pub async fn ensure(&self, lease: &Lease, reference: &str, credentials: &Credentials) -> Result<Image, ImageError> {
        let name = self.name_of_id(reference);
        let name = name.as_deref().unwrap_or(reference);
        if let Some(image) = self.find_intact(lease, name)? {
            self.touch(name);
            return Ok(image);
        }
        if reference.starts_with("sha256:") {
            return Err(ImageError::Unknown { reference: reference.to_owned() });
        }
        let parsed = references::parse(reference)?;
        let _guard = self.lock_pull(&parsed).await;
        // The previous holder of the lock may have pulled it.
        match self.find_intact(lease, reference)? {
            Some(image) => Ok(image),
            None => self.download(&parsed, credentials).await,
        }
    }

    /// A name of the image whose id begins with `id`, which is at least as long as listings show it.
    fn name_of_id(&self, id: &str) -> Option<String> {
        let hex = id.strip_prefix("sha256:").unwrap_or(id);
        if hex.len() < SHORT_ID_LEN || !hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        let all: Vec<_> =
            self.references().iter().map(|(name, named)| (name.to_owned(), named.manifest.clone())).collect();
        let has_id =
            |digest: &_| manifest::read(&self.inner.content, digest).is_ok_and(|image| image.id.hex().starts_with(hex));
        all.into_iter().find(|(_, digest)| has_id(digest)).map(|(name, _)| name)
    }

    /// Pulls a local tag again if it has moved in its registry. A failure is logged and leaves the local image.
    pub async fn refresh(&self, reference: &str, credentials: &Credentials) {
        let Ok(parsed) = references::parse(reference) else { return };
        let local = || self.references().find(&parsed).map(|(_, named)| named.clone());
        if local().is_none_or(|named| is_local_build(&parsed, named.origin())) {
            return;
        }
        let has_moved = async {
            let remote = self.inner.registries.resolve(&parsed, credentials).await;
            remote.map(|remote| local().is_none_or(|named| *named.digest() != remote))
        };
        let pull = async { self.pull(&self.lease().await, reference, credentials).await.map(drop) };
        self.inner.tag_checks.refresh(&parsed, credentials, Box::pin(has_moved), Box::pin(pull)).await;
    }

    /// Pulls an image, skipping blobs that are already stored.
    ///
    /// # Errors
    /// The registry is unreachable, denies access or sends wrong content, or the disk is full. Partial blobs are discarded.
    pub async fn pull(&self, lease: &Lease, reference: &str, credentials: &Credentials) -> Result<Image, ImageError> {
        let parsed = references::parse(reference)?;
        let _guard = self.lock_pull(&parsed).await;
        if parsed.digest().is_some()
            && let Some(image) = self.find_intact(lease, reference)?
            && image.layers.iter().all(|layer| self.inner.content.has(&layer.blob))
        {
            self.touch(reference);
            return Ok(image);
        }
        self.download(&parsed, credentials).await
    }

    /// Gets a pushed image, which `reference` pins, unless it is local. Skips the layers that are unpacked.
    ///
    /// # Errors
    /// The source fails or sends wrong content, or the disk is full.
    pub async fn fetch(&self, reference: &str, source: &dyn BlobSource) -> Result<(), ImageError> {
        let parsed = references::parse(reference)?;
        let lease = self.lease().await;
        let _guard = self.lock_pull(&parsed).await;
        if self.find_intact(&lease, reference)?.is_some() {
            self.touch(reference);
            return Ok(());
        }
        let top: Digest = parsed.digest().unwrap_or_default().parse()?;
        let Layout { manifest, documents, layers, .. } = layout(source, &top).await?;
        let content = self.inner.content.clone();
        let digest = manifest.clone();
        let read = move || {
            documents.iter().try_for_each(|(_, bytes)| content.ingest(&mut bytes.as_slice(), None).map(drop))?;
            manifest::read(&content, &digest)
        };
        for (layer, (_, size)) in blocking(read).await?.layers.iter().zip(layers) {
            let _guard = self.inner.busy.lock(format!("fetch {}", layer.blob)).await;
            if !self.inner.layers.has(layer) && !self.inner.content.has(&layer.blob) {
                blob_source::fetch(self.inner.content.clone(), source, &layer.blob, size).await?;
            }
        }
        let index = Some(top).filter(|top| *top != manifest);
        // The managers can give it back, as a registry can.
        let store = self.clone();
        let named = Named::new(manifest, index, Origin::Registry, (self.inner.clock)());
        blocking(move || {
            let _lease = lease;
            store.references().put(parsed.whole(), named)
        })
        .await
    }

    /// Resolves a reference in its registry.
    ///
    /// # Errors
    /// The registry cannot be reached, refuses, or does not have it.
    pub async fn describe(&self, reference: &str, credentials: &Credentials) -> Result<Described, ImageError> {
        let parsed = references::parse(reference)?;
        let origin = self.references().find(&parsed).map(|(_, named)| named.origin());
        let is_own = origin.is_some_and(|origin| is_local_build(&parsed, origin));
        let timeout = if is_own { ConnectTimeout::Least } else { ConnectTimeout::Long };
        self.inner.registries.describe(&parsed, credentials, timeout).await
    }

    /// Checks credentials against a registry (`HOST` or `HOST:PORT`). Returns the identity token to store in place of the
    /// password, if there is one.
    ///
    /// # Errors
    /// The registry is unreachable or rejects the credentials.
    pub async fn login(&self, registry: &str, credentials: &Credentials) -> Result<Option<String>, ImageError> {
        self.inner.registries.login(registry, credentials).await
    }

    async fn lock_pull(&self, reference: &Reference) -> LockGuard {
        self.inner.busy.lock(format!("pull {reference}")).await
    }

    async fn download(&self, reference: &Reference, credentials: &Credentials) -> Result<Image, ImageError> {
        let (manifest, index) =
            Box::pin(self.inner.registries.pull(&self.inner.content, reference, credentials)).await?;
        // A lease of the thread's own protects the content even if the caller is cancelled.
        let store = self.clone();
        let name = reference.whole();
        let lease = self.lease().await;
        let record = move || {
            let _lease = lease;
            let image = manifest::read(&store.inner.content, &manifest)?;
            store.references().put(name, Named::new(manifest, index, Origin::Registry, (store.inner.clock)()))?;
            Ok(image)
        };
        blocking(record).await
    }
}
