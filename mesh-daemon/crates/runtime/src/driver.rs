//! What an implementation of a runtime provides, in one trait for each subject. All operations are idempotent.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_images::{BlobSource, Credentials, Described, Digest, Export, ImageDetails, ImageSummary, RegistryOptions};
use mesh_model::container::ContainerSpec;
use mesh_model::id::TaskId;
use mesh_model::kept_log::{KeptLog, LogAuthor, LogScope};
use mesh_model::standby::{StandbyCopy, StandbyRequest, StandbySet};
use tokio::sync::watch;

use crate::{
    Attached, Container, ContainerId, Description, Details, Exec, ExecSession, Exit, ExportRequest, Exported,
    FileStream, ForeignWriter, Health, ImportRequest, LogQuery, LogStream, LogUsage, NetworkOrder, PathStat, Probes,
    RuntimeError, RuntimeFuture, Size, Started, State, Stats, Status, Volume, VolumeSpec, VolumeUsage,
};

/// An implementation of all subjects. The daemon uses it through a [`Runtime`](crate::Runtime).
pub trait RuntimeDriver: Containers + Monitoring + ContainerAccess + LocalImages + LocalVolumes {}

impl<T: Containers + Monitoring + ContainerAccess + LocalImages + LocalVolumes> RuntimeDriver for T {}

/// What a runtime is, and whether it works.
pub trait Features: Send + Sync {
    /// Describes the runtime.
    fn description(&self) -> Description;

    /// Why the runtime can run no container now.
    fn failure(&self) -> Option<String> {
        None
    }

    /// When a container's network namespace is created.
    fn network_order(&self) -> NetworkOrder;
}

/// The life cycle of containers.
pub trait Containers: Features {
    /// Creates a container without starting it. Pulls the image as [`Container::pull`] says. After a restart of the daemon, a
    /// container that has not started must be prepared again: only the daemon's memory had its secrets.
    fn prepare<'a>(&'a self, container: &'a Container) -> RuntimeFuture<'a, ContainerId>;

    /// Fails if the start of a prepared container is known to fail. Changes nothing, so its predecessor may still run.
    fn check_start<'a>(&'a self, _: &'a ContainerId, _: &'a Container) -> RuntimeFuture<'a, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Starts a container that was prepared. Fails if it has exited. After a failure it cannot start later.
    fn start<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Started>;

    /// Starts a container that may have exited, or been prepared before a reboot or with other addresses. It keeps its id,
    /// image, writable layer, volumes and logs. By default a runtime starts a container only once.
    fn relaunch<'a>(&'a self, id: &'a ContainerId, _: &'a Container) -> RuntimeFuture<'a, Started> {
        self.start(id)
    }

    /// Renames a container. With an engine, the API proxies the request instead.
    fn rename<'a>(&'a self, _: &'a ContainerId, _: &'a str) -> RuntimeFuture<'a, ()> {
        unsupported(self, "renaming containers")
    }

    /// Waits until a container has exited, which means that its processes are gone and its volumes and secrets unmounted. Also
    /// works before the start, except with an engine, to which the API proxies such requests.
    fn wait<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Exit>;

    /// Sends the stop signal, then SIGKILL after the grace period. `grace` overrides the container's own. After an error the
    /// container may still run.
    fn shutdown<'a>(&'a self, id: &'a ContainerId, grace: Option<Duration>) -> RuntimeFuture<'a, Exit>;

    /// Sends a signal, by name or number, to a container's init process.
    fn kill<'a>(&'a self, id: &'a ContainerId, signal: &'a str) -> RuntimeFuture<'a, ()>;

    /// Removes a container and its resources. Kills it if it is running.
    fn remove<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()>;

    /// Returns the status of a container.
    fn inspect<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Status>;

    /// Lists all containers, including those of an earlier daemon.
    fn list(&self) -> RuntimeFuture<'_, Vec<Status>>;

    /// Returns a container's effective configuration. `assigned` stands in if the runtime has not recorded the spec. With an
    /// engine, the API proxies the request instead.
    fn details<'a>(&'a self, _: &'a ContainerId, assigned: ContainerSpec) -> RuntimeFuture<'a, Details> {
        Box::pin(std::future::ready(Ok(Details { places: assigned.places(), spec: assigned, ..Details::default() })))
    }

    /// Lists the containers of others that may write to a task's files. Only an engine has such containers.
    fn foreign_writers(&self) -> RuntimeFuture<'_, Vec<ForeignWriter>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Finds the container of a task.
    fn of_task(&self, task: TaskId) -> RuntimeFuture<'_, Option<ContainerId>> {
        Box::pin(async move {
            let all = self.list().await?;
            Ok(all.into_iter().find(|status| status.task == Some(task)).map(|status| status.id))
        })
    }

    /// Removes the container, if any, that a cancelled [`Containers::prepare`] has created.
    fn cancel_prepare(&self, task: TaskId) -> RuntimeFuture<'_, ()> {
        Box::pin(async move {
            match self.of_task(task).await? {
                Some(id) => self.remove(&id).await,
                None => Ok(()),
            }
        })
    }

    /// Removes all of mesh's containers and their shared state when the node leaves the swarm. Keeps images and volumes.
    fn leave(&self) -> RuntimeFuture<'_, ()>;
}

