//! Chooses the images that the store removes by itself. It keeps every image that may be the only copy.

use std::collections::BTreeSet;

use jiff::SignedDuration;
use mesh_base::disk_space::DiskSpace;

use super::{ImageStore, InUse, Inner};
use crate::{ImageError, blocking};

/// An image stays this long after its pull or last use, so that `docker pull` and then `docker run` work on any disk.
const MIN_IDLE: SignedDuration = SignedDuration::from_mins(2);
/// By default this fraction of the file system is kept free, up to the maximum.
const DEFAULT_FREE_DIVISOR: u64 = 10;
const MAX_DEFAULT_FREE_BYTES: u64 = 10 << 30;

impl ImageStore {
    /// Removes unused pulled images, least recently used first, until the rest is within the limit and the disk has enough
    /// free space; and all content that no image needs. Returns the names removed.
    ///
    /// # Errors
    /// A file cannot be read or removed.
    pub async fn collect(&self) -> Result<Vec<String>, ImageError> {
        // Do not wait for a slow pull; the next collection tries again.
        let Some(_exclusive) = self.try_gc_lock().await else { return Ok(Vec::new()) };
        let store = self.clone();
        let (removed, used) = blocking(move || {
            let used = (store.inner.used)();
            Ok((store.remove_excess(&used)?, used))
        })
        .await?;
        self.sweep(used).await?;
        Ok(removed)
    }

    /// Removes references, and leaves their content to the sweep.
    fn remove_excess(&self, used: &InUse) -> Result<Vec<String>, ImageError> {
        let sizes = self.inner.sizes()?;
        let limit = self.inner.limit(sizes.values().sum())?;
        let mut removed = Vec::new();
        for name in self.candidates(used) {
            if self.inner.needed(used)?.parts.iter().filter_map(|part| sizes.get(part)).sum::<u64>() <= limit {
                break;
            }
            self.references().remove(&name)?;
            removed.push(name);
        }
        Ok(removed)
    }

    /// The references that may go, least recently used first. One that must stay keeps the other names of its image, whose
    /// removal would free nothing.
    fn candidates(&self, used: &InUse) -> Vec<String> {
        let references = self.references();
        let now = (self.inner.clock)();
        let all = || references.iter().map(|(_, named)| named);
        let stays = all().filter(|named| !named.is_pulled() || now.duration_since(named.used).abs() < MIN_IDLE);
        let kept: BTreeSet<_> = stays.map(|named| &named.manifest).chain(used.manifests.keys()).collect();
        let mut idle: Vec<_> = references.iter().filter(|(_, named)| !kept.contains(&named.manifest)).collect();
        idle.sort_by_key(|(_, named)| named.used);
        idle.into_iter().map(|(name, _)| name.to_owned()).collect()
    }
}

impl Inner {
    /// The size to which a store of `bytes` must shrink.
    fn limit(&self, bytes: u64) -> Result<u64, ImageError> {
        let root = &self.options.root;
        let disk = DiskSpace::of(root).map_err(ImageError::file("stat", root))?;
        let min_free = self.options.min_free.unwrap_or((disk.total / DEFAULT_FREE_DIVISOR).min(MAX_DEFAULT_FREE_BYTES));
        Ok(self.options.limit.min(bytes.saturating_add(disk.free).saturating_sub(min_free)))
    }
}
