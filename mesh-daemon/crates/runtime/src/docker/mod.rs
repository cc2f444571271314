//! The runtime backed by a Docker Engine, whose own `docker ps` and `docker stop` work on the containers.
//!
//! Containers use the network `none`; the caller adds interfaces while they wait at their `gate`. Only containers with
//! mesh's label are listed. Images belong to the engine's operator and are never garbage-collected, only removed by name.

mod driver;
mod early_probes;
mod exec;
mod files;
mod from_engine;
pub mod gate;
mod hosts;
mod liveness;
mod load;
mod places;
mod pull;
pub mod to_engine;
mod volumes;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::Docker;
use bollard::errors::Error as EngineError;
use bollard::models::ContainerInspectResponse;
use bollard::query_parameters::{
    CreateContainerOptions, EventsOptions, KillContainerOptions, ListContainersOptions, LogsOptions,
    RemoveContainerOptions, StartContainerOptions, WaitContainerOptions,
};
use futures_util::stream::StreamExt as _;
use jiff::Timestamp;
use mesh_base::locker::Locker;
use mesh_base::report::chain;
use mesh_images::pull_policy::TagChecks;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::gate::Gates;
use self::hosts::PendingAddresses;
use self::pull::by_digest;
use self::to_engine::TASK;
use super::anonymous_volumes::ReleasedVolumes;
use super::secret_files::PendingFiles;
use super::{
    ApiSocket, Container, ContainerId, Containers as _, Exit, Health, LogQuery, LogStream, RuntimeError, Started,
    State, Status,
};
use crate::stop_signal::Unhandled;

/// Timeout of an engine request. A wait for a container is retried after it.
const REQUEST_TIMEOUT_SECONDS: u64 = 120;
/// How long a container may take to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval for polling the state of an exec or a container.
const POLL_INTERVAL: Duration = Duration::from_millis(30);
/// Health is polled at this interval, and on each engine event.
const HEALTH_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The runtime backed by a Docker Engine.
pub struct DockerRuntime {
    docker: Docker,
    version: String,
    /// Parent directory of the tmpfs mounts for secrets and configs.
    files: PathBuf,
    pending_files: PendingFiles,
    pending_addresses: PendingAddresses,
    gates: Gates,
    hierarchies: crate::oci::Hierarchies,
    /// Why the engine does not answer.
    failure: watch::Receiver<Option<String>>,
    tasks: Mutex<JoinSet<()>>,
    tag_checks: TagChecks,
    /// Keeps two tasks from loading one pushed image.
    loading: Locker,
    released: ReleasedVolumes,
    api: Option<ApiSocket>,
}

impl DockerRuntime {
    /// Connects to the engine at `socket`. `root` is a directory for secrets, configs and gates.
    ///
    /// # Errors
    /// The engine is unreachable.
    pub async fn open(socket: &Path, root: &Path) -> Result<Self, RuntimeError> {
        let failed = failed(format!("connect to the engine at {}", socket.display()));
        let path = socket.to_string_lossy();
        let docker =
            Docker::connect_with_unix(&path, REQUEST_TIMEOUT_SECONDS, bollard::API_DEFAULT_VERSION).map_err(&failed)?;
        let docker = docker.negotiate_version().await.map_err(&failed)?;
        let version = docker.version().await.map_err(&failed)?.version.unwrap_or_default();
        let (mut tasks, (failing, failure)) = (JoinSet::new(), watch::channel(None));
        tasks.spawn(liveness::watch(docker.clone(), failing));
        let runtime = Self {
            gates: Gates::open(&docker, root.join("gates")).await?,
            hierarchies: crate::oci::Hierarchies::detect(),
            failure,
            docker,
            version,
            files: root.join("files"),
            tasks: Mutex::new(tasks),
            tag_checks: TagChecks::default(),
            loading: Default::default(),
            pending_files: PendingFiles::default(),
            pending_addresses: PendingAddresses::default(),
            released: ReleasedVolumes::default(),
            api: None,
        };
        runtime.conceal_unused_files().await;
        if let Err(error) = runtime.list().await.and_then(|containers| runtime.gates.retain(&containers)) {
            tracing::warn!(error = mesh_base::report::chain(&error), "failed to remove unused gates");
        }
        Ok(runtime)
    }

