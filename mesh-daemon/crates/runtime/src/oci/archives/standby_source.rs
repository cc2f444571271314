//! The source of a standby copy. In each round it sends the passes that lead from the target's instant to a new one.
//!
//! No pause waits for the network: the last pass goes to files first. The passes read each file that has changed, for as long as that
//! fits the pause. Only then do large files get baselines, since a file with a clone splits into ever more extents.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use mesh_base::report::chain;
use mesh_model::standby::Message;
use mesh_transfer::{Baselines, Pass, Summary, Writers};

use super::instant::{Progress, Volumes};
use super::scratch::Scratch;
use crate::{ArchiveError, RuntimeError, StandbyLink, volume_marks};

/// What the target has after the passes so far, and after the present one.
const MANIFEST: &str = "manifest";
const NEXT_MANIFEST: &str = "next-manifest";
/// The pages of a database shrink to a fraction, and this level costs less than their two hops over TLS.
const ZSTD_LEVEL: i32 = -1;

struct Source {
    volumes: Volumes,
    /// Those of the data directories. A move or an import gives a volume another.
    inodes: Vec<Option<u64>>,
    scratch: Scratch,
    /// For each volume. None until they are needed, and where files cannot be cloned.
    baselines: RefCell<Vec<Option<Baselines>>>,
    /// Whether the last round has missed its pause. One miss may be a busy moment.
    has_missed: Cell<bool>,
}

/// How an attempt at an instant has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    /// With the length of its pause.
    Sent(Duration),
    Missed,
    /// The passes were too long to try a pause.
    Hopeless,
}

/// Writes the part of a pass for one volume.
type Part<'a> = &'a mut dyn FnMut(&mut dyn io::Write) -> Result<(), ArchiveError>;

/// Returns only with an error, such as that the leader has closed the stream.
pub(super) fn serve(volumes: Volumes, link: &mut dyn StandbyLink) -> Result<(), RuntimeError> {
    link.tell(Message::Size(volumes.measure()?)).map_err(ArchiveError::Link)?;
    let baselines = RefCell::new(Vec::from_iter(volumes.roots.iter().map(|_| None)));
    let source = Source {
        inodes: inodes(&volumes),
        scratch: volumes.inner.scratch()?,
        volumes,
        baselines,
        has_missed: Cell::new(false),
    };
    let manifest = source.scratch.path.join(MANIFEST);
    File::create(&manifest)
        .and_then(|mut file| io::copy(link, &mut file))
        .map_err(RuntimeError::file("write", &manifest))?;
    loop {
        if !matches!(link.hear().map_err(ArchiveError::Link)?, Message::Round) {
            continue;
        }
        let message = match source.round(link) {
            Ok(()) => Message::Complete,
            Err(RuntimeError::Archive(
                missed @ (ArchiveError::Slow { .. } | ArchiveError::Restless(_) | ArchiveError::NoPause(_)),
            )) => Message::Missed(chain(&missed)),
            Err(RuntimeError::Archive(ArchiveError::Emptied)) => Message::Emptied,
            Err(error) => return Err(error),
        };
        link.tell(message).map_err(ArchiveError::Link)?;
    }
}

fn inodes(volumes: &Volumes) -> Vec<Option<u64>> {
    volumes.roots.iter().map(|root| Some(fs::metadata(root).ok()?.ino())).collect()
}

/// Sends it as one frame of zstd.
fn send_part(link: &mut dyn StandbyLink, volume: usize, part: Part<'_>) -> Result<(), ArchiveError> {
    link.tell(Message::Volume(volume)).map_err(ArchiveError::Link)?;
    let mut frame = zstd::Encoder::new(link, ZSTD_LEVEL).map_err(ArchiveError::Link)?;
    part(&mut frame)?;
    frame.finish().map(drop).map_err(ArchiveError::Link)
}

impl Source {
    fn round(&self, link: &mut dyn StandbyLink) -> Result<(), RuntimeError> {
        let mut attempt = self.attempt(link)?;
        let had_missed = self.has_missed.replace(attempt == Attempt::Missed);
        let is_too_large = attempt == Attempt::Hopeless || attempt == Attempt::Missed && had_missed;
        if is_too_large && self.begin_baselines()? {
            attempt = self.attempt(link)?;
        }
        let clones = self.baselines.borrow().iter().all(Option::is_some);
        let Attempt::Sent(pause) = attempt else { return Err(ArchiveError::Slow { clones }.into()) };
        let pause_ms = pause.as_millis();
        tracing::debug!(volumes = ?self.volumes.names, pause_ms, clones, "sent an instant of volumes");
        Ok(())
    }

