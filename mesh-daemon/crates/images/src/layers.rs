//! Unpacked layers, shared by all containers whose image has them.
//!
//! A layer is a directory named after its chain id, plus a marker file with its size. The marker is written last, so a
//! directory without one is left over from a crash.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use mesh_base::report::chain;
use mesh_base::{atomic_file, tree};
use serde::{Deserialize, Serialize};

use super::ImageError;
use super::content::Content;
use super::digest::Digest;
use super::manifest::{Layer, malformed};
use super::unpack::LayerBlob;
use super::unpacker::{UnpackRequest, Unpacker};

/// Names have only 128 bits of the digest, because many must fit in the overlay mount options.
const NAME_DIGITS: usize = 32;
const UNFINISHED: &str = "new-";

/// The directory of unpacked layers.
#[derive(Debug)]
pub(super) struct Layers {
    root: PathBuf,
    next: AtomicU64,
    unpacker: Option<Unpacker>,
}

#[derive(Serialize, Deserialize)]
struct LayerMarker {
    chain: Digest,
    bytes: u64,
}

impl Layers {
    pub(super) fn open(root: PathBuf, unpacker: Option<Unpacker>) -> Result<Self, ImageError> {
        fs::create_dir_all(&root).map_err(ImageError::file("create", &root))?;
        let layers = Self { root, next: AtomicU64::default(), unpacker };
        for entry in layers.entries()? {
            let path = entry.path();
            if path.is_dir() && !path.with_extension("json").exists() {
                remove_files(&path);
            }
        }
        Ok(layers)
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// The name of a layer's directory below the root.
    pub(super) fn name(layer: &Layer) -> &str {
        &layer.chain.hex()[..NAME_DIGITS]
    }

    pub(super) fn has(&self, layer: &Layer) -> bool {
        self.marker(layer).exists()
    }

    /// The size of a layer's files, if it is unpacked.
    pub(super) fn size(&self, layer: &Layer) -> Option<u64> {
        atomic_file::read_json(&self.marker(layer)).ok().flatten().map(|marker: LayerMarker| marker.bytes)
    }

    /// Unpacks a layer. `below` are the unpacked layers under it, lowest first. The caller must hold the layer's lock.
    pub(super) fn unpack(
        &self,
        content: &Content,
        layer: &Layer,
        below: &[Layer],
        limit: u64,
    ) -> Result<(), ImageError> {
        let new = self.unused_path();
        fs::create_dir(&new).map_err(ImageError::file("create", &new))?;
        let packed = LayerBlob { blob: layer.blob.clone(), diff: layer.diff.clone(), file: content.path(&layer.blob) };
        let lower: Vec<_> = below.iter().rev().map(|layer| self.root.join(Self::name(layer))).collect();
        let request = UnpackRequest { packed, directory: new.clone(), lower, limit };
        let unpacked = self.unpacker.as_ref().map_or_else(|| request.execute(), |helper| helper.execute(&request));
        let done = unpacked.and_then(|bytes| {
            let target = self.root.join(Self::name(layer));
            tree::remove(&target).map_err(ImageError::file("remove", &target))?;
            fs::rename(&new, &target).map_err(ImageError::file("rename to", &target))?;
            let directory = fs::File::open(&target).map_err(ImageError::file("open", &target))?;
            rustix::fs::syncfs(&directory).map_err(|errno| ImageError::file("write", &target)(errno.into()))?;
            let marker = LayerMarker { chain: layer.chain.clone(), bytes };
            let marker = serde_json::to_vec(&marker).map_err(|source| malformed("a layer marker", source))?;
            let target = self.marker(layer);
            atomic_file::write(&target, &marker, 0o600).map_err(ImageError::file("write", &target))
        });
        if done.is_err() {
            remove_files(&new);
        }
        done
    }

    /// The chain id and size of each unpacked layer. Omits a layer with an unreadable marker, although it is complete and
    /// containers may use it.
    pub(super) fn list(&self) -> Result<Vec<(Digest, u64)>, ImageError> {
        let markers = self.entries()?.into_iter().map(|entry| entry.path());
        let markers = markers.filter(|path| path.extension().is_some_and(|extension| extension == "json"));
        let read = |path: PathBuf| {
            atomic_file::read_json(&path).ok().flatten().map(|marker: LayerMarker| (marker.chain, marker.bytes))
        };
        Ok(markers.filter_map(read).collect())
    }

    /// Removes every layer but these.
    pub(super) fn retain(&self, needed: &BTreeSet<Digest>) -> Result<(), ImageError> {
        let needed: BTreeSet<_> = needed.iter().map(|chain| &chain.hex()[..NAME_DIGITS]).collect();
        let markers = self.entries()?.into_iter().map(|entry| entry.path());
        let is_idle = |path: &PathBuf| {
            path.extension().is_some_and(|extension| extension == "json")
                && path.file_stem().and_then(|name| name.to_str()).is_some_and(|name| !needed.contains(name))
        };
        markers.filter(is_idle).try_for_each(|marker| Self::remove(&marker))
    }

    fn remove(marker: &Path) -> Result<(), ImageError> {
        let directory = marker.with_extension("");
        fs::remove_file(marker).map_err(ImageError::file("remove", marker))?;
        remove_files(&directory);
        Ok(())
    }

    /// A path for a layer that is being unpacked. What an earlier daemon has left may have resisted its removal.
    fn unused_path(&self) -> PathBuf {
        loop {
            let path = self.root.join(format!("{UNFINISHED}{}", self.next.fetch_add(1, Ordering::Relaxed)));
            if !path.exists() {
                return path;
            }
        }
    }

    fn marker(&self, layer: &Layer) -> PathBuf {
        self.root.join(Self::name(layer)).with_extension("json")
    }

    fn entries(&self) -> Result<Vec<fs::DirEntry>, ImageError> {
        let entries = fs::read_dir(&self.root).map_err(ImageError::file("list", &self.root))?;
        entries.collect::<Result<_, _>>().map_err(ImageError::file("list", &self.root))
    }
}

/// Removes a directory that has no marker. A failure holds nothing up, and the next start tries again.
fn remove_files(directory: &Path) {
    if let Err(error) = tree::remove(directory) {
        tracing::warn!(path = %directory.display(), error = chain(&error), "image store: failed to remove a layer");
    }
}
