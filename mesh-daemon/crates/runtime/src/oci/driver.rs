//! The embedded runtime as a [`RuntimeDriver`](crate::RuntimeDriver).

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_images::{BlobSource, Credentials, Described, Digest, Export, ImageDetails, ImageSummary, RegistryOptions};
use mesh_model::container::ContainerSpec;
use mesh_model::id::TaskId;
use mesh_model::kept_log::{KeptLog, LogAuthor, LogScope};
use mesh_model::standby::{StandbyCopy, StandbyRequest, StandbySet};
use tokio::sync::watch;

use super::lsm::{AppArmor, Selinux};
use super::state_dir::{self, Phase};
use super::{OciRuntime, blocking, cgroup, details, lifecycle, mounting};
use crate::driver::{ContainerAccess, Containers, Features, LocalImages, LocalVolumes, Monitoring};
use crate::{
    Attached, Container, ContainerId, Description, Details, Exec, ExecSession, Exit, FileStream, Health, LogQuery,
    LogStream, LogUsage, NetworkOrder, PathStat, Probes, RuntimeError, RuntimeFuture, Size, Started, State, Stats,
    Status, Volume, VolumeSpec, VolumeUsage,
};

impl Features for OciRuntime {
    fn description(&self) -> Description {
        let unfiltered = "system calls of containers are not filtered: the OCI runtime is built without seccomp";
        let (mut security, mut lacks) = (Vec::new(), Vec::new());
        // For each mechanism that the host has, the warning if it is not in force.
        for (option, state) in [
            ("name=apparmor", self.0.apparmor.as_ref().map(AppArmor::warning)),
            ("name=seccomp,profile=builtin", Some((!self.0.host.filters_calls).then(|| unfiltered.to_owned()))),
            ("name=selinux", self.0.selinux.as_ref().map(Selinux::warning)),
            ("name=cgroupns", self.0.host.unified.then_some(None)),
        ] {
            match state {
                Some(Some(warning)) => lacks.push(warning),
                Some(None) => security.push(option.to_owned()),
                None => {}
            }
        }
        if !self.0.host.counts_swap {
            lacks.push("swap of containers is not limited: swap accounting is disabled in the kernel".to_owned());
        }
        let engine = self.0.version.lines().next().unwrap_or_default().to_owned();
        Description { name: "oci", engine, lacks, security }
    }

    fn network_order(&self) -> NetworkOrder {
        NetworkOrder::BeforeStart
    }
}

impl Containers for OciRuntime {
    fn prepare<'a>(&'a self, container: &'a Container) -> RuntimeFuture<'a, ContainerId> {
        Box::pin(self.0.prepare(container))
    }