    /// Returns whether a volume has got them now.
    fn begin_baselines(&self) -> Result<bool, ArchiveError> {
        let (mut all, mut has_begun) = (self.baselines.borrow_mut(), false);
        for (number, (root, baselines)) in self.volumes.roots.iter().zip(&mut *all).enumerate() {
            if baselines.is_none() {
                let folder = self.scratch.path.join(format!("baselines-{number}"));
                fs::create_dir_all(&folder).map_err(ArchiveError::Spool)?;
                *baselines = Baselines::new(root, &folder);
                has_begun |= baselines.is_some();
            }
        }
        Ok(has_begun)
    }

    /// A disk that is not mounted must not empty the standby copy too.
    fn check(&self) -> Result<(), ArchiveError> {
        if inodes(&self.volumes) != self.inodes {
            return Err(ArchiveError::Replaced);
        }
        let has_files = self.volumes.roots.iter().any(|root| volume_marks::has_files(root));
        if has_files { Ok(()) } else { Err(ArchiveError::Emptied) }
    }

    /// Sends the passes to an instant.
    fn attempt(&self, link: &mut dyn StandbyLink) -> Result<Attempt, RuntimeError> {
        self.check()?;
        if !self.volumes.catch_up(|writers| self.send(writers, link))? {
            return Ok(Attempt::Hopeless);
        }
        link.tell(Message::Instant).map_err(ArchiveError::Link)?;
        let spool = |number: usize| self.scratch.path.join(format!("pass-{number}"));
        let pause = self.volumes.paused(&self.scratch, |progress| {
            self.pass(&self.volumes.still(), progress, |number, write| {
                let mut file = BufWriter::new(File::create(spool(number)).map_err(ArchiveError::Spool)?);
                write(&mut file).and_then(|()| file.flush().map_err(ArchiveError::Spool))
            })?;
            self.check()
        })?;
        let Some(pause) = pause else { return Ok(Attempt::Missed) };
        self.keep_manifest()?;
        for number in 0..self.volumes.roots.len() {
            let mut file = File::open(spool(number)).map_err(ArchiveError::Spool)?;
            fs::remove_file(spool(number)).map_err(ArchiveError::Spool)?;
            send_part(link, number, &mut |out| io::copy(&mut file, out).map(drop).map_err(ArchiveError::Link))?;
        }
        Ok(Attempt::Sent(pause))
    }

    /// Sends a pass beside the writers.
    fn send(&self, writers: &[Writers], link: &mut dyn StandbyLink) -> Result<Summary, ArchiveError> {
        let summary = self.pass(writers, &mut |_| Ok(()), |number, part| send_part(link, number, part))?;
        self.keep_manifest().map(|()| summary)
    }

    /// Makes a pass and the next manifest. `each` gets the number of a volume, and its part.
    fn pass(
        &self,
        writers: &[Writers],
        progress: Progress<'_>,
        mut each: impl FnMut(usize, Part<'_>) -> Result<(), ArchiveError>,
    ) -> Result<Summary, ArchiveError> {
        let mut before = BufReader::new(File::open(self.scratch.path.join(MANIFEST)).map_err(ArchiveError::Spool)?);
        let mut after =
            BufWriter::new(File::create(self.scratch.path.join(NEXT_MANIFEST)).map_err(ArchiveError::Spool)?);
        let (mut baselines, mut summary) = (self.baselines.borrow_mut(), Summary::default());
        for (number, (root, &writers)) in self.volumes.roots.iter().zip(writers).enumerate() {
            each(number, &mut |out| {
                let pass = Pass { before: &mut before, after: &mut after, out, writers, progress };
                summary += match &mut baselines[number] {
                    Some(baselines) => pass.send_with(root, baselines)?,
                    None => pass.send(root)?,
                };
                Ok(())
            })?;
        }
        after.flush().map(|()| summary).map_err(ArchiveError::Spool)
    }

    fn keep_manifest(&self) -> Result<(), ArchiveError> {
        let [manifest, next] = [MANIFEST, NEXT_MANIFEST].map(|name| self.scratch.path.join(name));
        fs::rename(next, manifest).map_err(ArchiveError::Spool)?;
        Ok(self.baselines.borrow_mut().iter_mut().flatten().try_for_each(Baselines::end_pass)?)
    }
}
