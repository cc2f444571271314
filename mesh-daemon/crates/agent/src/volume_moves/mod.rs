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
use mesh_cluster::rpc::{ManagerClient, Stream};
use mesh_model::id::VolumeMoveId;
use mesh_model::meta::Labels;
use mesh_model::task::TaskSpec;
use mesh_model::volume::Use;
use mesh_runtime::{Runtime, RuntimeError};
use mesh_transfer::Size;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use self::pipe::Pipe;

/// Messages that wait for the thread with the files.
const QUEUE: usize = 8;

/// What the leader asks of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MoveRequest {
    /// The move.
    pub id: VolumeMoveId,
    /// Its attempt.
    pub attempt: u32,
    /// The names of its volumes.
    pub volumes: Vec<String>,
    /// What the node is to do with them.
    pub step: MoveStep,
    /// The name of its target. A leader of version 0.4 does not say.
    #[serde(default)]
    pub target: Option<String>,
}

/// The steps in their order.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveStep {
    /// The source offers them, takes the target's manifest, and makes each pass that it is told to.
    Send,
    /// The target checks that it can have these volumes and tasks, sends its manifest, and takes the passes under other names.
    Receive(Vec<Offer>, Vec<TaskSpec>),
    /// The target gives the files their names.
    Install,
    /// The target forgets that they could be taken back.
    Keep,
    /// The source renames the directories with these inodes.
    Retire(Vec<u64>),
    /// The target removes what it has got.
    Discard,
}

/// A volume at the source.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Offer {
    labels: Labels,
    /// The inode of its directory.
    pub inode: u64,
    /// Its size.
    pub size: Size,
}

/// A message that carries no files.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Signal {
    /// The source's first.
    Offered(Vec<Offer>),
    /// Ends the target's manifest.
    Described,
    /// Tells the source to make a pass. The last one needs the volumes for itself.
    Pass {
        /// Whether it is the last.
        is_last: bool,
    },
    /// Precedes each volume of a pass, with the uses in its mark.
    Volume(Vec<Use>),
    /// The bytes that the source has gone through in this pass.
    Progress(u64),
    /// The source has ended its pass, the target has that on its disk, or a node has taken a step.
    Done,
    /// Why the node cannot go on.
    Failed(String),
}

impl Signal {
    /// The first byte of a message with a signal. All other messages begin with 0.
    const TAG: u8 = 1;

    /// As a message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        [vec![Self::TAG], serde_json::to_vec(self).unwrap_or_default()].concat().into()
    }

    /// None if the message carries files.
    #[must_use]
    pub fn decode(message: &[u8]) -> Option<Self> {
        let json = message.strip_prefix(&[Self::TAG])?;
        Some(serde_json::from_slice(json).unwrap_or_else(|_| Self::Failed("a message cannot be decoded".to_owned())))
    }
}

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
    mut down: Stream<Bytes>,
    up: mpsc::Sender<Bytes>,
) {
    let (messages, incoming) = mpsc::channel(QUEUE);
    let mut job =
        Job { request, runtime, link, tokio: tokio::runtime::Handle::current(), pipe: Pipe::new(incoming, up) };
    let work = tokio::task::spawn_blocking(move || {
        let last = job.run().map_or_else(|error| Signal::Failed(chain(&error)), |()| Signal::Done);
        let _closed = job.pipe.signal(&last);
    });
    // The thread ends when it finds its channels closed.
    while let Some(Ok(message)) = down.next().await {
        let _ended = messages.send(message).await;
    }
    drop((messages, down));
    let _ended = work.await;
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