    /// Sets the substitute for Docker's socket.
    #[must_use]
    pub fn with_api(self, api: ApiSocket) -> Self {
        Self { api: Some(api), ..self }
    }

    async fn inspect_raw(&self, id: &ContainerId) -> Result<ContainerInspectResponse, RuntimeError> {
        self.docker.inspect_container(&id.0, None).await.map_err(|error| of(id, "inspect", error))
    }

    async fn status(&self, id: &ContainerId) -> Result<Status, RuntimeError> {
        Ok(from_engine::status(id.clone(), self.inspect_raw(id).await?))
    }

    /// Lists mesh's containers, optionally only that of one task.
    async fn find(&self, task: Option<&str>) -> Result<Vec<ContainerId>, RuntimeError> {
        let label = task.map_or_else(|| TASK.to_owned(), |task| format!("{TASK}={task}"));
        let filters = HashMap::from([("label".to_owned(), vec![label])]);
        let options = ListContainersOptions { all: true, filters: Some(filters), ..ListContainersOptions::default() };
        let found = self.docker.list_containers(Some(options)).await.map_err(failed("list containers"))?;
        Ok(found.into_iter().filter_map(|container| container.id.map(ContainerId)).collect())
    }

    async fn make(&self, container: &Container) -> Result<ContainerId, RuntimeError> {
        let task = container.task.to_string();
        if let Some(id) = self.find(Some(&task)).await?.pop() {
            if self.status(&id).await?.state == State::Created {
                self.pending_files.insert(&id, self.describe_files(container)?.0);
                self.pending_addresses.insert(&id, &container.addresses);
            }
            return Ok(id);
        }
        self.ensure_image(container).await?;
        let made = self.create(container).await;
        if made.is_err()
            && let Err(error) = self.forget_files(container.task)
        {
            tracing::warn!(task, error = &error as &dyn std::error::Error, "failed to remove the secrets tmpfs");
        }
        made
    }

    async fn create(&self, container: &Container) -> Result<ContainerId, RuntimeError> {
        let has_subpath = container.spec.mounts.iter().flat_map(|it| &it.volume).any(|it| !it.subpath.is_empty());
        if has_subpath && self.docker.client_version().minor_version < 45 {
            let why = "this node's engine would mount the whole volume: install Docker 26 or newer";
            return Err(RuntimeError::spec("Mounts.VolumeOptions.Subpath", why));
        }
        let (memory, placed) = self.describe_files(container)?;
        files::create_placeholders(placed.iter().map(|file| &file.source))?;
        let mut body = to_engine::create(container, &placed, self.api.as_ref())?;
        body.image = Some(by_digest(&container.spec.image));
        if self.docker.client_version().minor_version < 46 {
            to_engine::spell_out_tmpfs(&container.spec.mounts, &mut body);
        }
        self.gates.add(container, &mut body)?;
        let options =
            CreateContainerOptions { name: Some(container.name.clone()), ..CreateContainerOptions::default() };
        let made = self.docker.create_container(Some(options), body).await;
        let id = ContainerId(made.map_err(failed(format!("create container {}", container.name)))?.id);
        self.pending_files.insert(&id, memory);
        self.pending_addresses.insert(&id, &container.addresses);
        Ok(id)
    }

    async fn run(&self, id: &ContainerId) -> Result<Started, RuntimeError> {
        if let State::Exited(_) = self.status(id).await?.state {
            return Err(RuntimeError::State { id: id.clone(), why: "has exited and cannot be restarted" });
        }
        let started = self.launch(id).await;
        // Without an answer, the engine may still start it.
        if let Err(RuntimeError::Engine { source, .. }) = &started
            && !matches!(**source, EngineError::DockerResponseServerError { .. })
            && let Err(error) = self.remove_container(id).await
        {
            tracing::warn!(container = %id, error = chain(&error), "failed to remove a container whose start got no answer");
        }
        started
    }

