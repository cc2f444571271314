//! Copies files from and to containers through a [child process](super::container_fs).

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::stream::{self, StreamExt as _};
use mesh_base::report::chain;
use mesh_model::container::MountKind;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};

use super::container_fs::Reply;
use super::copy_request::{CopyAction, CopyRequest, VolumeSource};
use super::mounting::{self, Holds, VolumeMount};
use super::state_dir::{self, Phase, Record, StateDir};
use super::volumes::name_of;
use super::{Inner, blocking, details, rootfs};
use crate::{ContainerId, FileOwner, FileStream, PathStat, RuntimeError, SERVICE_TASK_LABEL, State};

/// Maximum size of the reply, which holds up to two paths.
const MAX_REPLY_BYTES: u64 = 64 << 10;
const CHUNK_BYTES: usize = 64 << 10;

/// A `meshd inside` process and its stdout.
struct CopyProcess {
    child: Child,
    stdout: BufReader<ChildStdout>,
    volumes: CopyVolumes,
}

/// Keeps a container's volumes mounted for the time of a copy.
#[derive(Default)]
struct CopyVolumes {
    list: Vec<VolumeMount>,
    holds: Holds,
    /// The process whose mounts the copy uses, if the container runs.
    pid: Option<u32>,
}

impl Inner {
    /// Returns the metadata and a tar archive of a path in a container.
    pub(super) async fn read_files(
        self: &Arc<Self>,
        id: &ContainerId,
        path: &Path,
    ) -> Result<(PathStat, FileStream), RuntimeError> {
        let (directory, volumes) = self.mounted(id, path).await?;
        let mut inside = self.enter(&directory, volumes, path, CopyAction::Read)?;
        let found = inside.reply(id, path).await?;
        let next = |mut inside: CopyProcess| async move {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            match inside.stdout.read_buf(&mut chunk).await {
                // The archive is complete only if the process succeeded.
                Ok(0) => match inside.child.wait().await {
                    Ok(status) if status.success() => {
                        inside.volumes.release().await;
                        None
                    }
                    _ => Some((Err(io::Error::other("the archive is truncated")), inside)),
                },
                Ok(_) => Some((Ok(chunk.freeze()), inside)),
                Err(error) => Some((Err(error), inside)),
            }
        };
        Ok((found, stream::unfold(inside, next).boxed()))
    }

    /// Extracts an archive into a container directory.
    pub(super) async fn write_files(
        self: &Arc<Self>,
        id: &ContainerId,
        path: &Path,
        mut archive: FileStream,
        owner: FileOwner,
    ) -> Result<(), RuntimeError> {
        let (directory, volumes) = self.mounted(id, path).await?;
        let user = if owner == FileOwner::Archive { (0, 0) } else { user(&directory)? };
        let mut inside = self.enter(&directory, volumes, path, CopyAction::Write(owner, user))?;
        if let Some(mut input) = inside.child.stdin.take() {
            while let Some(chunk) = archive.next().await {
                let chunk = chunk.map_err(|error| failed(id, error.to_string()))?;
                // The process stops reading on an error, which its reply explains.
                if input.write_all(&chunk).await.is_err() {
                    break;
                }
            }
        }
        inside.reply(id, path).await?;
        // It has replied, so it is exiting.
        let _ = inside.child.wait().await;
        inside.volumes.release().await;
        Ok(())
    }

    /// The container's directory, with its volumes mounted, and its root again after a reboot.
    async fn mounted(self: &Arc<Self>, id: &ContainerId, path: &Path) -> Result<(StateDir, CopyVolumes), RuntimeError> {
        let guard = self.locker.lock(&id.0).await;
        let (directory, record) = self.record(id)?;
        let (inner, lease, path) = (Arc::clone(self), self.images.lease().await, Path::new("/").join(path));
        blocking(move || {
            let _guard = guard;
            if !rootfs::is_mounted(&directory) {
                let image = inner.images.by_manifest(&lease, &record.manifest)?;
                let contexts = inner.selinux.as_ref().map_or(Ok(None), |selinux| selinux.stored(&directory))?;
                rootfs::mount_root(&directory, &inner.images, &image, &contexts.map(|of| of.file).unwrap_or_default())?;
            }
            drop(lease);
            let volumes = inner.hold_volumes(&directory, &record, &path)?;
            Ok((directory, volumes))
        })
        .await
    }

