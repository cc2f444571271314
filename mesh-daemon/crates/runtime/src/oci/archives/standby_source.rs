//! The source of a standby copy. In each round it sends the passes that lead from the target's instant to a new one.
//!
//! No pause waits for the network. Where files can be cloned, the pause updates a mirror, from which one pass is sent afterwards. Elsewhere
//! the passes read the volumes themselves, and the last one goes to files first.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use mesh_base::report::chain;
use mesh_model::standby::Message;
use mesh_transfer::{Mirror, Pass};

use super::instant::{HOPELESS_PASS, MAX_PASSES, Progress, Settled, Volumes, settle, update};
use super::scratch::Scratch;
use crate::{ArchiveError, RuntimeError, StandbyLink, volume_marks};

/// What the target has after the passes so far, and after the present one.
const MANIFEST: &str = "manifest";
const NEXT_MANIFEST: &str = "next-manifest";

struct Source {
    volumes: Volumes,
    /// Those of the data directories. A move or an import gives a volume another.
    inodes: Vec<Option<u64>>,
    scratch: Scratch,
}

/// Returns only with an error, such as that the leader has closed the stream.
pub(super) fn serve(volumes: Volumes, link: &mut dyn StandbyLink) -> Result<(), RuntimeError> {
    link.tell(Message::Size(volumes.measure()?)).map_err(ArchiveError::Link)?;
    let source = Source { inodes: inodes(&volumes), scratch: volumes.inner.scratch()?, volumes };
    let manifest = source.scratch.path.join(MANIFEST);
    File::create(&manifest)
        .and_then(|mut file| io::copy(link, &mut file))
        .map_err(RuntimeError::file("write", &manifest))?;
    let (mut mirrors, mut is_behind) = (source.new_mirrors()?, true);
    loop {
        if !matches!(link.hear().map_err(ArchiveError::Link)?, Message::Round) {
            continue;
        }
        let max_passes = if is_behind { MAX_PASSES } else { 1 };
        let round = source.check().map_err(RuntimeError::from).and_then(|()| match &mirrors {
            Some((_, mirrors)) => source.round_by_mirrors(mirrors, max_passes, link),
            None => source.round_in_place(max_passes, link),
        });
        is_behind = round.is_err();
        let message = match round {
            Ok(pause) => {
                tracing::debug!(volumes = ?source.volumes.names, pause_ms = pause.as_millis(), "sent an instant of volumes");
                Message::Complete
            }
            Err(RuntimeError::Archive(
                missed @ (ArchiveError::Slow | ArchiveError::Restless(_) | ArchiveError::NoPause(_)),
            )) => {
                // A mirror whose pass has broken off is of no use.
                mirrors = source.new_mirrors()?;
                Message::Missed(chain(&missed))
            }
            Err(error) => return Err(error),
        };
        link.tell(message).map_err(ArchiveError::Link)?;
    }
}

fn inodes(volumes: &Volumes) -> Vec<Option<u64>> {
    volumes.roots.iter().map(|root| Some(fs::metadata(root).ok()?.ino())).collect()
}

impl Source {
    /// None unless all files can be cloned.
    fn new_mirrors(&self) -> Result<Option<(Scratch, Vec<Mirror>)>, RuntimeError> {
        let scratch = self.volumes.inner.scratch()?;
        let mirrors = self.volumes.mirrors(&scratch)?;
        Ok(mirrors.iter().all(Mirror::clones).then_some((scratch, mirrors)))
    }

    /// A disk that is not mounted must not empty the standby copy too.
    fn check(&self) -> Result<(), ArchiveError> {
        let has_files = self.volumes.roots.iter().any(|root| volume_marks::has_files(root));
        if has_files && inodes(&self.volumes) == self.inodes { Ok(()) } else { Err(ArchiveError::Emptied) }
    }

