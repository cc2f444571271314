//! The target of a move: it checks that it can take the volumes and their tasks, and collects the files under other names.

use std::fs::File;
use std::path::{Path, PathBuf};

use mesh_base::report::chain;
use mesh_cluster::move_messages::{Offer, Signal};
use mesh_images::Credentials;
use mesh_model::container::MountKind;
use mesh_model::id::TaskId;
use mesh_model::task::TaskSpec;
use mesh_model::volume::Incoming;
use mesh_model::volume_move::VolumeMove;
use mesh_runtime::{Container, DOCKER_SOCKETS, VolumeSpec, volume_marks};
use nix::fcntl::Flock;

use super::pipe::out_of_turn;
use super::{Job, MoveError, inode};
use crate::ManagerBlobs;

/// The room that must be left afterwards, beside a fiftieth of the volumes' size.
const SPARE_BYTES: u64 = 16 << 20;

impl Job {
    pub(super) fn receive(&mut self, offers: &[Offer], tasks: &[TaskSpec]) -> Result<(), MoveError> {
        self.request.volumes.iter().try_for_each(|name| self.check_vacant(name))?;
        let staged = self.request.volumes.iter().zip(offers).map(|(name, offer)| self.stage(name, offer));
        let (roots, _locks): (Vec<_>, Vec<_>) = staged.collect::<Result<_, _>>()?;
        let first = roots.first().ok_or_else(out_of_turn)?;
        check_room(&roots, first, offers)?;
        tasks.iter().try_for_each(|spec| self.prepare(spec))?;
        // An error of the writeback is reported only to descriptors that were open by then.
        let disk = File::open(first).map_err(MoveError::file("open", first))?;
        roots.iter().try_for_each(|root| mesh_transfer::describe(root, &mut self.pipe))?;
        self.pipe.signal(&Signal::Described)?;
        // The leader closes the stream after the last pass.
        loop {
            for root in &roots {
                let Signal::Volume(uses) = self.pipe.next()? else { return Err(out_of_turn()) };
                volume_marks::change(root, |mark| mark.uses = uses).map_err(MoveError::file("mark", root))?;
                mesh_transfer::receive(root, &mut self.pipe)?;
            }
            let Signal::Done = self.pipe.next()? else { return Err(out_of_turn()) };
            nix::unistd::syncfs(&disk).map_err(|error| MoveError::file("sync", first)(error.into()))?;
            self.pipe.signal(&Signal::Done)?;
        }
    }

    /// An empty volume of the name is no clash. An earlier move or a task that never started leaves one.
    pub(super) fn check_vacant(&self, name: &str) -> Result<(), MoveError> {
        let found = self.tokio.block_on(self.runtime.find_volume(name))?;
        if found.is_some_and(|(data, spec)| !spec.options.is_empty() || volume_marks::has_files(&data)) {
            let fix = format!(
                "compare them in `meshctl volume ls`, and remove that one with `meshctl volume rm --node NODE {name}`"
            );
            return Err(MoveError::Refused(format!("it has another volume {name}: {fix}")));
        }
        self.check_unused(name)
    }

    /// Creates the volume that collects the files, or takes it over from an earlier attempt.
    fn stage(&self, name: &str, offer: &Offer) -> Result<(PathBuf, Flock<File>), MoveError> {
        let (id, attempt) = (self.request.id, self.request.attempt);
        let (staging, spec) =
            (VolumeMove::staging_name(id, name), VolumeSpec { labels: offer.labels.clone(), ..VolumeSpec::default() });
        // An earlier attempt may take long to end, so this waits for it first.
        drop(self.lock(&staging)?);
        let _no_prune = volume_marks::ARRIVING.blocking_lock();
        self.tokio.block_on(self.runtime.make_volume(&staging, spec))?;
        let (root, lock) =
            self.lock(&staging)?.ok_or_else(|| MoveError::Refused(format!("volume {staging} was removed")))?;
        if volume_marks::read(&root).incoming.is_some_and(|it| it.attempt > attempt) {
            return Err(MoveError::Refused("a later attempt has begun".to_owned()));
        }
        let incoming = Some(Incoming { id, attempt, inode: inode(&root)? });
        volume_marks::change(&root, |mark| mark.incoming = incoming).map_err(MoveError::file("mark", &root))?;
        Ok((root, lock))
    }

    /// Does for a task what can fail or take long, so that neither happens while it is stopped.
    fn prepare(&self, spec: &TaskSpec) -> Result<(), MoveError> {
        let binds = spec.container.mounts.iter().filter(|it| it.kind == MountKind::Bind && !it.source.contains("{{"));
        let mut needed = binds.filter(|it| !it.bind.as_ref().is_some_and(|it| it.create_mountpoint));
        if let Some(bind) = needed.find(|it| !DOCKER_SOCKETS.contains(&&*it.source) && !Path::new(&it.source).exists())
        {
            return Err(MoveError::Refused(format!("it lacks {}, which a service binds", bind.source)));
        }
        let image = &spec.container.image;
        let fetched = if spec.has_pushed_image {
            self.tokio.block_on(self.runtime.fetch_pushed(image, &ManagerBlobs(self.link.clone()))).map(drop)
        } else {
            let mut container = Container::new(TaskId::from_u128(0), String::new(), spec.container.clone());
            let credentials = spec.registry_auth.as_ref().and_then(|auth| Credentials::of_docker(&auth.0).ok());
            container.credentials = credentials.unwrap_or_default();
            self.tokio.block_on(self.runtime.fetch_image(&container))
        };
        fetched.map_err(|error| MoveError::Refused(format!("it cannot get image {image}: {}", chain(&error))))
    }
}

fn check_room(roots: &[PathBuf], first: &Path, offers: &[Offer]) -> Result<(), MoveError> {
    let disk = nix::sys::statvfs::statvfs(first).map_err(|error| MoveError::file("measure", first)(error.into()))?;
    let (mut bytes, mut files) = (0, 0);
    for (root, Offer { size, .. }) in roots.iter().zip(offers) {
        let staged = mesh_transfer::measure(root).map_err(MoveError::file("measure", root))?;
        bytes += size.bytes.saturating_sub(staged.bytes) + size.bytes / 50;
        files += size.files.saturating_sub(staged.files);
    }
    let (free, needed) =
        (disk.blocks_available().saturating_mul(disk.fragment_size()), bytes.saturating_add(SPARE_BYTES));
    let refused = |what: String| Err(MoveError::Refused(format!("it has too little room: {what}")));
    match disk.files_available() {
        _ if free < needed => {
            refused(format!("{} MiB are free, and {} are needed", free >> 20, needed.div_ceil(1 << 20)))
        }
        // Btrfs has no fixed number of inodes.
        inodes if disk.files() > 0 && inodes < files => {
            refused(format!("{inodes} inodes are free, and {files} are needed"))
        }
        _ => Ok(()),
    }
}
