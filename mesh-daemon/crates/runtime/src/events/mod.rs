//! The runtime that the daemon holds. It publishes one event for each change of a container or image, whichever caller made it.
//! `docker events` reads them.

#[cfg(test)]
mod tests;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_base::locker::Locker;
use mesh_images::{Credentials, Digest};
use mesh_model::container::ContainerSpec;
use oci_spec::distribution::Reference;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;

use super::{Container, ContainerId, Exit, Health, RuntimeDriver, RuntimeError, RuntimeFuture, Started, State, Status};

/// How far a subscriber may lag before it loses events.
const EVENT_QUEUE: usize = 1024;
/// How long a removal waits for the killed container to exit. After that the driver's removal reports the error.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A change of a container or an image.
#[derive(Clone, Debug, PartialEq)]
pub enum RuntimeEvent {
    /// A container event, with the status at that time.
    Container(Box<Status>, ContainerAction),
    /// An image event, with the image reference.
    Image(String, ImageAction),
}

/// The action of a container event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerAction {
    /// The container was created.
    Created,
    /// The container was started.
    Started,
    /// The container was sent this signal.
    Killed(String),
    /// The container exited with this code.
    Died(i32),
    /// A stop request completed.
    Stopped,
    /// The health status changed.
    Health(Health),
    /// The container was removed.
    Removed,
}

/// The action of an image event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImageAction {
    /// Pulled from a registry.
    Pulled,
    /// Loaded from an archive.
    Loaded,
    /// The reference was added.
    Tagged,
    /// The reference was removed.
    Untagged,
}

/// The exit code after SIGKILL.
const KILLED: i32 = 137;

/// A driver and its events. The operations that have events are methods of this type, and hide the driver's methods of the same names.
/// All other operations reach the driver through [`Deref`].
pub struct Runtime {
    driver: Arc<dyn RuntimeDriver>,
    events: broadcast::Sender<RuntimeEvent>,
    /// Containers known to be running, so that each exit is published once.
    running: Arc<Mutex<BTreeSet<ContainerId>>>,
    /// Orders a container's later events after its exit event, even if another caller publishes that.
    locker: Locker,
    /// One task for each container in `followed`.
    followers: Mutex<JoinSet<()>>,
    /// Containers whose health is being watched, so that a change is published once for any number of callers.
    followed: Arc<Mutex<BTreeMap<ContainerId, Followed>>>,
}

/// The health of a container, and what subscribers know of it.
struct Followed {
    health: watch::Receiver<Health>,
    published: Health,
}

/// Publishes a container's health if that has changed.
async fn publish_health(
    driver: &dyn RuntimeDriver,
    events: &broadcast::Sender<RuntimeEvent>,
    followed: &Mutex<BTreeMap<ContainerId, Followed>>,
    id: &ContainerId,
) {
    let Ok(status) = driver.inspect(id).await else { return };
    if let Some(Followed { health, published }) = lock(followed).get_mut(id) {
        let before = std::mem::replace(published, health.borrow().clone());
        if discriminant(&before) != discriminant(published) && *published != Health::Starting {
            let _ = events.send(RuntimeEvent::Container(Box::new(status), ContainerAction::Health(published.clone())));
        }
    }
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock()
}

impl Runtime {
    /// Wraps `driver`.
    #[must_use]
    pub fn new(driver: Arc<dyn RuntimeDriver>) -> Self {
        let events = broadcast::Sender::new(EVENT_QUEUE);
        let (locker, followers) = (Locker::default(), Mutex::default());
        Self { driver, events, running: Arc::default(), locker, followers, followed: Arc::default() }
    }

    /// Subscribes to future events.
    #[must_use]
    pub fn subscribe(&self) -> broadcast::Receiver<RuntimeEvent> {
        self.events.subscribe()
    }

