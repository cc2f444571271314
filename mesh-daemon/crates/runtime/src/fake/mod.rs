//! A fake runtime for simulations. It runs no processes: containers follow a script on tokio's clock, deterministically.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use jiff::Timestamp;
use mesh_images::{Credentials, Described, Digest, ImageError, ImageSummary};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::driver::{ContainerAccess, Containers, Features, LocalImages, LocalVolumes, Monitoring, unsupported};
use super::{
    Container, ContainerId, Description, Exec, ExecSession, Exit, Health, LogLine, LogQuery, LogStream, NetworkOrder,
    RuntimeError, RuntimeFuture, Started, State, Stats, Status, Stream,
};

/// The scripted behaviour of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    /// Duration of `prepare`, which stands for the image pull.
    pub prepare: Duration,
    /// Makes `prepare` fail with this message.
    pub prepare_fails: Option<String>,
    /// Duration of `start`.
    pub start: Duration,
    /// Makes `start` fail with this message.
    pub start_fails: Option<String>,
    /// Run time and exit code of a container that exits by itself.
    pub ends: Option<(Duration, i32)>,
    /// Delay and exit code after the stop signal. With None the container ignores it and is killed after the grace period.
    pub stops: Option<(Duration, i32)>,
    /// Time from the start until healthy; None for no health check.
    pub healthy: Option<Duration>,
    /// Time from the start until unhealthy.
    pub unhealthy: Option<Duration>,
    /// Lines that the container logs at its start.
    pub writes: Vec<String>,
}

impl Default for Script {
    /// Starts at once, runs for ever, and stops on request.
    fn default() -> Self {
        Self {
            prepare: Duration::ZERO,
            prepare_fails: None,
            start: Duration::ZERO,
            start_fails: None,
            ends: None,
            stops: Some((Duration::ZERO, 0)),
            healthy: None,
            unhealthy: None,
            writes: Vec::new(),
        }
    }
}

/// Chooses the script of each container.
pub type Scripts = Box<dyn Fn(&Container) -> Script + Send + Sync>;

/// The runtime of simulations.
pub struct FakeRuntime {
    scripts: Scripts,
    containers: Mutex<BTreeMap<ContainerId, Arc<Fake>>>,
    /// Tasks that publish health changes; aborted when the runtime is dropped.
    tasks: Mutex<JoinSet<()>>,
    begun: Instant,
    /// The simulated time at `begun`.
    epoch: Timestamp,
}

struct Fake {
    container: Container,
    script: Script,
    created: Timestamp,
    lifecycle: watch::Sender<Lifecycle>,
}

#[derive(Clone, Debug, Default)]
struct Lifecycle {
    started: Option<Instant>,
    exit: Option<Exit>,
}

impl Fake {
    /// The scripted exit time and code.
    fn end(&self, lifecycle: &Lifecycle) -> Option<(Instant, i32)> {
        let (after, code) = self.script.ends?;
        Some((lifecycle.started? + after, code))
    }

    fn health_at(&self, now: Instant, lifecycle: &Lifecycle) -> Health {
        let Some(healthy) = self.script.healthy else { return Health::None };
        let age = lifecycle.started.map(|started| now.duration_since(started)).unwrap_or_default();
        match self.script.unhealthy {
            Some(unhealthy) if age >= unhealthy => Health::Unhealthy { output: "as scripted".to_owned() },
            _ if age >= healthy && lifecycle.started.is_some() => Health::Healthy,
            _ => Health::Starting,
        }
    }
}

impl FakeRuntime {
    /// A runtime whose time is tokio's, beginning at `epoch`.
    #[must_use]
    pub fn new(epoch: Timestamp, scripts: Scripts) -> Self {
        Self { scripts, containers: Mutex::default(), tasks: Mutex::default(), begun: Instant::now(), epoch }
    }

