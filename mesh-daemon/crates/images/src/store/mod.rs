//! A node's image store: blobs, references, unpacked layers, and their garbage collection.

mod collect;
mod export;
mod list;
mod pull;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use jiff::Timestamp;
use mesh_base::locker::Locker;
use mesh_base::report::chain;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedRwLockReadGuard, RwLock, RwLockWriteGuard};

use super::content::Content;
use super::digest::Digest;
use super::import::{self, ImportedImage};
use super::layers::Layers;
use super::manifest::{self, Image};
use super::pull_policy::TagChecks;
use super::references::{self, Named, Origin, References};
use super::registry::{RegistryClient, RegistryOptions};
use super::unpacker::Unpacker;
use super::{ImageError, blocking, recover};

pub use export::Export;
pub use list::{ImageDetails, ImageSummary};

/// Number and spacing of the attempts to take the garbage collection lock.
const MAX_ATTEMPTS: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Settings of the image store.
#[derive(Clone, Debug)]
pub struct ImageOptions {
    /// The store's root directory.
    pub root: PathBuf,
    /// Disk usage in bytes above which unused images are removed, least recently used first.
    pub limit: u64,
    /// Free space in bytes below which unused images are removed too. None: a tenth of the file system, at most 10 GiB.
    pub min_free: Option<u64>,
    /// Maximum unpacked size of a layer in bytes.
    pub layer_limit: u64,
    /// The helper process that unpacks layers. None: a thread of this process, without a memory limit.
    pub unpacker: Option<Unpacker>,
    /// How registries are reached.
    pub registries: RegistryOptions,
}

impl ImageOptions {
    /// The defaults: 50 GB of images, 32 GB for a layer.
    #[must_use]
    pub fn new(root: PathBuf) -> Self {
        Self {
            root,
            limit: 50 << 30,
            min_free: None,
            layer_limit: 32 << 30,
            unpacker: None,
            registries: RegistryOptions::default(),
        }
    }
}

/// The images of a node. A clone is the same store.
#[derive(Clone)]
pub struct ImageStore {
    inner: Arc<Inner>,
}

struct Inner {
    options: ImageOptions,
    content: Arc<Content>,
    layers: Layers,
    references: Mutex<References>,
    /// The garbage collection lock. Leases share it, which protects unreferenced content; removals hold it exclusively.
    gc_lock: Arc<RwLock<()>>,
    /// Serialises pulls of the same image and unpacking of the same layer.
    busy: Locker,
    registries: RegistryClient,
    tag_checks: TagChecks,
    /// The blobs of running exports, which garbage collection keeps.
    exports: Mutex<Vec<Weak<export::ExportedBlobs>>>,
    clock: fn() -> Timestamp,
    used: Used,
}

/// Callback that returns the images in use by containers.
pub type Used = Box<dyn Fn() -> InUse + Send + Sync>;

/// The images that containers need.
#[derive(Clone, Debug, Default)]
pub struct InUse {
    /// Manifest digests, each with the name of one container that uses it.
    pub manifests: BTreeMap<Digest, String>,
    /// Whether some container's image is unknown. If so, no layer may be removed.
    pub has_unknown: bool,
}

/// The content that garbage collection must keep.
struct Needed {
    /// Blob digests and chain ids. They coincide only for an uncompressed base layer.
    parts: BTreeSet<Digest>,
    /// Whether containers may use other layers too.
    has_unknown: bool,
}