    fn running(&self) -> MutexGuard<'_, BTreeSet<ContainerId>> {
        lock(&self.running)
    }

    fn publish(&self, event: RuntimeEvent) {
        // Fails only if there is no subscriber.
        let _ = self.events.send(event);
    }

    async fn publish_action(&self, id: &ContainerId, action: ContainerAction) {
        // If the container is already gone, its removal has published the last event.
        if let Ok(status) = self.driver.inspect(id).await {
            self.publish(RuntimeEvent::Container(Box::new(status), action));
        }
    }

    /// Tracks a container that an earlier daemon started.
    async fn adopt(&self, id: &ContainerId) {
        if !self.running().contains(id)
            && let Ok(Status { state: State::Running { .. }, .. }) = self.driver.inspect(id).await
        {
            self.running().insert(id.clone());
        }
    }

    async fn launch(&self, id: &ContainerId, start: RuntimeFuture<'_, Started>) -> Result<Started, RuntimeError> {
        self.adopt(id).await;
        let started = start.await?;
        let first = self.running().insert(id.clone());
        if first {
            self.publish_action(id, ContainerAction::Started).await;
        }
        Ok(started)
    }

    async fn died(&self, id: &ContainerId, exit: &Exit) {
        let _guard = self.locker.lock(&id.0).await;
        let first = self.running().remove(id);
        if first {
            self.publish_action(id, ContainerAction::Died(exit.code)).await;
        }
    }

    /// Stops a running container. Each signal is published before the exit.
    async fn stop(&self, id: &ContainerId, grace: Option<Duration>) -> Result<Exit, RuntimeError> {
        let spec = self.driver.details(id, ContainerSpec::default()).await.unwrap_or_default().spec;
        let signal = if spec.stop_signal.is_empty() { "TERM" } else { &spec.stop_signal };
        // The caller may have learnt before the follower that the container is unhealthy.
        publish_health(&*self.driver, &self.events, &self.followed, id).await;
        self.publish_action(id, ContainerAction::Killed(signal.to_owned())).await;
        let mut stopping = self.driver.shutdown(id, grace);
        if let Ok(exit) = tokio::time::timeout(grace.unwrap_or_else(|| spec.stop_grace()), &mut stopping).await {
            return exit;
        }
        // Only the exit tells whether SIGKILL was needed: an unmount may take longer than the grace period.
        let _before_exit_event = self.locker.lock(&id.0).await;
        let exit = stopping.await;
        if exit.as_ref().map_or(true, |exit| exit.code == KILLED) {
            self.publish_action(id, ContainerAction::Killed("KILL".to_owned())).await;
        }
        exit
    }

    /// Kills a container before its removal, so that subscribers get the exit event first.
    async fn end(&self, id: &ContainerId) {
        self.adopt(id).await;
        // If the kill fails or times out, the removal reports the error.
        if self.running().contains(id)
            && self.kill(id, "KILL").await.is_ok()
            && let Ok(Ok(exit)) = tokio::time::timeout(EXIT_TIMEOUT, self.driver.wait(id)).await
        {
            self.died(id, &exit).await;
        }
    }

    /// Gives a container its stop signal and grace period, in which a database saves its data. Kills it if that fails.
    async fn end_in_order(&self, id: &ContainerId) {
        self.adopt(id).await;
        let runs = self.running().contains(id);
        if runs && self.shutdown(id, None).await.is_err() {
            self.end(id).await;
        }
    }

    /// The id of the local image with this reference.
    async fn image_id(&self, reference: &str) -> Option<Digest> {
        let images = self.driver.images().await.unwrap_or_default();
        images.into_iter().find(|image| image.names.iter().any(|name| name == reference)).map(|image| image.id)
    }

    async fn make(&self, container: &Container) -> Result<ContainerId, RuntimeError> {
        let image = &container.spec.image;
        let whole = image.parse::<Reference>().map_or_else(|_| image.clone(), |reference| reference.whole());
        let before = self.image_id(&whole).await;
        let id = self.driver.prepare(container).await?;
        if self.image_id(&whole).await.is_some_and(|now| Some(now) != before) {
            self.publish(RuntimeEvent::Image(image.clone(), ImageAction::Pulled));
        }
        if let Ok(status) = self.driver.inspect(&id).await
            && status.state == State::Created
        {
            self.publish(RuntimeEvent::Container(Box::new(status), ContainerAction::Created));
        }
        Ok(id)
    }

    async fn follow(&self, id: &ContainerId) -> Result<watch::Receiver<Health>, RuntimeError> {
        let health = self.driver.health(id).await?;
        match lock(&self.followed).entry(id.clone()) {
            Entry::Occupied(_) => return Ok(health),
            Entry::Vacant(entry) => {
                entry.insert(Followed { published: health.borrow().clone(), health: health.clone() })
            }
        };
        let mut seen = health.clone();
        let (driver, events, id) = (Arc::clone(&self.driver), self.events.clone(), id.clone());
        let followed = Arc::clone(&self.followed);
        let follower = async move {
            while seen.changed().await.is_ok() {
                publish_health(&*driver, &events, &followed, &id).await;
            }
            lock(&followed).remove(&id);
        };
        let mut followers = lock(&self.followers);
        while followers.try_join_next().is_some() {}
        followers.spawn(follower);
        Ok(health)
    }
}

/// The operations that have events. The traits of the driver have their contracts.
impl Runtime {
    /// Creates a container, and publishes that and the pull of its image.
    pub fn prepare<'a>(&'a self, container: &'a Container) -> RuntimeFuture<'a, ContainerId> {
        Box::pin(self.make(container))
    }