    /// Makes a container exit, as if killed from outside.
    ///
    /// # Errors
    /// The container does not exist.
    pub fn end(&self, id: &ContainerId, code: i32) -> Result<(), RuntimeError> {
        let fake = self.get(id)?;
        self.exit(&fake, code, false);
        Ok(())
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<ContainerId, Arc<Fake>>> {
        self.containers.lock()
    }

    fn get(&self, id: &ContainerId) -> Result<Arc<Fake>, RuntimeError> {
        self.all().get(id).cloned().ok_or_else(|| RuntimeError::Unknown { id: id.clone() })
    }

    fn at(&self, instant: Instant) -> Timestamp {
        self.epoch.checked_add(instant.duration_since(self.begun)).unwrap_or(self.epoch)
    }

    fn exit(&self, fake: &Fake, code: i32, never_ran: bool) {
        let error = never_ran.then(|| "it was stopped before it was started".to_owned());
        let exit = Exit { code, oom_killed: false, oom_kills: 0, error, at: self.at(Instant::now()) };
        fake.lifecycle.send_if_modified(|lifecycle| {
            let first = lifecycle.exit.is_none();
            lifecycle.exit.get_or_insert(exit);
            first
        });
    }

    /// The current lifecycle, after applying a scripted exit that is due.
    fn lifecycle(&self, fake: &Fake) -> Lifecycle {
        let lifecycle = fake.lifecycle.borrow().clone();
        if let (None, Some((end, code))) = (&lifecycle.exit, fake.end(&lifecycle))
            && Instant::now() >= end
        {
            self.exit(fake, code, false);
        }
        fake.lifecycle.borrow().clone()
    }

    async fn make(&self, container: &Container) -> Result<ContainerId, RuntimeError> {
        let id = ContainerId(container.task.to_string());
        if self.all().contains_key(&id) {
            return Ok(id);
        }
        let script = (self.scripts)(container);
        tokio::time::sleep(script.prepare).await;
        if let Some(reason) = script.prepare_fails {
            return Err(RuntimeError::Refused { act: "prepare", id, reason });
        }
        let lifecycle = watch::channel(Lifecycle::default()).0;
        let created = self.at(Instant::now());
        let fake = Fake { container: container.clone(), script, created, lifecycle };
        self.all().entry(id.clone()).or_insert_with(|| Arc::new(fake));
        Ok(id)
    }

    async fn run(&self, id: &ContainerId) -> Result<Started, RuntimeError> {
        let fake = self.get(id)?;
        let started = Started {
            pid: 1,
            netns: fake.container.netns.clone().unwrap_or_else(|| "/proc/1/ns/net".into()),
            gate: None,
        };
        let lifecycle = self.lifecycle(&fake);
        if lifecycle.exit.is_some() {
            return Err(RuntimeError::State { id: id.clone(), why: "has exited and cannot be restarted" });
        }
        if lifecycle.started.is_some() {
            return Ok(started);
        }
        tokio::time::sleep(fake.script.start).await;
        if let Some(reason) = fake.script.start_fails.clone() {
            self.exit(&fake, 127, false);
            return Err(RuntimeError::Refused { act: "start", id: id.clone(), reason });
        }
        fake.lifecycle.send_modify(|lifecycle| {
            lifecycle.started.get_or_insert_with(Instant::now);
        });
        Ok(started)
    }

    async fn ended(&self, id: &ContainerId) -> Result<Exit, RuntimeError> {
        let fake = self.get(id)?;
        let mut changes = fake.lifecycle.subscribe();
        loop {
            let lifecycle = self.lifecycle(&fake);
            if let Some(exit) = lifecycle.exit {
                return Ok(exit);
            }
            let end = async {
                match fake.end(&lifecycle) {
                    Some((end, _)) => tokio::time::sleep_until(end).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // The sender lives as long as `fake` does.
                _ = changes.changed() => {}
                () = end => {}
            }
        }
    }

    async fn stop(&self, id: &ContainerId, grace: Option<Duration>) -> Result<Exit, RuntimeError> {
        let fake = self.get(id)?;
        let lifecycle = self.lifecycle(&fake);
        if lifecycle.exit.is_none() && lifecycle.started.is_none() {
            self.exit(&fake, 0, true);
        }
        let grace = grace.unwrap_or_else(|| fake.container.spec.stop_grace());
        let (after, code) = match fake.script.stops {
            Some((after, code)) if after <= grace => (after, code),
            _ => (grace, 137),
        };
        match tokio::time::timeout(after, self.ended(id)).await {
            Ok(exit) => exit,
            Err(_) => {
                self.exit(&fake, code, false);
                self.ended(id).await
            }
        }
    }

    fn status(&self, id: &ContainerId) -> Result<Status, RuntimeError> {
        let fake = self.get(id)?;
        let lifecycle = self.lifecycle(&fake);
        let state = match (&lifecycle.exit, lifecycle.started) {
            (Some(exit), _) => State::Exited(exit.clone()),
            (None, Some(started)) => State::Running { pid: 1, since: self.at(started) },
            (None, None) => State::Created,
        };
        let Container { task, name, labels, spec, .. } = fake.container.clone();
        Ok(Status {
            id: id.clone(),
            task: Some(task),
            name,
            labels,
            image_id: Digest::of(spec.image.as_bytes()).to_string(),
            image: spec.image,
            ports: Vec::new(),
            tty: spec.tty,
            command: spec.command.into_iter().chain(spec.args).collect(),
            created: fake.created,
            state,
            health: fake.health_at(Instant::now(), &lifecycle),
        })
    }
}

impl Features for FakeRuntime {
    fn description(&self) -> Description {
        Description { name: "fake", engine: "nothing runs".to_owned(), lacks: Vec::new(), security: Vec::new() }
    }

    fn network_order(&self) -> NetworkOrder {
        NetworkOrder::BeforeStart
    }
}

impl Containers for FakeRuntime {
    fn prepare<'a>(&'a self, container: &'a Container) -> RuntimeFuture<'a, ContainerId> {
        Box::pin(self.make(container))
    }

    fn start<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Started> {
        Box::pin(self.run(id))
    }

    fn wait<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Exit> {
        Box::pin(self.ended(id))
    }

    fn shutdown<'a>(&'a self, id: &'a ContainerId, grace: Option<Duration>) -> RuntimeFuture<'a, Exit> {
        Box::pin(self.stop(id, grace))
    }

    fn kill<'a>(&'a self, id: &'a ContainerId, signal: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let fake = self.get(id)?;
            let lifecycle = self.lifecycle(&fake);
            if lifecycle.started.is_none() || lifecycle.exit.is_some() {
                return Err(RuntimeError::State { id: id.clone(), why: "is not running" });
            }
            let code = match signal.trim_start_matches("SIG") {
                "KILL" | "9" => Some(137),
                // Any other signal is a request to stop.
                _ => fake.script.stops.map(|(_, code)| code),
            };
            if let Some(code) = code {
                self.exit(&fake, code, false);
            }
            Ok(())
        })
    }

    fn remove<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            if let Some(fake) = self.all().remove(id) {
                self.exit(&fake, 137, false);
            }
            Ok(())
        })
    }

    fn inspect<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Status> {
        Box::pin(std::future::ready(self.status(id)))
    }

    fn list(&self) -> RuntimeFuture<'_, Vec<Status>> {
        let ids: Vec<ContainerId> = self.all().keys().cloned().collect();
        Box::pin(std::future::ready(ids.iter().map(|id| self.status(id)).collect()))
    }

    fn leave(&self) -> RuntimeFuture<'_, ()> {
        Box::pin(async move {
            for status in self.list().await? {
                self.remove(&status.id).await?;
            }
            Ok(())
        })
    }
}