    fn check_start<'a>(&'a self, id: &'a ContainerId, container: &'a Container) -> RuntimeFuture<'a, ()> {
        let (directory, mounts) = (self.0.directory(id), container.spec.mounts.clone());
        Box::pin(blocking(move || mounting::check(&directory, &mounts)))
    }

    fn start<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Started> {
        Box::pin(self.0.start(id))
    }

    fn relaunch<'a>(&'a self, id: &'a ContainerId, container: &'a Container) -> RuntimeFuture<'a, Started> {
        Box::pin(self.0.relaunch(id, container))
    }

    fn rename<'a>(&'a self, id: &'a ContainerId, name: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(self.0.rename(id, name))
    }

    fn wait<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Exit> {
        Box::pin(self.0.wait(id))
    }

    fn shutdown<'a>(&'a self, id: &'a ContainerId, grace: Option<Duration>) -> RuntimeFuture<'a, Exit> {
        Box::pin(self.0.shutdown(id, grace))
    }

    fn kill<'a>(&'a self, id: &'a ContainerId, signal: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            self.0.record(id)?;
            self.0.control.kill(id, signal).await
        })
    }

    fn remove<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()> {
        Box::pin(self.0.remove(id))
    }

    fn inspect<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Status> {
        let found = self.0.read_status(&self.0.directory(id)).ok_or_else(|| RuntimeError::Unknown { id: id.clone() });
        Box::pin(std::future::ready(found))
    }

    fn list(&self) -> RuntimeFuture<'_, Vec<Status>> {
        Box::pin(async move { self.0.list() })
    }

    fn details<'a>(&'a self, id: &'a ContainerId, assigned: ContainerSpec) -> RuntimeFuture<'a, Details> {
        let (directory, volumes) = (self.0.directory(id), self.0.volumes.clone());
        Box::pin(blocking(move || Ok(details::read(&directory, &volumes, assigned))))
    }

    fn of_task(&self, task: TaskId) -> RuntimeFuture<'_, Option<ContainerId>> {
        let id = lifecycle::id_of(task);
        let is_here = self.0.directory(&id).record().exists();
        Box::pin(std::future::ready(Ok(is_here.then_some(id))))
    }

    fn cancel_prepare(&self, task: TaskId) -> RuntimeFuture<'_, ()> {
        // The container's lock makes this wait for a creation in progress.
        Box::pin(async move { self.0.remove(&lifecycle::id_of(task)).await })
    }

    fn leave(&self) -> RuntimeFuture<'_, ()> {
        Box::pin(async move {
            let mut left = Ok(());
            for directory in self.0.directories()? {
                // After a failure, still remove the other containers.
                left = left.and(self.0.remove(&directory.id()).await);
            }
            let inner = Arc::clone(&self.0);
            blocking(move || Ok(inner.kept_logs.shrink_to(0))).await?;
            left?;
            self.0.hierarchies.remove_empty(&self.0.options.cgroup_parent);
            // The directory may be shared, so it is removed only if empty.
            let _ = fs::remove_dir(&self.0.options.state);
            Ok(())
        })
    }
}

impl Monitoring for OciRuntime {
    fn health<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, watch::Receiver<Health>> {
        Box::pin(async move {
            if let Some((watched, _)) = self.0.health_watches().get(id) {
                return Ok(watched.clone());
            }
            let (directory, record) = self.0.record(id)?;
            Ok(watch::channel(self.0.status(&directory, record)?.health).1)
        })
    }

    fn probe_until_healthy<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()> {
        let watched = self.0.health_watches().get(id).cloned();
        Box::pin(async move {
            let (health, early) =
                watched.ok_or_else(|| RuntimeError::State { id: id.clone(), why: "has no health check" })?;
            for probes in (0..).take_while(|_| *health.borrow() != Health::Healthy) {
                early.notify_one();
                tokio::time::sleep(crate::health::early_pause(probes)).await;
            }
            Ok(())
        })
    }

    fn probes<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Probes> {
        let kept = state_dir::read_if_valid(&lifecycle::probes_file(&self.0.directory(id)));
        Box::pin(std::future::ready(Ok(kept.unwrap_or_default())))
    }

    fn logs<'a>(&'a self, id: &'a ContainerId, query: LogQuery) -> RuntimeFuture<'a, LogStream> {
        Box::pin(async move {
            let (directory, _) = self.0.record(id)?;
            self.0.log_readers.open(directory, query).await
        })
    }

    fn keep_log<'a>(&'a self, id: &'a ContainerId, author: LogAuthor) -> RuntimeFuture<'a, ()> {
        let (inner, id) = (Arc::clone(&self.0), id.clone());
        Box::pin(blocking(move || {
            let (directory, record) = inner.record(&id)?;
            inner
                .kept_logs
                .keep(&directory, author, record.created)
                .map_err(RuntimeError::file("keep", &directory.logs()))
        }))
    }

    fn kept_logs(&self, scope: &LogScope) -> Vec<KeptLog> {
        self.0.kept_logs.list(scope)
    }