    /// Starts a container, and publishes the start once.
    pub fn start<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Started> {
        Box::pin(self.launch(id, self.driver.start(id)))
    }

    /// Starts a container again, and publishes the start once.
    pub fn relaunch<'a>(&'a self, id: &'a ContainerId, container: &'a Container) -> RuntimeFuture<'a, Started> {
        Box::pin(self.launch(id, self.driver.relaunch(id, container)))
    }

    /// Waits for a container, and publishes its exit once.
    pub fn wait<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, Exit> {
        Box::pin(async move {
            self.adopt(id).await;
            let exit = self.driver.wait(id).await?;
            self.died(id, &exit).await;
            Ok(exit)
        })
    }

    /// Stops a container, and publishes each signal, the exit and the stop.
    pub fn shutdown<'a>(&'a self, id: &'a ContainerId, grace: Option<Duration>) -> RuntimeFuture<'a, Exit> {
        Box::pin(async move {
            self.adopt(id).await;
            let ran = self.running().contains(id);
            let exit = if ran { self.stop(id, grace).await? } else { self.driver.shutdown(id, grace).await? };
            self.died(id, &exit).await;
            if ran {
                self.publish_action(id, ContainerAction::Stopped).await;
            }
            Ok(exit)
        })
    }

    /// Sends a signal, and publishes it.
    pub fn kill<'a>(&'a self, id: &'a ContainerId, signal: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            self.driver.kill(id, signal).await?;
            self.publish_action(id, ContainerAction::Killed(signal.to_owned())).await;
            Ok(())
        })
    }

    /// Kills and removes a container, and publishes the exit before the removal.
    pub fn remove<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            self.end(id).await;
            let _guard = self.locker.lock(&id.0).await;
            let last = self.driver.inspect(id).await;
            // Publish the exit now: a concurrent `wait` may get to it only after the removal.
            if let Ok(Status { state: State::Exited(exit), .. }) = &last
                && self.running().remove(id)
            {
                self.publish_action(id, ContainerAction::Died(exit.code)).await;
            }
            self.driver.remove(id).await?;
            self.running().remove(id);
            if let Ok(status) = last {
                self.publish(RuntimeEvent::Container(Box::new(status), ContainerAction::Removed));
            }
            Ok(())
        })
    }

    /// Watches a container's health, and publishes each change once.
    pub fn health<'a>(&'a self, id: &'a ContainerId) -> RuntimeFuture<'a, watch::Receiver<Health>> {
        Box::pin(self.follow(id))
    }

    /// Stops all containers in order, removes them, and publishes both.
    pub fn leave(&self) -> RuntimeFuture<'_, ()> {
        Box::pin(async move {
            let all = self.driver.list().await.unwrap_or_default();
            join_all(all.iter().map(|one| self.end_in_order(&one.id))).await;
            self.driver.leave().await?;
            self.running().clear();
            for one in all {
                self.publish(RuntimeEvent::Container(Box::new(one), ContainerAction::Removed));
            }
            Ok(())
        })
    }

    /// Pulls an image, and publishes the pull.
    pub fn pull<'a>(&'a self, reference: &'a str, credentials: &'a Credentials) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            self.driver.pull(reference, credentials).await?;
            self.publish(RuntimeEvent::Image(reference.to_owned(), ImageAction::Pulled));
            Ok(())
        })
    }

    /// Loads an archive, and publishes each name.
    pub fn load<'a>(&'a self, archive: &'a Path) -> RuntimeFuture<'a, Vec<String>> {
        Box::pin(async move {
            let names = self.driver.load(archive).await?;
            for name in &names {
                self.publish(RuntimeEvent::Image(name.clone(), ImageAction::Loaded));
            }
            Ok(names)
        })
    }

    /// Tags an image, and publishes the name.
    pub fn tag<'a>(&'a self, reference: &'a str, name: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            self.driver.tag(reference, name).await?;
            self.publish(RuntimeEvent::Image(name.to_owned(), ImageAction::Tagged));
            Ok(())
        })
    }

    /// Removes a reference, and publishes the removal.
    pub fn remove_image<'a>(&'a self, reference: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            self.driver.remove_image(reference).await?;
            self.publish(RuntimeEvent::Image(reference.to_owned(), ImageAction::Untagged));
            Ok(())
        })
    }

    /// Removes unused images, and publishes each name.
    pub fn collect_images(&self) -> RuntimeFuture<'_, Vec<String>> {
        Box::pin(async move {
            let names = self.driver.collect_images().await?;
            for name in &names {
                self.publish(RuntimeEvent::Image(name.clone(), ImageAction::Untagged));
            }
            Ok(names)
        })
    }
}

impl Deref for Runtime {
    type Target = dyn RuntimeDriver;

    fn deref(&self) -> &Self::Target {
        &*self.driver
    }
}
