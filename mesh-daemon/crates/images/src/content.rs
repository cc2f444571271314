//! Content-addressed blob store. Each blob is one file, which appears only when it is complete and verified.

use std::fs::{self, File};
use std::io::{Read, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use mesh_base::atomic_file;
use mesh_base::disk_space::DiskSpace;
use sha2::{Digest as _, Sha256};

use super::ImageError;
use super::digest::Digest;

/// Maximum size of a manifest, index or configuration, which are read into memory.
pub(super) const DOCUMENT_BYTES: u64 = 4 << 20;

/// What a pushed image leaves free, for the Raft log and the tasks that run.
const MIN_FREE_BYTES: u64 = 64 << 20;

const CHUNK: usize = 128 << 10;

/// The blobs of a node.
#[derive(Debug)]
pub(super) struct Content {
    blobs: PathBuf,
    ingest: PathBuf,
    next: AtomicU64,
}

impl Content {
    /// Opens the store under `root` and removes incomplete ingests.
    pub(super) fn open(root: &Path) -> Result<Self, ImageError> {
        let content =
            Self { blobs: root.join("blobs/sha256"), ingest: root.join("ingest"), next: AtomicU64::default() };
        for dir in [&content.blobs, &content.ingest] {
            fs::create_dir_all(dir).map_err(ImageError::file("create", dir))?;
        }
        // Keep the directory: recreating it could fail on a full disk.
        for left in fs::read_dir(&content.ingest).map_err(ImageError::file("list", &content.ingest))?.flatten() {
            fs::remove_file(left.path()).map_err(ImageError::file("remove", &left.path()))?;
        }
        Ok(content)
    }

    pub(super) fn path(&self, digest: &Digest) -> PathBuf {
        self.blobs.join(digest.hex())
    }

    pub(super) fn has(&self, digest: &Digest) -> bool {
        self.path(digest).is_file()
    }

    pub(super) fn size(&self, digest: &Digest) -> Result<u64, ImageError> {
        let path = self.path(digest);
        fs::metadata(&path).map(|of| of.len()).map_err(ImageError::file("stat", &path))
    }

    /// Starts writing a blob, with its expected length if known.
    pub(super) fn begin(&self, length: Option<u64>) -> Result<Ingest<'_>, ImageError> {
        let path = self.ingest.join(self.next.fetch_add(1, Ordering::Relaxed).to_string());
        let file = File::create_new(&path).map_err(ImageError::file("create", &path))?;
        Ok(Ingest { content: self, file, path, hash: Sha256::new(), written: 0, length })
    }

    /// Stores a blob from a reader and returns its digest.
    pub(super) fn ingest(&self, from: &mut impl Read, expected: Option<&Digest>) -> Result<Digest, ImageError> {
        let mut ingest = self.begin(None)?;
        let mut chunk = vec![0; CHUNK];
        loop {
            match from.read(&mut chunk).map_err(ImageError::file("read the input for", &ingest.path))? {
                0 => return ingest.commit(expected),
                read => ingest.write(&chunk[..read])?,
            }
        }
    }

    /// Stores a blob that arrives from another machine. It may have `max_bytes`, and leaves [`MIN_FREE_BYTES`] on the disk.
    pub(super) fn receive(&self, from: &mut dyn Read, digest: &Digest, max_bytes: u64) -> Result<(), ImageError> {
        let mut ingest = self.begin(None)?;
        let mut chunk = vec![0; CHUNK];
        loop {
            let read =
                from.read(&mut chunk).map_err(|source| ImageError::Transfer { digest: digest.clone(), source })?;
            if read == 0 {
                return ingest.commit(Some(digest)).map(drop);
            }
            let found = ingest.written + read as u64;
            if found > max_bytes {
                return Err(ImageError::Limit { what: "the size of a blob", found, limit: max_bytes });
            }
            if DiskSpace::of(&self.ingest).map_err(ImageError::file("stat", &self.ingest))?.free < MIN_FREE_BYTES {
                return Err(ImageError::Full { path: self.path(digest) });
            }
            ingest.write(&chunk[..read])?;
        }
    }

    /// Reads a document and verifies its digest.
    pub(super) fn document(&self, digest: &Digest) -> Result<Vec<u8>, ImageError> {
        let path = self.path(digest);
        let file = File::open(&path).map_err(ImageError::file("open", &path))?;
        let mut bytes = Vec::new();
        file.take(DOCUMENT_BYTES + 1).read_to_end(&mut bytes).map_err(ImageError::file("read", &path))?;
        let found = bytes.len() as u64;
        if found > DOCUMENT_BYTES {
            return Err(ImageError::Limit { what: "the length of a manifest", found, limit: DOCUMENT_BYTES });
        }
        match Digest::of(&bytes) {
            same if same == *digest => Ok(bytes),
            // Remove the corrupt blob, so that it is pulled again.
            found => self.remove(digest).and(Err(ImageError::Mismatch {
                what: path.display().to_string(),
                expected: digest.clone(),
                found,
            })),
        }
    }

    /// Every blob and its length.
    pub(super) fn list(&self) -> Result<Vec<(Digest, u64)>, ImageError> {
        let entries = fs::read_dir(&self.blobs).map_err(ImageError::file("list", &self.blobs))?;
        let blob = |entry: fs::DirEntry| {
            let digest = format!("sha256:{}", entry.file_name().to_str()?).parse().ok()?;
            Some((digest, entry.metadata().ok()?.len()))
        };
        Ok(entries.flatten().filter_map(blob).collect())
    }

    pub(super) fn remove(&self, digest: &Digest) -> Result<(), ImageError> {
        let path = self.path(digest);
        fs::remove_file(&path).map_err(ImageError::file("remove", &path))
    }
}

/// A blob being written. It is discarded if dropped without [`Ingest::commit`].
#[derive(Debug)]
pub(super) struct Ingest<'a> {
    content: &'a Content,
    file: File,
    path: PathBuf,
    hash: Sha256,
    written: u64,
    length: Option<u64>,
}

impl Ingest<'_> {
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), ImageError> {
        self.file.write_all(bytes).map_err(ImageError::file("write", &self.path))?;
        self.hash.update(bytes);
        self.written += bytes.len() as u64;
        Ok(())
    }

    pub(super) fn written(&self) -> u64 {
        self.written
    }

    /// Verifies the digest and length, and moves the blob into the store.
    pub(super) fn commit(self, expected: Option<&Digest>) -> Result<Digest, ImageError> {
        let found = Digest::from_hash(self.hash.clone());
        if let Some(expected) = self.length.filter(|length| *length != self.written) {
            return Err(ImageError::Length { digest: found, expected, found: self.written });
        }
        if let Some(expected) = expected.filter(|expected| **expected != found) {
            return Err(ImageError::Mismatch { what: "a blob".to_owned(), expected: expected.clone(), found });
        }
        self.file.sync_all().map_err(ImageError::file("write", &self.path))?;
        let target = self.content.path(&found);
        atomic_file::put(&self.path, &target).map_err(ImageError::file("rename to", &target))?;
        Ok(found)
    }
}

impl Drop for Ingest<'_> {
    fn drop(&mut self) {
        // Fails after a commit. Other leftovers are removed at the next start.
        let _ = fs::remove_file(&self.path);
    }
}
