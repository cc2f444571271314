//! The source of a move: it offers its volumes, and sends them in passes.

use std::io::{self, BufReader, BufWriter, Seek as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mesh_cluster::move_messages::{Offer, Signal};
use mesh_model::id::TaskId;
use mesh_runtime::volume_marks;
use mesh_transfer::{Pass, Writers};
use tempfile::SpooledTempFile;

use super::pipe::{self, out_of_turn};
use super::{Job, MoveError, inode};

/// A larger manifest goes into a file without a name. A full disk thus stops no move of up to some 10 GB or 100,000 files.
const MANIFEST_IN_MEMORY: usize = 8 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

impl Job {
    pub(super) fn send(&mut self) -> Result<(), MoveError> {
        let offered = self.request.volumes.iter().map(|name| self.offer(name));
        let (roots, offers): (Vec<_>, Vec<_>) = offered.collect::<Result<_, _>>()?;
        let inodes = Vec::from_iter(offers.iter().map(|it| it.inode));
        self.pipe.signal(&Signal::Offered(offers))?;
        let folder = roots.first().and_then(|root| root.parent()).ok_or_else(out_of_turn)?;
        let mut manifest = tempfile::spooled_tempfile_in(MANIFEST_IN_MEMORY, folder);
        io::copy(&mut self.pipe, &mut manifest).map_err(MoveError::file("keep a list of files in", folder))?;
        let Signal::Described = self.pipe.next()? else { return Err(out_of_turn()) };
        loop {
            let Signal::Pass { is_last } = self.pipe.next()? else { return Err(out_of_turn()) };
            let check = |job: &Self| match roots.iter().map(|root| inode(root)).collect::<Result<Vec<_>, _>>()? {
                now if now != inodes => Err(MoveError::Refused("a volume was replaced during the move".to_owned())),
                _ => job.request.volumes.iter().filter(|_| is_last).try_for_each(|name| job.check_unused(name)),
            };
            check(self)?;
            manifest = self.pass(&roots, folder, manifest, is_last)?;
            check(self)?;
            if is_last {
                return Ok(());
            }
            self.pipe.signal(&Signal::Done)?;
        }
    }

    fn offer(&self, name: &str) -> Result<(PathBuf, Offer), MoveError> {
        let refused = |why: String| Err(MoveError::Refused(why));
        let Some((root, spec)) = self.tokio.block_on(self.runtime.find_volume(name))? else {
            return refused(format!("it has no volume {name}"));
        };
        let users = self.tokio.block_on(self.runtime.volume_users())?;
        let Some(users) = users.get(name).filter(|_| spec.options.is_empty()) else {
            return refused(format!("volume {name} has a driver or options, so its files are elsewhere"));
        };
        if let Some(user) = users.iter().find(|user| TaskId::split_name(user).is_none()) {
            return refused(format!("container {user} uses volume {name}: stop that first"));
        }
        let size = mesh_transfer::measure(&root).map_err(MoveError::file("measure", &root))?;
        Ok((root.clone(), Offer { labels: spec.labels, inode: inode(&root)?, size }))
    }

    /// Returns the next manifest.
    fn pass(
        &mut self,
        roots: &[PathBuf],
        folder: &Path,
        mut manifest: SpooledTempFile,
        is_last: bool,
    ) -> Result<SpooledTempFile, MoveError> {
        let failed = || MoveError::file("keep a list of files in", folder);
        manifest.rewind().map_err(failed())?;
        let mut before = BufReader::new(manifest);
        let mut after = BufWriter::new(tempfile::spooled_tempfile_in(MANIFEST_IN_MEMORY, folder));
        let (outgoing, mut done, mut told_at) = (self.pipe.outgoing.clone(), 0, Instant::now());
        let mut progress = |bytes| {
            done += bytes;
            if told_at.elapsed() < PROGRESS_INTERVAL {
                return Ok(());
            }
            told_at = Instant::now();
            pipe::send(&outgoing, Signal::Progress(done).encode())
        };
        for root in roots {
            let writers = if is_last {
                Writers::Still
            } else {
                mesh_transfer::settle(root).map_err(MoveError::file("sync", root))?
            };
            self.pipe.signal(&Signal::Volume(volume_marks::read(root).uses))?;
            Pass { before: &mut before, after: &mut after, out: &mut self.pipe, writers, progress: &mut progress }
                .send(root)?;
        }
        after.into_inner().map_err(|error| failed()(error.into_error()))
    }
}