    /// Returns the length of the pause.
    fn instant(
        &self,
        link: &mut dyn StandbyLink,
        is_hopeless: bool,
        pass: impl FnOnce(Progress<'_>) -> Result<(), ArchiveError>,
    ) -> Result<Duration, RuntimeError> {
        if is_hopeless {
            return Err(ArchiveError::Slow.into());
        }
        link.tell(Message::Instant).map_err(ArchiveError::Link)?;
        let pause = self.volumes.paused(&self.scratch, |progress| pass(progress).and_then(|()| self.check()))?;
        Ok(pause.ok_or(ArchiveError::Slow)?)
    }

    fn round_by_mirrors(
        &self,
        mirrors: &[Mirror],
        max_passes: usize,
        link: &mut dyn StandbyLink,
    ) -> Result<Duration, RuntimeError> {
        let last_pass = self.volumes.catch_up(max_passes, |settled| update(mirrors, settled, &mut |_| Ok(())))?;
        let pause = self.instant(link, last_pass > HOPELESS_PASS, |progress| update(mirrors, &Vec::new(), progress))?;
        let roots = Vec::from_iter(mirrors.iter().map(Mirror::root));
        self.send(&roots, &settle(&roots)?, link)?;
        Ok(pause)
    }

    fn round_in_place(&self, max_passes: usize, link: &mut dyn StandbyLink) -> Result<Duration, RuntimeError> {
        let (roots, mut proof) = (&self.volumes.roots, Settled::new());
        let last_pass = self.volumes.catch_up(max_passes, |settled| {
            proof.clone_from(settled);
            self.send(roots, settled, link)
        })?;
        let files = Vec::from_iter((0..roots.len()).map(|number| self.scratch.path.join(format!("pass-{number}"))));
        // A single pass also has the time in which the changes of a whole interval travel.
        let is_hopeless = max_passes > 1 && last_pass > HOPELESS_PASS;
        let pause = self.instant(link, is_hopeless, |progress| {
            self.pass(roots, &proof, progress, |number, write| {
                let mut file = BufWriter::new(File::create(&files[number]).map_err(ArchiveError::Spool)?);
                write(&mut file).and_then(|()| file.flush().map_err(ArchiveError::Spool))
            })
        })?;
        self.keep_manifest()?;
        for (number, path) in files.iter().enumerate() {
            let mut file =
                File::open(path).and_then(|file| fs::remove_file(path).map(|()| file)).map_err(ArchiveError::Spool)?;
            link.tell(Message::Volume(number)).and_then(|()| io::copy(&mut file, link)).map_err(ArchiveError::Link)?;
        }
        Ok(pause)
    }

    /// Sends a pass over these trees.
    fn send(&self, roots: &[PathBuf], settled: &Settled, link: &mut dyn StandbyLink) -> Result<(), ArchiveError> {
        self.pass(roots, settled, &mut |_| Ok(()), |number, write| {
            link.tell(Message::Volume(number)).map_err(ArchiveError::Link)?;
            write(link)
        })?;
        self.keep_manifest()
    }

    /// Makes a pass and the next manifest. `each` gets the number of a tree, and a function that writes its part.
    fn pass(
        &self,
        roots: &[PathBuf],
        settled: &Settled,
        progress: Progress<'_>,
        mut each: impl FnMut(
            usize,
            &mut dyn FnMut(&mut dyn io::Write) -> Result<(), ArchiveError>,
        ) -> Result<(), ArchiveError>,
    ) -> Result<(), ArchiveError> {
        let mut before = BufReader::new(File::open(self.scratch.path.join(MANIFEST)).map_err(ArchiveError::Spool)?);
        let mut after =
            BufWriter::new(File::create(self.scratch.path.join(NEXT_MANIFEST)).map_err(ArchiveError::Spool)?);
        for (number, (root, settled)) in roots.iter().zip(settled).enumerate() {
            each(number, &mut |out| {
                Ok(Pass { before: &mut before, after: &mut after, out, settled: *settled, progress }.send(root)?)
            })?;
        }
        after.flush().map_err(ArchiveError::Spool)
    }

    fn keep_manifest(&self) -> Result<(), ArchiveError> {
        fs::rename(self.scratch.path.join(NEXT_MANIFEST), self.scratch.path.join(MANIFEST)).map_err(ArchiveError::Spool)
    }
}