impl Monitoring for FakeRuntime {
    fn health<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, watch::Receiver<Health>> {
        Box::pin(async move {
            let fake = self.get(id)?;
            let (sender, receiver) = watch::channel(fake.health_at(Instant::now(), &self.lifecycle(&fake)));
            let times = [fake.script.healthy, fake.script.unhealthy];
            // The script gives the times of the health changes; publish at each.
            let waking = async move {
                let mut lifecycle = fake.lifecycle.subscribe();
                let Ok(started) = lifecycle
                    .wait_for(|lifecycle| lifecycle.started.is_some())
                    .await
                    .map(|lifecycle| lifecycle.started)
                else {
                    return;
                };
                for time in times.into_iter().flatten() {
                    if let Some(started) = started {
                        tokio::time::sleep_until(started + time).await;
                    }
                    let now = fake.lifecycle.borrow().clone();
                    sender.send_replace(fake.health_at(Instant::now(), &now));
                }
            };
            let mut tasks = self.tasks.lock();
            while tasks.try_join_next().is_some() {}
            tasks.spawn(waking);
            Ok(receiver)
        })
    }

    fn logs<'a>(&'a self, id: &'a ContainerId, query: LogQuery) -> RuntimeFuture<'a, LogStream> {
        Box::pin(async move {
            let fake = self.get(id)?;
            let lifecycle = self.lifecycle(&fake);
            let at = lifecycle.started.map(|started| self.at(started));
            let wrote = if query.stdout { fake.script.writes.clone() } else { Vec::new() };
            let line = move |text: String| {
                at.map(|at| Ok(LogLine { at, stream: Stream::Stdout, text: Bytes::from(format!("{text}\n")) }))
            };
            let lines: Vec<_> = wrote.into_iter().filter_map(line).collect();
            let tail = query.tail.and_then(|tail| usize::try_from(tail).ok()).unwrap_or(lines.len());
            let skipped = lines.len().saturating_sub(tail);
            Ok(stream::iter(lines.into_iter().skip(skipped)).boxed())
        })
    }

    fn stats<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Stats> {
        Box::pin(std::future::ready(self.get(id).map(|_| Stats::default())))
    }
}

impl ContainerAccess for FakeRuntime {
    fn exec<'a>(&'a self, _: &'a ContainerId, _: Exec) -> RuntimeFuture<'a, ExecSession> {
        unsupported(self, "exec")
    }
}

impl LocalImages for FakeRuntime {
    fn images(&self) -> RuntimeFuture<'_, Vec<ImageSummary>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    fn pull<'a>(&'a self, _: &'a str, _: &'a Credentials) -> RuntimeFuture<'a, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn load<'a>(&'a self, _: &'a Path) -> RuntimeFuture<'a, Vec<String>> {
        unsupported(self, "an archive of images")
    }

    fn tag<'a>(&'a self, _: &'a str, _: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn remove_image<'a>(&'a self, _: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn collect_images(&self) -> RuntimeFuture<'_, Vec<String>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    fn describe<'a>(&'a self, reference: &'a str, _credentials: &'a Credentials) -> RuntimeFuture<'a, Described> {
        let unknown = ImageError::Unknown { reference: reference.to_owned() };
        Box::pin(std::future::ready(Err(unknown.into())))
    }
}

impl LocalVolumes for FakeRuntime {
    fn find_volume<'a>(&'a self, _: &'a str) -> RuntimeFuture<'a, Option<(std::path::PathBuf, super::VolumeSpec)>> {
        Box::pin(std::future::ready(Ok(None)))
    }
}

#[cfg(test)]
mod tests;
