//! A Docker Engine as a [`RuntimeDriver`](crate::RuntimeDriver).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::query_parameters::{ListImagesOptions, RemoveImageOptions, StatsOptions, TagImageOptions};
use futures_util::stream::StreamExt as _;
use mesh_images::{BlobSource, Credentials, Described, ImageSummary};
use mesh_model::container::ContainerSpec;
use mesh_model::id::TaskId;
use tokio::sync::watch;

use super::pull::{self, by_digest};
use super::{DockerRuntime, POLL_INTERVAL, failed, from_engine, of, places, volumes};
use crate::driver::{ContainerAccess, Containers, Features, LocalImages, LocalVolumes, Monitoring};
use crate::{
    Container, ContainerId, Description, Details, Exec, ExecSession, Exit, ForeignWriter, Health, LogQuery, LogStream,
    NetworkOrder, RuntimeError, RuntimeFuture, Started, State, Stats, Status, VolumeSpec,
};

impl Features for DockerRuntime {
    fn description(&self) -> Description {
        Description {
            name: "docker",
            engine: format!("Docker Engine {}", self.version),
            lacks: self.gates.warning().into_iter().collect(),
            security: Vec::new(),
        }
    }

    fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    fn network_order(&self) -> NetworkOrder {
        NetworkOrder::AfterStart
    }
}

impl Containers for DockerRuntime {
    fn prepare<'a>(&'a self, container: &'a Container) -> RuntimeFuture<'a, ContainerId> {
        Box::pin(self.make(container))
    }

    fn start<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Started> {
        Box::pin(self.run(id))
    }

    fn relaunch<'a>(&'a self, id: &'a ContainerId, container: &'a Container) -> RuntimeFuture<'a, Started> {
        Box::pin(async move {
            self.pending_files.insert(id, self.describe_files(container)?.0);
            self.pending_addresses.insert(id, &container.addresses);
            self.launch(id).await
        })
    }

    fn wait<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Exit> {
        Box::pin(self.ended(id))
    }

    fn shutdown<'a>(&'a self, id: &'a ContainerId, grace: Option<Duration>) -> RuntimeFuture<'a, Exit> {
        Box::pin(self.stop(id, grace))
    }

    fn kill<'a>(&'a self, id: &'a ContainerId, signal: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(self.signal(id, signal))
    }

    fn remove<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()> {
        Box::pin(self.remove_container(id))
    }

    fn inspect<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Status> {
        Box::pin(self.status(id))
    }

    fn list(&self) -> RuntimeFuture<'_, Vec<Status>> {
        Box::pin(async move {
            let mut all = Vec::new();
            for id in self.find(None).await? {
                match self.status(&id).await {
                    Ok(status) => all.push(status),
                    // Removed between the list and the inspect request.
                    Err(RuntimeError::Unknown { .. }) => {}
                    Err(other) => return Err(other),
                }
            }
            all.sort_by_key(|status| status.created);
            Ok(all)
        })
    }

    fn details<'a>(&'a self, id: &'a ContainerId, assigned: ContainerSpec) -> RuntimeFuture<'a, Details> {
        Box::pin(places::details(&self.docker, id, assigned))
    }

    fn foreign_writers(&self) -> RuntimeFuture<'_, Vec<ForeignWriter>> {
        Box::pin(places::foreign_writers(&self.docker))
    }

    fn of_task(&self, task: TaskId) -> RuntimeFuture<'_, Option<ContainerId>> {
        Box::pin(async move { Ok(self.find(Some(&task.to_string())).await?.pop()) })
    }

    fn leave(&self) -> RuntimeFuture<'_, ()> {
        Box::pin(async move {
            for id in self.find(None).await? {
                self.remove_container(&id).await?;
            }
            Ok(())
        })
    }
}

impl Monitoring for DockerRuntime {
    fn health<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, watch::Receiver<Health>> {
        Box::pin(self.watch(id))
    }

    fn probe_until_healthy<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()> {
        Box::pin(self.probe_early(id))
    }