/// The health, the logs and the resource usage of containers.
pub trait Monitoring: Send + Sync {
    /// Watches a container's health. The channel closes when the health checks end.
    fn health<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, watch::Receiver<Health>>;

    /// Runs a starting container's health check now, and again with growing pauses, until it passes. These failures do not count.
    fn probe_until_healthy<'a>(&'a self, _id: &'a ContainerId) -> RuntimeFuture<'a, ()> {
        Box::pin(std::future::pending())
    }

    /// Returns a container's health log. With an engine, the API proxies the request instead.
    fn probes<'a>(&'a self, _: &'a ContainerId) -> RuntimeFuture<'a, Probes> {
        Box::pin(std::future::ready(Ok(Probes::default())))
    }

    /// Streams a container's logs.
    fn logs<'a>(&'a self, id: &'a ContainerId, query: LogQuery) -> RuntimeFuture<'a, LogStream>;

    /// Lets the log of a container outlast its removal, where the runtime owns it.
    fn keep_log<'a>(&'a self, _: &'a ContainerId, _: LogAuthor) -> RuntimeFuture<'a, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// The logs that are still kept.
    fn kept_logs(&self, _: &LogScope) -> Vec<KeptLog> {
        Vec::new()
    }

    /// Streams the kept log of a task. Any other task has an empty one.
    fn read_kept_log(&self, _: TaskId, _: LogQuery) -> RuntimeFuture<'_, LogStream> {
        Box::pin(std::future::ready(Ok(Box::pin(futures_util::stream::empty()) as LogStream)))
    }

    /// Returns a container's current resource usage.
    fn stats<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Stats>;

    /// The bytes in each container's writable layer and logs. Bounded like [`LocalVolumes::volume_usage`].
    fn container_sizes<'a>(&'a self, ids: &'a [ContainerId]) -> RuntimeFuture<'a, Vec<u64>> {
        Box::pin(std::future::ready(Ok(vec![0; ids.len()])))
    }

    /// The sum of all containers' logs. None if an engine keeps them.
    fn log_usage(&self) -> Option<LogUsage> {
        None
    }
}

/// The ways into a container: further processes, its terminal and its files.
pub trait ContainerAccess: Features {
    /// Runs an additional process in a container.
    fn exec<'a>(&'a self, id: &'a ContainerId, exec: Exec) -> RuntimeFuture<'a, ExecSession>;