/// Blocks image removal while it is held, like a containerd lease.
pub struct Lease(#[expect(dead_code, reason = "held only to be dropped")] OwnedRwLockReadGuard<()>);

impl ImageStore {
    /// Opens the store and removes incomplete content left by a crash.
    ///
    /// # Errors
    /// The directory cannot be created, or has unexpected content.
    pub fn open(options: ImageOptions, clock: fn() -> Timestamp, used: Used) -> Result<Self, ImageError> {
        let content = Arc::new(Content::open(&options.root)?);
        let layers = Layers::open(options.root.join("layers"), options.unpacker.clone())?;
        let here = || recover::images(&content, clock());
        let references = Mutex::new(References::open(options.root.join("images.json"), here)?);
        let registries = RegistryClient::new(options.registries.clone());
        let (gc_lock, busy, tag_checks, exports) = Default::default();
        let inner =
            Inner { options, content, layers, references, gc_lock, busy, registries, tag_checks, exports, clock, used };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Takes a lease, which protects all images until it is dropped.
    pub async fn lease(&self) -> Lease {
        Lease(self.inner.gc_lock.clone().read_owned().await)
    }

    /// The image of a reference, if it is on this node.
    ///
    /// # Errors
    /// The reference is invalid, or the stored image is corrupt.
    pub fn find(&self, _lease: &Lease, reference: &str) -> Result<Option<Image>, ImageError> {
        let parsed = references::parse(reference)?;
        let found = self.references().find(&parsed).map(|(_, named)| named.manifest.clone());
        found.map(|manifest| manifest::read(&self.inner.content, &manifest)).transpose()
    }

    /// The image of a container, whatever has become of its names.
    ///
    /// # Errors
    /// The stored image is missing or corrupt.
    pub fn by_manifest(&self, _lease: &Lease, manifest: &Digest) -> Result<Image, ImageError> {
        manifest::read(&self.inner.content, manifest)
    }

    /// Finds an image as [`ImageStore::find`] does, but treats a corrupt or incomplete image as missing.
    fn find_intact(&self, lease: &Lease, reference: &str) -> Result<Option<Image>, ImageError> {
        let has = |layer: &manifest::Layer| self.inner.layers.has(layer) || self.inner.content.has(&layer.blob);
        match self.find(lease, reference) {
            Ok(found) => Ok(found.filter(|image| image.layers.iter().all(has))),
            Err(error @ (ImageError::File { .. } | ImageError::Mismatch { .. } | ImageError::Malformed { .. })) => {
                tracing::warn!(error = chain(&error), reference, "image is corrupt; pulling it again");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Imports all images of an OCI layout or a `docker save` archive, and returns their names. `name` overrides the name of
    /// a single image. For an image without a name, its id is returned.
    ///
    /// # Errors
    /// The archive is invalid or corrupt, or the disk is full.
    pub async fn import(&self, path: &Path, name: Option<&str>) -> Result<Vec<String>, ImageError> {
        let result = self.import_leased(path, name).await;
        if result.is_err() {
            self.sweep_if_idle().await;
        }
        result
    }

    async fn import_leased(&self, path: &Path, name: Option<&str>) -> Result<Vec<String>, ImageError> {
        let _lease = self.lease().await;
        let content = self.inner.content.clone();
        let from = path.to_owned();
        let found = blocking(move || import::import(&content, &from)).await?;
        if name.is_some() && found.len() != 1 {
            let why = format!("it contains {} images, but a name can be given for only one", found.len());
            return Err(ImageError::NotAnImage { path: path.to_owned(), why });
        }
        let named = found.into_iter().map(|found| self.name(path, name, found)).collect::<Result<Vec<_>, _>>()?;
        let put = |(name, named, id): (String, Named, Digest)| {
            self.references().put(name.clone(), named)?;
            Ok(if references::is_placeholder(&name) { id.to_string() } else { name })
        };
        named.into_iter().map(put).collect()
    }

    /// Checks that an imported image is complete, and determines its name and id.
    fn name(
        &self,
        path: &Path,
        given: Option<&str>,
        found: ImportedImage,
    ) -> Result<(String, Named, Digest), ImageError> {
        let image = manifest::read(&self.inner.content, &found.manifest)?;
        let named = Named::new(found.manifest, found.index, Origin::Local, (self.inner.clock)());
        let name = references::parse(&given.map(str::to_owned).or(found.name).unwrap_or_else(|| named.placeholder()))?;
        if let Some(lacking) = image.layers.iter().find(|layer| !self.inner.content.has(&layer.blob)) {
            let why = format!("layer {} is missing", lacking.blob);
            return Err(ImageError::NotAnImage { path: path.to_owned(), why });
        }
        // A digest in the name is only the archive's claim.
        let name = if name.digest().is_some() { name.clone_with_digest(named.digest().to_string()) } else { name };
        Ok((name.whole(), named, image.id))
    }

    /// Unpacks the image's layers that are not unpacked yet.
    ///
    /// # Errors
    /// A layer is corrupt or escapes its root, or the disk is full.
    pub async fn unpack(&self, _lease: &Lease, image: &Image) -> Result<(), ImageError> {
        for (position, layer) in image.layers.iter().enumerate() {
            let _guard = self.inner.busy.lock(format!("unpack {}", layer.chain)).await;
            if self.inner.layers.has(layer) {
                continue;
            }
            let inner = self.inner.clone();
            let layer = layer.clone();
            let below = image.layers[..position].to_vec();
            blocking(move || inner.layers.unpack(&inner.content, &layer, &below, inner.options.layer_limit)).await?;
        }
        Ok(())
    }

    /// The layer root and this image's directories in it, topmost first, as overlayfs expects in `lowerdir`.
    #[must_use]
    pub fn lower(&self, image: &Image) -> (&Path, Vec<String>) {
        let names = image.layers.iter().rev().map(|layer| Layers::name(layer).to_owned());
        (self.inner.layers.root(), names.collect())
    }

    /// Tags a local image. An existing tag moves to it.
    ///
    /// # Errors
    /// The image does not exist, or `name` is invalid or has a digest.
    pub async fn tag(&self, reference: &str, name: &str) -> Result<(), ImageError> {
        let _lease = self.lease().await;
        let from = references::parse(reference)?;
        let to = references::parse(name)?;
        if to.digest().is_some() {
            return Err(ImageError::Unsupported { what: "a digest in the name of an image", found: name.to_owned() });
        }
        let mut references = self.references();
        let unknown = || ImageError::Unknown { reference: reference.to_owned() };
        let named = references.find(&from).map(|(_, named)| named.clone()).ok_or_else(unknown)?;
        references.put(to.whole(), Named::new(named.manifest, named.index, Origin::Local, (self.inner.clock)()))
    }

    /// Unpacks an image, and adds a name that may have any digest: an archive lacks the one that a service has pinned.
    /// With `pulled`, the digest by which a registry knows the image, the name follows that registry as after a pull.
    ///
    /// # Errors
    /// There is no such image, or it cannot be unpacked.
    pub async fn adopt(&self, reference: &str, name: &str, pulled: Option<Digest>) -> Result<(), ImageError> {
        let lease = self.lease().await;
        let unknown = || ImageError::Unknown { reference: reference.to_owned() };
        let from = references::parse(reference)?;
        let named = self.references().find(&from).map(|(_, named)| named.clone()).ok_or_else(unknown)?;
        self.unpack(&lease, &self.by_manifest(&lease, &named.manifest)?).await?;
        // A service may name its image by the id.
        if name.starts_with("sha256:") {
            return Ok(());
        }
        let origin = if pulled.is_some() { Origin::Registry } else { Origin::Local };
        let index = pulled.or(named.index).filter(|index| *index != named.manifest);
        let named = Named::new(named.manifest, index, origin, (self.inner.clock)());
        self.references().put(references::parse(name)?.whole(), named)
    }

    /// Removes a reference, and the content that becomes unreferenced.
    ///
    /// # Errors
    /// There is no such image, or a container needs it and this is its last name.
    pub async fn remove(&self, reference: &str) -> Result<(), ImageError> {
        let parsed = references::parse(reference)?;
        let _exclusive =
            self.try_gc_lock().await.ok_or_else(|| ImageError::Busy { reference: reference.to_owned() })?;
        let used = (self.inner.used)();
        let unknown = || ImageError::Unknown { reference: reference.to_owned() };
        let (name, manifest) = {
            let references = self.references();
            let (name, named) = references.find(&parsed).ok_or_else(unknown)?;
            let last = references.iter().filter(|(_, other)| other.manifest == named.manifest).count() == 1;
            if let Some(container) = used.manifests.get(&named.manifest).filter(|_| last) {
                let reference = reference.to_owned();
                let container = container.clone();
                return Err(ImageError::InUse { reference, container });
            }
            (name.to_owned(), named.manifest.clone())
        };
        self.references().remove(&name)?;
        tracing::debug!(name, %manifest, "image removed");
        self.sweep(used).await
    }

    /// Removes the content of a failed import. If a lease is held, leaves it to the next collection, because the holder's
    /// content is unreferenced too.
    async fn sweep_if_idle(&self) {
        let Ok(_exclusive) = self.inner.gc_lock.try_write() else { return };
        if let Err(error) = self.sweep((self.inner.used)()).await {
            tracing::warn!(error = chain(&error), "image store: failed to clean up after a failed import");
        }
    }

    /// Polls for the garbage collection lock. Queueing for it would make new leases wait for the slowest pull.
    async fn try_gc_lock(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        for _ in 0..MAX_ATTEMPTS {
            if let Ok(alone) = self.inner.gc_lock.try_write() {
                return Some(alone);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        None
    }

    async fn sweep(&self, used: InUse) -> Result<(), ImageError> {
        let inner = self.inner.clone();
        let swept = blocking(move || inner.sweep(&used)).await;
        self.references().flush();
        swept
    }

    /// Updates an image's last use. If that fails, for example on a full disk, the image is merely collected earlier.
    fn touch(&self, reference: &str) {
        let Ok(parsed) = references::parse(reference) else { return };
        let mut references = self.references();
        let found = references.find(&parsed).map(|(name, named)| (name.to_owned(), named.clone()));
        let Some((name, mut named)) = found else { return };
        // A digest also finds an image of another repository, which then needs this name too.
        let whole = parsed.whole();
        let name = if references::repository(&name) == references::repository(&whole) { name } else { whole };
        named.used = (self.inner.clock)();
        if let Err(error) = references.put(name, named) {
            tracing::warn!(error = chain(&error), reference, "image store: failed to record the last use of an image");
        }
    }

    fn references(&self) -> MutexGuard<'_, References> {
        self.inner.references.lock()
    }
}

impl Inner {
    /// The mark phase: all blobs and layers reachable from references and containers. A corrupt image marks nothing, but
    /// sets `has_unknown` if containers use it. An I/O error aborts, because the image could refer to anything.
    fn needed(&self, used: &InUse) -> Result<Needed, ImageError> {
        let references = self.references.lock();
        let (named, unknown): (Vec<Named>, _) =
            (references.iter().map(|(_, named)| named.clone()).collect(), references.unknown());
        drop(references);
        let parts_of_names = named.iter().filter_map(|named| named.index.clone()).chain(unknown.iter().cloned());
        let mut needed = Needed { parts: parts_of_names.collect(), has_unknown: used.has_unknown };
        let manifests: BTreeSet<Digest> = named
            .into_iter()
            .map(|named| named.manifest)
            .chain(used.manifests.keys().cloned())
            .chain(unknown)
            .collect();
        for manifest in manifests {
            match manifest::read(&self.content, &manifest) {
                Ok(image) => needed.parts.extend(parts(&image)),
                Err(error @ ImageError::File { .. }) if !error.is_missing() => return Err(error),
                Err(_) => needed.has_unknown |= used.manifests.contains_key(&manifest),
            }
        }
        Ok(needed)
    }

    fn sizes(&self) -> Result<BTreeMap<Digest, u64>, ImageError> {
        let mut sizes = BTreeMap::new();
        for (part, bytes) in self.content.list()?.into_iter().chain(self.layers.list()?) {
            *sizes.entry(part).or_default() += bytes;
        }
        Ok(sizes)
    }

    fn sweep(&self, used: &InUse) -> Result<(), ImageError> {
        let mut needed = self.needed(used)?;
        if needed.has_unknown {
            tracing::warn!("image store: keeping all unpacked layers: an unreadable container or image may use them");
        } else {
            self.layers.retain(&needed.parts)?;
        }
        for export in self.exports.lock().iter().filter_map(Weak::upgrade) {
            needed.parts.extend(export.keys().cloned());
        }
        let blobs = self.content.list()?;
        let mut idle = blobs.iter().filter(|(blob, _)| !needed.parts.contains(blob));
        idle.try_for_each(|(blob, _)| self.content.remove(blob))
    }
}

/// Everything an image consists of: its documents, blobs and unpacked layers.
fn parts(image: &Image) -> Vec<Digest> {
    let documents = [image.manifest.clone(), image.id.clone()];
    let layers = image.layers.iter().flat_map(|layer| [layer.blob.clone(), layer.chain.clone()]);
    documents.into_iter().chain(layers).collect()
}
