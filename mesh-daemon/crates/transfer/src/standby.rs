//! A copy of some trees that goes from one instant to the next, and is never anything between.
//!
//! The passes that lead to the next instant are a **round**. They are first written to files, and one rename commits them all. They are
//! then applied one by one, and each is removed once that is on the disk. So whoever finds a round [finishes](Standby::finish) it, and has
//! the new instant. Without a round, the trees are the one that the note describes.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::{Path, PathBuf};

use mesh_base::atomic_file;

use super::Error;
use super::receive::receive_again;

/// What the caller says of the instant. The trees are whole only while this exists.
const NOTE: &str = "mesh-instant";
/// The note, once trees may have been taken away.
const LAST_NOTE: &str = "mesh-promoted";
const ROUND: &str = "mesh-round";
const BUFFER_BYTES: usize = 256 << 10;

/// The caller lets one thread at a time change it.
pub struct Standby {
    trees: PathBuf,
}

/// A reader that tells of its bytes, and fails if it is told to.
struct Told<'a, R>(R, &'a mut dyn FnMut(u64) -> io::Result<()>);

impl<R: Read> Read for Told<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        (self.1)(length as u64).map(|()| length)
    }
}

impl Standby {
    /// The one whose trees are the directories in this one. Its other files are beside that.
    #[must_use]
    pub fn new(trees: &Path) -> Self {
        Self { trees: trees.to_owned() }
    }

    fn beside(&self, name: &str) -> PathBuf {
        self.trees.with_file_name(name)
    }

    /// Whether it is or was one.
    #[must_use]
    pub fn exists(&self) -> bool {
        [NOTE, LAST_NOTE].iter().any(|name| self.beside(name).exists())
    }

    /// The name and the top of each tree.
    ///
    /// # Errors
    /// They cannot be listed.
    pub fn trees(&self) -> Result<Vec<(String, PathBuf)>, Error> {
        let named = |entry: fs::DirEntry| (entry.file_name().to_string_lossy().into_owned(), entry.path());
        let trees = fs::read_dir(&self.trees).and_then(|all| all.map(|entry| entry.map(named)).collect());
        let mut trees: Vec<_> = trees.map_err(failed("list", &self.trees))?;
        trees.sort();
        Ok(trees)
    }

    /// Whether a round has yet to be finished.
    #[must_use]
    pub fn has_round(&self) -> bool {
        self.beside(ROUND).exists()
    }

    /// Takes a pass into a tree of one that is not whole yet. `progress` is told of the bytes, and its error ends the work.
    ///
    /// # Errors
    /// The stream fails, or the tree cannot be written.
    pub fn fill(
        &self,
        tree: &str,
        from: &mut dyn Read,
        progress: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> Result<(), Error> {
        super::receive(&self.trees.join(tree), &mut Told(from, progress))
    }

    /// Declares the trees whole, which the caller has synced.
    ///
    /// # Errors
    /// The note cannot be written.
    pub fn begin(&self, note: &[u8]) -> Result<(), Error> {
        atomic_file::write(&self.beside(NOTE), note, 0o600).map_err(failed("write", &self.beside(NOTE)))
    }

    /// Writes a pass for a tree to the directory of a round. The pass ends with the stream. Returns its bytes.
    ///
    /// # Errors
    /// The stream or `progress` fails, or the pass cannot be written.
    pub fn add_pass(
        round: &Path,
        tree: &str,
        from: &mut dyn Read,
        progress: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> Result<u64, Error> {
        let add = || {
            let mut file = File::create_new(round.join(format!("{:08}-{tree}", fs::read_dir(round)?.count())))?;
            let bytes = io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, Told(from, progress)), &mut file)?;
            file.sync_all().map(|()| bytes)
        };
        add().map_err(failed("write a pass to", round))
    }

    /// Makes a round its next instant. It has no other.
    ///
    /// # Errors
    /// The round cannot be written or renamed.
    pub fn commit(&self, round: &Path, note: &[u8]) -> Result<(), Error> {
        let noted = atomic_file::write(&round.join(NOTE), note, 0o600);
        noted.and_then(|()| rename(round, &self.beside(ROUND))).map_err(failed("commit", round))
    }

    /// Applies what is left of a round, and returns the note. None if it has no instant.
    ///
    /// # Errors
    /// The trees cannot be written, or `progress` fails. The round then stays.
    pub fn finish(&self, progress: &mut dyn FnMut(u64) -> io::Result<()>) -> Result<Option<Vec<u8>>, Error> {
        let round = self.beside(ROUND);
        if self.has_round() && self.beside(NOTE).exists() {
            let names = fs::read_dir(&round).and_then(|all| all.map(|it| Ok(it?.file_name())).collect());
            let mut names: Vec<_> = names.map_err(failed("list", &round))?;
            names.sort();
            for name in names.iter().filter(|name| *name != NOTE) {
                let tree = name.to_str().and_then(|name| name.split_once('-')).map_or("", |(_, tree)| tree);
                self.apply(&round.join(name), tree, progress)?;
            }
            let noted = if_found(rename(&round.join(NOTE), &self.beside(NOTE)));
            noted.and_then(|_| fs::remove_dir(&round)).map_err(failed("end", &round))?;
        }
        if_found(fs::read(self.beside(NOTE))).map_err(failed("read", &self.beside(NOTE)))
    }

    fn apply(&self, pass: &Path, tree: &str, progress: &mut dyn FnMut(u64) -> io::Result<()>) -> Result<(), Error> {
        // An error of the writeback is reported only to descriptors that were open by then.
        let file = File::open(pass).map_err(failed("open", pass))?;
        receive_again(&self.trees.join(tree), &mut Told(BufReader::with_capacity(BUFFER_BYTES, &file), progress))?;
        rustix::fs::syncfs(&file).map_err(|error| failed("sync", &self.trees)(error.into()))?;
        // A pass must not return once the next has begun.
        remove(pass).map_err(failed("remove", pass))
    }

    /// Ends it, so that its trees can be taken away, and returns its note. It can be repeated. None if it has had no instant.
    ///
    /// # Errors
    /// Its last round cannot be finished.
    pub fn promote(&self) -> Result<Option<Vec<u8>>, Error> {
        let last = self.beside(LAST_NOTE);
        if self.finish(&mut |_| Ok(()))?.is_some() {
            rename(&self.beside(NOTE), &last).map_err(failed("write", &last))?;
        }
        if_found(fs::read(&last)).map_err(failed("read", &last))
    }

    /// Precedes its removal, so that what a crash leaves of it never passes for whole.
    ///
    /// # Errors
    /// Its note cannot be removed.
    pub fn forget(&self) -> io::Result<()> {
        [NOTE, LAST_NOTE].iter().map(|name| self.beside(name)).filter(|it| it.exists()).try_for_each(|it| remove(&it))
    }
}

/// Renames durably.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to).and_then(|()| sync_parent(to))
}

/// Removes a file durably.
fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path).and_then(|()| sync_parent(path))
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(error) })
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let path = path.to_owned();
    move |source| Error { action, path, source }
}
