//! A node's part in a move of volumes. The leader opens a stream for each [`MoveRequest`], and passes the source's messages on to the
//! target. Every request can be repeated, so a new leader need not know how far its predecessor has come.

mod names;
mod pipe;
mod source;
mod target;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use mesh_base::report::chain;
use mesh_cluster::move_messages::{MoveRequest, MoveStep, Signal};
use mesh_cluster::rpc::{ManagerClient, Stream};
use mesh_model::standby::StandbyRequest;
use mesh_runtime::{Runtime, RuntimeError};
use tokio::sync::mpsc;

use self::pipe::Pipe;

/// Messages that wait for the thread with the files.
const QUEUE: usize = 8;

#[derive(Debug, thiserror::Error)]
enum MoveError {
    /// A sentence for the user.
    #[error("{0}")]
    Refused(String),
    #[error("{action} {}", path.display())]
    File { action: &'static str, path: PathBuf, source: io::Error },
    #[error("talk to the leader")]
    Stream(#[source] io::Error),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Transfer(#[from] mesh_transfer::Error),
}

impl MoveError {
    fn file(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { action, path: path.into(), source }
    }
}

/// One request, on a thread that may block.
struct Job {
    request: MoveRequest,
    runtime: Arc<Runtime>,
    /// The leader, which has the blobs of pushed images.
    link: ManagerClient,
    tokio: tokio::runtime::Handle,
    pipe: Pipe,
}

/// Serves a request until the leader closes its stream.
pub async fn serve(
    runtime: Arc<Runtime>,
    link: ManagerClient,
    request: MoveRequest,
    down: Stream<Bytes>,
    up: mpsc::Sender<Bytes>,
) {
    let (messages, incoming) = mpsc::channel(QUEUE);
    let mut job =
        Job { request, runtime, link, tokio: tokio::runtime::Handle::current(), pipe: Pipe::new(incoming, up) };
    let work = tokio::task::spawn_blocking(move || {
        let last = job.run().map_or_else(|error| Signal::Failed(chain(&error)), |()| Signal::Done);
        let _closed = job.pipe.signal(&last);
    });
    pass_on(down, messages).await;
    let _ended = work.await;
}

/// Serves the rounds of a standby copy, which travel as the passes of a move do, until the leader closes its stream.
pub async fn serve_standby(runtime: &Runtime, request: StandbyRequest, down: Stream<Bytes>, up: mpsc::Sender<Bytes>) {
    let (messages, incoming) = mpsc::channel(QUEUE);
    let work = async {
        if let Err(error) = runtime.serve_standby(request, Box::new(Pipe::new(incoming, up.clone()))).await {
            let _closed = up.send(Signal::Failed(chain(&error)).encode()).await;
        }
    };
    tokio::join!(pass_on(down, messages), work);
}

/// The thread with the files ends when it finds its channels closed.
async fn pass_on(mut down: Stream<Bytes>, messages: mpsc::Sender<Bytes>) {
    while let Some(Ok(message)) = down.next().await {
        let _ended = messages.send(message).await;
    }
}

impl Job {
    fn run(&mut self) -> Result<(), MoveError> {
        let volumes = self.request.volumes.clone();
        match self.request.step.clone() {
            MoveStep::Send => self.send(),
            MoveStep::Receive(offers, tasks) => self.receive(&offers, &tasks),
            MoveStep::Install => volumes.iter().try_for_each(|name| self.install(name)),
            MoveStep::Keep => volumes.iter().try_for_each(|name| self.keep(name)),
            MoveStep::Retire(inodes) => {
                volumes.iter().zip(inodes).try_for_each(|(name, inode)| self.retire(name, inode))
            }
            MoveStep::Discard => volumes.iter().try_for_each(|name| self.discard(name)),
        }
    }

    /// The data directory of a volume that exists.
    fn find(&self, name: &str) -> Result<Option<PathBuf>, MoveError> {
        Ok(self.tokio.block_on(self.runtime.find_volume(name))?.map(|(data, _)| data))
    }

    fn check_unused(&self, name: &str) -> Result<(), MoveError> {
        let users = self.tokio.block_on(self.runtime.volume_users())?;
        let user = users.get(name).into_iter().flatten().next();
        user.map_or(Ok(()), |user| {
            Err(MoveError::Refused(format!("container {user} uses volume {name}: stop that first")))
        })
    }
}

fn inode(data: &std::path::Path) -> Result<u64, MoveError> {
    use std::os::unix::fs::MetadataExt as _;
    Ok(std::fs::metadata(data).map_err(MoveError::file("find", data))?.ino())
}