    fn read_kept_log(&self, task: TaskId, query: LogQuery) -> RuntimeFuture<'_, LogStream> {
        Box::pin(async move {
            match self.0.kept_logs.directory(task) {
                Some(directory) => self.0.log_readers.open(directory, LogQuery { follow: false, ..query }).await,
                None => Ok(Box::pin(futures_util::stream::empty()) as LogStream),
            }
        })
    }

    fn stats<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Stats> {
        Box::pin(async move {
            let (directory, _) = self.0.record(id)?;
            let Phase::Is(State::Running { pid, .. }) = directory.phase()? else {
                return Err(RuntimeError::State { id: id.clone(), why: "is not running" });
            };
            let (group, inner) = (self.0.group(id), Arc::clone(&self.0));
            blocking(move || Ok(Stats { links: cgroup::links(pid), ..inner.hierarchies.stats(&group) })).await
        })
    }

    fn container_sizes<'a>(&'a self, ids: &'a [ContainerId]) -> RuntimeFuture<'a, Vec<u64>> {
        Box::pin(self.0.container_sizes(ids))
    }

    fn log_usage(&self) -> Option<LogUsage> {
        Some(*self.0.log_usage.borrow())
    }
}

impl ContainerAccess for OciRuntime {
    fn exec<'a>(&'a self, id: &'a ContainerId, exec: Exec) -> RuntimeFuture<'a, ExecSession> {
        Box::pin(async move {
            let (directory, _) = self.0.record(id)?;
            let Phase::Is(State::Running { .. }) = directory.phase()? else {
                return Err(RuntimeError::State { id: id.clone(), why: "is not running" });
            };
            self.0.exec(id, &exec).await?.start(exec.stdin, exec.tty).await
        })
    }

    fn attach<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Attached> {
        Box::pin(self.0.attach(id))
    }

    fn attach_ahead<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Attached> {
        Box::pin(self.0.attach_ahead(id))
    }

    fn resize<'a>(&'a self, id: &'a ContainerId, size: Size) -> RuntimeFuture<'a, ()> {
        Box::pin(self.0.resize(id, size))
    }

    fn read_files<'a>(&'a self, id: &'a ContainerId, path: &'a Path) -> RuntimeFuture<'a, (PathStat, FileStream)> {
        Box::pin(self.0.read_files(id, path))
    }

    fn write_files<'a>(
        &'a self,
        id: &'a ContainerId,
        path: &'a Path,
        archive: FileStream,
        owner: crate::FileOwner,
    ) -> RuntimeFuture<'a, ()> {
        Box::pin(self.0.write_files(id, path, archive, owner))
    }
}

impl LocalImages for OciRuntime {
    fn images(&self) -> RuntimeFuture<'_, Vec<ImageSummary>> {
        Box::pin(async move {
            let (images, lease) = (self.0.images.clone(), self.0.images.lease().await);
            blocking(move || Ok(images.list(&lease)?)).await
        })
    }

    fn image_details<'a>(&'a self, reference: &'a str) -> RuntimeFuture<'a, ImageDetails> {
        Box::pin(async move { Ok(self.0.images.details(reference).await?) })
    }

    fn fetch_image<'a>(&'a self, container: &'a Container) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let (images, lease) = (&self.0.images, self.0.images.lease().await);
            let image = images.ensure(&lease, &container.spec.image, &container.credentials).await?;
            Ok(images.unpack(&lease, &image).await.map(drop)?)
        })
    }

    fn pull<'a>(&'a self, reference: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let lease = self.0.images.lease().await;
            self.0.images.pull(&lease, reference, credentials).await?;
            Ok(())
        })
    }

    fn fetch_pushed<'a>(&'a self, reference: &'a str, source: &'a dyn BlobSource) -> RuntimeFuture<'a, String> {
        Box::pin(async move { Ok(self.0.images.fetch(reference, source).await.map(|()| reference.to_owned())?) })
    }

    fn load<'a>(&'a self, archive: &'a Path) -> RuntimeFuture<'a, Vec<String>> {
        Box::pin(async move { Ok(self.0.images.import(archive, None).await?) })
    }

    fn save(&self, images: BTreeSet<Export>) -> RuntimeFuture<'_, FileStream> {
        Box::pin(async move { Ok(self.0.images.export(images).await?) })
    }

    fn tag<'a>(&'a self, reference: &'a str, name: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move { Ok(self.0.images.tag(reference, name).await?) })
    }

    fn adopt_image<'a>(&'a self, reference: &'a str, name: &'a str, pulled: Option<Digest>) -> RuntimeFuture<'a, ()> {
        Box::pin(async move { Ok(self.0.images.adopt(reference, name, pulled).await?) })
    }

    fn remove_image<'a>(&'a self, reference: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move { Ok(self.0.images.remove(reference).await?) })
    }

    fn collect_images(&self) -> RuntimeFuture<'_, Vec<String>> {
        Box::pin(async move { Ok(self.0.images.collect().await?) })
    }

    fn registry_options(&self) -> Option<&RegistryOptions> {
        Some(&self.0.options.images.registries)
    }

    fn describe<'a>(&'a self, reference: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, Described> {
        Box::pin(async move { Ok(self.0.images.describe(reference, credentials).await?) })
    }

    fn login<'a>(&'a self, registry: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, Option<String>> {
        Box::pin(async move { Ok(self.0.images.login(registry, credentials).await?) })
    }
}