    fn hold_volumes(&self, directory: &StateDir, record: &Record, path: &Path) -> Result<CopyVolumes, RuntimeError> {
        let (phase, mut list) = (directory.phase()?, mounting::volumes_of(directory)?);
        if list.is_empty() && !directory.has_mounts() {
            // A container of an earlier version has no list.
            let mounts = details::spec(directory).mounts.into_iter().filter(|mount| mount.kind == MountKind::Volume);
            list = mounts
                .map(|mount| self.volumes.resolve(&name_of(&directory.id().0, &mount), &mount))
                .collect::<Result<_, _>>()?;
        }
        let pid = match phase {
            Phase::Is(State::Running { pid, .. }) => Some(pid),
            Phase::Is(State::Created | State::Exited(_)) | Phase::Lost => None,
        };
        // The slot's next task may get the disk on another node, and a second mount corrupts the file system. So a copy never holds it.
        // One from a running task uses that task's mount, and delays the report of its exit as any other process does.
        if record.labels.contains_key(SERVICE_TASK_LABEL) {
            let is_copied =
                |volume: &&VolumeMount| path.starts_with(&volume.target) || Path::new(&volume.target).starts_with(path);
            if let Some(device) = list.iter().filter(is_copied).find_map(VolumeMount::disk).filter(|_| pid.is_none()) {
                let reason = format!(
                    "the task is not running, and another node may have mounted {device}: copy from or to the running task"
                );
                return Err(failed(&record.id, reason));
            }
            list.retain(|volume| volume.disk().is_none());
        }
        let mut volumes = CopyVolumes { list, holds: Holds::default(), pid };
        volumes.holds.add(&volumes.list)?;
        if phase == Phase::Is(State::Created) {
            // The start would find a volume that is no longer empty.
            volumes.list.iter().try_for_each(|volume| volume.fill(directory))?;
        }
        Ok(volumes)
    }

    fn enter(
        &self,
        directory: &StateDir,
        volumes: CopyVolumes,
        path: &Path,
        act: CopyAction,
    ) -> Result<CopyProcess, RuntimeError> {
        let source = |of: &VolumeMount| VolumeSource {
            target: of.target.clone().into(),
            root: of.root(),
            subpath: of.subpath.clone().into(),
        };
        let sources = volumes.list.iter().map(source).collect();
        // One that writes ends with its input, and removes the file that it has begun.
        let only_reads = matches!(act, CopyAction::Read);
        let request =
            CopyRequest { root: directory.rootfs(), pid: volumes.pid, volumes: sources, path: path.to_owned(), act };
        let json = |source| RuntimeError::Json { what: "the copy request".to_owned(), source };
        let program = &self.options.shim;
        let mut command = Command::new(program);
        command.arg("inside").arg(serde_json::to_string(&request).map_err(json)?);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(only_reads);
        let failed = |source| RuntimeError::Program { program: program.clone(), source };
        let mut child = command.spawn().map_err(failed)?;
        let stdout = child.stdout.take().ok_or_else(|| failed(io::ErrorKind::BrokenPipe.into()))?;
        Ok(CopyProcess { child, stdout: BufReader::new(stdout), volumes })
    }
}

impl CopyVolumes {
    async fn release(&mut self) {
        if let Some(unmount) = self.spawn_unmount() {
            // It logs its own failure.
            let _ = unmount.await;
        }
    }

    fn spawn_unmount(&mut self) -> Option<tokio::task::JoinHandle<()>> {
        self.holds = Holds::default();
        let list = Some(std::mem::take(&mut self.list)).filter(|list| !list.is_empty())?;
        // Without a runtime the daemon is exiting, and the next one unmounts.
        Some(tokio::runtime::Handle::try_current().ok()?.spawn_blocking(move || {
            if let Err(error) = mounting::unmount_unused(&list) {
                tracing::warn!(error = chain(&error), "failed to unmount a volume after a copy");
            }
        }))
    }
}

impl Drop for CopyVolumes {
    /// The copy has failed, or its client has left.
    fn drop(&mut self) {
        self.spawn_unmount();
    }
}

impl CopyProcess {
    async fn reply(&mut self, id: &ContainerId, path: &Path) -> Result<PathStat, RuntimeError> {
        let mut line = Vec::new();
        let read = (&mut self.stdout).take(MAX_REPLY_BYTES).read_until(b'\n', &mut line).await;
        read.map_err(|error| failed(id, error.to_string()))?;
        match serde_json::from_slice(&line) {
            Ok(Reply::Found(found)) => Ok(found),
            Ok(Reply::Nothing) => Err(RuntimeError::NoFile { id: id.clone(), path: path.to_owned() }),
            Ok(Reply::Refused(why)) => Err(RuntimeError::spec("path", why)),
            Ok(Reply::Failed(reason)) => Err(failed(id, reason)),
            Err(_) => Err(failed(id, "the copy process exited unexpectedly".to_owned())),
        }
    }
}

fn failed(id: &ContainerId, reason: String) -> RuntimeError {
    RuntimeError::Refused { act: "copy files", id: id.clone(), reason }
}

/// The uid and gid of a container's init process.
fn user(directory: &StateDir) -> Result<(u32, u32), RuntimeError> {
    let configuration: serde_json::Value = state_dir::read(&directory.configuration())?.unwrap_or_default();
    let number = |name: &str| configuration["process"]["user"][name].as_u64().and_then(|id| u32::try_from(id).ok());
    Ok((number("uid").unwrap_or(0), number("gid").unwrap_or(0)))
}
