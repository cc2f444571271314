//! The secrets and configs of an engine's containers. Their tmpfs is mounted from the start until the daemon sees the exit.
//! Otherwise empty files stand in, because the engine requires the source of each bind mount to exist.

use std::fs::{self, File};
use std::path::PathBuf;

use mesh_base::report::chain;
use mesh_model::id::TaskId;

use super::DockerRuntime;
use crate::secret_files::{self, MemoryFiles, MountedFile};
use crate::{Container, RuntimeError, State, Status};

impl DockerRuntime {
    pub(super) fn describe_files(
        &self,
        container: &Container,
    ) -> Result<(MemoryFiles, Vec<MountedFile>), RuntimeError> {
        let mut memory = MemoryFiles::new(&self.files.join(container.task.to_string()), "");
        let placed = memory.add_payloads(container, numbers)?;
        Ok((memory, placed))
    }

    /// Mounts the tmpfs of a container that has files and is about to start.
    pub(super) fn mount_files(&self, status: &Status) -> Result<(), RuntimeError> {
        let files = self.pending_files.take(&status.id);
        let has_files = status.task.is_some_and(|task| self.files.join(task.to_string()).exists());
        if !has_files || matches!(status.state, State::Running { .. }) {
            return Ok(());
        }
        self.conceal_files(status.task);
        files.ok_or_else(|| RuntimeError::State { id: status.id.clone(), why: "must be prepared again" })?.mount()
    }

    /// Replaces the tmpfs of a container that does not run by empty files.
    pub(super) fn conceal_files(&self, task: Option<TaskId>) {
        let Some(memory) = task.map(|task| self.files.join(task.to_string())) else { return };
        let conceal = |paths: Vec<PathBuf>| secret_files::unmount(&memory).and_then(|()| create_placeholders(&paths));
        if let Err(error) = secret_files::erase(&memory).and_then(conceal) {
            tracing::warn!(error = chain(&error), "failed to unmount the secrets tmpfs");
        }
    }

    /// Conceals the files of the containers that have exited without a daemon, or have not started.
    pub(super) async fn conceal_unused_files(&self) {
        for entry in fs::read_dir(&self.files).into_iter().flatten().flatten() {
            // A container that the engine does not describe now is concealed when it is waited for or removed.
            for id in self.find(entry.file_name().to_str()).await.unwrap_or_default() {
                if let Ok(Status { task, state: State::Created | State::Exited(_), .. }) = self.status(&id).await {
                    self.conceal_files(task);
                }
            }
        }
    }

    pub(super) fn forget_files(&self, task: TaskId) -> Result<(), RuntimeError> {
        self.gates.remove(task)?;
        let memory = self.files.join(task.to_string());
        secret_files::unmount(&memory)?;
        mesh_base::tree::remove(&memory).map_err(RuntimeError::file("remove", &memory))
    }
}

pub(super) fn create_placeholders<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> Result<(), RuntimeError> {
    paths.into_iter().try_for_each(|path| {
        let made = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| File::create(path));
        made.map(drop).map_err(RuntimeError::file("create", path))
    })
}

/// Accepts only numeric owners, because the image's /etc/passwd is inside the engine.
pub(super) fn numbers(uid: &str, gid: &str) -> Result<(u32, u32), RuntimeError> {
    let number = |text: &str| {
        let why = || {
            RuntimeError::spec(
                "File.UID",
                format!("\"{text}\" is not a number: the docker runtime cannot resolve user or group names"),
            )
        };
        if text.is_empty() { Ok(0) } else { text.parse().map_err(|_| why()) }
    };
    Ok((number(uid)?, number(gid)?))
}
