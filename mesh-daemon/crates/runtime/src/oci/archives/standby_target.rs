//! Keeps a standby copy as a volume of another name, and promotes it.
//!
//! Whatever changes that volume counts as a passage of its gate. So a stream commits no round once a later stream, a promotion or a container
//! has been there, after which the source's manifest would be wrong.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_base::report::chain;
use mesh_model::standby::{self, Message, StandbyCopy, StandbySet};
use mesh_model::volume::Mark;
use mesh_transfer::Standby;
use rustix::fs::RenameFlags;
use tokio::runtime::Handle;

use super::super::gates::{Closure, Subject};
use super::super::mounting::DATA;
use super::super::{Inner, blocking};
use super::import::rename;
use super::scratch::Scratch;
use crate::{ArchiveError, RuntimeError, StandbyLink, VolumeSpec, volume_marks};

/// The passes since the last commit.
struct Round {
    scratch: Scratch,
    /// Set for a first copy, whose passes are applied at once. Only a descriptor that was open by then learns of a failed writeback.
    first: Option<File>,
    bytes: u64,
}

impl Inner {
    /// Returns only with an error, such as that the leader has closed the stream.
    pub(super) fn keep_standby(
        &self,
        set: &StandbySet,
        bytes: u64,
        link: &mut dyn StandbyLink,
        tokio: &Handle,
    ) -> Result<(), RuntimeError> {
        set.volumes.iter().try_for_each(|name| self.volumes.find(name).map(drop))?;
        let (gate, trees) = (self.gates.of(Subject::Volume(set.name.clone())), self.trees_of(set)?);
        let (standby, closure) = (Standby::new(&trees), self.take_over([&set.name], tokio)?);
        let copy = decoded(standby.finish(&mut |_| Ok(())).map_err(ArchiveError::Files)?);
        let mut passages = gate.passages();
        drop(closure);
        let mut round = Round { scratch: self.scratch()?, first: None, bytes: 0 };
        let is_whole = has_trees(&trees, set) && copy.is_some_and(|copy| copy.volumes == set.volumes);
        let described = if is_whole { trees.clone() } else { round.begin_first(set, bytes)? };
        set.volumes
            .iter()
            .try_for_each(|name| mesh_transfer::describe(&described.join(name), link))
            .map_err(ArchiveError::Files)?;
        link.tell(Message::Described).map_err(ArchiveError::Link)?;
        loop {
            match link.hear().map_err(ArchiveError::Link)? {
                Message::Volume(number) if let Some(name) = set.volumes.get(number) => round.take_pass(name, link)?,
                Message::Commit(copy) => {
                    let _closure = self.take_over([&set.name], tokio)?;
                    passages += 1;
                    if gate.passages() != passages {
                        return Err(ArchiveError::Superseded(set.name.clone()).into());
                    }
                    std::mem::replace(&mut round, Round { scratch: self.scratch()?, first: None, bytes: 0 })
                        .commit(&trees, &copy)?;
                    link.tell(Message::Complete).map_err(ArchiveError::Link)?;
                }
                _ => return Err(ArchiveError::Link(io::Error::other("a message has come out of turn")).into()),
            }
        }
    }

    pub(in super::super) fn promote_standby(
        &self,
        set: &StandbySet,
        tokio: &Handle,
    ) -> Result<Option<StandbyCopy>, RuntimeError> {
        let (trees, _closure) = (self.trees_of(set)?, self.take_over(set.volumes.iter().chain([&set.name]), tokio)?);
        set.volumes.iter().try_for_each(|name| self.plain_volume(name).map(drop))?;
        let standby = Standby::new(&trees);
        // Only a promotion that has begun may have taken a tree away.
        if standby.finish(&mut |_| Ok(())).map_err(ArchiveError::Files)?.is_some() && !has_trees(&trees, set) {
            return Ok(None);
        }
        let Some(copy) = decoded(standby.promote().map_err(ArchiveError::Files)?) else { return Ok(None) };
        let _no_prune = volume_marks::ARRIVING.blocking_lock();
        for name in set.volumes.iter().filter(|name| trees.join(name).exists()) {
            let data = self.volumes.root.join(name).join(DATA);
            // The former files go first, so that a repetition finds the standby's in their place.
            if volume_marks::has_files(&data) {
                let former = self.name_for_former(name);
                self.volumes.make(&former, &VolumeSpec::default())?;
                let kept = self.volumes.root.join(former).join(DATA);
                rename(&data, &kept, RenameFlags::empty()).map_err(RuntimeError::file("move", &data))?;
            }
            self.volumes.make(name, &VolumeSpec::default())?;
            let put = volume_marks::change(&data, |mark| *mark = Mark::default());
            put.and_then(|()| rename(&trees.join(name), &data, RenameFlags::empty()))
                .map_err(RuntimeError::file("put the files in", &data))?;
        }
        Ok(Some(copy))
    }

