//! Clones of the large files of a tree, by which a sender reads only the ranges that have been written.
//!
//! The invariant: outside its `stale` ranges, a baseline has the bytes that the manifest describes for its path.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use super::{Pair, extents};
use crate::wire::Name;
use crate::{Error, Writers};

/// A file up to this size is read whole. That includes the log of PostgreSQL, each of whose commits would otherwise allocate a block.
const MAX_SMALL_BYTES: u64 = 16 << 20;

/// They belong to one series of manifests. They are of no further use once a pass beside the writers has failed, or its manifest
/// is not kept. A pass while the writers stand still may break off anywhere.
pub struct Baselines {
    folder: PathBuf,
    max_small_bytes: u64,
    files: HashMap<Vec<Name>, Baseline>,
    /// The number of the present pass, and of the clones that have been made.
    pass: u64,
    clones: u64,
}

struct Baseline {
    clone: PathBuf,
    stale: Vec<Range<u64>>,
    /// The last pass that has found a large file at its path.
    pass: u64,
}

/// What a pass must read of a file.
pub(crate) struct Suspects {
    /// Whole blocks, in order.
    pub(crate) ranges: Vec<Range<u64>>,
    /// The file to read them from, in place of the original.
    pub(crate) clone: Option<File>,
}

impl Baselines {
    /// Empty ones in a folder of their own, which the caller removes. None if the tree's files cannot be cloned into that.
    #[must_use]
    pub fn new(source: &Path, folder: &Path) -> Option<Self> {
        let (folder, files) = (folder.to_owned(), HashMap::new());
        super::are_possible(source, &folder).then_some(Self {
            folder,
            max_small_bytes: MAX_SMALL_BYTES,
            files,
            pass: 0,
            clones: 0,
        })
    }

    /// Changes the size above which a file has one.
    #[must_use]
    pub fn above(self, max_small_bytes: u64) -> Self {
        Self { max_small_bytes, ..self }
    }

    /// Follows each pass whose manifest is kept, and removes those of the files that have gone. That takes too long for a pause.
    ///
    /// # Errors
    /// A clone cannot be removed.
    pub fn end_pass(&mut self) -> Result<(), Error> {
        for (_, Baseline { clone, .. }) in self.files.extract_if(|_, baseline| baseline.pass != self.pass) {
            fs::remove_file(&clone).map_err(|source| Error { action: "remove", path: clone, source })?;
        }
        Ok(())
    }

    pub(crate) fn begin_pass(&mut self) {
        self.pass += 1;
    }

    /// Keeps that of a file that has not changed.
    pub(crate) fn keep(&mut self, path: &[Name]) {
        if let Some(baseline) = self.files.get_mut(path) {
            baseline.pass = self.pass;
        }
    }

    /// None if the pass must read the whole original.
    pub(crate) fn suspects(
        &mut self,
        path: &[Name],
        original: &File,
        size: u64,
        writers: Writers,
    ) -> io::Result<Option<Suspects>> {
        if size <= self.max_small_bytes {
            return Ok(None);
        }
        if writers != Writers::Still && !self.files.contains_key(path) {
            self.clones += 1;
            let (clone, stale) = (self.folder.join(self.clones.to_string()), Vec::from_iter(Some(0..u64::MAX)));
            self.files.insert(path.to_vec(), Baseline { clone, stale, pass: self.pass });
        }
        let Some(baseline) = self.files.get_mut(path) else { return Ok(None) };
        baseline.pass = self.pass;
        let clone =
            File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(&baseline.clone)?;
        let pair = Pair { original, clone: &clone, size };
        // The receiver cuts its copy to this size, which may change the last block.
        baseline.stale.push(size - 1..size);
        if writers == Writers::Still {
            baseline.stale.extend(pair.differences(writers)?);
            baseline.stale.push(size..u64::MAX);
            return Ok(Some(Suspects { ranges: extents::in_blocks(baseline.stale.clone(), size), clone: None }));
        }
        if !pair.can_share()? {
            baseline.stale.push(0..size);
        }
        // The original may change between the cloning and the reading, so this pass reads the clone.
        baseline.stale.extend(pair.update(writers, &mut |_| Ok(()))?);
        Ok(Some(Suspects { ranges: extents::in_blocks(std::mem::take(&mut baseline.stale), size), clone: Some(clone) }))
    }
}