impl LocalVolumes for OciRuntime {
    fn volumes(&self) -> RuntimeFuture<'_, Vec<Volume>> {
        let inner = Arc::clone(&self.0);
        Box::pin(blocking(move || inner.volumes.list(&inner.directories()?)))
    }

    fn volumes_without_users(&self) -> RuntimeFuture<'_, Vec<Volume>> {
        let volumes = self.0.volumes.clone();
        Box::pin(blocking(move || volumes.list(&[])))
    }

    fn find_volume<'a>(&'a self, name: &'a str) -> RuntimeFuture<'a, Option<(PathBuf, VolumeSpec)>> {
        let (volumes, name) = (self.0.volumes.clone(), name.to_owned());
        Box::pin(blocking(move || volumes.find(&name)))
    }

    fn volume_usage(&self) -> RuntimeFuture<'_, Vec<VolumeUsage>> {
        Box::pin(self.0.volume_usage())
    }

    fn make_volume<'a>(&'a self, name: &'a str, spec: VolumeSpec) -> RuntimeFuture<'a, ()> {
        let (volumes, name) = (self.0.volumes.clone(), name.to_owned());
        Box::pin(blocking(move || volumes.make(&name, &spec)))
    }

    fn remove_volume<'a>(&'a self, name: &'a str) -> RuntimeFuture<'a, u64> {
        let (inner, name) = (Arc::clone(&self.0), name.to_owned());
        Box::pin(blocking(move || inner.volumes.discard(&name, &inner.directories()?)))
    }

    fn export_volumes(&self, request: crate::ExportRequest) -> RuntimeFuture<'_, crate::Exported> {
        Box::pin(self.0.export_volumes(request))
    }

    fn import_volume(&self, request: crate::ImportRequest, archive: FileStream) -> RuntimeFuture<'_, Option<String>> {
        Box::pin(self.0.import_volume(request, archive))
    }

    fn serve_standby(&self, request: StandbyRequest, link: Box<dyn crate::StandbyLink>) -> RuntimeFuture<'_, ()> {
        Box::pin(self.0.serve_standby(request, link))
    }

    fn promote_standby(&self, set: StandbySet) -> RuntimeFuture<'_, Option<StandbyCopy>> {
        let (inner, tokio) = (Arc::clone(&self.0), tokio::runtime::Handle::current());
        Box::pin(blocking(move || inner.promote_standby(&set, &tokio)))
    }

    fn release_volumes(&self, id: &ContainerId) {
        self.0.released.insert(id);
    }
}
