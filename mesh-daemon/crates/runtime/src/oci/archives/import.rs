//! Unpacks an archive beside a volume, and then gives the volume those files by one rename.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::Path;
use std::sync::Arc;

use mesh_transfer::{Part, Standby};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tokio::runtime::Handle;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::super::gates::Subject;
use super::super::mounting::DATA;
use super::super::{Inner, blocking};
use super::scratch::Scratch;
use crate::{ArchiveError, FileStream, ImportRequest, RuntimeError, VolumeSpec, volume_marks};

const BUFFER_BYTES: usize = 120 << 10;

impl Inner {
    pub(in super::super) async fn import_volume(
        self: &Arc<Self>,
        request: ImportRequest,
        archive: FileStream,
    ) -> Result<Option<String>, RuntimeError> {
        let (inner, permit, tokio) = (Arc::clone(self), self.begin_archive()?, Handle::current());
        let archive = BufReader::with_capacity(BUFFER_BYTES, SyncIoBridge::new(StreamReader::new(archive)));
        blocking(move || {
            let _permit = permit;
            inner.check_import(&request)?;
            let scratch = inner.scratch()?;
            let files = scratch.path.join(DATA);
            // An error of the writeback is reported only to descriptors that were open by then.
            let disk = fs::create_dir(&files).and_then(|()| File::open(&files));
            let disk = disk.map_err(RuntimeError::file("create", &files))?;
            let part = request.directory.as_deref().map_or(Part::Tree(&request.volume), Part::Directory);
            mesh_transfer::unpack(archive, part, &files, &mut scratch.guard()).map_err(ArchiveError::Files)?;
            rustix::fs::syncfs(disk).map_err(|error| RuntimeError::file("sync", &files)(error.into()))?;

            let closure = tokio.block_on(inner.gates.close([Subject::Volume(request.volume.clone())]));
            // An export that reads the volume in place must not mix the two trees.
            closure.iter().for_each(|(_, gate)| gate.count_passage());
            let _no_prune = volume_marks::ARRIVING.blocking_lock();
            inner.install(&request, &scratch)
        })
        .await
    }

    /// The name of a volume for the files that another has had until now.
    pub(super) fn name_for_former(&self, name: &str) -> String {
        format!("{name}.replaced-{}", (self.clock)().strftime("%Y%m%d-%H%M%S"))
    }

    /// Returns whether the volume has files.
    fn check_import(&self, ImportRequest { volume, replaces, .. }: &ImportRequest) -> Result<bool, RuntimeError> {
        let data = self.plain_volume(volume)?;
        if data.as_ref().is_some_and(|data| Standby::new(data).exists()) {
            return Err(ArchiveError::Standby(volume.clone()).into());
        }
        let has_files = data.is_some_and(|data| volume_marks::has_files(&data));
        match self.users_of(std::slice::from_ref(volume))?.pop() {
            Some(user) => Err(ArchiveError::InUse { volume: volume.clone(), container: user.name }.into()),
            None if has_files && !replaces => Err(ArchiveError::HasFiles(volume.clone()).into()),
            None => Ok(has_files),
        }
    }

    fn install(&self, request: &ImportRequest, scratch: &Scratch) -> Result<Option<String>, RuntimeError> {
        let (name, root) = (&request.volume, &self.volumes.root);
        let former = self.check_import(request)?.then(|| self.name_for_former(name));
        self.volumes.make(name, &VolumeSpec::default())?;
        let data = root.join(name).join(DATA);
        let installed = match former.as_ref().map(|former| root.join(former)) {
            // The former files must never be where a crash has them removed.
            Some(former) => rename(&scratch.path, &former, RenameFlags::NOREPLACE)
                .and_then(|()| rename(&former.join(DATA), &data, RenameFlags::EXCHANGE)),
            None => rename(&scratch.path.join(DATA), &data, RenameFlags::empty()),
        };
        installed.map_err(RuntimeError::file("put the files in", &data))?;
        volume_marks::change(&data, |mark| mark.moved_to = None).map_err(RuntimeError::file("mark", &data))?;
        Ok(former)
    }
}

/// Renames durably.
pub(super) fn rename(from: &Path, to: &Path, flags: RenameFlags) -> io::Result<()> {
    renameat_with(CWD, from, CWD, to, flags)?;
    [to, from].into_iter().filter_map(Path::parent).try_for_each(|parent| File::open(parent)?.sync_all())
}