    /// Attaches to a container's stdio, even before its start. With an engine, the API proxies the request instead.
    fn attach<'a>(&'a self, _: &'a ContainerId) -> RuntimeFuture<'a, Attached> {
        unsupported(self, "attaching to containers")
    }

    /// Attaches to a container's stdio. An exited container is attached from its [relaunch](Containers::relaunch) on.
    fn attach_ahead<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Attached> {
        self.attach(id)
    }

    /// Resizes a container's TTY.
    fn resize<'a>(&'a self, _: &'a ContainerId, _: Size) -> RuntimeFuture<'a, ()> {
        unsupported(self, "resizing a terminal")
    }

    /// Returns the metadata and a tar archive of a path in a container. With an engine, the API proxies the request instead.
    fn read_files<'a>(&'a self, _: &'a ContainerId, _: &'a Path) -> RuntimeFuture<'a, (PathStat, FileStream)> {
        unsupported(self, "copying files")
    }

    /// Extracts an archive into a container directory.
    fn write_files<'a>(
        &'a self,
        _: &'a ContainerId,
        _: &'a Path,
        _: FileStream,
        _: crate::FileOwner,
    ) -> RuntimeFuture<'a, ()> {
        unsupported(self, "copying files")
    }
}

/// The images of the node, and the registries that they come from.
pub trait LocalImages: Features {
    /// Lists the local images.
    fn images(&self) -> RuntimeFuture<'_, Vec<ImageSummary>>;

    /// Returns the details of a local image. With an engine, the API proxies the request instead.
    fn image_details<'a>(&'a self, _: &'a str) -> RuntimeFuture<'a, ImageDetails> {
        unsupported(self, "inspecting images")
    }

    /// Gets a container's image, unless that is local, as [`Containers::prepare`] would.
    fn fetch_image<'a>(&'a self, _: &'a Container) -> RuntimeFuture<'a, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Pulls an image from its registry.
    fn pull<'a>(&'a self, reference: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, ()>;

    /// Gets an image that was pushed to the swarm, unless it is local, and returns the name by which a container can use it.
    fn fetch_pushed<'a>(&'a self, _: &'a str, _: &'a dyn BlobSource) -> RuntimeFuture<'a, String> {
        unsupported(self, "running pushed images")
    }

    /// Loads the images of an archive and returns their names.
    fn load<'a>(&'a self, archive: &'a Path) -> RuntimeFuture<'a, Vec<String>>;

    /// Streams an archive for [`LocalImages::load`] or Docker. With an engine, the API proxies the request instead.
    fn save(&self, _: BTreeSet<Export>) -> RuntimeFuture<'_, FileStream> {
        unsupported(self, "saving images")
    }

    /// Tags a local image. `name` is fully qualified and includes the tag.
    fn tag<'a>(&'a self, reference: &'a str, name: &'a str) -> RuntimeFuture<'a, ()>;

    /// Unpacks a local image, and gives it the name by which another engine knows it. That may have a digest. `pulled` is the
    /// image's digest in the registry of that name, if it came from there.
    fn adopt_image<'a>(
        &'a self,
        _reference: &'a str,
        _name: &'a str,
        _pulled: Option<Digest>,
    ) -> RuntimeFuture<'a, ()> {
        unsupported(self, "adopting images")
    }

    /// Removes an image reference.
    fn remove_image<'a>(&'a self, reference: &'a str) -> RuntimeFuture<'a, ()>;

    /// Removes unused images that a registry can give back, as far as the node's limits require, and returns their names.
    fn collect_images(&self) -> RuntimeFuture<'_, Vec<String>>;

    /// How registries are reached. None if that is an engine's configuration.
    fn registry_options(&self) -> Option<&RegistryOptions> {
        None
    }

    /// Resolves a reference in its registry.
    fn describe<'a>(&'a self, reference: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, Described>;

    /// Checks credentials against a registry (`HOST` or `HOST:PORT`). Returns the identity token to store in place of the
    /// password, if there is one. With an engine, the API proxies the request instead.
    fn login<'a>(&'a self, _: &'a str, _: &'a Credentials) -> RuntimeFuture<'a, Option<String>> {
        unsupported(self, "registry login")
    }
}