    /// Applies the rounds that an earlier daemon has committed. What fails here is tried again before each use.
    pub(super) fn finish_rounds(self: &Arc<Self>) {
        let names = fs::read_dir(&self.volumes.root)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|it| it.file_name().into_string().ok());
        for name in names.filter(|name| name.contains(standby::INFIX)) {
            let (inner, tokio, standby) =
                (Arc::clone(self), Handle::current(), Standby::new(&self.volumes.root.join(&name).join(DATA)));
            let finish = move || {
                let _closure = tokio.block_on(inner.gates.close([Subject::Volume(name)]));
                Ok(standby.finish(&mut |_| Ok(())).map_err(ArchiveError::Files)?)
            };
            self.spawn(async move {
                if let Err(error) = blocking(finish).await {
                    tracing::warn!(error = chain(&error), "failed to finish a round of a standby copy");
                }
            });
        }
    }

    fn trees_of(&self, set: &StandbySet) -> Result<PathBuf, RuntimeError> {
        Ok(self.plain_volume(&set.name)?.unwrap_or_else(|| self.volumes.root.join(&set.name).join(DATA)))
    }

    /// Closes the gates of volumes that no container runs with, and counts that as a passage.
    fn take_over<'a>(
        &self,
        names: impl IntoIterator<Item = &'a String>,
        tokio: &Handle,
    ) -> Result<Closure, RuntimeError> {
        let names = Vec::from_iter(names.into_iter().cloned());
        let closure = tokio.block_on(self.gates.close(names.iter().cloned().map(Subject::Volume)));
        for volume in names {
            if let Some(user) = self.users_of(std::slice::from_ref(&volume))?.pop() {
                return Err(ArchiveError::InUse { volume, container: user.name }.into());
            }
        }
        closure.iter().for_each(|(_, gate)| gate.count_passage());
        Ok(closure)
    }
}

impl Round {
    /// Returns the directory of the empty trees.
    fn begin_first(&mut self, set: &StandbySet, bytes: u64) -> Result<PathBuf, RuntimeError> {
        self.check_room(bytes)?;
        let trees = self.scratch.path.join(DATA);
        let made = set.volumes.iter().try_for_each(|name| fs::create_dir_all(trees.join(name)));
        self.first = Some(made.and_then(|()| File::open(&trees)).map_err(RuntimeError::file("create", &trees))?);
        Ok(trees)
    }

    fn check_room(&self, bytes: u64) -> Result<(), RuntimeError> {
        if self.scratch.has_room(bytes)? {
            Ok(())
        } else {
            Err(ArchiveError::Full { mib: bytes.div_ceil(1 << 20) }.into())
        }
    }

    fn take_pass(&mut self, tree: &str, link: &mut dyn StandbyLink) -> Result<(), ArchiveError> {
        let (folder, guard) = (&self.scratch.path, &mut self.scratch.guard());
        let pass = &mut zstd::Decoder::new(link).map_err(ArchiveError::Link)?;
        match self.first {
            Some(_) => Standby::new(&folder.join(DATA)).fill(tree, pass, guard)?,
            None => self.bytes += Standby::add_pass(folder, tree, pass, guard)?,
        }
        // The end of the frame follows the last step.
        io::copy(pass, &mut io::sink()).map(drop).map_err(ArchiveError::Link)
    }

    fn commit(self, trees: &Path, copy: &StandbyCopy) -> Result<(), RuntimeError> {
        let json = |source| RuntimeError::Json { what: "the note of a standby copy".to_owned(), source };
        let (folder, note) = (&self.scratch.path, serde_json::to_vec(copy).map_err(json)?);
        let Some(disk) = &self.first else {
            // Applying it takes at most as much room again. A round that cannot be applied would keep the former instant from use too.
            self.check_room(self.bytes)?;
            let standby = Standby::new(trees);
            standby
                .commit(folder, &note)
                .and_then(|()| standby.finish(&mut |_| Ok(())))
                .map_err(ArchiveError::Files)?;
            return Ok(());
        };
        rustix::fs::syncfs(disk).map_err(|error| RuntimeError::file("sync", folder)(error.into()))?;
        Standby::new(&folder.join(DATA)).begin(&note).map_err(ArchiveError::Files)?;
        let volume = trees.parent().unwrap_or(trees);
        let flags = if volume.exists() { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE };
        rename(folder, volume, flags).map_err(RuntimeError::file("put the files in", volume))
    }
}

fn has_trees(trees: &Path, set: &StandbySet) -> bool {
    set.volumes.iter().all(|name| trees.join(name).is_dir())
}

fn decoded(note: Option<Vec<u8>>) -> Option<StandbyCopy> {
    serde_json::from_slice(&note?).ok()
}