    async fn launch(&self, id: &ContainerId) -> Result<Started, RuntimeError> {
        let status = self.status(id).await?;
        self.mount_files(&status)?;
        let is_running = matches!(status.state, State::Running { .. });
        let gate = status.task.filter(|_| !is_running).and_then(|task| self.gates.close(task));
        // The engine answers 304 for a running container, which is no error.
        let started = self.docker.start_container(&id.0, None::<StartContainerOptions>).await;
        started.map_err(|error| of(id, "start", error)).inspect_err(|_| self.conceal_files(status.task))?;
        let container = self.inspect_raw(id).await?;
        hosts::add_own_name(&container, &self.pending_addresses.take(id));
        let pid = match from_engine::status(id.clone(), container.clone()).state {
            State::Running { pid, .. } => pid,
            // The container has already exited.
            State::Created | State::Exited(_) => 0,
        };
        if gate.is_some()
            && let Ok(Some(reason)) = tokio::task::spawn_blocking(move || gate::missing_program(pid, &container)).await
        {
            drop(gate);
            let _exit = tokio::time::timeout(KILL_TIMEOUT, self.ended(id)).await;
            return Err(RuntimeError::Refused { act: "start", id: id.clone(), reason });
        }
        Ok(Started { pid, netns: format!("/proc/{pid}/ns/net").into(), gate })
    }

    /// Waits for the end of the current run.
    async fn ended(&self, id: &ContainerId) -> Result<Exit, RuntimeError> {
        let (mut started, mut code) = (None, 0);
        loop {
            let status = self.status(id).await?;
            match status.state {
                State::Exited(exit) => {
                    self.conceal_files(status.task);
                    return Ok(exit);
                }
                State::Created => return Err(RuntimeError::State { id: id.clone(), why: "was not started" }),
                State::Running { since, .. } if *started.get_or_insert(since) != since => {
                    let error = Some("container was restarted by the engine, which gives it no network".to_owned());
                    return Ok(Exit { code, oom_killed: false, oom_kills: 0, error, at: since });
                }
                State::Running { .. } => {}
            }
            // Inspect again, whether the wait completed or timed out.
            match self.docker.wait_container(&id.0, None::<WaitContainerOptions>).next().await {
                Some(Err(error)) if is(&error, 404) => return Err(of(id, "wait for", error)),
                Some(Err(EngineError::DockerContainerWaitError { code: its, .. })) => {
                    code = its.try_into().unwrap_or(255)
                }
                _ => {}
            }
        }
    }

    async fn signal(&self, id: &ContainerId, signal: &str) -> Result<(), RuntimeError> {
        let options = KillContainerOptions { signal: signal.to_owned() };
        self.docker.kill_container(&id.0, Some(options)).await.map_err(|error| of(id, "kill", error))
    }

    async fn stop(&self, id: &ContainerId, grace: Option<Duration>) -> Result<Exit, RuntimeError> {
        let response = self.inspect_raw(id).await?;
        let config = response.config.clone().unwrap_or_default();
        let signal = config.stop_signal.as_deref().unwrap_or("SIGTERM");
        let unhandled = match from_engine::status(id.clone(), response).state {
            State::Exited(_) => return self.ended(id).await,
            State::Created => {
                self.pending_files.take(id);
                return Ok(Exit::unstarted(Timestamp::UNIX_EPOCH));
            }
            State::Running { pid, since } => Unhandled::find(pid, since, signal),
        };
        let own = config.stop_timeout.and_then(|grace| u64::try_from(grace).ok()).unwrap_or(10);
        let grace = grace.unwrap_or(Duration::from_secs(own));
        // The container may have exited, or the signal may be invalid; SIGKILL follows if needed.
        if let Err(error) = self.signal(id, signal).await {
            tracing::debug!(container = %id, error = chain(&error), "failed to send the stop signal");
        }
        let end = unhandled.repeat_until(self.ended(id), || self.signal(id, signal));
        if let Ok(exit) = tokio::time::timeout(grace, end).await {
            return exit;
        }
        if let Err(error) = self.signal(id, "SIGKILL").await {
            tracing::debug!(container = %id, error = chain(&error), "failed to send SIGKILL");
        }
        let late = |_| RuntimeError::Timeout { act: "kill", id: id.clone(), seconds: KILL_TIMEOUT.as_secs() };
        tokio::time::timeout(KILL_TIMEOUT, self.ended(id)).await.map_err(late)?
    }

