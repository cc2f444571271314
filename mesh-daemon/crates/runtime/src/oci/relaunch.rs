//! Changes of an existing container: another start with the same writable layer, and another name.

use std::fs;
use std::io::ErrorKind;
use std::sync::Arc;

use mesh_base::locker::LockGuard;

use super::lifecycle::{health_file, probes_file};
use super::state_dir::{self, Phase, Record, StateDir};
use super::volumes::Mounted;
use super::{Inner, blocking, rootfs, shim_session};
use crate::{Container, ContainerId, RuntimeError, Started, State};

impl Inner {
    /// Rebuilds the bundle, which a reboot or new addresses outdate, and starts the container.
    pub(super) async fn relaunch(
        self: &Arc<Self>,
        id: &ContainerId,
        container: &Container,
    ) -> Result<Started, RuntimeError> {
        let guard = self.locker.lock(&id.0).await;
        let (directory, _) = self.record(id)?;
        match directory.phase()? {
            Phase::Is(State::Running { .. }) => return self.start_locked(id).await,
            Phase::Is(State::Created) if directory.shim().exists() => return self.start_locked(id).await,
            Phase::Is(State::Created | State::Exited(_)) => {}
            Phase::Lost => self.end_lost(&directory).await?,
        }
        let _guard = self.rebuild(guard, id, container).await.inspect_err(|_| self.close_attach_socket(id))?;
        self.start_locked(id).await
    }

    /// Prepares a container that has no process anew, and returns its lock.
    pub(super) async fn rebuild(
        self: &Arc<Self>,
        guard: LockGuard,
        id: &ContainerId,
        container: &Container,
    ) -> Result<LockGuard, RuntimeError> {
        let (directory, record) = self.record(id)?;
        self.health_watches().remove(id);
        let lease = self.images.lease().await;
        let (inner, container) = (Arc::clone(self), container.clone());
        let rebuild = move || {
            let image = inner.images.by_manifest(&lease, &record.manifest)?;
            inner.make(&directory, &record.id, &container, &image, &mut Mounted::default())?;
            forget_process(&directory)?;
            rootfs::unmount_sources(&directory)?;
            // The lock is held until here even if the caller is cancelled.
            Ok(guard)
        };
        blocking(rebuild).await
    }

    pub(super) async fn rename(&self, id: &ContainerId, name: &str) -> Result<(), RuntimeError> {
        let guard = self.locker.lock(&id.0).await;
        let (directory, record) = self.record(id)?;
        let record = Record { name: name.to_owned(), ..record };
        blocking(move || {
            let _guard = guard;
            state_dir::write(&directory.record(), &record)
        })
        .await
    }
}

/// Returns a container to the created state. The exit goes last, so that it never looks lost in between.
fn forget_process(directory: &StateDir) -> Result<(), RuntimeError> {
    let of_shim =
        [directory.lock(), shim_session::file(directory), directory.shim(), directory.running(), directory.exit()];
    for path in [health_file(directory), probes_file(directory)].into_iter().chain(of_shim) {
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(RuntimeError::file("remove", &path)(error));
            }
            _ => {}
        }
    }
    Ok(())
}