/// The volumes of the node.
pub trait LocalVolumes: Containers {
    /// Lists the local volumes. With an engine, the API proxies the request instead.
    fn volumes(&self) -> RuntimeFuture<'_, Vec<Volume>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Lists the volumes for a caller that does not need their containers, which the driver may then leave out.
    fn volumes_without_users(&self) -> RuntimeFuture<'_, Vec<Volume>> {
        self.volumes()
    }

    /// The data directory and the settings of a volume, also with an engine. None if it does not exist.
    fn find_volume<'a>(&'a self, name: &'a str) -> RuntimeFuture<'a, Option<(PathBuf, VolumeSpec)>>;

    /// All local volumes, also with an engine, each with the names of the containers that run with it.
    fn volume_users(&self) -> RuntimeFuture<'_, BTreeMap<String, Vec<String>>> {
        Box::pin(async move {
            let (volumes, containers) = (self.volumes().await?, self.list().await?);
            let running =
                Vec::from_iter(containers.iter().filter(|status| matches!(status.state, State::Running { .. })));
            let users = |volume: &Volume| {
                let mounting = running.iter().filter(|status| volume.containers.contains(&status.id));
                mounting.map(|status| status.name.clone()).collect()
            };
            Ok(volumes.iter().map(|volume| (volume.name.clone(), users(volume))).collect())
        })
    }

    /// Lists the local volumes with their sizes and last users. Takes a bounded time, after which sizes are partial.
    fn volume_usage(&self) -> RuntimeFuture<'_, Vec<VolumeUsage>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Creates an empty volume, unless it exists.
    fn make_volume<'a>(&'a self, _: &'a str, _: VolumeSpec) -> RuntimeFuture<'a, ()> {
        unsupported(self, "creating volumes")
    }

    /// Removes an unused volume and returns the bytes freed.
    fn remove_volume<'a>(&'a self, name: &'a str) -> RuntimeFuture<'a, u64> {
        Box::pin(std::future::ready(Err(RuntimeError::NoVolume { name: name.to_owned() })))
    }

    /// Streams what a power cut would leave of some volumes now. Their writers pause for a second at most.
    fn export_volumes(&self, _: ExportRequest) -> RuntimeFuture<'_, Exported> {
        unsupported(self, "exporting volumes")
    }

    /// Fills a volume that no container runs with, wholly or not at all. Returns the volume that has its former files.
    fn import_volume(&self, _: ImportRequest, _: FileStream) -> RuntimeFuture<'_, Option<String>> {
        unsupported(self, "importing volumes")
    }

    /// Takes part in the rounds of a standby copy, until the link fails.
    fn serve_standby(&self, _: StandbyRequest, _: Box<dyn crate::StandbyLink>) -> RuntimeFuture<'_, ()> {
        unsupported(self, "a standby copy")
    }

    /// Gives the volumes of a standby copy their own names, and keeps the files that had those. Can be repeated. None if there is no copy.
    fn promote_standby(&self, _: StandbySet) -> RuntimeFuture<'_, Option<StandbyCopy>> {
        unsupported(self, "a standby copy")
    }

    /// Has the anonymous volumes of a standalone container removed with it, unless another container mounts them.
    fn release_volumes(&self, _: &ContainerId) {}
}

/// The result of an operation that a runtime does not implement.
pub(crate) fn unsupported<'a, T: Send + 'a>(
    runtime: &(impl Features + ?Sized),
    what: &'static str,
) -> RuntimeFuture<'a, T> {
    let runtime = runtime.description().name;
    Box::pin(std::future::ready(Err(RuntimeError::Unsupported { what, runtime })))
}