    async fn remove_container(&self, id: &ContainerId) -> Result<(), RuntimeError> {
        self.pending_addresses.take(id);
        let (task, v) = match self.status(id).await {
            Ok(status) => (status.task, self.released.take(id, &status.labels)),
            Err(RuntimeError::Unknown { .. }) => return Ok(()),
            Err(other) => return Err(other),
        };
        let options = RemoveContainerOptions { v, force: true, ..RemoveContainerOptions::default() };
        match self.docker.remove_container(&id.0, Some(options)).await {
            Ok(()) => {}
            // Already removed, or another client is removing it.
            Err(error) if is(&error, 404) || is(&error, 409) => {}
            Err(error) => return Err(of(id, "remove", error)),
        }
        self.pending_files.take(id);
        task.map_or(Ok(()), |task| self.forget_files(task))
    }

    async fn watch(&self, id: &ContainerId) -> Result<watch::Receiver<Health>, RuntimeError> {
        let first = self.status(id).await?;
        let (sender, receiver) = watch::channel(first.health);
        let (docker, id) = (self.docker.clone(), id.clone());
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            let filters = HashMap::from([("container".to_owned(), vec![id.0.clone()])]);
            let options = EventsOptions { filters: Some(filters), ..EventsOptions::default() };
            let mut events = Box::pin(docker.events(Some(options)));
            loop {
                tokio::select! {
                    _ = tokio::time::timeout(HEALTH_POLL_INTERVAL, events.next()) => {}
                    () = sender.closed() => return,
                }
                let Ok(response) = docker.inspect_container(&id.0, None).await else { return };
                let status = from_engine::status(id.clone(), response);
                sender.send_if_modified(|health| {
                    let changed = *health != status.health;
                    *health = status.health;
                    changed
                });
                if let State::Exited(_) = status.state {
                    return;
                }
            }
        });
        Ok(receiver)
    }

    fn lines(&self, id: &ContainerId, query: LogQuery) -> LogStream {
        // The engine filters by whole seconds; the exact filter is applied below.
        let seconds = |time: Option<Timestamp>| time.and_then(|time| i32::try_from(time.as_second()).ok()).unwrap_or(0);
        let options = LogsOptions {
            follow: query.follow,
            stdout: query.stdout,
            stderr: query.stderr,
            since: seconds(query.since),
            until: if query.until.is_some() { seconds(query.until).saturating_add(1) } else { 0 },
            timestamps: true,
            tail: query.tail.map_or_else(|| "all".to_owned(), |tail| tail.to_string()),
        };
        let of_container = id.clone();
        let lines = self.docker.logs(&id.0, Some(options)).filter_map(move |frame| {
            let line = match frame {
                Ok(frame) => from_engine::line(frame).map(Ok),
                Err(error) => Some(Err(of(&of_container, "read the logs of", error))),
            };
            let wanted = match &line {
                Some(Ok(line)) => {
                    query.since.is_none_or(|since| line.at >= since) && query.until.is_none_or(|until| line.at <= until)
                }
                _ => true,
            };
            std::future::ready(line.filter(|_| wanted))
        });
        lines.boxed()
    }
}

fn failed(act: impl Into<String>) -> impl Fn(EngineError) -> RuntimeError {
    let act = act.into();
    move |source| RuntimeError::Engine { act: act.clone(), source: Box::new(source) }
}

/// Converts the error of a container operation.
fn of(id: &ContainerId, act: &str, error: EngineError) -> RuntimeError {
    match error {
        error if is(&error, 404) && !error.to_string().contains("No such exec") => {
            let names_it = error.to_string().contains("No such container");
            if names_it {
                RuntimeError::Unknown { id: id.clone() }
            } else {
                failed(format!("{act} container {id}"))(error)
            }
        }
        error => failed(format!("{act} container {id}"))(error),
    }
}

fn is(error: &EngineError, code: u16) -> bool {
    matches!(error, EngineError::DockerResponseServerError { status_code, .. } if *status_code == code)
}

#[cfg(test)]
mod tests;
