//! Unpacked layers, shared by all containers whose image has them.
//!
//! A layer is a directory named after its chain id, plus a marker file with its size. The marker is written last, so a
//! directory without one is left over from a crash.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use super::ImageError;
use super::content::Content;
use super::digest::Digest;
use super::manifest::{Layer, malformed};
use super::unpack::{LayerBlob, unpack};
use crate::atomic_file;

/// Names have only 128 bits of the digest, because many must fit in the overlay mount options.
const NAME_DIGITS: usize = 32;
const UNFINISHED: &str = "new-";

/// The directory of unpacked layers.
#[derive(Debug)]
pub(super) struct Layers {
    root: PathBuf,
    next: AtomicU64,
}

#[derive(Serialize, Deserialize)]
struct LayerInUse {
    chain: Digest,
    bytes: u64,
}

impl Layers {
    pub(super) fn open(root: PathBuf) -> Result<Self, ImageError> {
        fs::create_dir_all(&root).map_err(ImageError::file("create", &root))?;
        let layers = Self { root, next: AtomicU64::default() };
        for entry in layers.entries()? {
            let path = entry.path();
            if path.is_dir() && !path.with_extension("json").exists() {
                fs::remove_dir_all(&path).map_err(ImageError::file("remove", &path))?;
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
        self.mark(layer).exists()
    }

    /// Unpacks a layer. The caller must hold the layer's lock.
    pub(super) fn unpack(&self, content: &Content, layer: &Layer, limit: u64) -> Result<(), ImageError> {
        let new = self.root.join(format!("{UNFINISHED}{}", self.next.fetch_add(1, Ordering::Relaxed)));
        fs::create_dir(&new).map_err(ImageError::file("create", &new))?;
        let packed = LayerBlob {
            blob: layer.blob.clone(),
            packing: layer.packing,
            diff: layer.diff.clone(),
            file: content.path(&layer.blob),
        };
        let done = unpack(&packed, &new, limit).and_then(|bytes| {
            let place = self.root.join(Self::name(layer));
            if place.exists() {
                fs::remove_dir_all(&place).map_err(ImageError::file("remove", &place))?;
            }
            fs::rename(&new, &place).map_err(ImageError::file("rename to", &place))?;
            let directory = fs::File::open(&place).map_err(ImageError::file("open", &place))?;
            rustix::fs::syncfs(&directory).map_err(|errno| ImageError::file("write", &place)(errno.into()))?;
            let mark = LayerInUse { chain: layer.chain.clone(), bytes };
            let mark = serde_json::to_vec(&mark).map_err(|source| malformed("a layer marker", source))?;
            let place = self.mark(layer);
            atomic_file::write(&place, &mark, 0o600).map_err(ImageError::file("write", &place))
        });
        if done.is_err() {
            // Report the original error; leftovers are removed at the next start.
            let _ = fs::remove_dir_all(&new);
        }
        done
    }

    /// The chain id and size of each unpacked layer. Omits a layer with an unreadable marker, although it is complete and
    /// containers may use it.
    pub(super) fn list(&self) -> Result<Vec<(Digest, u64)>, ImageError> {
        let marks = self.entries()?.into_iter().map(|entry| entry.path());
        let marks = marks.filter(|path| path.extension().is_some_and(|extension| extension == "json"));
        let read = |path: PathBuf| {
            atomic_file::read_json(&path).ok().flatten().map(|mark: LayerInUse| (mark.chain, mark.bytes))
        };
        Ok(marks.filter_map(read).collect())
    }

    /// Removes every layer but these.
    pub(super) fn retain(&self, needed: &BTreeSet<Digest>) -> Result<(), ImageError> {
        let needed: BTreeSet<_> = needed.iter().map(|chain| &chain.hex()[..NAME_DIGITS]).collect();
        let marks = self.entries()?.into_iter().map(|entry| entry.path());
        let is_idle = |path: &PathBuf| {
            path.extension().is_some_and(|extension| extension == "json")
                && path.file_stem().and_then(|name| name.to_str()).is_some_and(|name| !needed.contains(name))
        };
        marks.filter(is_idle).try_for_each(|mark| Self::remove(&mark))
    }

    fn remove(mark: &Path) -> Result<(), ImageError> {
        let directory = mark.with_extension("");
        fs::remove_file(mark).map_err(ImageError::file("remove", mark))?;
        fs::remove_dir_all(&directory).map_err(ImageError::file("remove", &directory))
    }

    fn mark(&self, layer: &Layer) -> PathBuf {
        self.root.join(Self::name(layer)).with_extension("json")
    }

    fn entries(&self) -> Result<Vec<fs::DirEntry>, ImageError> {
        let entries = fs::read_dir(&self.root).map_err(ImageError::file("list", &self.root))?;
        entries.collect::<Result<_, _>>().map_err(ImageError::file("list", &self.root))
    }
}
