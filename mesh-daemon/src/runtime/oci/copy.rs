//! Files out of containers and into them, by a process that goes [inside](super::container_fs).

use std::io;
use std::path::Path;
use std::process::Stdio;

use bytes::BytesMut;
use futures_util::stream::{self, StreamExt as _};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};

use super::Inner;
use super::container_fs::{CopyAction, CopyRequest, Reply};
use super::state_dir::{self, Phase, StateDir};
use crate::runtime::{ContainerId, FileStream, PathStat, RuntimeError, State};

/// The line that comes back has a path or two.
const MAX_REPLY_BYTES: u64 = 64 << 10;
const CHUNK_BYTES: usize = 64 << 10;

/// A process inside, and what it says.
struct CopyProcess {
    child: Child,
    said: BufReader<ChildStdout>,
}

impl Inner {
    /// What is at a path of a container, and an archive of it.
    pub(super) async fn read_files(
        &self,
        id: &ContainerId,
        path: &Path,
    ) -> Result<(PathStat, FileStream), RuntimeError> {
        let (directory, _) = self.record(id)?;
        let mut inside = self.enter(&directory, path, CopyAction::Read)?;
        let found = inside.reply(id, path).await?;
        let next = |mut inside: CopyProcess| async move {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            match inside.said.read_buf(&mut chunk).await {
                // What was packed is whole only if it went well.
                Ok(0) => match inside.child.wait().await {
                    Ok(status) if status.success() => None,
                    _ => Some((Err(io::Error::other("the archive breaks off")), inside)),
                },
                Ok(_) => Some((Ok(chunk.freeze()), inside)),
                Err(error) => Some((Err(error), inside)),
            }
        };
        Ok((found, stream::unfold(inside, next).boxed()))
    }

    /// Unpacks an archive in a directory of a container; as its user's files, or as the archive says.
    pub(super) async fn write_files(
        &self,
        id: &ContainerId,
        path: &Path,
        mut archive: FileStream,
        as_user: bool,
    ) -> Result<(), RuntimeError> {
        let (directory, _) = self.record(id)?;
        let owner = if as_user { Some(user(&directory)?) } else { None };
        let mut inside = self.enter(&directory, path, CopyAction::Write(owner))?;
        if let Some(mut input) = inside.child.stdin.take() {
            while let Some(chunk) = archive.next().await {
                let chunk = chunk.map_err(|error| failed(id, error.to_string()))?;
                // It reads no more once it has refused, and says why.
                if input.write_all(&chunk).await.is_err() {
                    break;
                }
            }
        }
        inside.reply(id, path).await.map(drop)
    }

    fn enter(&self, directory: &StateDir, path: &Path, act: CopyAction) -> Result<CopyProcess, RuntimeError> {
        let pid = match directory.phase()? {
            Phase::Is(State::Running { pid, .. }) => Some(pid),
            Phase::Is(State::Created | State::Exited(_)) | Phase::Lost => None,
        };
        let order = CopyRequest { root: directory.rootfs(), pid, path: path.to_owned(), act };
        let json = |source| RuntimeError::Json { what: "an order of ours".to_owned(), source };
        let program = &self.options.shim;
        let mut command = Command::new(program);
        command.arg("inside").arg(serde_json::to_string(&order).map_err(json)?);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
        let failed = |source| RuntimeError::Program { program: program.clone(), source };
        let mut child = command.spawn().map_err(failed)?;
        let said = child.stdout.take().ok_or_else(|| failed(io::ErrorKind::BrokenPipe.into()))?;
        Ok(CopyProcess { child, said: BufReader::new(said) })
    }
}

impl CopyProcess {
    async fn reply(&mut self, id: &ContainerId, path: &Path) -> Result<PathStat, RuntimeError> {
        let mut line = Vec::new();
        let read = (&mut self.said).take(MAX_REPLY_BYTES).read_until(b'\n', &mut line).await;
        read.map_err(|error| failed(id, error.to_string()))?;
        match serde_json::from_slice(&line) {
            Ok(Reply::Found(found)) => Ok(found),
            Ok(Reply::Nothing) => Err(RuntimeError::NoFile { id: id.clone(), path: path.to_owned() }),
            Ok(Reply::Refused(why)) => Err(RuntimeError::spec("path", why)),
            Ok(Reply::Failed(said)) => Err(failed(id, said)),
            Err(_) => Err(failed(id, "the process inside ended early".to_owned())),
        }
    }
}

fn failed(id: &ContainerId, said: String) -> RuntimeError {
    RuntimeError::Refused { act: "copy files", id: id.clone(), said }
}

/// The user and group of a container's first process.
fn user(directory: &StateDir) -> Result<(u32, u32), RuntimeError> {
    let configuration: serde_json::Value = state_dir::read(&directory.configuration())?.unwrap_or_default();
    let number = |name: &str| configuration["process"]["user"][name].as_u64().and_then(|id| u32::try_from(id).ok());
    Ok((number("uid").unwrap_or(0), number("gid").unwrap_or(0)))
}