    fn logs<'a>(&'a self, id: &'a ContainerId, query: LogQuery) -> RuntimeFuture<'a, LogStream> {
        Box::pin(async move {
            // The engine does not follow the logs of a container that has not started.
            while self.status(id).await?.state == State::Created && query.follow {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(self.lines(id, query))
        })
    }

    fn stats<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Stats> {
        Box::pin(async move {
            let gone = || RuntimeError::State { id: id.clone(), why: "is not running" };
            let State::Running { pid, .. } = self.status(id).await?.state else { return Err(gone()) };
            // Engines before 25 let a request wait for their collector, a second at least.
            if let Some(stats) = self.hierarchies.stats_of_process(pid) {
                return Ok(stats);
            }
            let options = StatsOptions { stream: false, one_shot: true };
            let first = Box::pin(self.docker.stats(&id.0, Some(options))).next().await;
            first
                .ok_or_else(gone)?
                .map(|stats| from_engine::stats(&stats))
                .map_err(|error| of(id, "read the stats of", error))
        })
    }
}

impl ContainerAccess for DockerRuntime {
    fn exec<'a>(&'a self, id: &'a ContainerId, exec: Exec) -> RuntimeFuture<'a, ExecSession> {
        Box::pin(self.session(id, exec))
    }
}

impl LocalImages for DockerRuntime {
    fn images(&self) -> RuntimeFuture<'_, Vec<ImageSummary>> {
        Box::pin(async move {
            let listed = self.docker.list_images(None::<ListImagesOptions>).await.map_err(failed("list images"))?;
            Ok(listed.into_iter().filter_map(from_engine::image).collect())
        })
    }

    fn fetch_image<'a>(&'a self, container: &'a Container) -> RuntimeFuture<'a, ()> {
        Box::pin(self.ensure_image(container))
    }

    fn pull<'a>(&'a self, reference: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, ()> {
        Box::pin(self.fetch(reference, credentials))
    }

    fn fetch_pushed<'a>(&'a self, reference: &'a str, source: &'a dyn BlobSource) -> RuntimeFuture<'a, String> {
        Box::pin(self.load_pushed(reference, source))
    }

    fn load<'a>(&'a self, archive: &'a Path) -> RuntimeFuture<'a, Vec<String>> {
        Box::pin(self.load_archive(archive))
    }

    fn tag<'a>(&'a self, reference: &'a str, name: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let (repo, tag) = name.rsplit_once(':').unwrap_or((name, "latest"));
            let options = TagImageOptions { repo: Some(repo.to_owned()), tag: Some(tag.to_owned()) };
            let tagged = self.docker.tag_image(&by_digest(reference), Some(options)).await;
            tagged.map_err(failed(format!("tag image {reference}")))
        })
    }

    fn remove_image<'a>(&'a self, reference: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let removed = self.docker.remove_image(&by_digest(reference), None::<RemoveImageOptions>, None).await;
            removed.map(drop).map_err(failed(format!("remove image {reference}")))
        })
    }

    fn collect_images(&self) -> RuntimeFuture<'_, Vec<String>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    fn describe<'a>(&'a self, reference: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, Described> {
        Box::pin(async move {
            let asked = self.docker.inspect_registry_image(reference, pull::for_engine(credentials)).await;
            from_engine::described(asked.map_err(|error| pull::lookup_error(reference, credentials, error))?)
        })
    }
}

impl LocalVolumes for DockerRuntime {
    fn find_volume<'a>(&'a self, name: &'a str) -> RuntimeFuture<'a, Option<(PathBuf, VolumeSpec)>> {
        Box::pin(volumes::find(&self.docker, name))
    }

    fn volume_users(&self) -> RuntimeFuture<'_, BTreeMap<String, Vec<String>>> {
        Box::pin(volumes::users(&self.docker))
    }

    fn make_volume<'a>(&'a self, name: &'a str, spec: VolumeSpec) -> RuntimeFuture<'a, ()> {
        Box::pin(volumes::make(&self.docker, name, spec))
    }

    fn remove_volume<'a>(&'a self, name: &'a str) -> RuntimeFuture<'a, u64> {
        Box::pin(volumes::remove(&self.docker, name))
    }

    fn release_volumes(&self, id: &ContainerId) {
        self.released.insert(id);
    }
}
