//! How a task runs: containers, and the images they are made of.
//!
//! One trait, [`Runtime`], and three that do it: [`oci`] starts containers itself, by an OCI runtime's
//! command line; [`docker`] has an engine do it; [`fake`] only says it did. Containers outlive the
//! daemon: whoever starts next finds them by [`Runtime::list`]. Nothing here knows of services,
//! networks or the cluster: a container comes with everything filled in.

mod container;
pub mod docker;
mod error;
mod events;
pub mod fake;
mod health;
pub mod images;
mod locker;
pub mod netns;
pub mod oci;
mod secret_files;

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::model::id::TaskId;

pub use container::{
    Attached, Container, ContainerId, Exec, ExecSession, Exit, FileContent, FileStream, Health, Input, LogLine,
    LogQuery, LogStream, NODE_NETNS, Output, PathStat, Probe, Probes, Size, State, Stats, Status, Stream, Volume,
};
pub use error::RuntimeError;
pub use events::{ContainerAction, ImageAction, RuntimeEvent, RuntimeWithEvents};
use images::{Credentials, Described, ImageSummary};

/// What an act of a runtime becomes.
pub type RuntimeFuture<'a, T> = BoxFuture<'a, Result<T, RuntimeError>>;

/// What a node says of its runtime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// `oci`, `docker` or `fake`.
    pub name: &'static str,
    /// What does the work, with its version.
    pub engine: String,
    /// What it cannot do on this node, a sentence each.
    pub lacks: Vec<String>,
}

/// When a container's network namespace is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkOrder {
    /// The caller makes it, and names it in [`Container::netns`].
    BeforeStart,
    /// The runtime makes it; [`Started::netns`] says where.
    AfterStart,
}

/// A container that runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Started {
    /// Its first process, in the node's numbers.
    pub pid: u32,
    /// Its network namespace.
    pub netns: PathBuf,
}

