//! A copy of a tree on the same host, which passes bring up to date.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Write as _};
use std::path::{Path, PathBuf};

use super::receive::Receiver;
use super::send::{Local, Pass, Summary};
use super::wire::{self, Record};
use super::{Error, Writers, clones};

const FILES: &str = "files";
const MANIFEST: &str = "manifest";
const NEXT_MANIFEST: &str = "next-manifest";

/// The copy is exact after a pass during which nothing has changed. After an error it is of no further use.
pub struct Mirror {
    source: PathBuf,
    folder: PathBuf,
    clones: bool,
}

impl Mirror {
    /// An empty one in a new folder, which the caller removes.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn new(source: &Path, folder: &Path) -> Result<Self, Error> {
        let create = || {
            std::fs::create_dir_all(folder.join(FILES))?;
            wire::write(&mut File::create(folder.join(MANIFEST))?, &Record::End)
        };
        create().map_err(|source| Error { action: "create", path: folder.into(), source })?;
        Ok(Self { source: source.into(), folder: folder.into(), clones: clones::are_possible(source, folder) })
    }

    /// The top of the copy.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        self.folder.join(FILES)
    }

    /// Whether its files share the blocks of the originals. It then takes no room, and a pass reads no file.
    #[must_use]
    pub fn clones(&self) -> bool {
        self.clones
    }

    /// Makes one pass. The arguments are those of a [`Pass`].
    ///
    /// # Errors
    /// A file cannot be read or written, or `progress` fails.
    pub fn update(&self, writers: Writers, progress: &mut dyn FnMut(u64) -> io::Result<()>) -> Result<Summary, Error> {
        let failed = |source| Error { action: "keep a list of files in", path: self.folder.clone(), source };
        let [manifest, next] = [MANIFEST, NEXT_MANIFEST].map(|name| self.folder.join(name));
        let mut before = BufReader::new(File::open(&manifest).map_err(failed)?);
        let mut after = BufWriter::new(File::create(&next).map_err(failed)?);
        let local = Local { receiver: Receiver::new(&self.root()).map_err(failed)?, clones: self.clones };
        let pass = Pass { before: &mut before, after: &mut after, out: &mut io::sink(), writers, progress };
        let summary = pass.run(&self.source, Some(local), None)?;
        // ext4 writes a file out that is renamed over another, which would prolong the pass.
        let kept = after.flush().and_then(|()| std::fs::remove_file(&manifest));
        kept.and_then(|()| std::fs::rename(next, manifest)).map(|()| summary).map_err(failed)
    }
}