/// The answer of a runtime that cannot do it.
fn unsupported<'a, T: Send + 'a>(runtime: &(impl Runtime + ?Sized), what: &'static str) -> RuntimeFuture<'a, T> {
    let runtime = runtime.description().name;
    Box::pin(std::future::ready(Err(RuntimeError::Unsupported { what, runtime })))
}

/// Runs containers. Every act may be repeated: what is done already is no error.
pub trait Runtime: Send + Sync {
    /// Who does the work.
    fn description(&self) -> Description;

    /// Who makes network namespaces.
    fn network_order(&self) -> NetworkOrder;

    /// Makes a container, after fetching its image if it is not there. It does not run yet.
    fn prepare<'a>(&'a self, container: &'a Container) -> RuntimeFuture<'a, ContainerId>;

    /// Starts a container that was prepared. A container runs once.
    fn start<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Started>;

    /// Waits until a container has ended, however it did, also one that is still to start. Of the latter an engine is
    /// asked itself.
    fn wait<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Exit>;

    /// Asks a container to stop, and ends it by force when its grace is over: its own, or another.
    fn shutdown<'a>(&'a self, id: &'a ContainerId, grace: Option<Duration>) -> RuntimeFuture<'a, Exit>;

    /// Sends a signal, by name or number, to a container's first process.
    fn kill<'a>(&'a self, id: &'a ContainerId, signal: &'a str) -> RuntimeFuture<'a, ()>;

    /// Removes a container and all that was made for it. One that runs is ended by force.
    fn remove<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()>;

    /// What is known of a container.
    fn inspect<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Status>;

    /// The containers of this runtime, those of an earlier daemon too.
    fn list(&self) -> RuntimeFuture<'_, Vec<Status>>;

    /// The container that a task is, if it is here.
    fn of_task(&self, task: TaskId) -> RuntimeFuture<'_, Option<ContainerId>> {
        Box::pin(async move {
            let all = self.list().await?;
            Ok(all.into_iter().find(|status| status.task == Some(task)).map(|status| status.id))
        })
    }

    /// Removes the container of a task whose [`Runtime::prepare`] was dropped, if it has come to be all the same.
    fn cancel_prepare(&self, task: TaskId) -> RuntimeFuture<'_, ()> {
        Box::pin(async move {
            match self.of_task(task).await? {
                Some(id) => self.remove(&id).await,
                None => Ok(()),
            }
        })
    }

    /// A container's health, now and when it changes. Closed when it is no longer watched.
    fn health<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, watch::Receiver<Health>>;

    /// The last probes of a container's health. Where an engine runs containers, it is asked itself.
    fn probes<'a>(&'a self, _: &'a ContainerId) -> RuntimeFuture<'a, Probes> {
        Box::pin(std::future::ready(Ok(Probes::default())))
    }

    /// What a container wrote.
    fn logs<'a>(&'a self, id: &'a ContainerId, query: LogQuery) -> RuntimeFuture<'a, LogStream>;

    /// What a container uses at the moment.
    fn stats<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Stats>;

    /// Runs one more program in a container.
    fn exec<'a>(&'a self, id: &'a ContainerId, exec: Exec) -> RuntimeFuture<'a, ExecSession>;

    /// Joins the caller to the input and output of a container from now on, also of one that is still to start. Where an
    /// engine runs containers, it is asked itself.
    fn attach<'a>(&'a self, _: &'a ContainerId) -> RuntimeFuture<'a, Attached> {
        unsupported(self, "attaching to containers")
    }

    /// Gives a container's terminal another size.
    fn resize<'a>(&'a self, _: &'a ContainerId, _: Size) -> RuntimeFuture<'a, ()> {
        unsupported(self, "sizes of terminals")
    }

    /// What is at a path of a container, and an archive (tar) of it. Where an engine runs containers, it is asked
    /// itself.
    fn read_files<'a>(&'a self, _: &'a ContainerId, _: &'a Path) -> RuntimeFuture<'a, (PathStat, FileStream)> {
        unsupported(self, "copying files")
    }

    /// Unpacks an archive in a directory of a container, as files of the container's user or as it says.
    fn write_files<'a>(
        &'a self,
        _: &'a ContainerId,
        _: &'a Path,
        _: FileStream,
        _as_user: bool,
    ) -> RuntimeFuture<'a, ()> {
        unsupported(self, "copying files")
    }

    /// The images that are here.
    fn images(&self) -> RuntimeFuture<'_, Vec<ImageSummary>>;

    /// What a name stands for in its registry now.
    fn describe<'a>(&'a self, reference: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, Described>;

    /// Asks a registry, `HOST` or `HOST:PORT`, whether it takes a login; the identity token that is to be kept in place of
    /// the password, if it gives one. Where an engine runs containers, it is asked itself.
    fn login<'a>(&'a self, _: &'a str, _: &'a Credentials) -> RuntimeFuture<'a, Option<String>> {
        unsupported(self, "logins at registries")
    }

    /// Fetches an image from its registry.
    fn pull<'a>(&'a self, reference: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, ()>;

    /// Takes the images of an archive; returns their names.
    fn load<'a>(&'a self, archive: &'a Path) -> RuntimeFuture<'a, Vec<String>>;

    /// Gives an image that is here one more name, whole and with its tag.
    fn tag<'a>(&'a self, reference: &'a str, name: &'a str) -> RuntimeFuture<'a, ()>;

    /// Forgets an image.
    fn remove_image<'a>(&'a self, reference: &'a str) -> RuntimeFuture<'a, ()>;

    /// The volumes that are here. Where an engine runs containers, it is asked itself.
    fn volumes(&self) -> RuntimeFuture<'_, Vec<Volume>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Makes an empty volume; one that is there stays as it is.
    fn make_volume<'a>(&'a self, _: &'a str) -> RuntimeFuture<'a, ()> {
        unsupported(self, "making volumes")
    }

    /// Removes a volume that no container has; how many bytes it had.
    fn remove_volume<'a>(&'a self, name: &'a str) -> RuntimeFuture<'a, u64> {
        Box::pin(std::future::ready(Err(RuntimeError::NoVolume { name: name.to_owned() })))
    }

    /// Removes every container of ours, and what they share but images and volumes: for a node that leaves.
    fn leave(&self) -> RuntimeFuture<'_, ()>;

    /// Removes images that no container uses, beyond the limit of the node; returns their names.
    fn collect_images(&self) -> RuntimeFuture<'_, Vec<String>>;
}
